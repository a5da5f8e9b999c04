//! The web UI at an access port, from outside the cluster, with the files of a grant in Chromium's own database.

use std::process::Command;

use berth_harness::{Hosts, Scratch, V3JsonClient, base64, need_root, run, until};
use serde_json::{Value, json};

use crate::berth;
use crate::browser::Browser;
use crate::hosts::{KEYS_PORT, TIMEOUT};
use crate::keys::{SAVE_BUTTON, VALUE_FIELD};

#[test]
fn a_grant_opens_keys_and_logs_at_a_member_and_a_gateway() {
    need_root();
    let hosts = Hosts::start(&berth(), 4);
    hosts.join_all_with_network("off");
    let script = "echo good morning; exec sleep 1000";
    let worker = hosts.docker(1)[0].ok(&[
        "run",
        "-d",
        "--stop-signal",
        "KILL",
        "--name",
        "worker",
        "app",
        "sh",
        "-c",
        script,
    ]);
    hosts.run_berth(0, &["set", "/notes/a", "old"]).ok();
    let put = json!({"key": base64("/note"), "value": base64("old")});
    hosts.lan.on_host(0, || V3JsonClient::new(KEYS_PORT).ok("kv/put", &put));

    let homes = ["admin", "read-only"].map(|role| (role, import_grant(&hosts, role, &[])));
    for (role, home) in homes {
        hosts.lan.run_in_bridge_netns(|| {
            let browser = Browser::start(&home);
            for host in [0, 3] {
                browser.open(&format!("https://{}:3379/ui", hosts.lan.address(host)));
                browser.wait_text("#user:disabled", role);
                browser.navigate_to(&format!("containers/{}", worker.trim()));
                browser.wait_text(".log", "good morning");
                browser.navigate_to("members");
                browser.wait_text("main", "host2");
                if role == "admin" {
                    admin_saves_a_key(&browser, &hosts, host);
                } else {
                    reader_is_offered_no_change(&browser);
                }
            }

            // The reader's grant is the last one, after which the port closes.
            hosts.run_berth(0, &["access", "revoke", role]).ok();
            browser.wait_text(
                "#banner.is-bad",
                "Your access was revoked or has expired: ask for a new grant",
            );
            browser.wait("!document.body.textContent.includes('store does not respond')");
        });
    }
}

#[test]
fn a_deployers_page_has_its_keys_and_reports_no_outage() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    hosts.join_all_with_network("off");
    hosts.run_berth(0, &["set", "/projects/shop/motd", "hello"]).ok();
    let home = import_grant(&hosts, "deployer", &["--project", "shop"]);

    hosts.lan.run_in_bridge_netns(|| {
        let browser = Browser::start(&home);
        browser.open(&format!("https://{}:3379/ui", hosts.lan.address(0)));
        browser.wait_text("#user:disabled", "deployer");
        browser.navigate_to("keys/projects/shop");
        browser.wait_text("main", "motd");
        browser.navigate_to("hosts");
        browser.wait_text("main", "host0");
        browser.wait_gone("#banner.is-bad");
    });
}

fn admin_saves_a_key(browser: &Browser, hosts: &Hosts, host: u8) {
    let value = format!("saved at host{host}");
    let key = format!("/note{host}");
    hosts.run_berth(host, &["set", &key, "old"]).ok();
    until("the key at the member that serves the page", TIMEOUT, || {
        let has_key = |member| hosts.run_berth(member, &["get", &key]).stdout.contains("old");
        (0..3).all(has_key).then_some(())
    });

    browser.navigate_to(&format!("keys{key}"));
    browser.fill(VALUE_FIELD, &value);
    browser.click(SAVE_BUTTON);
    browser.wait_text(".panel [role=status]", "saved");
    assert_eq!(hosts.run_berth(host, &["get", "--quorum", &key]).ok().trim(), value);
}

fn reader_is_offered_no_change(browser: &Browser) {
    for (view, shown) in [
        ("keys/notes/a", ".panel textarea[readonly]"),
        ("keys/notes", ".panel > footer"),
        ("v3//note", ".panel .facts dd"),
    ] {
        browser.navigate_to(view);
        browser.wait(&format!("document.querySelector('{shown}')"));
        browser.wait_gone("main :is(.first, .danger, .new, textarea:read-write)");
        browser.wait("!/Upload|Sign in/.test(document.body.textContent)");
    }
}

/// Creates a grant, and a home directory in which Chromium uses it without asking.
fn import_grant(hosts: &Hosts, role: &str, flags: &[&str]) -> Scratch {
    let home = Scratch::new();
    let dir = home.join("grant");
    let args = [
        "-o",
        "json",
        "access",
        "grant",
        role,
        "--role",
        role,
        "--dir",
        dir.to_str().unwrap(),
    ];
    let granted: Value = serde_json::from_str(hosts.run_berth(0, &[&args, flags].concat()).ok()).unwrap();
    let selection = json!({"*,*": {"setting": {"filters": [{}]}}});
    let preferences = json!({"profile": {"content_settings": {"exceptions": {"auto_select_certificate": selection}}}});
    let script = "mkdir -p .pki/nssdb profile/Default; echo \"$1\" >profile/Default/Preferences
        openssl pkcs12 -in grant/browser.p12 -passin pass:$0 -nodes >/dev/null
        certutil -d sql:.pki/nssdb -N --empty-password
        certutil -d sql:.pki/nssdb -A -n cluster -t C,, -i grant/ca.pem
        pk12util -d sql:.pki/nssdb -i grant/browser.p12 -W $0";
    let mut command = Command::new("sh");
    command.args([
        "-ec",
        script,
        granted["password"].as_str().unwrap(),
        &preferences.to_string(),
    ]);
    run(command.current_dir(home.path()), TIMEOUT).ok();
    home
}
