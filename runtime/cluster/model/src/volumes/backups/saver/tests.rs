//! Tests of the schedule, the records and manual backups, on host `a`.

use berth_wire::backups::{PolicyChange, SaveState};
use berth_wire::ids::{CopyId, ServiceId, TaskId};
use berth_wire::transaction::{Transaction, Write};
use serde::Serialize;
use serde_json::json;

use super::*;
use crate::schema::backups::{Exemption, Policy, Setting, cluster_job_host};
use crate::schema::services::{Service, Task};
use crate::schema::{Agent, Request, StoredStatus, to_json};
use crate::tests::ErrorKind;
use crate::volumes::backups::policy::change_policy;

#[derive(Default)]
struct Host {
    state: State,
    saver: Saver,
    copies: Vec<LocalCopy>,
    now: i64,
}

fn names(text: &str) -> BTreeSet<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn containers(text: &str) -> BTreeSet<ContainerId> {
    text.split_whitespace().map(ContainerId::new).collect()
}

impl Host {
    /// Takes each volume's name and containers.
    fn with(volumes: &[(&str, &str)]) -> Self {
        let mut host = Self::default();
        for id in ["a", "b"] {
            host.set(&format!("hosts/{id}"), &json!({ "id": id, "name": id }));
            host.set(&format!("leases/{id}"), &1);
        }
        host.use_repository("r", true);
        for (name, users) in volumes {
            host.add(name, users);
        }
        host.observe();
        host
    }

    /// Makes both hosts members, so that this one saves the cluster.
    fn member() -> Self {
        let mut host = Self::with(&[]);
        for id in ["a", "b"] {
            host.set(
                &format!("hosts/{id}"),
                &json!({ "id": id, "name": id, "is_member": true }),
            );
        }
        host.observe();
        host
    }

    fn add(&mut self, name: &str, users: &str) {
        self.copies.push(LocalCopy {
            saves: None,
            volume: SavedVolume {
                name: name.to_owned(),
                copy: CopyId::new(name),
                restored_from: None,
            },
            kind: VolumeKind::Managed,
            is_marked: false,
            users: containers(users),
        });
    }

    fn set(&mut self, name: &str, value: &impl Serialize) {
        self.state.apply(
            &format!("/_berth/cluster/{name}"),
            Some(&to_json(value)),
            self.state.index + 1,
        );
    }

    fn use_repository(&mut self, id: &str, is_saving: bool) {
        self.set(
            "backups/setting",
            &Setting {
                repository: id.to_owned(),
                is_saving,
                ..Setting::default()
            },
        );
    }

    fn list(&mut self, host: &str, volumes: &str) {
        let mut status = StoredStatus::default();
        status.host.inventory.volumes = names(volumes);
        self.set(&format!("status/{host}"), &status);
    }

    fn commit(&mut self, transaction: &Transaction) -> usize {
        assert!(transaction.conditions.len() + transaction.writes.len() <= 100);
        for write in &transaction.writes {
            match write {
                Write::Set(write) => self.state.apply(&write.key, Some(&write.value), self.state.index + 1),
                Write::Delete(write) => self.state.apply(&write.key, None, self.state.index + 1),
            }
        }
        transaction.writes.len()
    }

    /// Returns the number of writes.
    fn observe(&mut self) -> usize {
        let host = HostId::new("a");
        let agent = Agent {
            host: &host,
            lease: "1",
        };
        let transactions = self.saver.observe(&self.state, agent, self.copies.clone(), self.now);
        transactions.iter().map(|transaction| self.commit(transaction)).sum()
    }

    fn start(&mut self) -> Option<SaveJob> {
        self.saver.start_next(&self.state, self.now)
    }

    fn succeed(&mut self, job: &SaveJob) {
        let success = BackupSuccess {
            repository: job.repository.clone(),
            time: job.started,
            ..BackupSuccess::default()
        };
        self.saver.finish(job, &Ok(success));
    }

