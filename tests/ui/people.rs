//! The web UI at an access port, from outside the cluster, with the files of a grant in Chromium's own database.

use std::process::Command;
use std::time::Duration;

use berth_harness::{Hosts, Scratch, need_root, run};
use serde_json::{Value, json};

use crate::berth;
use crate::browser::Browser;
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
    for (role, outcome, stored) in [("admin", "[role=status]", "new"), ("read-only", ".notice.bad", "old")] {
        let scratch = Scratch::new();
        import_grant(&hosts, role, &scratch);
        hosts.lan.run_in_bridge_netns(|| {
            let browser = Browser::start(&scratch);
            for host in [0, 3] {
                hosts.run_berth(host, &["set", "/note", "old"]).ok();
                browser.open(&format!("https://{}:3379/ui", hosts.lan.address(host)));
                browser.navigate_to(&format!("containers/{}", worker.trim()));
                browser.wait_text(".log", "good morning");
                browser.navigate_to("members");
                browser.wait_text("main", "host2");
                browser.navigate_to("v3");
                browser.wait_text(".command", "put /message");
                browser.navigate_to("keys/note");
                browser.fill(VALUE_FIELD, "new");
                browser.click(SAVE_BUTTON);
                browser.wait_text(
                    &format!(".panel {outcome}"),
                    if stored == "new" { "saved" } else { role },
                );
                assert_eq!(hosts.run_berth(host, &["get", "--quorum", "/note"]).ok().trim(), stored);
            }
        });
    }
}

/// Creates a grant, and a home directory in which Chromium uses it without asking.
fn import_grant(hosts: &Hosts, role: &str, home: &Scratch) {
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
    let granted: Value = serde_json::from_str(hosts.run_berth(0, &args).ok()).unwrap();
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
    run(command.current_dir(home.path()), Duration::from_secs(60)).ok();
}
