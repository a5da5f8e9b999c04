//! The web UI's key browser: edits, conflicts, malicious names, and large directories and values.

use crate::UiFixture;

pub(crate) const SAVE_BUTTON: &str = ".panel .first";
pub(crate) const VALUE_FIELD: &str = ".panel textarea";

/// Number of keys used to test how the UI displays a large directory.
const LARGE_DIRECTORY_ENTRIES: usize = 300;
const WRITER_THREADS: usize = 20;

pub(crate) fn key_is_created_edited_and_deleted(fixture: &UiFixture) {
    let browser = &fixture.browser;
    browser.navigate_to("keys");
    browser.click(".bar .new");
    browser.fill(".panel input.mono", "/notes/a b/50%?#");
    browser.fill(VALUE_FIELD, "1&2;3+4 5%");
    browser.click(SAVE_BUTTON);
    browser.wait_text(".panel h2", "50%?#");
    assert_eq!(fixture.get_key_value("/notes/a%20b/50%25%3F%23"), "1&2;3+4 5%");
    browser.fill(VALUE_FIELD, "a\n\u{fc}");
    browser.fill(".panel .lifetime input", "500");
    browser.click(SAVE_BUTTON);
    browser.wait_text(".panel [role=status]", "saved");
    assert_eq!(fixture.get_key_value("/notes/a%20b/50%25%3F%23"), "a\n\u{fc}");
    let node = fixture.request("GET", "/v2/keys/notes/a%20b/50%25%3F%23", "").json()["node"].clone();
    assert!((400..=500).contains(&node["ttl"].as_u64().unwrap()), "{node}");
    // Nothing is deleted until the dialog is confirmed.
    browser.click(".panel .danger");
    browser.click("dialog .quiet");
    browser.wait("!document.querySelector('dialog')");
    assert_eq!(fixture.get_key_value("/notes/a%20b/50%25%3F%23"), "a\n\u{fc}");
    browser.click(".panel .danger");
    browser.click("dialog .danger");
    browser.wait("document.querySelector('.panel').hidden");
    assert_eq!(fixture.get_key_value("/notes/a%20b/50%25%3F%23"), "");
}

pub(crate) fn saved_key_keeps_its_lease_unless_its_ttl_is_edited(fixture: &UiFixture) {
    let transaction = br#"{"writes": [{"action": "set", "key": "/held/lease", "ttl": 600},
        {"action": "set", "key": "/held/key", "value": "old", "lease": "/held/lease"}]}"#;
    let (address, json) = (fixture.store.address(), [("Content-Type", "application/json")]);
    let response = berth_harness::request(address, "POST", "/berth/transaction", &json, transaction).unwrap();
    assert_eq!(response.status, 200, "{}", response.text());
    let ttl = || {
        let response = fixture.request("GET", "/v2/keys/held/key", "").json();
        response["node"]["ttl"].as_u64().unwrap()
    };

    let browser = &fixture.browser;
    browser.navigate_to("keys/held/key");
    browser.wait_text(".panel h2", "key");
    browser.fill(VALUE_FIELD, "new");
    browser.click(SAVE_BUTTON);
    browser.wait_text(".panel [role=status]", "saved");
    fixture.put("/held/lease", "refresh=true&ttl=9000");
    assert_eq!(fixture.get_key_value("/held/key"), "new");
    assert!(ttl() > 600);

    browser.fill(".panel .lifetime input", "500");
    browser.click(SAVE_BUTTON);
    browser.wait_text(".panel [role=status]", "saved");
    assert!(ttl() <= 500);
    fixture.request("DELETE", "/v2/keys/held?recursive=true", "");
}

/// A directory with only hidden (`_`-prefixed) keys looks empty in the UI, so deleting it needs a second
/// confirmation once the store reports that it is not empty.
pub(crate) fn deleting_directory_with_hidden_keys_needs_second_confirmation(fixture: &UiFixture) {
    let browser = &fixture.browser;
    fixture.put("/cellar/_wine", "value=1");
    browser.navigate_to("keys/cellar");
    browser.wait_text(".panel h2", "cellar");
    browser.click(".panel .danger");
    browser.click("dialog .danger");
    browser.wait_text("dialog .trouble", "hidden");
    assert_eq!(fixture.get_key_value("/cellar/_wine"), "1");
    browser.click("dialog .danger");
    browser.wait("document.querySelector('.panel').hidden");
    assert_eq!(fixture.request("GET", "/v2/keys/cellar", "").status, 404);
}