    /// Runs what is due, and lists the sets.
    fn run_at(&mut self, now: i64) -> String {
        self.now = now;
        self.observe();
        let mut sets = Vec::new();
        while let Some(job) = self.start() {
            self.succeed(&job);
            sets.push(
                job.volumes
                    .into_iter()
                    .map(|volume| volume.name)
                    .collect::<Vec<_>>()
                    .join("+"),
            );
        }
        self.observe();
        sets.join(" ")
    }

    fn recorded(&self) -> BTreeSet<String> {
        self.state.backups.records.keys().map(CopyId::to_string).collect()
    }
}

#[test]
fn containers_and_slots_connect_mirrored_volumes() {
    let mut host = Host::with(&[
        ("a", "1"),
        ("b", "2"),
        ("c", "1 2"),
        ("live", "1 3"),
        ("x", "3"),
        ("y", ""),
    ]);
    host.set("backups/policies/live", &json!({ "mode": "live" }));
    let slot = json!({ "users": { "db": { "id": "s1", "slots": [1] } } });
    host.set("slot-volumes/a", &json!({ "volumes": { "x": slot, "y": slot } }));
    assert_eq!(host.run_at(0), "a+b+c live x+y");
    assert_eq!(host.saver.mirrored(&host.state), names("a b c x y"));
    host.set("backups/policies/b", &json!({ "every_secs": 60, "max_pause_ms": 5 }));
    host.copies[0].is_marked = true;
    assert_eq!(host.run_at(60), "");
    host.copies[0].is_marked = false;
    host.observe();
    let job = host.start().unwrap();
    assert_eq!((job.volumes.len(), job.max_pause_ms), (3, Some(5)));
}

#[test]
fn exempt_volumes_are_recorded_but_not_saved() {
    let mut host = Host::with(&[("nfs", ""), ("off", ""), ("cache", "t"), ("shared", "t local")]);
    host.copies[0].kind = VolumeKind::Remote;
    host.set("backups/policies/off", &json!({ "mode": "off" }));
    let mut service = Service::new(ServiceId::new("s"));
    service.current.settings.is_stateless = true;
    host.set("services/s", &service);
    host.set("tasks/t/task", &Task::new(TaskId::new("t"), ServiceId::new("s")));
    assert_eq!(host.run_at(0), "shared");
    host.copies[2].users.clear();
    assert_eq!(host.run_at(9_000), "shared");
    assert_eq!(
        host.state.backups.records["cache"].exemption,
        Some(Exemption::Stateless)
    );
    host.copies[2].users = containers("other");
    host.observe();
    assert!(!host.state.backups.records["cache"].is_overdue(Policy::default(), 9_000));
    assert_eq!(host.run_at(9_000), "cache");
}

/// <https://github.com/Dokploy/dokploy/issues/1359>
#[test]
fn volume_that_is_never_saved_becomes_overdue_across_restarts() {
    let mut host = Host::with(&[("data", "")]);
    (host.saver, host.now) = (Saver::default(), 7_000);
    host.observe();
    let is_overdue = |now| host.state.backups.records["data"].is_overdue(Policy::default(), now);
    assert_eq!([7_200, 7_201].map(is_overdue), [false, true]);
}

#[test]
fn schedule_survives_restarts_and_clock_jumps() {
    let mut host = Host::with(&[]);
    host.add("data", "");
    assert_eq!([0, 59, 60].map(|now| host.run_at(now)), ["", "", "data"]);
    host.saver = Saver::default();
    let runs = [3_126, 3_127, 900_000, 900_001, 4_000, 4_001].map(|now| host.run_at(now));
    assert_eq!(runs, ["", "data", "data", "", "data", ""]);
}

#[test]
fn retries_back_off_until_a_setting_changes() {
    for (has_paused, expected) in [(true, vec![0, 5, 15, 35]), (false, vec![0, 1, 3, 7, 15, 30, 45])] {
        let (mut host, mut minutes) = (Host::with(&[("data", "")]), Vec::new());
        for minute in 0..60 {
            host.now = minute * 60;
            let Some(job) = host.start() else { continue };
            assert_eq!(job.is_retry, minute > 0);
            host.saver.finish(
                &job,
                &Err(BackupFailure {
                    time: host.now,
                    has_paused,
                    ..BackupFailure::default()
                }),
            );
            minutes.push(minute);
        }
        assert_eq!(minutes, expected);
        host.set("backups/policies/data", &json!({ "max_pause_ms": 60_000 }));
        assert_eq!(host.run_at(host.now), "data");
        assert_eq!(host.state.backups.records["data"].failure, None);
    }
}

