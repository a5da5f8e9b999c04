//! Volume moves of placed containers, with the real mover on disks that copy instantly.

use std::collections::{BTreeMap, BTreeSet};

use berth_wire::cluster::Availability;
use berth_wire::docker::{ContainerSummary, MountPoint};
use berth_wire::reasons::Pin;

use super::cluster::{Cluster, HOST_LEASE_VALUE, named_request, request_preferring_host};
use crate::tests::ErrorKind;
use crate::tests::host_id;
use crate::volumes::commands::{drain_progress, drain_with_volumes};
use crate::volumes::mover::{LocalVolumes, Mark, MoverStep, Transfer, plan_steps};
use crate::volumes::{MAX_INVENTORY_ITEMS, MovePhase, VolumeMove, is_anonymous_volume, old_copy_name};
use crate::{Agent, LocalResource, ResourceLocation, RunState, keys};

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// Three hosts, of which `a` runs the container `db` and is drained.
struct Drain {
    cluster: Cluster,
    disks: BTreeMap<&'static str, LocalVolumes>,
}

impl Drain {
    fn with_volume(volume: &str) -> Self {
        let mut drain = Self {
            cluster: Cluster::with_hosts(&HOSTS),
            disks: HOSTS.map(|host| (host, LocalVolumes::default())).into(),
        };
        drain.run("db", &[volume]);
        drain
    }

    fn run(&mut self, id: &str, volumes: &[&str]) {
        self.cluster.run_container(&request_preferring_host(id, "a"));
        let status = self.cluster.container_status_mut("a", id);
        if is_anonymous_volume(volumes[0]) {
            status.anonymous_volumes = vec!["/data".to_owned()];
        } else {
            status.requirements.bound = Some(Pin::volume(volumes[0]));
        }
        self.list_container(id, volumes);
        self.cluster.wait(0);
    }

    fn list_container(&mut self, id: &str, volumes: &[&str]) {
        let mut summary = ContainerSummary {
            id: id.to_owned(),
            ..ContainerSummary::default()
        };
        for name in volumes {
            self.list_volume("a", name);
            summary.mounts.push(MountPoint {
                name: (*name).to_owned(),
                destination: "/data".to_owned(),
                ..MountPoint::default()
            });
        }
        self.cluster
            .publish_status("a", |status| status.containers.push(summary));
    }

    fn list_volume(&mut self, host: &str, name: &str) {
        let listed = (!is_anonymous_volume(name)).then(|| name.to_owned());
        self.cluster
            .publish_status(host, |status| status.inventory.volumes.extend(listed));
    }

    fn start(&mut self) {
        let command = drain_with_volumes(&self.cluster.state, &host_id("a")).unwrap();
        assert!(self.cluster.write(&command));
    }

    fn moving(&self) -> VolumeMove {
        VolumeMove::clone(&self.cluster.state.volume_moves["a"])
    }

    fn plan(&self, host: &str) -> Vec<MoverStep> {
        let agent = Agent {
            host: &host_id(host),
            lease: HOST_LEASE_VALUE,
        };
        plan_steps(&self.cluster.state, agent, &self.disks[host])
    }

    /// Lets the scheduler and the agents act or, if they are idle, one mover. Returns false if all are idle.
    fn step(&mut self) -> bool {
        if self.cluster.step() {
            return true;
        }
        let Some(host) = HOSTS.into_iter().find(|host| !self.plan(host).is_empty()) else {
            return false;
        };
        for step in self.plan(host) {
            self.run_step(host, step);
        }
        true
    }

    fn run_step(&mut self, host: &str, step: MoverStep) {
        let disk = self.disks.get_mut(host).unwrap();
        match step {
            MoverStep::Write(transaction) => assert!(self.cluster.write(&transaction)),
            MoverStep::Copy => self.mark(true, Transfer::Copied),
            MoverStep::Finish => {
                assert!(
                    self.moving()
                        .containers
                        .keys()
                        .all(|id| self.cluster.hosts_running(id.as_str()).is_empty())
                );
                self.mark(false, Transfer::Verified);
            }
            MoverStep::Cancel => disk.transfer = None,
            MoverStep::SetAside(name) => {
                let mark = disk.marks.remove(&name).unwrap();
                self.cluster
                    .publish_status(host, |status| status.inventory.volumes.retain(|other| *other != name));
                self.list_volume(host, &old_copy_name(&name, &mark.move_id));
            }
            MoverStep::Unmark(name) => {
                disk.marks.remove(&name);
                self.list_volume(host, &name);
            }
            MoverStep::Discard(name) => drop(disk.marks.remove(&name)),
        }
    }

    fn mark(&mut self, is_incoming: bool, transfer: Transfer) {
        let moving = self.moving();
        let host = if is_incoming { moving.target.as_str() } else { "a" };
        for name in &moving.volumes {
            let mark = Mark {
                move_id: moving.id.clone(),
                is_incoming,
            };
            self.disks.get_mut(host).unwrap().marks.insert(name.clone(), mark);
        }
        self.disks.get_mut("a").unwrap().transfer = Some((moving.id, transfer));
    }

