//! The page `/ui` in Chromium: how it looks, and what people do with it.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod browser;
mod hosts;
mod keys;
mod looks;
mod ways;

use std::net::SocketAddr;
use std::panic::resume_unwind;

use berth_harness::{Berth, Response, Scratch, Store, need_root, own_network, request};
use browser::Browser;
use serde_json::json;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

/// What all steps share.
struct Stage {
    browser: Browser,
    store: Store,
    scratch: Scratch,
}

impl Stage {
    fn new() -> Stage {
        let scratch = Scratch::new();
        let both = "127.0.0.1:0,[::1]:0";
        let store = Store::start_at(&berth(), &scratch.join("store"), both, &[]);
        let browser = Browser::start(&scratch);
        Stage {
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

    /// Shows a view or a key of the page that is loaded, as a link does.
    fn show(&self, view: &str) {
        self.browser
            .run(&format!("location.hash = {}", json!(format!("#/{view}"))));
    }

    fn ask(&self, method: &str, target: &str, body: &str) -> Response {
        ask(self.store.address(), method, target, body)
    }

    fn put(&self, key: &str, fields: &str) {
        let answer = self.ask("PUT", &format!("/v2/keys{key}"), fields);
        assert!(matches!(answer.status, 200 | 201), "{key}: {}", answer.text());
    }

    /// The value of a key; empty if there is none.
    fn value(&self, key: &str) -> String {
        let node = &self.ask("GET", &format!("/v2/keys{key}"), "").json()["node"];
        node["value"].as_str().unwrap_or_default().to_owned()
    }
}

/// A request as by curl.
fn ask(at: SocketAddr, method: &str, target: &str, body: &str) -> Response {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    request(at, method, target, &form, body.as_bytes()).unwrap()
}

/// One browser for all, since its start is what takes longest; users come last, for they lock the others out. All of it has a
/// loopback and no other network.
#[test]
fn the_page_shows_and_changes_what_is_in_the_store() {
    need_root();
    let all = || {
        own_network();
        let stage = Stage::new();
        looks::an_empty_store_says_what_to_type(&stage);
        looks::all_views_fit_on_every_screen(&stage);
        looks::changes_come_without_a_reload(&stage);
        keys::a_key_is_made_edited_and_deleted(&stage);
        keys::a_directory_of_hidden_keys_goes_after_a_second_question(&stage);
        keys::nobody_is_written_over(&stage);
        keys::hostile_names_and_values_stay_text(&stage);
        keys::large_directories_and_values_are_shown_in_parts(&stage);
        ways::the_page_comes_through_a_gateway_and_finds_a_lost_store(stage);
    };
    let ended = std::thread::scope(|scope| scope.spawn(all).join());
    if let Err(panic) = ended {
        resume_unwind(panic);
    }
}