#[test]
fn long_jobs_make_way_and_requests_go_first() {
    let mut host = Host::with(&[("a", ""), ("b", ""), ("c", ""), ("d", "")]);
    assert!(host.start().unwrap().has("a") && host.start().unwrap().has("b"));
    host.saver.request("1", &names("d"));
    assert_eq!([29, 30].map(|now| host.run_at(now)), ["", "d c"]);
}

#[test]
fn request_needs_a_job_that_begins_after_it() {
    let mut host = Host::with(&[("data", "")]);
    let earlier = host.start().unwrap();
    host.saver.request("1", &names(""));
    assert!(host.start().is_none());
    host.succeed(&earlier);
    assert_eq!(host.run_at(5), "data");
    assert!(matches!(&host.saver.requested("1").unwrap()["data"], SaveState::Saved(saved) if saved.time == 5));
    host.saver.request("2", &names("data"));
    host.copies.clear();
    host.observe();
    assert!(matches!(
        host.saver.requested("2").unwrap()["data"],
        SaveState::Failed { .. }
    ));
}

#[test]
fn backups_continue_without_a_lease_and_are_recorded_later() {
    let mut host = Host::with(&[("data", "")]);
    host.set("leases/a", &2);
    assert_eq!([0, 10, 3_600].map(|now| host.run_at(now)), ["data", "", "data"]);
    assert_eq!(host.state.backups.records["data"].last, None);
    host.set("leases/a", &1);
    host.observe();
    assert_eq!(host.state.backups.records["data"].last.as_ref().unwrap().time, 3_600);
}

#[test]
fn another_repository_starts_afresh_and_off_stops_everything() {
    let mut host = Host::with(&[("data", "")]);
    let job = host.start().unwrap();
    host.use_repository("other", true);
    assert!(job.is_revoked(&host.state));
    host.succeed(&job);
    assert_eq!(host.run_at(1), "data");
    host.use_repository("other", false);
    host.add("new", "");
    assert_eq!(host.run_at(9_000), "");
    assert_eq!(
        (host.recorded(), host.saver.mirrored(&host.state)),
        (names("data"), names(""))
    );
}

#[test]
fn records_go_only_with_removed_volumes() {
    let mut host = Host::with(&[("moved", ""), ("removed", ""), ("vanished", "")]);
    host.run_at(0);
    host.copies.clear();
    host.set("slot-volumes/a", &json!({ "volumes": { "vanished": {} } }));
    host.list("a", "moved.moved-0123456789ab");
    host.list("b", "moved removed");
    host.observe();
    assert_eq!(host.recorded(), names("moved vanished"));
}

#[test]
fn record_follows_its_copy_once_the_other_host_lacks_it() {
    let mut host = Host::with(&[]);
    host.set(
        "backups/records/data",
        &json!({ "volume": "data", "host": "b", "last": { "repository": "r" } }),
    );
    host.list("b", "data");
    host.add("data", "");
    assert_eq!(host.observe(), 0);
    host.list("b", "");
    assert_eq!(host.run_at(100), "");
    assert_eq!(host.state.backups.records["data"].host.as_str(), "a");
}

