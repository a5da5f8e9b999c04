//! Documents in parts: what each change writes, and what a view shows between two keys.

use berth_wire::docker::ContainerSummary;
use berth_wire::ids::ShortContainerId;
use berth_wire::transaction::{Transaction, Write};

use super::cluster::Cluster;
use crate::schema::to_json;
use crate::tests::host_id;
use crate::{CompletedMove, State, StoredStatus, keys};

fn row(number: usize) -> ContainerSummary {
    ContainerSummary {
        id: format!("{number:064}"),
        ..ContainerSummary::default()
    }
}

fn completed_move(number: usize) -> CompletedMove {
    CompletedMove {
        container: ShortContainerId::new(&format!("{number:012}")),
        generation: 2,
        from: "b".to_owned(),
        is_failover: false,
        time: 1,
        milliseconds: 1,
    }
}

/// A status with these numbers in every list.
fn status_of(numbers: std::ops::Range<usize>) -> StoredStatus {
    let mut status = StoredStatus::default();
    for number in numbers {
        let (inventory, monitoring) = (&mut status.host.inventory, &mut status.monitoring);
        let name = number.to_string();
        status.host.containers.push(row(number));
        inventory.images.insert(name.clone(), Vec::new());
        inventory.networks.insert(name.clone(), name.clone());
        inventory.volumes.insert(name.clone());
        inventory.reserved.ports.insert(format!("{number}/tcp"));
        monitoring
            .more_volumes
            .get_or_insert_default()
            .insert(u32::try_from(number).unwrap());
        let short_id = ShortContainerId::new(&name);
        monitoring.services.insert(short_id.clone(), [name].into());
        monitoring.self_registered.insert(short_id.clone());
        monitoring.unhealthy.insert(short_id.clone());
        monitoring.moves.push(completed_move(number));
        status.placed.insert(short_id);
    }
    status
}

pub(super) fn apply(state: &mut State, write: &Write) {
    match write {
        Write::Set(set) => state.apply(&set.key, Some(&set.value), state.index + 1),
        Write::Delete(delete) => state.apply(&delete.key, None, state.index + 1),
    }
}

/// Writes the status of `a`. Every view on the way, by a watch or a listing, must pass `check`.
fn publish_checked(
    cluster: &mut Cluster,
    wanted: &StoredStatus,
    check: impl Fn(Option<&StoredStatus>) -> bool,
) -> Vec<Transaction> {
    let mut transactions = Vec::new();
    while let Some(transaction) = cluster.state.status_update(&host_id("a"), wanted.clone()) {
        let mut view = cluster.state.clone();
        for write in &transaction.writes {
            apply(&mut view, write);
            assert!(check(view.status.get("a").map(|status| &**status)));
        }
        assert!(to_json(&transaction).len() < 1_500_000 && transactions.len() < 100);
        assert!(cluster.write(&transaction) && !cluster.write(&transaction));
        for listed in cluster.load_in_both_orders() {
            assert!(listed.status.get("a") == view.status.get("a"));
        }
        transactions.push(transaction);
    }
    assert!(*cluster.state.status["a"] == *wanted);
    transactions
}

fn publish(cluster: &mut Cluster, wanted: &StoredStatus) -> Vec<Transaction> {
    let before = cluster.state.status.get("a").cloned();
    publish_checked(cluster, wanted, |seen| {
        seen == before.as_deref() || seen == Some(wanted)
    })
}

