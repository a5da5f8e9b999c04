//! Applies commands to a store and checks the rendered JSON.

use super::{render_action_only, render_error, render_event, render_get_response};
use crate::clock::ClockOffsets;
use berth_store::{Action, Command, Condition, Key, Kind, Put, Store, StoreError};
use berth_wire::message::Message;

fn key(path: &str) -> Key {
    Key::parse(path).unwrap()
}

fn put(path: &str, value: &str) -> Put {
    Put::file(key(path), value.as_bytes())
}

/// A test store whose cluster time starts at the Unix epoch.
struct TestStore {
    store: Store,
    times: ClockOffsets,
}

impl TestStore {
    fn new() -> TestStore {
        TestStore {
            store: Store::new(),
            times: ClockOffsets::zero(),
        }
    }

    fn apply(&mut self, kind: Kind) -> String {
        self.apply_at(0, kind)
    }

    fn apply_at(&mut self, cluster_ms: u64, kind: Kind) -> String {
        let applied = self.store.apply(&Command { cluster_ms, kind });
        let rendered = match &applied {
            Ok(applied) => render_event(applied.event().unwrap(), self.times),
            Err(store_error) => render_error(store_error, &Message::default()),
        };
        String::from_utf8(rendered).unwrap()
    }

    fn get(&self, path: &str, recursive: bool, now: u64) -> String {
        let node = self.store.view().get(&key(path), recursive).unwrap();
        String::from_utf8(render_get_response(&node, self.times, now)).unwrap()
    }
}

#[test]
fn events_include_prev_node() {
    let mut keys = TestStore::new();
    assert_eq!(
        keys.apply(Kind::Set(put("/a/b", "x"))),
        "{\"action\":\"set\",\"node\":{\"key\":\"/a/b\",\"value\":\"x\",\"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
    assert_eq!(
        keys.apply(Kind::Update(put("/a/b", ""))),
        "{\"action\":\"update\",\"node\":{\"key\":\"/a/b\",\"value\":\"\",\"modifiedIndex\":2,\"createdIndex\":1},\
         \"prevNode\":{\"key\":\"/a/b\",\"value\":\"x\",\"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
    assert_eq!(
        keys.apply(Kind::CompareAndSwap(
            put("/a/b", "y"),
            Condition {
                prev_value: None,
                prev_index: 1
            }
        )),
        "{\"errorCode\":101,\"message\":\"Compare failed\",\"cause\":\"[1 != 2]\",\"index\":2}\n"
    );
    assert_eq!(
        keys.apply(Kind::Delete {
            key: key("/a"),
            dir: false,
            recursive: true
        }),
        "{\"action\":\"delete\",\"node\":{\"key\":\"/a\",\"dir\":true,\"modifiedIndex\":3,\"createdIndex\":1},\
         \"prevNode\":{\"key\":\"/a\",\"dir\":true,\"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
}

#[test]
fn the_root_has_no_key_and_no_indexes() {
    let mut keys = TestStore::new();
    assert_eq!(
        keys.get("/", false, 0),
        "{\"action\":\"get\",\"node\":{\"dir\":true}}\n"
    );
    keys.apply(Kind::Set(put("/b", "2")));
    keys.apply(Kind::Set(put("/a/c", "1")));
    keys.apply(Kind::Set(put("/_h", "hidden")));
    assert_eq!(
        keys.get("/", true, 0),
        "{\"action\":\"get\",\"node\":{\"dir\":true,\"nodes\":[{\"key\":\"/a\",\"dir\":true,\"nodes\":[\
         {\"key\":\"/a/c\",\"value\":\"1\",\"modifiedIndex\":2,\"createdIndex\":2}],\"modifiedIndex\":2,\"createdIndex\":2},\
         {\"key\":\"/b\",\"value\":\"2\",\"modifiedIndex\":1,\"createdIndex\":1}]}}\n"
    );
}

#[test]
fn renders_expiration_and_ttl() {
    let mut keys = TestStore::new();
    assert_eq!(
        keys.apply_at(500, Kind::Set(put("/t", "x").with_ttl(20))),
        "{\"action\":\"set\",\"node\":{\"key\":\"/t\",\"value\":\"x\",\"expiration\":\"1970-01-01T00:00:20.5Z\",\"ttl\":20,\
         \"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
    assert!(
        keys.get("/t", false, 500)
            .contains("\"expiration\":\"1970-01-01T00:00:20.5Z\",\"ttl\":20,")
    );
    assert!(keys.get("/t", false, 19_501).contains("\"ttl\":1,"));
    assert!(!keys.get("/t", false, 20_500).contains("\"ttl\""));
    assert!(keys.get("/t", false, 22_000).contains("\"ttl\":-1,"));
    assert_eq!(
        keys.apply_at(21_000, Kind::Tick),
        "{\"action\":\"expire\",\"node\":{\"key\":\"/t\",\"modifiedIndex\":2,\"createdIndex\":1},\"prevNode\":{\"key\":\"/t\",\
         \"value\":\"x\",\"expiration\":\"1970-01-01T00:00:20.5Z\",\"modifiedIndex\":1,\"createdIndex\":1}}\n"
    );
}

#[test]
fn renders_errors_and_action_only_responses() {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    assert_eq!(
        text(render_error(&StoreError::new(300, "", 0), &Message::default())),
        "{\"errorCode\":300,\"message\":\"Raft Internal Error\",\"index\":0}\n"
    );
    assert_eq!(
        text(render_error(
            &StoreError::history_cleared(14, 5, 1013),
            &Message::default()
        )),
        "{\"errorCode\":401,\"message\":\"The event in requested index is outdated and cleared\",\
         \"cause\":\"the requested history has been cleared [14/5]\",\"index\":1013}\n"
    );
    assert_eq!(
        text(render_action_only(Action::CompareAndSwap)),
        "{\"action\":\"compareAndSwap\"}\n"
    );
}