#[test]
fn member_saves_the_cluster_after_a_deploy_and_keeps_what_can_be_restored() {
    let mut host = Host::with(&[]);
    host.set(
        "backups/records/saved",
        &json!({ "volume": "saved", "host": "gone", "last": {} }),
    );
    host.set("backups/records/never", &json!({ "volume": "never", "host": "gone" }));
    host.set("hosts/a", &json!({ "id": "a", "name": "a", "is_member": true }));
    assert_eq!([0, 60, 200].map(|now| host.run_at(now)), ["", CLUSTER, ""]);
    host.set("service-guard", &true);
    assert_eq!([300, 360, 500].map(|now| host.run_at(now)), ["", CLUSTER, ""]);
    host.set("containers/brief/request", &Request::default());
    host.run_at(600);
    host.state.containers.clear();
    assert_eq!(host.run_at(660), "");
    host.set("containers/lasting/request", &Request::default());
    assert_eq!([700, 760].map(|now| host.run_at(now)), ["", CLUSTER]);
    host.set("volume-restores/1", &json!({ "phase": "done" }));
    assert_eq!([800, 860].map(|now| host.run_at(now)), ["", CLUSTER]);
    assert_eq!(host.recorded(), names("(cluster) saved"));
    assert_eq!(
        unreached_volumes(&host.state, &HostId::new("gone"), &names(""), &"".into())[0].volume,
        "saved"
    );
}

#[test]
fn result_among_a_thousand_volumes_is_one_write_and_no_scheduling_round() {
    let mut host = Host::with(&[]);
    for number in 0..1_000 {
        host.add(&format!("v{number}"), "");
    }
    assert_eq!([host.observe(), host.observe()], [1_000, 0]);
    for (now, rounds) in [(1, 1), (2, 0)] {
        let (index, version) = (host.state.index, host.state.version);
        host.saver.request("1", &names("v7"));
        assert_eq!(host.run_at(now), "v7");
        assert_eq!((host.state.index - index, host.state.version - version), (1, rounds));
    }
}

#[test]
fn policy_is_checked_and_the_default_is_not_stored() {
    let mut host = Host::with(&[]);
    let every = |seconds| PolicyChange {
        every_secs: Some(seconds),
        ..PolicyChange::default()
    };
    assert_eq!(
        change_policy(&host.state, "data", every(9)).unwrap_err().kind(),
        ErrorKind::Invalid
    );
    for (seconds, stored) in [(10, 1), (3_600, 0)] {
        host.commit(&change_policy(&host.state, "data", every(seconds)).unwrap());
        assert_eq!(host.state.backups.policies.len(), stored);
    }
}

#[test]
fn hosts_take_turns_also_after_a_manual_backup_and_maintenance() {
    let mut host = Host::with(&[("data", "")]);
    host.set("hosts/0", &json!({ "id": "0", "name": "first" }));
    assert_eq!([14, 15].map(|now| host.run_at(now)), ["", "data"]);
    host.saver.request("1", &names("data"));
    let runs = [100, 3_141, 3_150, 6_741, 6_742].map(|now| host.run_at(now));
    assert_eq!(runs, ["data", "", "data", "", "data"]);
    host.set("backups/maintenance", &json!({ "due": 90_000, "succeeded": 11_000 }));
    assert_eq!([11_014, 11_015].map(|now| host.run_at(now)), ["", "data"]);
}

#[test]
fn schedule_yields_to_maintenance_without_becoming_overdue() {
    let mut host = Host::with(&[("data", "")]);
    host.run_at(0);
    host.set("backups/maintenance", &json!({ "due": 3_000 }));
    assert_eq!([4_926, 4_927, 9_000].map(|now| host.run_at(now)), ["", "data", "data"]);
}

#[test]
fn restored_copy_is_saved_as_soon_as_a_new_one() {
    let mut host = Host::with(&[]);
    let record = json!({ "volume": "data", "host": "a", "since": 100, "last": { "repository": "r", "time": 90 } });
    host.set("backups/records/data", &record);
    host.add("data", "");
    assert_eq!([100, 160, 300].map(|now| host.run_at(now)), ["", "data", ""]);
}

#[test]
fn another_member_saves_the_cluster_after_two_failures() {
    let mut host = Host::member();
    for (holder, attempts, next) in [
        ("a", 1, "a"),
        ("a", 2, "b"),
        ("b", 2, "b"),
        ("b", 0, "b"),
        ("b", 3, "a"),
        ("gone", 0, "a"),
    ] {
        let failure = (attempts > 0).then(|| json!({ "attempts": attempts }));
        host.set(
            "backups/records/(cluster)",
            &json!({ "host": holder, "failure": failure }),
        );
        assert_eq!(
            cluster_job_host(&host.state),
            Some(&HostId::new(next)),
            "{holder} {attempts}"
        );
    }
}

