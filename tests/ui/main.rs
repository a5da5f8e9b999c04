//! Tests the web UI at `/ui` in Chromium: rendering and user interaction.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod access;
mod backups;
mod browser;
mod charts;
mod deploys;
mod edits;
mod hosts;
mod keys;
mod members;
mod network;
mod overview;
mod people;
mod problems;
mod projects;
mod rendering;
mod stacks;
mod v3;

use std::net::SocketAddr;
use std::panic::resume_unwind;

use berth_harness::{Berth, Response, Scratch, Store, enter_new_netns, need_root, request};
use browser::Browser;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// The browser and store that all test steps share.
struct UiFixture {
    browser: Browser,
    store: Store,
    scratch: Scratch,
}

impl UiFixture {
    fn new() -> UiFixture {
        let scratch = Scratch::new();
        let listen = "127.0.0.1:0,[::1]:0";
        let store = Store::start_at(&berth(), &scratch.join("store"), listen, &[]);
        let browser = Browser::start(&scratch);
        UiFixture {
            browser,
            store,
            scratch,
        }
    }

    /// The store's URL on IPv6.
    fn url(&self) -> String {
        let log = self.store.log();
        let port = log.split("[::1]:").nth(1).unwrap();
        let port: String = port.chars().take_while(char::is_ascii_digit).collect();
        format!("http://[::1]:{port}")
    }

    fn request(&self, method: &str, target: &str, body: &str) -> Response {
        form_request(self.store.address(), method, target, body)
    }

    fn put(&self, key: &str, fields: &str) {
        let response = self.request("PUT", &format!("/v2/keys{key}"), fields);
        assert!(matches!(response.status, 200 | 201), "{key}: {}", response.text());
    }

    /// The value of a key; empty if there is none.
    fn get_key_value(&self, key: &str) -> String {
        let node = &self.request("GET", &format!("/v2/keys{key}"), "").json()["node"];
        node["value"].as_str().unwrap_or_default().to_owned()
    }
}

/// Sends a form-encoded request, as curl would.
fn form_request(address: SocketAddr, method: &str, target: &str, body: &str) -> Response {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    request(address, method, target, &form, body.as_bytes()).unwrap()
}

/// All UI test steps share one browser, because starting it is slow. The step that enables auth comes last,
/// since the other steps do not log in. Runs in a network namespace with only loopback.
#[test]
fn the_page_shows_and_changes_what_is_in_the_store() {
    need_root();
    let run_steps = || {
        enter_new_netns();
        let fixture = UiFixture::new();
        rendering::empty_store_shows_example_commands(&fixture);
        rendering::all_views_fit_on_every_screen(&fixture);
        rendering::changes_appear_without_a_reload(&fixture);
        rendering::ages_and_countdowns_follow_the_clock(&fixture);
        keys::key_is_created_edited_and_deleted(&fixture);
        keys::saved_key_keeps_its_lease_unless_its_ttl_is_edited(&fixture);
        keys::deleting_directory_with_hidden_keys_needs_second_confirmation(&fixture);
        keys::concurrent_changes_are_not_overwritten(&fixture);
        edits::edited_ttl_overwrites_no_other_ttl(&fixture);
        edits::edited_value_keeps_a_refreshed_ttl(&fixture);
        edits::recreating_an_expired_key_asks_for_its_ttl(&fixture);
        edits::typed_text_is_kept(&fixture);
        edits::escape_closes_the_dialog_of_a_refused_delete(&fixture);
        keys::malicious_names_and_values_are_rendered_as_text(&fixture);
        keys::large_directories_and_values_are_shown_in_parts(&fixture);
        v3::keys_are_paged_and_searched(&fixture);
        v3::edits_keep_the_lease_and_overwrite_nothing(&fixture);
        v3::typed_text_is_kept(&fixture);
        v3::binary_key_is_created_downloaded_and_deleted(&fixture);
        problems::the_page_renders_what_the_server_says(&fixture);
        members::dead_members_and_a_lost_majority_are_shown(&fixture.browser);
        members::full_store_without_v2_is_shown(&fixture.browser);
        access::page_works_through_a_gateway_and_reconnects_to_the_store(fixture);
    };
    let result = std::thread::scope(|scope| scope.spawn(run_steps).join());
    if let Err(panic) = result {
        resume_unwind(panic);
    }
}