#[test]
fn each_change_of_a_status_writes_one_part_and_the_head() {
    let changes: [fn(&mut StoredStatus); 13] = [
        |status| status.host.containers.push(row(1_000)),
        |status| status.host.containers[3].state = "exited".to_owned(),
        |status| _ = status.host.containers.remove(0),
        |status| {
            _ = status
                .host
                .inventory
                .images
                .insert("1".to_owned(), vec!["app".to_owned()])
        },
        |status| _ = status.host.inventory.networks.remove("1"),
        |status| _ = status.host.inventory.volumes.insert("_a/../b".to_owned()),
        |status| _ = status.host.inventory.reserved.ports.remove("1/tcp"),
        |status| _ = status.monitoring.more_volumes.as_mut().unwrap().remove(&1),
        |status| _ = status.monitoring.services.remove("1"),
        |status| _ = status.monitoring.self_registered.remove("1"),
        |status| _ = status.monitoring.unhealthy.remove("1"),
        |status| status.monitoring.moves.push(completed_move(1_000)),
        |status| _ = status.placed.remove("1"),
    ];
    let (mut cluster, mut status) = (Cluster::with_hosts(&["a"]), status_of(0..100));
    publish(&mut cluster, &status);
    for change in changes {
        change(&mut status);
        let written = publish(&mut cluster, &status);
        assert_eq!((written.len(), written[0].writes.len()), (1, 2));
        assert!(to_json(&written).len() < 1_400, "{written:?}");
    }
    let version = cluster.state.version;
    status.host.load = 1.5;
    let written = publish(&mut cluster, &status);
    assert_eq!((written.len(), written[0].writes.len()), (1, 1));
    assert!(to_json(&written).len() < 800, "{written:?}");
    assert_eq!(cluster.state.version, version, "the load wakes no scheduler");
}

#[test]
fn no_view_shows_half_a_change_of_content_or_layout() {
    let mut cluster = Cluster::with_hosts(&["a"]);
    for numbers in [0..30, 2..32, 40..70, 0..0, 0..30] {
        publish(&mut cluster, &status_of(numbers));
    }

    let mut cluster = Cluster::with_hosts(&["a"]);
    cluster.put_json(&keys::document_key("status", "a"), &status_of(0..30));
    assert!(publish(&mut cluster, &status_of(0..30)).len() > 1);
}

#[test]
fn status_beyond_one_request_keeps_its_volumes_at_every_step() {
    let mut cluster = Cluster::with_hosts(&["a"]);
    for command in ["x", "y"] {
        let mut status = status_of(0..14);
        for row in &mut status.host.containers {
            row.command = command.repeat(90_000);
        }
        publish_checked(&mut cluster, &status, |seen| {
            seen.map_or(command == "x", |seen| seen.inventory == status.inventory)
        });
    }
}

#[test]
fn interrupted_conversion_survives_a_restore_and_a_removal_leaves_no_key() {
    let mut cluster = Cluster::with_hosts(&["a"]);
    let first = cluster.state.status_update(&host_id("a"), status_of(0..30)).unwrap();
    assert!(cluster.write(&first));
    let backups = [cluster.backup(), cluster.backup()];
    publish(&mut cluster, &status_of(5..35));
    for (backup, resumes) in backups.into_iter().zip([true, false]) {
        cluster.restore(backup);
        if resumes {
            publish(&mut cluster, &status_of(5..35));
        }
        let (conditions, writes) = (Vec::new(), cluster.state.status_removal(&host_id("a")));
        assert!(cluster.write(&Transaction { conditions, writes }));
        assert!(cluster.state.status.is_empty());
        assert!(
            cluster.load_in_both_orders()[0]
                .status_removal(&host_id("a"))
                .is_empty()
        );
    }
    let late = cluster.state.status_update(&host_id("a"), status_of(0..1)).unwrap();
    cluster.put(&keys::document_key("hosts", "a"), None);
    assert!(!cluster.write(&late));
}

#[test]
fn stored_format_is_read() {
    let mut state = State::default();
    let head = r#"{"checksum":2149805649473146519,"fields":{"memory_free":7}}"#;
    for (name, text) in [("head", head), ("volume-data", r#"{"volume":"data"}"#)] {
        assert!(state.status.is_empty());
        state.apply(&format!("/_berth/cluster/parts/status/a/{name}"), Some(text), 1);
    }
    let status = &state.status["a"];
    assert_eq!((status.memory_free, status.has_volume("data")), (7, Some(true)));
}