    fn run_until(&mut self, is_reached: impl Fn(&Self) -> bool) {
        assert!((0..200).any(|_| self.step() && is_reached(self)));
    }

    fn start_until(&mut self, phase: MovePhase) {
        self.start();
        self.run_until(|drain| drain.cluster.state.volume_moves.values().any(|one| one.phase == phase));
    }

    fn settle(&mut self) {
        assert!((0..200).any(|_| !self.step()), "the drain does not converge");
    }

    fn holders(&self, volume: &str) -> Vec<&str> {
        let all = self.cluster.state.status.iter();
        all.filter(|(_, status)| status.inventory.volumes.contains(volume))
            .map(|(host, _)| host.as_str())
            .collect()
    }

    #[track_caller]
    fn assert_ends_on(&mut self, host: &str) {
        self.settle();
        assert_eq!([self.cluster.hosts_running("db"), self.holders("data")], [[host]; 2]);
        assert!(self.disks.values().all(|disk| *disk == LocalVolumes::default()));
        assert!(drain_progress(&self.cluster.state, &host_id("a")).is_finished);
    }

    #[track_caller]
    fn assert_stays(&mut self, reason: &str) {
        self.start();
        self.assert_ends_on("a");
        let stays = &self.cluster.state.volume_drains["a"].stays["data"];
        assert!(stays.contains(reason), "{stays}");
        assert_eq!(self.cluster.explain_placement("db").stays, *stays);
    }
}

#[test]
fn a_container_starts_on_the_target_only_after_its_volume_has_arrived() {
    let mut drain = Drain::with_volume("data");
    drain.start_until(MovePhase::Arrived);
    assert_eq!(drain.cluster.steps, ["b Create db", "a Stop db"]);
    let old_copy = old_copy_name("data", &drain.moving().id);
    drain.assert_ends_on("b");
    assert_eq!(drain.holders(&old_copy), ["a"]);
    assert_eq!(
        drain_progress(&drain.cluster.state, &host_id("a")).moved[0].old_copy,
        old_copy
    );
    drain.start();
    assert!(!drain_progress(&drain.cluster.state, &host_id("a")).is_finished);
}

#[test]
fn shared_volumes_move_together_and_a_stopped_container_stays_stopped() {
    let mut drain = Drain::with_volume("data");
    drain.run("backup", &["data", "shop_dumps"]);
    drain.cluster.container_status_mut("a", "backup").run_state = RunState::Ended;
    drain.list_volume("a", "shop_cache");
    drain.start_until(MovePhase::Copying);
    assert_eq!(
        drain.moving().volumes,
        BTreeSet::from(["data", "shop_dumps"].map(str::to_owned))
    );
    drain.assert_ends_on("b");
    assert_eq!(drain.cluster.explain_placement("backup").host, "b");
    assert!(drain.cluster.hosts_running("backup").is_empty());
    assert_eq!(drain.holders("shop_cache"), ["b"]);
}

#[test]
fn undo_aborts_a_move_only_before_its_commit() {
    for (phase, owner) in [
        (MovePhase::Copying, "a"),
        (MovePhase::Copied, "a"),
        (MovePhase::Stopping, "a"),
        (MovePhase::Committed, "b"),
        (MovePhase::Released, "b"),
        (MovePhase::Arrived, "b"),
    ] {
        let mut drain = Drain::with_volume("data");
        drain.start_until(phase);
        drain.cluster.set_availability("a", Availability::Active);
        drain.assert_ends_on(owner);
        assert!(drain.cluster.state.volume_drains.is_empty());
    }
}

#[test]
fn a_delayed_commit_loses_against_the_abort() {
    let mut drain = Drain::with_volume("data");
    drain.start();
    drain.run_until(|drain| !drain.disks["a"].marks.is_empty());
    let Some(MoverStep::Write(commit)) = drain.plan("a").pop() else {
        panic!("the source does not commit");
    };
    drain.cluster.set_availability("a", Availability::Active);
    drain.assert_ends_on("a");
    assert!(!drain.cluster.write(&commit));
}

#[test]
fn a_delayed_duplicate_does_not_revive_a_move() {
    let mut drain = Drain::with_volume("data");
    drain.start();
    let begin = drain.cluster.decide().remove(0);
    assert!(drain.cluster.write(&begin));
    assert_eq!(drain.moving().phase, MovePhase::Copying);
    drain.assert_ends_on("b");
    assert!(!drain.cluster.write(&begin));
}

#[test]
fn a_lost_target_is_replaced_before_the_commit_and_awaited_after_it() {
    for (phase, owner) in [(MovePhase::Stopping, "c"), (MovePhase::Committed, "b")] {
        let mut drain = Drain::with_volume("data");
        drain.start_until(phase);
        drain.cluster.lose_hosts(&["b"]);
        drain.settle();
        drain.cluster.revive("b");
        drain.assert_ends_on(owner);
    }
}