pub(crate) fn concurrent_changes_are_not_overwritten(fixture: &UiFixture) {
    let browser = &fixture.browser;
    fixture.put("/shared", "value=first");
    browser.navigate_to("keys/shared");
    browser.wait_text("#state", "live");
    browser.fill(VALUE_FIELD, "mine");
    // The `pagehide` event suspends the page's watch on the store, so the concurrent write is only detected on save.
    browser.run_script("window.dispatchEvent(new Event('pagehide'))");
    browser.truncate_next_response("PUT");
    browser.click(SAVE_BUTTON);
    browser.wait_text(".panel .notice", "Not confirmed: incomplete response");
    assert_eq!(fixture.get_key_value("/shared"), "mine");
    fixture.put("/shared", "value=theirs");
    browser.click(SAVE_BUTTON);
    browser.wait_text(".conflict p", "has changed since you opened it");
    browser.wait_text(".conflict pre", "theirs");
    assert_eq!(fixture.get_key_value("/shared"), "theirs");
    browser.click(".conflict .danger");
    browser.wait_text(".panel [role=status]", "saved");
    assert_eq!(fixture.get_key_value("/shared"), "mine");
    // `pageshow` resumes the page's watch on the store, so a conflicting write is shown immediately.
    browser.run_script("window.dispatchEvent(new Event('pageshow'))");
    browser.fill(VALUE_FIELD, "more");
    fixture.put("/shared", "value=yours");
    browser.wait_text(".conflict pre", "yours");
    browser.click(".conflict button");
    browser.wait(&format!("document.querySelector('{VALUE_FIELD}').value === 'yours'"));
}

pub(crate) fn malicious_names_and_values_are_rendered_as_text(fixture: &UiFixture) {
    let browser = &fixture.browser;
    let name = "%3Cimg%20src=x%20onerror=%22document.title='taken'%22%3E";
    let value = "<script>document.title='taken'</script><img src=x onerror=\"document.title='taken'\">";
    for key in [
        format!("/hostile/{name}"),
        format!("/services/{name}/80-tcp"),
        "/hostile/%E2%80%AEexe".to_owned(),
    ] {
        fixture.put(&key, &format!("value={value}"));
    }
    let document = r#"{"name":"NAME","state":"__proto__","tags":{},"ports":[null],"attributes":{"__proto__":"NAME"},"host":"javascript:1"}"#;
    let document = document.replace("NAME", &value.replace('"', "\\\""));
    fixture.put(&format!("/services/_instances/{name}/1"), &format!("value={document}"));
    fixture.put("/services/_instances/none/1", "value=[");
    let javascript_link = r#"{"name":"lure","id":"1","image":"app","state":"healthy","engine":"javascript:1//"}"#;
    fixture.put("/services/_instances/lure/1", &format!("value={javascript_link}"));
    browser.navigate_to(&format!("keys/hostile/{name}"));
    browser.wait_text(".row .name", "<img src=x");
    browser.wait_text(".row .name", "\\u{202e}exe");
    browser.wait(&format!(
        "document.querySelector('{VALUE_FIELD}').value.startsWith('<script>')"
    ));
    browser.press_keys("1");
    browser.wait_text(".group h2", "<img src=x");
    let unhealthy = r#"value={"state":"unhealthy"}"#;
    fixture.put(&format!("/services/_instances/{name}2/1"), unhealthy);
    browser.wait_text("#banner", "<img src=x");
    browser.run_script("document.querySelectorAll('summary').forEach((one) => one.click())");
    browser.wait_text(".facts dd", "<script>");
    assert_eq!(browser.run_script("return document.title"), "Services · Berth");
    let count_injected =
        "return document.querySelectorAll('#banner img, main img, main script, a[href^=javascript]').length";
    assert_eq!(browser.run_script(count_injected), 0);
}

pub(crate) fn large_directories_and_values_are_shown_in_parts(fixture: &UiFixture) {
    let browser = &fixture.browser;
    std::thread::scope(|scope| {
        for writer in 0..WRITER_THREADS {
            scope.spawn(move || {
                for number in 0..LARGE_DIRECTORY_ENTRIES / WRITER_THREADS {
                    fixture.put(&format!("/large/{writer}-{number}"), "value=1");
                }
            });
        }
    });
    fixture.put("/long", &format!("value={}", "0123456789".repeat(100_000)));
    browser.navigate_to("keys/large/1-1");
    browser.wait_text(".row.more", "100 left");
    browser.click(".row.more");
    browser.wait("!document.querySelector('.row.more')");
    browser.navigate_to("keys/long");
    browser.wait_text(".panel .value", "The beginning of 1.0 MB");
    let file = fixture.scratch.join("value");
    std::fs::write(&file, "a line; 100% & more\r\n".repeat(6_000)).unwrap();
    browser.select_file(".panel [type=file]", &file);
    browser.wait_text(".beginning", "a line; 100% & more");
    browser.click(SAVE_BUTTON);
    browser.wait_text(".panel [role=status]", "saved");
    assert_eq!(fixture.get_key_value("/long"), std::fs::read_to_string(&file).unwrap());
}
