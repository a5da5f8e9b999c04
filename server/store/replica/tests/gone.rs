//! A leader whose process has died is replaced long before the election timeout, and a live leader is not deposed.

use berth_replica::{Effect, Input, Limits, Millis, Recovered, Replica, ReplicaConfig, RequestId, Role};
use berth_store::{Key, Kind, Put};
use std::collections::{BTreeSet, VecDeque};

/// Members 1 to 3 with a zero-latency network and disks.
struct Members {
    replicas: Vec<Replica>,
    now: Millis,
    down: BTreeSet<u64>,
}

impl Members {
    /// Creates the members and elects a leader; also returns the leader's ID.
    fn with_elected_leader() -> (Members, u64) {
        let replica = |id| {
            let config = ReplicaConfig {
                id,
                voters: vec![1, 2, 3],
                incarnation: id,
                seed: 1,
                limits: Limits::default(),
            };
            Replica::new(config, Recovered::default()).expect("the replica starts")
        };
        let mut members = Members {
            replicas: (1..=3).map(replica).collect(),
            now: 0,
            down: BTreeSet::new(),
        };
        members.advance(4_000);
        let leader = members.leader().expect("a leader");
        (members, leader)
    }

    fn step(&mut self, id: u64, input: Input) {
        let mut waiting = VecDeque::from([(id, Some(input))]);
        while let Some((id, input)) = waiting.pop_front() {
            if self.down.contains(&id) {
                continue;
            }
            let at = usize::try_from(id - 1).expect("a small number");
            let replica = &mut self.replicas[at];
            let effects = match input {
                Some(input) => replica.step(input, self.now),
                None => replica.flush(self.now),
            };
            for effect in effects {
                if let Effect::Send(message) = effect {
                    waiting.push_back((message.to, Some(Input::Message(message))));
                } else if let Effect::Persist(persist) = effect {
                    let number = persist.number;
                    waiting.push_back((id, Some(Input::Persisted { number })));
                    let after = persist.send_after.into_iter();
                    waiting.extend(after.map(|message| (message.to, Some(Input::Message(message)))));
                }
            }
        }
    }

    /// Advances time, delivering ticks and requested wakeups.
    fn advance(&mut self, millis: Millis) {
        for _ in 0..millis {
            self.now += 1;
            for id in 1..=3 {
                let at = usize::try_from(id - 1).expect("a small number");
                if self.now.is_multiple_of(Limits::default().tick_ms) {
                    self.step(id, Input::Tick);
                } else if self.replicas[at].next_wakeup().is_some_and(|due| due <= self.now) {
                    // Send a no-op input (there is no peer 0) so that the replica runs its due timer.
                    self.step(id, Input::PeerDown { peer: 0 });
                }
            }
        }
    }

    fn leader(&self) -> Option<u64> {
        let leads = |replica: &&Replica| {
            let status = replica.status();
            status.role == Role::Leader && status.ready && !self.down.contains(&status.id)
        };
        self.replicas.iter().find(leads).map(|replica| replica.status().id)
    }

    fn terms(&self) -> Vec<u64> {
        self.replicas.iter().map(|replica| replica.status().term).collect()
    }
}

#[test]
fn dead_leader_is_replaced_immediately() {
    let (mut members, leader) = Members::with_elected_leader();
    members.down.insert(leader);
    for id in (1..=3).filter(|id| *id != leader) {
        members.step(id, Input::PeerDown { peer: leader });
    }
    members.advance(150);
    assert!(members.leader().is_some_and(|next| next != leader));
}

#[test]
fn unresponsive_leader_is_replaced_only_after_the_election_timeout() {
    let (mut members, leader) = Members::with_elected_leader();
    members.down.insert(leader);
    members.advance(800);
    assert_eq!(members.leader(), None);
    members.advance(3_000);
    assert!(members.leader().is_some());
}

#[test]
fn live_leader_survives_a_false_down_report_from_one_member() {
    let (mut members, leader) = Members::with_elected_leader();
    let terms = members.terms();
    for _ in 0..20 {
        for id in (1..=3).filter(|id| *id != leader) {
            members.step(id, Input::PeerDown { peer: leader });
            members.advance(130);
        }
    }
    members.advance(2_000);
    assert_eq!((members.leader(), members.terms()), (Some(leader), terms));
    assert!(members.replicas.iter().all(|replica| replica.status().leader == leader));
}

#[test]
fn peer_down_is_ignored_unless_the_peer_is_the_leader() {
    let (mut members, leader) = Members::with_elected_leader();
    let follower = leader % 3 + 1;
    let other = follower % 3 + 1;
    members.step(follower, Input::PeerDown { peer: other });
    members.step(leader, Input::PeerDown { peer: other });
    members.step(other, Input::PeerDown { peer: 0 });
    let quiet = members.replicas.iter().all(|replica| {
        let status = replica.status();
        status.leader == leader && replica.next_wakeup().is_none()
    });
    assert!(quiet);
}

#[test]
fn write_queued_before_the_leader_down_report_is_not_rejected() {
    let (mut members, leader) = Members::with_elected_leader();
    let at = usize::try_from(leader % 3).expect("a small number");
    let follower = &mut members.replicas[at];
    let put = Put::file(Key::parse("/a").expect("a key"), b"x".to_vec());
    let write = Input::Propose {
        id: RequestId(1),
        command: Kind::Set(put).into(),
    };
    follower.queue(write, members.now);
    follower.queue(Input::PeerDown { peer: leader }, members.now);
    let effects = follower.flush(members.now);
    // The write must stay pending: it is forwarded to the dead leader, and the I/O driver will return it for
    // a retry when sending fails.
    assert!(!effects.iter().any(|effect| matches!(effect, Effect::Reply(_))));
    assert_eq!(follower.pending_requests(), 1);
}
