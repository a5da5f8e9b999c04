//! What is written for what is wanted and known, by tables.

use std::sync::Arc;

use super::super::decide::{Batch, Wanted, decide};
use super::super::instances::Instance;
use super::super::known::{KnownKeys, Ours, StoredKey};
use super::super::layouts::OwnKey;
use super::super::made::ContainerKeys;

/// `NAME[+SERVICE]=ADDRESS@CONTAINER` for each container with one port.
fn wanted(containers: &str) -> Wanted {
    let mut wanted = ContainerKeys::default();
    for container in containers.split_whitespace() {
        let (names, place) = container.split_once('=').expect("an address");
        let (address, id) = place.split_once('@').expect("a container");
        for (at, name) in names.split('+').enumerate() {
            let key = format!("/s/{name}/80-tcp");
            wanted.instances.push(Instance {
                beside: format!("{key}.{id}"),
                key,
                value: address.to_owned(),
                container: id.to_owned(),
                own_name: at == 0,
            });
        }
        wanted.own.push(OwnKey {
            key: format!("/s/_instances/{id}"),
            value: address.to_owned(),
            container: id.to_owned(),
        });
    }
    Wanted::new(vec![Arc::new(wanted)], None)
}

/// `KEY=VALUE@CONTAINER` for keys of this engine, with `~` behind for one without the lease, and `KEY=VALUE` for those of others.
fn known(keys: &str, leases: bool) -> KnownKeys {
    let mut known = KnownKeys {
        leases,
        ..KnownKeys::default()
    };
    for word in keys.split_whitespace() {
        let (key, value) = word.split_once('=').expect("a value");
        let key = format!("/s/{key}");
        let Some((value, id)) = value.split_once('@') else {
            let found = StoredKey {
                value: value.to_owned(),
                index: 1,
            };
            known.others.insert(key, found);
            continue;
        };
        let ours = Ours {
            value: value.to_owned(),
            container: id.trim_end_matches('~').to_owned(),
            leased: leases && !id.ends_with('~'),
            ..Ours::default()
        };
        known.ours.insert(key, ours);
    }
    known
}

/// `CONTAINER: KEY FROM>TO, …` for each batch; `!` marks what is left to another host.
fn shown(batches: &[Batch]) -> String {
    let batch = |batch: &Batch| {
        let writes = batch.writes.iter().map(|write| {
            let text = |value: &Option<String>| value.clone().unwrap_or_else(|| "-".to_owned());
            let left = if write.to.is_some() && write.container.is_none() {
                "!"
            } else {
                ""
            };
            let key = write.key.trim_start_matches("/s/").replace("80-tcp", "80");
            format!("{key} {}>{}{left}", text(&write.from), text(&write.to))
        });
        format!("{}: {}", batch.container, writes.collect::<Vec<_>>().join(", "))
    };
    batches.iter().map(batch).collect::<Vec<_>>().join("; ")
}

#[test]
fn the_difference_is_written_in_one_batch_for_each_container() {
    let one = "one/80-tcp=a@A api/80-tcp=a@A _instances/A=a@A";
    let two = "two/80-tcp=b@B api/80-tcp.B=b@B _instances/B=b@B";
    for (what, containers, keys, batches) in [
        (
            "a start",
            "one+api=a@A",
            "",
            "A: api/80 ->a, one/80 ->a, _instances/A ->a",
        ),
        ("nothing new", "one+api=a@A", one, ""),
        (
            "another of its service",
            "one+api=a@A two+api=b@B",
            one,
            "B: api/80.B ->b, two/80 ->b, _instances/B ->b",
        ),
        (
            "a new address",
            "one=c@A",
            "one/80-tcp=a@A _instances/A=a@A",
            "A: one/80 a>c, _instances/A a>c",
        ),
        (
            "a key of others",
            "one+api=a@A",
            "api/80-tcp=x",
            "A: api/80.A ->a, one/80 ->a, _instances/A ->a",
        ),
        (
            "a key by a hand",
            "one=a@A",
            "one/80-tcp=x one/80-tcp.A=x",
            "A: _instances/A ->a",
        ),
        (
            "its own name",
            "api=c@C",
            "api/80-tcp=a@A",
            "C: api/80 a>c, _instances/C ->c",
        ),
        (
            "a place that became free",
            "two+api=b@B",
            two,
            "B: api/80 ->b, api/80.B b>-",
        ),
        (
            "keys of an older engine",
            "one=a@A",
            "one/80-tcp=a@~ _instances/A=a@A",
            "A: one/80 a>a",
        ),
    ] {
        assert_eq!(
            shown(&decide(&wanted(containers), &known(keys, true))),
            batches,
            "{what}"
        );
    }
}

#[test]
fn whoever_goes_comes_first_and_leaves_its_place() {
    let one = "one/80-tcp=a@A api/80-tcp=a@A _instances/A=a@A";
    let two = "two/80-tcp=b@B api/80-tcp.B=b@B _instances/B=b@B";
    let both = format!("{one} {two}");
    for (what, containers, keys, batches) in [
        (
            "to another one here",
            "two+api=b@B",
            both.clone(),
            "A: api/80 a>b, api/80.B b>-, _instances/A a>-, one/80 a>-",
        ),
        (
            "to another host",
            "",
            format!("{one} api/80-tcp.X=x one/80-tcpx=y"),
            "A: _instances/A a>-, api/80 a>x!, api/80.X x>-, one/80 a>-",
        ),
        (
            "not to one that goes too",
            "",
            both.clone(),
            "A: _instances/A a>-, api/80 a>-, one/80 a>-; B: _instances/B b>-, api/80.B b>-, two/80 b>-",
        ),
        (
            "before others come",
            "aaa=c@0",
            one.to_owned(),
            "A: _instances/A a>-, api/80 a>-, one/80 a>-; 0: aaa/80 ->c, _instances/0 ->c",
        ),
    ] {
        assert_eq!(
            shown(&decide(&wanted(containers), &known(&keys, true))),
            batches,
            "{what}"
        );
    }
}

#[test]
fn without_leases_nothing_is_hung_on_one() {
    let keys = "one/80-tcp=a@A _instances/A=a@A";
    assert_eq!(shown(&decide(&wanted("one=a@A"), &known(keys, false))), "");
    // The store has forgotten what transactions are: each key gets a time of its own.
    let mut before = known(keys, true);
    before.leases = false;
    assert_eq!(
        shown(&decide(&wanted("one=a@A"), &before)),
        "A: one/80 a>a, _instances/A a>a"
    );
}

#[test]
fn what_is_decided_settles() {
    let mut state = known("api/80-tcp=x", true);
    for containers in [
        "one+api=a@A",
        "one+api=a@A two+api=b@B api=c@C",
        "two+api=d@B",
        "",
    ] {
        let wanted = wanted(containers);
        for batch in decide(&wanted, &state) {
            for write in &batch.writes {
                let there = state.value(&write.key).map(str::to_owned);
                assert_eq!(there, write.from, "{containers}: {write:?}");
                state.done(write, 2);
            }
        }
        assert_eq!(shown(&decide(&wanted, &state)), "", "{containers}");
    }
    assert!(state.ours.is_empty() && state.others.len() == 1, "{state:?}");
}
