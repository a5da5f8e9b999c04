//! Schedules client requests and injects faults.

use crate::faults::Fault;
use crate::invariants::CheckResult;
use crate::network::{non_neighbour_links, partition_links};
use crate::prng::Prng;
use crate::watches::Watch;
use crate::workload::{RequestOutcome, key};
use crate::world::{MAX_REQUEST_LATENCY_US, SimEvent, World};
use berth_replica::{Input, Role};

/// Maximum open watches, to keep runs short.
const MAX_WATCHES: usize = 24;
/// Typical duration of a partition or of heavy packet loss; an election during it takes one to three seconds.
pub(crate) const PARTITION_DURATION_US: u64 = 2_500_000;
/// A pause or a slow disk lasts at most this long.
const MAX_SLOWDOWN_DURATION_US: u64 = 3_000_000;
/// Maximum slowdown factor of a slow disk.
const MAX_DISK_SLOWDOWN_FACTOR: u64 = 30;
/// Maximum file operations before an injected disk error.
const MAX_FILE_OPS_BEFORE_ERROR: u64 = 40;
/// Once a crash is scheduled, the member executes at most this many more effects (such as disk writes and
/// message sends).
const MAX_EFFECTS_BEFORE_CRASH: u64 = 60;

impl World {
    /// Issues one round of client requests and schedules the next.
    pub(crate) fn run_clients(&mut self) -> CheckResult {
        if self.faults_stopped {
            return Ok(());
        }
        let gap = self.workload.gap_us;
        let delay = self.workload.prng().below(2 * gap);
        self.schedule(delay, 0, SimEvent::Clients);
        for _ in 0..self.workload.next_burst_size() {
            let at = self.random_member();
            let id = self.workload.random_request(self.members[at].id, self.now);
            self.record_ttl(id);
            if self.reduction.includes_request(id) {
                self.send_request(at, id);
            } else {
                self.workload.finish_request(id, RequestOutcome::Rejected);
            }
        }
        self.maybe_send_key_group_request();
        if self.reduction.no_watches {
            return Ok(());
        }
        match self.workload.prng().below(24) {
            0 | 1 => self.open_random_watch(),
            2 => self.close_random_watch(),
            _ => Ok(()),
        }
    }

    /// Passes the TTL of request `id`, if any, to the invariant checker (`Oracle`), so that it can verify
    /// when the key expires.
    fn record_ttl(&mut self, id: u64) {
        let call = self.workload.request(id).map(|request| request.call);
        if let Some(call) = call
            && let (Some(value), Some(ttl)) = (call.value(), call.ttl())
        {
            self.oracle.record_lease(value, self.now, ttl);
        }
    }

    /// Occasionally writes a group of keys in one transaction, or renews or deletes the lease that they share.
    fn maybe_send_key_group_request(&mut self) {
        if self.reduction.no_groups || self.workload.group_prng().below(8) > 0 {
            return;
        }
        let count = self.members.len() as u64;
        let at = usize::try_from(self.workload.group_prng().below(count)).unwrap_or(0);
        let id = self.workload.random_group_request(self.members[at].id, self.now);
        self.record_ttl(id);
        if self.reduction.includes_request(id) {
            let delay = self.workload.group_prng().below(MAX_REQUEST_LATENCY_US);
            self.schedule(delay, at, SimEvent::Request { id });
        } else {
            self.workload.finish_request(id, RequestOutcome::Rejected);
        }
    }

    fn random_member(&mut self) -> usize {
        let count = self.members.len() as u64;
        usize::try_from(self.workload.prng().below(count)).unwrap_or(0)
    }

    fn open_random_watch(&mut self) -> CheckResult {
        let at = self.random_member();
        self.open_watch_on_member(at)
    }

    pub(crate) fn open_watch_on_member(&mut self, at: usize) -> CheckResult {
        let member = &self.members[at];
        let (true, id) = (self.watches.len() < MAX_WATCHES, member.id) else {
            return Ok(());
        };
        let Some(index) = member.replica.as_ref().map(|replica| replica.store().index()) else {
            return Ok(());
        };
        if member.paused_until > self.now {
            return Ok(());
        }
        let prng = self.workload.prng();
        let (path, recursive) = match prng.below(6) {
            0 => ("/", true),
            1 => ("/k", true),
            2 => ("/t", true),
            3 => ("/q", true),
            4 => ("/k/0", false),
            _ => ("/t/0", prng.flip_coin()),
        };
        let since = match prng.below(5) {
            0 | 1 => None,
            2 => Some(index.saturating_sub(prng.below(60))),
            3 => Some(prng.below(index + 1)),
            _ => Some(index + prng.below(20)),
        };
        let stream = prng.flip_coin();
        let key = key(path);
        let watch = Watch::new(id, key.clone(), recursive, stream, since);
        let id = self.watches.add(watch);
        self.record_coverage("watches");
        if self.members[at].disk.is_installing_snapshot() {
            self.record_coverage("watch opened while a snapshot is installed");
        }
        self.trace.record(self.now, "watch", &[id.0]);
        self.step(
            at,
            Input::Watch {
                id,
                key,
                recursive,
                stream,
                since,
            },
        )
    }

    fn close_random_watch(&mut self) -> CheckResult {
        let at = self.random_member();
        let draw = self.workload.prng().next_u64();
        let Some(id) = self.watches.pick_member_watch(self.members[at].id, draw) else {
            return Ok(());
        };
        // Do not close the watch while the member may have unprocessed inputs, which could still produce events for it.
        if self.members[at].flush_due || self.members[at].paused_until > self.now || self.faults.batching {
            return Ok(());
        }
        self.watches.remove(id);
        self.step(at, Input::Unwatch { id })
    }

