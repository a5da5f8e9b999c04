//! The ways to the page: a gateway, a store that was away, and users.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Process, free_port, request, until};

use crate::{Stage, ask, berth};

const PATIENCE: Duration = Duration::from_secs(30);

pub(crate) fn the_page_comes_through_a_gateway_and_finds_a_lost_store(mut stage: Stage) {
    let at = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut command = berth().command(&["proxy", "--endpoints", &stage.store.url()]);
    command.args(["--listen-client", &at.to_string(), "--failure-wait", "100"]);
    let _gateway = Process::start(&mut command, &stage.scratch.join("gateway.log"));
    until("a gateway", PATIENCE, || {
        let answer = request(at, "GET", "/ui", &[], b"").ok()?;
        (answer.status == 200).then_some(())
    });
    stage.browser.open(&format!("http://{at}/ui#/members"));
    stage.browser.wait_text(".member .badge", "gateway");
    stage.browser.press("2");
    stage.browser.wait_text("#state", "live");
    stage.store.stop();
    stage.browser.wait_text("#state", "reconnecting");
    stage.store.restart();
    stage.put("/after", "value=1");
    stage.browser.wait_text(".row .name", "after");
    users_sign_in(&stage);
}

/// Alice may read one directory, root everything, and guests nothing.
pub(crate) fn add_users(at: SocketAddr) {
    for (target, body) in [
        (
            "roles/r",
            r#"{"role":"r","permissions":{"kv":{"read":["/config/*"],"write":[]}}}"#,
        ),
        ("users/alice", r#"{"user":"alice","password":"pw","roles":["r"]}"#),
        ("users/root", r#"{"user":"root","password":"pw"}"#),
        // Everybody has this role; it may do everything unless it is there before.
        (
            "roles/guest",
            r#"{"role":"guest","permissions":{"kv":{"read":["/none"],"write":[]}}}"#,
        ),
        ("enable", ""),
    ] {
        let answer = ask(at, "PUT", &format!("/v2/auth/{target}"), body);
        assert!(matches!(answer.status, 200 | 201), "{target}: {}", answer.text());
    }
}

fn users_sign_in(stage: &Stage) {
    let browser = &stage.browser;
    add_users(stage.store.address());
    browser.open(&format!("{}/ui#/services", stage.store.url()));
    browser.wait_text(".notice", "not permitted");
    browser.click(".notice button");
    browser.fill("#login [name=user]", "alice");
    browser.fill("#login [name=password]", "wrong");
    browser.fill("#login [name=directory]", "/config");
    browser.click("#login .first");
    browser.wait_text("#login .trouble", "wrong user or password");
    // Who may read one directory begins there.
    browser.fill("#login [name=password]", "pw");
    browser.click("#login .first");
    browser.wait_text("#user", "alice");
    browser.press("2");
    browser.wait_text(".row .name", "app/");
    let kept =
        "return [document.cookie, ...Object.values(localStorage), ...Object.values(sessionStorage)].join('')";
    assert_eq!(browser.run(kept), "");
}
