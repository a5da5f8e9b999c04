//! Access to the web UI: through a gateway, after a store restart, and with a login.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Process, free_port, request, until};

use crate::browser::Browser;
use crate::{UiFixture, berth, form_request, v3};

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn page_works_through_a_gateway_and_reconnects_to_the_store(mut fixture: UiFixture) {
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut command = berth().command(&["proxy", "--endpoints", &fixture.store.url()]);
    command.args(["--listen-client", &address.to_string(), "--failure-wait", "100"]);
    let _gateway = Process::start(&mut command, &fixture.scratch.join("gateway.log"));
    until("a gateway", TIMEOUT, || {
        let response = request(address, "GET", "/ui", &[], b"").ok()?;
        (response.status == 200).then_some(())
    });
    fixture.browser.open(&format!("http://{address}/ui#/members"));
    fixture.browser.wait_text(".member .badge", "gateway");
    fixture.browser.press_keys("2");
    fixture.browser.wait_text("#state", "live");
    fixture.store.stop();
    fixture.browser.wait_text("#state", "reconnecting");
    fixture.store.restart();
    fixture.put("/after", "value=1");
    fixture.browser.wait_text(".row .name", "after");
    v3::add_prefix_user(&fixture);
    users_sign_in(&fixture);
    v3::user_sees_only_the_permitted_prefix(&fixture);
}

pub(crate) fn sign_in(browser: &Browser, user: &str) {
    browser.click("#user");
    browser.fill("#login [name=user]", user);
    browser.fill("#login [name=password]", "pw");
    browser.click("#login .first");
    browser.wait_text("#user", user);
}

/// Enables auth: Alice can read one directory, root everything, and guests nothing.
pub(crate) fn add_users(address: SocketAddr) {
    for (target, body) in [
        (
            "roles/r",
            r#"{"role":"r","permissions":{"kv":{"read":["/config/*"],"write":[]}}}"#,
        ),
        ("users/alice", r#"{"user":"alice","password":"pw","roles":["r"]}"#),
        ("users/root", r#"{"user":"root","password":"pw"}"#),
        // Create a restricted guest role first. Otherwise enabling auth creates one with full access, which
        // applies to everyone.
        (
            "roles/guest",
            r#"{"role":"guest","permissions":{"kv":{"read":["/none"],"write":[]}}}"#,
        ),
        ("enable", ""),
    ] {
        let response = form_request(address, "PUT", &format!("/v2/auth/{target}"), body);
        assert!(matches!(response.status, 200 | 201), "{target}: {}", response.text());
    }
}

fn users_sign_in(fixture: &UiFixture) {
    let browser = &fixture.browser;
    add_users(fixture.store.address());
    browser.open(&format!("{}/ui#/services", fixture.store.url()));
    browser.wait_text(".notice", "not permitted");
    browser.click(".notice button");
    browser.fill("#login [name=user]", "alice");
    browser.fill("#login [name=password]", "wrong");
    browser.fill("#login [name=directory]", "/config");
    browser.click("#login .first");
    browser.wait_text("#login .trouble", "wrong user or password");
    // For a user who can read only one directory, the key browser opens in that directory.
    browser.fill("#login [name=password]", "pw");
    browser.click("#login .first");
    browser.wait_text("#user", "alice");
    browser.press_keys("2");
    browser.wait_text(".row .name", "app/");
    let dump_storage =
        "return [document.cookie, ...Object.values(localStorage), ...Object.values(sessionStorage)].join('')";
    assert_eq!(browser.run_script(dump_storage), "");
}
