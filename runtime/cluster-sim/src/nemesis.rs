//! The faults of hosts and of the store, and how often a seed has each kind.

use berth_scheduler::keys;
use berth_wire::cluster::Availability;
use berth_wire::transaction::Write;
use fastrand::Rng;

use crate::network::{Message, Purpose};
use crate::process::plainly;
use crate::world::{Event, Wake, World, number_of};

/// What one seed is like. Shares are in percent.
#[derive(Debug)]
pub(crate) struct Conditions {
    pub(crate) is_large: bool,
    /// When the last fault ends.
    pub(crate) calm_at: u64,
    /// The store loses its quorum, and nothing else goes wrong: then nothing may move or stop.
    pub(crate) is_only_quorum: bool,
    pub(crate) has_backups: bool,
    pub(crate) has_operator: bool,
    /// Of messages: those that are lost, those that are doubled, and those that are late.
    pub(crate) flaky: u32,
    /// Of an engine's steps: those that fail.
    pub(crate) failing: u32,
    /// Of a watcher's reads: those that end before the newest event.
    pub(crate) halting: u32,
    /// Of what clients do: that which follows the last thing at once.
    pub(crate) haste: u32,
    /// Of moves: those in which one of the two hosts is struck.
    ambushes: u32,
    /// Milliseconds that a watcher is behind at most, unless a fault holds it.
    pub(crate) lag: u64,
    pub(crate) first_containers: usize,
    /// Members of a group that needs several transactions to move.
    pub(crate) large_group: usize,
    /// What clients do at once, and how many hosts one fault strikes.
    pub(crate) burst: usize,
}

impl Conditions {
    pub(crate) fn new(rng: &mut Rng, is_large: bool) -> Self {
        let is_only_quorum = !is_large && rng.u32(..20) == 0;
        let mut share = |shares: [u32; 4]| if is_only_quorum { 0 } else { shares[rng.usize(..4)] };
        let flaky = share(if is_large { [0, 1, 1, 2] } else { [0, 2, 5, 12] });
        let (failing, ambushes) = (share([0, 0, 5, 25]), share([0, 10, 30, 60]));
        Self {
            is_large,
            calm_at: rng.u64(15_000..35_000) * if is_only_quorum { 4 } else { 1 },
            is_only_quorum,
            has_backups: !is_only_quorum && rng.u32(..5) == 0,
            has_operator: !is_only_quorum && rng.u32(..4) > 0,
            flaky,
            failing,
            halting: if is_large { 5 } else { rng.u32(5..50) },
            haste: if is_large { 0 } else { rng.u32(..60) },
            ambushes: if is_large { ambushes / 10 } else { ambushes },
            lag: if is_large { 200 } else { rng.u64(10..80) },
            first_containers: if is_large { 500 } else { rng.usize(2..8) },
            large_group: if is_large || rng.u32(..25) == 0 {
                rng.usize(14..30)
            } else {
                0
            },
            burst: if is_large { 12 } else { 1 },
        }
    }
}

impl World {
    pub(crate) fn fault(&mut self) {
        if self.now >= self.conditions.calm_at {
            return;
        }
        let delay = self.rng.u64(1..6_000);
        self.after(delay, Event::Fault);
        match self.rng.u32(..100) {
            _ if self.conditions.is_only_quorum => self.lose_quorum(70_000),
            0..6 => self.lose_quorum(8_000),
            6..9 => self.cut_majority(),
            9..20 => self.remove_gone_host(),
            20..55 if self.conditions.has_backups => self.back_up_or_restore(),
            _ => {
                for _ in 0..self.conditions.burst {
                    let host = self.busy_host();
                    self.strike(host);
                }
            }
        }
    }

    /// The host of a container, that of the scheduler, or any.
    pub(crate) fn busy_host(&mut self) -> usize {
        let state = &self.keyspace.head;
        let host = if self.rng.usize(..5 * self.conditions.burst) == 0 {
            state.scheduler.as_ref().map(|role| role.host.as_str())
        } else {
            let id = format!("c{}", self.rng.usize(..=self.expectations.len()));
            state.containers.get(&id).and_then(|one| one.host())
        };
        host.map_or_else(|| self.rng.usize(..self.hosts.len()), number_of)
    }

    /// Races are rare by chance alone, so faults follow moves: the old host comes back, or one of the two fails.
    pub(crate) fn ambush(&mut self, from: usize, to: usize) {
        if !self.fails(self.conditions.ambushes) {
            return;
        }
        let longest = [10, 150][self.rng.usize(..2)];
        let delay = self.rng.u64(..longest);
        match self.rng.u32(..6) {
            4 if self.conditions.has_backups => self.after(delay, Event::Backup),
            5 => self.join_in(from),
            0 => self.after(delay, Event::Strike(from)),
            1 => self.after(delay, Event::Strike(to)),
            _ => {
                self.hosts[from].cut_until = self.now;
                self.after(delay, Event::Boot(from));
                self.wake(from, delay, Wake::Retake);
            }
        }
    }