#[test]
fn a_committed_move_outlasts_the_removal_of_its_source() {
    let mut drain = Drain::with_volume("data");
    drain.start_until(MovePhase::Committed);
    drain.cluster.lose_hosts(&["a"]);
    drain.settle();
    assert_eq!(drain.moving().phase, MovePhase::Committed);
    drain.cluster.put(&keys::document_key("hosts", "a"), None);
    drain.settle();
    assert_eq!(drain.cluster.hosts_running("db"), ["b"]);
}

#[test]
fn a_failed_target_is_tried_again_only_by_a_new_command() {
    let mut drain = Drain::with_volume("data");
    drain.cluster.broken.insert("b", 500);
    drain.cluster.set_availability("c", Availability::Pause);
    drain.assert_stays("can take it (b is broken): not b");
    assert_eq!(drain.cluster.steps, ["b Create db"]);
    drain.cluster.broken.clear();
    drain.start();
    drain.assert_ends_on("b");
}

#[test]
fn a_host_with_a_volume_of_that_name_is_no_target() {
    let mut drain = Drain::with_volume("data");
    drain.start_until(MovePhase::Copied);
    drain.list_volume("b", "data");
    drain.list_volume("c", "data");
    drain.settle();
    assert!(
        drain
            .cluster
            .explain_placement("db")
            .stays
            .contains("has no volume data: not b, c; b has a separate volume data")
    );
    assert!(drain.cluster.steps.is_empty());
}

#[test]
fn a_volume_stays_with_a_user_that_cannot_move() {
    let mut drain = Drain::with_volume("data");
    drain.list_container("shell", &["data"]);
    drain.assert_stays("container shell of its own socket");
    let mut drain = Drain::with_volume("data");
    drain.cluster.container_status_mut("a", "db").requirements.bound = Some(Pin::Path {
        path: "/srv".to_owned(),
    });
    drain.assert_stays("path /srv");
    let mut drain = Drain::with_volume("data");
    drain.run("long", &["data", "n".repeat(231).as_str()]);
    drain.assert_stays("exceeds 230 bytes");
}

#[test]
fn a_container_that_fails_to_start_stays_with_its_moved_anonymous_volume() {
    let volume = "f".repeat(64);
    let mut drain = Drain::with_volume(&volume);
    drain.cluster.unstartable.push(("b", "db"));
    drain.start_until(MovePhase::Copying);
    assert_eq!(drain.moving().containers["db"]["/data"], volume);
    drain.settle();
    assert_eq!(
        drain.cluster.explain_placement("db").waits,
        "waits: b tries again: no start"
    );
    drain.cluster.unstartable.clear();
    drain.cluster.wait(5_000);
    assert_eq!(drain.cluster.hosts_running("db"), ["b"]);
}

#[test]
fn a_moving_volume_gets_no_new_container() {
    let mut drain = Drain::with_volume("data");
    drain.start_until(MovePhase::Released);
    let mut request = named_request("late");
    request.pins.push(ResourceLocation {
        tie: LocalResource::Volume("data".to_owned()),
        subject: Pin::volume("data"),
        hosts: Vec::new(),
        is_soft: true,
    });
    assert_eq!(
        drain.cluster.run_container(&request),
        "volume data is moving to another host"
    );
}

#[test]
fn a_restore_aborts_the_move() {
    let mut drain = Drain::with_volume("data");
    drain.start();
    drain.run_until(|drain| !drain.disks["a"].marks.is_empty());
    let backup = drain.cluster.backup();
    drain.cluster.restore(backup);
    assert_eq!(
        drain_with_volumes(&drain.cluster.state, &host_id("a"))
            .unwrap_err()
            .kind(),
        ErrorKind::Unavailable
    );
    for host in HOSTS {
        drain.cluster.revive(host);
    }
    drain.assert_ends_on("a");
}

#[test]
fn a_full_inventory_may_hide_volumes_that_stay() {
    let mut drain = Drain::with_volume("data");
    let old = (1..MAX_INVENTORY_ITEMS).map(|number| old_copy_name(&format!("a{number}"), "0123456789ab"));
    drain
        .cluster
        .publish_status("a", |status| status.inventory.volumes.extend(old));
    drain.start();
    drain.assert_ends_on("b");
    assert!(
        drain.cluster.state.volume_drains["a"]
            .stays
            .contains_key("(any unlisted)")
    );
}

#[test]
fn an_anonymous_volume_of_a_local_container_is_reported_as_staying() {
    let (mut drain, volume) = (Drain::with_volume("data"), "f".repeat(64));
    drain.list_container("shell", &[volume.as_str()]);
    drain.start();
    drain.assert_ends_on("b");
    assert_eq!(
        drain.cluster.state.volume_drains["a"].stays[&volume],
        "container shell of its own socket"
    );
}

#[test]
fn a_volume_that_reappears_beside_its_old_copy_stays_until_the_next_command() {
    let mut drain = Drain::with_volume("data");
    drain.list_volume("a", &old_copy_name("lost", "0123456789ab"));
    drain.start();
    drain.assert_ends_on("b");
    drain.list_volume("a", "lost");
    drain.settle();
    assert_eq!(drain.holders("lost"), ["a"]);
    drain.start();
    drain.settle();
    assert!(drain.cluster.state.volume_drains["a"].moved.contains_key("lost"));
}
