//! Ends fault injection, then checks the invariants of the quiescent cluster and of the whole history.

use crate::checker::{CallResult, Verdict, check};
use crate::invariants::{CheckResult, Invariant, require};
use crate::workload::{ClientCall, Request, RequestOutcome, build_key_histories};
use crate::world::World;
use berth_replica::{Role, Status};

impl Request {
    /// Whether the store executed this request and returned a result.
    pub(crate) fn is_completed(&self) -> bool {
        matches!(self.outcome, RequestOutcome::Completed(..))
    }
}

impl World {
    /// Stops faults and load, and starts all members that are down.
    pub(crate) fn stop_faults(&mut self) -> CheckResult {
        self.faults_stopped = true;
        self.network.heal();
        for member in &mut self.members {
            member.crash_countdown = None;
            member.crash_on_write = false;
            member.slowness = 1;
            member.disk.set_full(false);
            member.disk.inject_error_after(None);
        }
        self.trace.record(self.now, "calm", &[]);
        // Let new members start if their addition was committed, even if the request's outcome was unknown.
        for member in &mut self.members {
            member.awaiting_add &= !self.oracle.membership().contains(member.id);
        }
        self.start_all_members()
    }

    /// The simulated time by which all lingering effects of faults have ended: slow disk writes, slow
    /// snapshot transfers, and delayed duplicate messages (which postpone an election if they come from a
    /// dead leader).
    pub(crate) fn quiescent_at(&self) -> u64 {
        let busy = self.members.iter().map(|member| member.disk.busy_until());
        let behind = self.members.iter().map(|member| member.clock_behind_until);
        let last = busy.chain(behind).max().unwrap_or(0);
        last.max(self.last_message_arrival_time()).max(self.now)
    }

    /// Sends a write and reads of the keys through each member.
    pub(crate) fn send_liveness_probes(&mut self) -> CheckResult<Vec<u64>> {
        let mut probes = Vec::new();
        for at in 0..self.members.len() {
            let id = self.members[at].id;
            if !self.oracle.membership().contains(id) {
                continue;
            }
            let mut own = vec![self.workload.add_liveness_probe(id, self.now)];
            own.extend(self.workload.add_reads_of_all_keys(id, self.now));
            // Send few enough requests to stay within the lowest pending-request limit that a run can have.
            for request in own.iter().take(self.limits.max_reads.min(6)) {
                self.send_request(at, *request);
                probes.push(*request);
            }
        }
        Ok(probes)
    }

    pub(crate) fn member_statuses(&self) -> Vec<Status> {
        let membership = self.oracle.membership();
        let current = self.members.iter().filter(|member| membership.contains(member.id));
        let replicas = current.filter_map(|member| member.replica.as_ref());
        replicas.map(|replica| replica.status()).collect()
    }

    /// The highest term among the running members.
    pub(crate) fn highest_term(&self) -> u64 {
        let terms = self.member_statuses().into_iter().map(|status| status.term);
        terms.max().unwrap_or(0)
    }

    pub(crate) fn check_elected(&self) -> CheckResult {
        let statuses = self.member_statuses();
        let leader = statuses
            .iter()
            .find(|status| status.role == Role::Leader && status.ready);
        let agreed = leader.is_some_and(|leader| {
            statuses
                .iter()
                .all(|status| (status.leader, status.term) == (leader.id, leader.term))
        });
        require(agreed, Invariant::Election, || format!("{statuses:?}"))
    }