    /// The announcer of a lost host is back, before its agent, just when the scheduler has ended its lease.
    pub(crate) fn ambush_registrations(&mut self, message: &Message, host: usize) {
        if message.purpose == Purpose::Scheduler
            && self.hosts[host].process.is_some()
            && self.fails(self.conditions.ambushes)
        {
            self.hosts[host].cut_until = self.now;
            self.process(host).announcer.paused_until = 0;
            self.take_announcer_lease(host);
        }
    }

    pub(crate) fn strike(&mut self, host: usize) {
        if self.now >= self.conditions.calm_at || self.hosts[host].process.is_none() {
            return;
        }
        // Most faults end near the end of a lease, or well after it.
        let range = [1..3_000, 6_000..10_500, 6_000..10_500, 9_000..25_000][self.rng.usize(..4)].clone();
        let span = self.span(range);
        let (end, machine) = (self.now + span, &mut self.hosts[host]);
        let (what, until) = match self.rng.u32(..100) {
            0..15 => ("pauses", &mut machine.paused_until),
            15..40 => ("partitions", &mut machine.cut_until),
            40..47 => ("stalled watches", &mut machine.deaf_until),
            47..54 => ("broken engines", &mut machine.broken_until),
            kind => return self.bring_down(host, kind, span),
        };
        *until = end.max(*until);
        self.record(what, format_args!("h{host} until {end}"));
    }

    fn bring_down(&mut self, host: usize, kind: u32, span: u64) {
        let gone = self.hosts.iter().filter(|host| host.is_gone).count();
        let what = match kind {
            ..67 => "crashes",
            67..73 => {
                self.set_lease(host, true);
                "graceful ends"
            }
            90.. if (gone + 1) * 2 < self.hosts.len() => {
                self.hosts[host].is_gone = true;
                self.power_off(host);
                self.excuse_instances(host);
                "hosts lost for ever"
            }
            _ => {
                self.power_off(host);
                "reboots"
            }
        };
        self.end_process(host);
        self.record(what, format_args!("h{host}"));
        self.after(span, Event::Boot(host));
    }

    /// After a restored backup a host may be the only one that knows of a container.
    fn excuse_instances(&mut self, host: usize) {
        for id in self.hosts[host].local.instances.keys() {
            if let Some(expectation) = self.expectations.get_mut(id).filter(|_| self.keyspace.epoch > 0) {
                (expectation.must_run, expectation.may_be_gone) = (false, true);
            }
        }
    }

    fn lose_quorum(&mut self, longest: u64) {
        // Between two losses every host has the time to renew its lease.
        if self.now >= self.quorum_at + 4_000 {
            self.quorum_at = self.now + self.span(1..longest);
            let end = self.quorum_at;
            self.record("lost quorums", format_args!("until {end}"));
        }
    }

    fn cut_majority(&mut self) {
        let end = self.now + self.span(5_000..20_000);
        for host in 0..self.hosts.len() {
            if self.percent(70) {
                self.hosts[host].cut_until = end;
            }
        }
        self.record("partitions of most hosts", format_args!("until {end}"));
    }

    /// `berth hosts rm` for a host that is lost for ever; without one, an operator pauses a host for the scheduler to overlook.
    fn remove_gone_host(&mut self) {
        let Some(asked) = self.some_host() else {
            return;
        };
        let state = &self.keyspace.head;
        let mut gone = self
            .hosts
            .iter()
            .filter(|host| host.is_gone)
            .map(|host| &host.document.id);
        if let Some(id) = gone
            .find(|id| state.is_lost(id) && state.hosts.contains_key(*id))
            .cloned()
        {
            self.record("hosts removed", &id);
            self.write(
                asked,
                Purpose::Other,
                plainly(vec![Write::delete(keys::of("hosts", &id))]),
            );
        } else if self.conditions.has_operator {
            let host = format!("h{}", self.rng.usize(..self.hosts.len()));
            self.say(asked, &host, Availability::Pause);
        }
    }

    pub(crate) fn back_up_or_restore(&mut self) {
        let Some(backup) = self.backup.take() else {
            self.note(|| "a backup is made".to_owned());
            self.backup = Some(self.keyspace.clone());
            return;
        };
        self.record("restored backups", "");
        let state = &self.keyspace.head;
        for (id, expectation) in &mut self.expectations {
            let settled = state.containers.get(id).filter(|one| one.is_settled());
            let host = settled
                .and_then(|one| one.host())
                .map(|host| &self.hosts[number_of(host)]);
            expectation.must_run &= host.is_some_and(|host| host.running.contains(id));
            expectation.may_be_gone |= !expectation.must_run;
        }
        self.keyspace.restore(backup);
        (0..self.hosts.len()).for_each(|host| self.notify(host));
    }
}