    /// Injects one fault and schedules the next.
    pub(crate) fn inject_fault(&mut self) -> CheckResult {
        if self.faults_stopped {
            return Ok(());
        }
        let round = self.fault_rounds;
        self.fault_rounds += 1;
        self.fault_prng = Prng::new(self.seed, &format!("fault {round}"));
        let delay = self.fault_prng.below(2 * self.faults.gap_us);
        self.schedule(delay, 0, SimEvent::Fault);
        if !self.reduction.includes_fault(round) {
            return Ok(());
        }
        let Some(fault) = self.fault_prng.pick(&self.faults.enabled) else {
            return Ok(());
        };
        let count = self.members.len() as u64;
        let at = usize::try_from(self.fault_prng.below(count)).unwrap_or(0);
        self.trace
            .record(self.now, "fault", &[fault as u64, self.members[at].id]);
        self.record_coverage(fault.label());
        match fault {
            Fault::Crash if self.fault_prng.flip_coin() => self.crash_member(at),
            // Otherwise delay the member's crash until its next disk write.
            Fault::Crash => self.members[at].crash_on_write = true,
            Fault::CrashMidway => {
                self.members[at].crash_countdown = Some(self.fault_prng.below(MAX_EFFECTS_BEFORE_CRASH))
            }
            Fault::PowerCut => self.crash_all_members(),
            Fault::Partition | Fault::OneWay | Fault::IsolateLeader | Fault::Storm | Fault::Ring | Fault::Clog => {
                self.inject_network_fault(fault)
            }
            Fault::DiskError | Fault::FullDisk | Fault::Rot => self.inject_disk_fault(at, fault),
            Fault::HandOver => {
                self.record_coverage("leadership transferred");
                if self.network.has_fault() {
                    self.record_coverage("leadership transfer during a network fault");
                }
                return self.step(at, Input::TransferLeader { to: None });
            }
            Fault::Pause => {
                let end = self.now + self.fault_prng.below(MAX_SLOWDOWN_DURATION_US);
                self.members[at].paused_until = end.min(self.faults.load_us);
                self.record_coverage("pauses");
            }
            Fault::SlowDisk => {
                self.members[at].slowness = self.fault_prng.between(2, MAX_DISK_SLOWDOWN_FACTOR);
                let duration = self.fault_prng.below(MAX_SLOWDOWN_DURATION_US);
                self.schedule(duration, at, SimEvent::SlowDiskEnds);
                self.record_coverage("slow disks");
            }
        }
        Ok(())
    }

    fn inject_disk_fault(&mut self, at: usize, fault: Fault) {
        if fault == Fault::DiskError {
            let steps = self.fault_prng.below(MAX_FILE_OPS_BEFORE_ERROR);
            self.members[at].disk.inject_error_after(Some(steps));
        } else if fault == Fault::FullDisk {
            if self.is_leader(at) {
                self.record_coverage("disk full at a leader");
            }
            self.members[at].disk.set_full(true);
            let duration = self.fault_prng.long_tailed_duration(PARTITION_DURATION_US);
            self.schedule(duration, at, SimEvent::FullDiskEnds);
            self.record_coverage("full disks");
        } else if self.members[at].is_up() {
            self.crash_member(at);
            self.members[at].disk.flip_random_bit(&mut self.fault_prng);
            self.record_coverage("bits changed");
        }
    }

    /// Crashes all members.
    pub(crate) fn crash_all_members(&mut self) {
        self.record_coverage("power cuts");
        (0..self.members.len()).for_each(|at| self.crash_member(at));
    }

    /// Partitions this member from all others for a while.
    pub(crate) fn isolate_member(&mut self, id: u64) {
        let links = partition_links(&self.member_ids(), &[id]);
        self.network.set_blocked_links(links);
        let duration = self.fault_prng.long_tailed_duration(PARTITION_DURATION_US);
        self.schedule(duration, 0, SimEvent::NetworkHeals);
    }

    pub(crate) fn inject_network_fault(&mut self, fault: Fault) {
        let ids = self.member_ids();
        let links = match fault {
            Fault::IsolateLeader => {
                let leader = self.members.iter().find(|member| {
                    let status = member.replica.as_ref().map(|replica| replica.status());
                    status.is_some_and(|status| status.role == Role::Leader)
                });
                partition_links(&ids, &leader.map(|member| member.id).into_iter().collect::<Vec<_>>())
            }
            Fault::OneWay => {
                let pairs = ids.iter().flat_map(|a| ids.iter().map(move |b| (*a, *b)));
                let pairs: Vec<(u64, u64)> = pairs.filter(|(a, b)| a != b).collect();
                pairs.into_iter().filter(|_| self.fault_prng.below(3) == 0).collect()
            }
            Fault::Partition => {
                let side: Vec<u64> = ids.iter().copied().filter(|_| self.fault_prng.flip_coin()).collect();
                partition_links(&ids, &side)
            }
            Fault::Ring => non_neighbour_links(&ids),
            Fault::Clog => {
                let from = self.fault_prng.pick(&ids);
                let to = self.fault_prng.pick(&ids);
                self.network.set_slow_link(from.zip(to));
                Vec::new()
            }
            Fault::Storm
            | Fault::Crash
            | Fault::CrashMidway
            | Fault::PowerCut
            | Fault::Pause
            | Fault::SlowDisk
            | Fault::DiskError
            | Fault::FullDisk
            | Fault::Rot
            | Fault::HandOver => {
                self.network.set_heavy_loss(true);
                Vec::new()
            }
        };
        self.network.set_blocked_links(links);
        self.record_coverage("network faults");
        self.inject_on_network_fault();
        let duration = self.fault_prng.long_tailed_duration(PARTITION_DURATION_US);
        self.schedule(duration, 0, SimEvent::NetworkHeals);
    }
}
