//! Table-driven tests of the writes that turn the service keys in the store into the desired ones.

use std::sync::Arc;

use super::super::diff::{ContainerWrites, DesiredKeys, plan_writes};
use super::super::instances::Instance;
use super::super::key_cache::ContainerKeys;
use super::super::known_keys::{KnownKeys, StoredKey, WrittenKey};
use super::super::layouts::SingleWriterKey;

/// Parses the desired state: one `NAME[+SERVICE]=ADDRESS@CONTAINER` per single-port container.
fn parse_desired_keys(containers: &str) -> DesiredKeys {
    let mut wanted = ContainerKeys::default();
    for container in containers.split_whitespace() {
        let (names, endpoint) = container.split_once('=').expect("an address");
        let (address, id) = endpoint.split_once('@').expect("a container");
        for (at, name) in names.split('+').enumerate() {
            let key = format!("/s/{name}/80-tcp");
            wanted.instances.push(Instance {
                secondary_key: format!("{key}.{id}"),
                key,
                value: address.to_owned(),
                container: id.to_owned(),
                own_name: at == 0,
            });
        }
        wanted.own.push(SingleWriterKey {
            key: format!("/s/_instances/{id}"),
            value: address.to_owned(),
            container: id.to_owned(),
        });
    }
    DesiredKeys::new(vec![Arc::new(wanted)], None)
}

/// Parses the known keys: `KEY=VALUE@CONTAINER` for this engine's (a trailing `~` means no lease),
/// `KEY=VALUE` for foreign keys.
fn parse_known_keys(keys: &str, leases: bool) -> KnownKeys {
    let mut known = KnownKeys {
        leases,
        ..KnownKeys::default()
    };
    for entry in keys.split_whitespace() {
        let (key, value) = entry.split_once('=').expect("a value");
        let key = format!("/s/{key}");
        let Some((value, id)) = value.split_once('@') else {
            let found = StoredKey {
                value: value.to_owned(),
                index: 1,
            };
            known.others.insert(key, found);
            continue;
        };
        let ours = WrittenKey {
            value: value.to_owned(),
            container: id.trim_end_matches('~').to_owned(),
            leased: leases && !id.ends_with('~'),
            ..WrittenKey::default()
        };
        known.ours.insert(key, ours);
    }
    known
}

/// Formats each batch as `CONTAINER: KEY FROM>TO, …`; `!` marks a key handed over to another host.
fn format_batches(batches: &[ContainerWrites]) -> String {
    let batch = |batch: &ContainerWrites| {
        let writes = batch.writes.iter().map(|write| {
            let text = |value: &Option<String>| value.clone().unwrap_or_else(|| "-".to_owned());
            let handover_mark = if write.to.is_some() && write.container.is_none() {
                "!"
            } else {
                ""
            };
            let key = write.key.trim_start_matches("/s/").replace("80-tcp", "80");
            format!("{key} {}>{}{handover_mark}", text(&write.from), text(&write.to))
        });
        format!("{}: {}", batch.container, writes.collect::<Vec<_>>().join(", "))
    };
    batches.iter().map(batch).collect::<Vec<_>>().join("; ")
}

#[test]
fn diff_is_written_in_one_batch_per_container() {
    let one = "one/80-tcp=a@A api/80-tcp=a@A _instances/A=a@A";
    let two = "two/80-tcp=b@B api/80-tcp.B=b@B _instances/B=b@B";
    for (description, containers, keys, batches) in [
        (
            "a start",
            "one+api=a@A",
            "",
            "A: api/80 ->a, one/80 ->a, _instances/A ->a",
        ),
        ("nothing new", "one+api=a@A", one, ""),
        (
            "a second instance of the service",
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
            "a foreign key",
            "one+api=a@A",
            "api/80-tcp=x",
            "A: api/80.A ->a, one/80 ->a, _instances/A ->a",
        ),
        (
            "a manually written key",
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
        ("a freed primary key", "two+api=b@B", two, "B: api/80 ->b, api/80.B b>-"),
        (
            "keys without details",
            "one=a@A",
            "one/80-tcp=a@~ _instances/A=a@A",
            "A: one/80 a>a",
        ),
    ] {
        assert_eq!(
            format_batches(&plan_writes(
                &parse_desired_keys(containers),
                &parse_known_keys(keys, true)
            )),
            batches,
            "{description}"
        );
    }
}

#[test]
fn removed_container_is_processed_first_and_hands_over_primary_key() {
    let one = "one/80-tcp=a@A api/80-tcp=a@A _instances/A=a@A";
    let two = "two/80-tcp=b@B api/80-tcp.B=b@B _instances/B=b@B";
    let both = format!("{one} {two}");
    for (description, containers, keys, batches) in [
        (
            "to a local container",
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
            "not to another removed container",
            "",
            both.clone(),
            "A: _instances/A a>-, api/80 a>-, one/80 a>-; B: _instances/B b>-, api/80.B b>-, two/80 b>-",
        ),
        (
            "before new containers",
            "aaa=c@0",
            one.to_owned(),
            "A: _instances/A a>-, api/80 a>-, one/80 a>-; 0: aaa/80 ->c, _instances/0 ->c",
        ),
    ] {
        assert_eq!(
            format_batches(&plan_writes(
                &parse_desired_keys(containers),
                &parse_known_keys(&keys, true)
            )),
            batches,
            "{description}"
        );
    }
}

#[test]
fn keys_are_not_leased_without_lease_support() {
    let keys = "one/80-tcp=a@A _instances/A=a@A";
    assert_eq!(
        format_batches(&plan_writes(
            &parse_desired_keys("one=a@A"),
            &parse_known_keys(keys, false)
        )),
        ""
    );
    // If the store stops supporting transactions, leased keys are rewritten so that each gets its own TTL.
    let mut before = parse_known_keys(keys, true);
    before.leases = false;
    assert_eq!(
        format_batches(&plan_writes(&parse_desired_keys("one=a@A"), &before)),
        "A: one/80 a>a, _instances/A a>a"
    );
}

#[test]
fn applying_planned_writes_converges() {
    let mut state = parse_known_keys("api/80-tcp=x", true);
    for containers in ["one+api=a@A", "one+api=a@A two+api=b@B api=c@C", "two+api=d@B", ""] {
        let wanted = parse_desired_keys(containers);
        for batch in plan_writes(&wanted, &state) {
            for write in &batch.writes {
                let current = state.value(&write.key).map(str::to_owned);
                assert_eq!(current, write.from, "{containers}: {write:?}");
                state.confirm(write, 2);
            }
        }
        assert_eq!(format_batches(&plan_writes(&wanted, &state)), "", "{containers}");
    }
    assert!(state.ours.is_empty() && state.others.len() == 1, "{state:?}");
}