    /// Checks that all requests have completed, all members have the same state, and all watches have
    /// received every event.
    pub(crate) fn check_quiescent(&self) -> CheckResult {
        let committed = self.oracle.last_committed_index();
        let statuses = self.member_statuses();
        let converged = statuses
            .iter()
            .all(|status| status.applied == committed && status.commit == committed);
        require(converged, Invariant::Convergence, || {
            format!("{committed} entries are committed: {statuses:?}")
        })?;
        for member in &self.members {
            let (id, pending) = (member.id, &member.pending);
            require(pending.is_empty(), Invariant::Answered, || {
                let first = pending.first().and_then(|id| self.workload.request(*id));
                format!("member {id} never replied to {pending:?}, first {first:?}")
            })?;
            let Some(replica) = &member.replica else { continue };
            if !self.oracle.membership().contains(id) {
                continue;
            }
            let digest = replica.store().digest();
            let expected = self.oracle.reference_store().digest();
            require(digest == expected, Invariant::Convergence, || {
                format!("member {id} has digest {digest:x}, expected {expected:x}")
            })?;
            require(replica.pending_requests() == 0, Invariant::Answered, || {
                format!("member {id} has pending requests that no client sent")
            })?;
            self.oracle
                .check_membership(id, replica.status().applied, replica.membership())?;
            self.watches
                .check_all_events_delivered(id, replica.store().index(), &self.oracle)?;
        }
        self.check_members()
    }

    /// Checks that no key with a TTL remains long after the load has stopped.
    pub(crate) fn check_ttl_keys_expired(&self) -> CheckResult {
        let left = self.oracle.reference_store().next_deadline();
        require(left.is_none(), Invariant::LateExpiry, || {
            format!("a key was due at {left:?} of cluster time")
        })
    }

    /// Checks every response against the committed events, and each key's history for linearizability.
    pub(crate) fn check_histories(&mut self) -> CheckResult {
        for request in self.workload.requests() {
            self.check_response(request)?;
        }
        let groups: Vec<&'static str> = self
            .workload
            .requests()
            .iter()
            .filter_map(key_group_coverage_label)
            .collect();
        for outcome in groups {
            self.record_coverage(outcome);
        }
        let histories = build_key_histories(self.workload.requests(), self.oracle.events());
        for (key, ops) in histories {
            match check(&ops) {
                Verdict::Linearizable => self.record_coverage("keys checked"),
                Verdict::Undecided => self.record_coverage("keys undecided"),
                Verdict::Violation => {
                    return require(false, Invariant::Linearizable, || format!("{key}: {ops:?}"));
                }
            }
        }
        Ok(())
    }

    fn check_response(&self, request: &Request) -> CheckResult {
        let Some(value) = request.call.value() else {
            return Ok(());
        };
        let entry = self.oracle.log_index_of_value(value);
        match request.outcome {
            RequestOutcome::Rejected => require(entry.is_none(), Invariant::AppliedOnce, || {
                format!("{request:?} was refused, but is committed as {entry:?}")
            }),
            RequestOutcome::Completed(_, CallResult::Done { modified, .. }) => {
                let event = self.oracle.event(modified);
                let same = event.is_some_and(|event| {
                    let in_order = matches!(request.call, ClientCall::InOrder(_));
                    let key_matches = if in_order {
                        request.key.is_ancestor_of(&event.node.key)
                    } else {
                        request.key == event.node.key
                    };
                    let written = event.node.value.as_deref();
                    key_matches && written.and_then(crate::workload::decode_value) == Some(value)
                });
                require(same && entry.is_some(), Invariant::Answer, || {
                    format!("{request:?} is not what was committed: {event:?}")
                })
            }
            RequestOutcome::Completed(..) => require(entry.is_some(), Invariant::Answer, || {
                format!("{request:?} was acknowledged, but is not committed")
            }),
            RequestOutcome::Pending | RequestOutcome::Unknown => Ok(()),
        }
    }
}

/// The coverage report's label for the outcome of a request on the key group (a lease and its attached keys,
/// written in one transaction).
fn key_group_coverage_label(request: &Request) -> Option<&'static str> {
    let done = matches!(request.outcome, RequestOutcome::Completed(_, CallResult::Done { .. }));
    if matches!(request.call, ClientCall::Group { .. }) && request.is_completed() {
        Some(if done { "groups written" } else { "groups refused" })
    } else {
        (request.call == ClientCall::DeleteGroup && done).then_some("groups ended")
    }
}