#[test]
fn only_the_previous_success_in_the_same_repository_is_a_parent() {
    let mut host = Host::with(&[("data", "")]);
    for (repository, has_parent, succeeds) in [
        ("r", false, true),
        ("r", true, false),
        ("r", false, true),
        ("s", false, true),
    ] {
        host.use_repository(repository, true);
        host.saver.request("1", &names("data"));
        let job = host.start().unwrap();
        assert_eq!(job.parent.is_some(), has_parent);
        if succeeds {
            host.succeed(&job);
        } else {
            host.saver.finish(&job, &Err(BackupFailure::default()));
        }
    }
}

#[test]
fn vanished_volume_keeps_its_record_until_it_returns_or_is_abandoned() {
    let expected = |host: &Host| {
        host.saver.volumes_to_expect(
            &host.state,
            Agent {
                host: &HostId::new("a"),
                lease: "1",
            },
        )
    };
    let mut host = Host::with(&[("back", ""), ("gone", ""), ("removed", "")]);
    assert_eq!(expected(&host), names(""));
    host.run_at(3_600);
    assert_eq!(expected(&host), names("back gone removed"));
    host.copies.clear();
    host.saver.expected = names("back gone");
    assert_eq!([host.observe(), host.observe()], [3, 0]);
    assert_eq!(
        [host.recorded(), expected(&host)],
        [names("back gone"), names("back gone")]
    );
    assert!(crate::volumes::orders::check_creation(&host.state, &HostId::new("b"), "gone", true).is_err());
    host.commit(&crate::volumes::orders::abandon_volume(&host.state, "gone", None).unwrap());
    host.add("back", "");
    host.observe();
    assert!(expected(&host) == names("back") && host.state.lost_copies("back").is_empty());
}

#[test]
fn member_keeps_its_turn_until_its_maintenance_ends() {
    let mut host = Host::member();
    for (due, next) in [(0, "a"), (0, "a"), (0, "a"), (86_400, "b")] {
        host.set("backups/maintenance", &json!({ "due": due }));
        host.now += 1_000;
        host.observe();
        let job = host.start().unwrap();
        host.saver.finish(&job, &Err(BackupFailure::default()));
        host.observe();
        assert_eq!(cluster_job_host(&host.state), Some(&HostId::new(next)));
    }
}

#[test]
fn constant_changes_save_the_cluster_every_ten_minutes() {
    let mut host = Host::member();
    let minutes = (0..40).filter(|minute| {
        host.set("service-guard", &true);
        host.run_at(minute * 60) == CLUSTER
    });
    assert_eq!(minutes.collect::<Vec<i64>>(), [1, 3, 5, 7, 9, 11, 13, 21, 31]);
}

#[test]
fn snapshot_that_lacks_an_image_is_repeated() {
    let mut host = Host::member();
    let last = json!({ "repository": "r", "warning": "lacks an image" });
    host.set("backups/records/(cluster)", &json!({ "host": "a", "last": last }));
    host.saver = Saver::default();
    assert_eq!([899, 900, 1_800].map(|now| host.run_at(now)), ["", CLUSTER, ""]);
}

#[test]
fn cluster_is_saved_after_a_restore_is_undone() {
    let mut host = Host::member();
    host.set(
        "volume-restores/1",
        &json!({ "phase": "done", "volumes": { "data": {} } }),
    );
    assert_eq!([0, 60, 200].map(|now| host.run_at(now)), ["", CLUSTER, ""]);
    host.set(
        "backups/records/promoted",
        &json!({ "volume": "data", "host": "b", "since": 300 }),
    );
    assert_eq!([300, 360, 500, 600].map(|now| host.run_at(now)), ["", CLUSTER, "", ""]);
}
