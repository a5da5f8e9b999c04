//! Clients of the v3 API: swaps, reads, leases and compactions at any member, and one watch of everything on each. What they are
//! told goes into a record, which [`berth_checker::v3`] checks at the end.

use crate::checker::v3::{Asked, Call, Cell, Event, LEASED, Record, Rule, Seen, TWIN, Told};
use crate::invariants::{Checked, Invariant, Violation, require};
use crate::plant::PlantedBug;
use crate::prng::Prng;
use crate::workload::{Outcome, failure};
use crate::world::{REQUEST_US, SimEvent, World};
use berth_etcd3::Bytes;
use berth_etcd3::kv::{
    Compare, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use berth_mvcc::{Change, Interest, Overtaken, WatchSlot, Watches};
use berth_replica::{Effect, Input, LeaseQuestion, RequestId};
use berth_store::{Caller, Kind, V3Applied, V3Command, V3Write};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Their requests have ids from here on, apart from all others.
const FIRST_ID: u64 = 1 << 50;
/// Keys that they contend for.
const KEYS: u64 = 3;
/// The longest time between two requests.
const GAP_US: u64 = 60_000;
/// The time to live of their leases, and how many of the newest are renewed: so many that some renewals come just in time.
const TTL_US: u64 = 1_000_000;
const RENEWED: u64 = 6;
/// Clocks are read in whole milliseconds, and at the end of a batch.
const SLACK_US: u64 = 5_000;

#[derive(Clone, Copy, Debug)]
enum Wish {
    /// The call at this place of the record.
    Key(usize),
    Grant(u64),
    Renew(u64),
    Compact(i64),
}

/// The watch on one life of a member.
#[derive(Debug)]
struct Watcher {
    life: u64,
    watches: Watches<()>,
    slot: WatchSlot,
    next: i64,
}

#[derive(Debug)]
pub(crate) struct V3Clients {
    prng: Prng,
    record: Record,
    /// With the time at which each was sent.
    wishes: Vec<(Wish, u64)>,
    /// The `mod_revision` that the clients last heard of each key.
    known: BTreeMap<u64, i64>,
    leases: u64,
    watchers: BTreeMap<usize, Watcher>,
}

impl V3Clients {
    pub(crate) fn new(seed: u64) -> V3Clients {
        V3Clients {
            prng: Prng::new(seed, "v3"),
            record: Record::default(),
            wishes: Vec::new(),
            known: BTreeMap::new(),
            leases: 0,
            watchers: BTreeMap::new(),
        }
    }

    fn draw(&mut self, now: u64, revision: i64) -> Wish {
        let key = self.prng.below(KEYS);
        let known = self.known.get(&key).copied().unwrap_or(0);
        let value = Some(self.wishes.len() as u64);
        match self.prng.below(40) {
            0 => Wish::Compact(revision - self.prng.below(4).cast_signed()),
            1..=3 => {
                self.leases += 1;
                Wish::Grant(self.leases)
            }
            4..=13 => Wish::Renew(self.leases.saturating_sub(self.prng.below(RENEWED))),
            14..=17 => self.ask(key, Call::Swap(known, None), now),
            18..=25 => self.ask(key, Call::Get, now),
            _ => self.ask(key, Call::Swap(known, value), now),
        }
    }

    fn ask(&mut self, key: u64, call: Call, sent: u64) -> Wish {
        let (back, told) = (u64::MAX, Told::Unknown);
        self.record.asked.push(Asked {
            key,
            call,
            sent,
            back,
            told,
        });
        Wish::Key(self.record.asked.len() - 1)
    }

    fn tell(&mut self, place: usize, told: Told, now: u64) {
        let asked = &mut self.record.asked[place];
        (asked.back, asked.told) = (now, told);
        let modified = match (told, asked.call) {
            (Told::Found(_, cell), _) => cell.map_or(0, |(_, modified)| modified),
            (Told::Swapped(revision), Call::Swap(_, Some(_))) => revision,
            (Told::Swapped(_) | Told::Unknown | Told::Refused, _) => 0,
        };
        self.known.insert(asked.key, modified);
    }

    fn wish(&self, id: RequestId) -> Option<(Wish, u64)> {
        self.wishes
            .get(usize::try_from(id.0.checked_sub(FIRST_ID)?).ok()?)
            .copied()
    }
}

impl World {
    /// The next request, and the time of the one after it.
    pub(crate) fn v3_clients(&mut self) {
        let revision = self.oracle.reference().v3().revision();
        let Some(clients) = self.v3.as_mut().filter(|_| !self.is_calm) else {
            return;
        };
        let (wish, rest) = (clients.draw(self.now, revision), clients.prng.below(GAP_US));
        self.schedule(rest, 0, SimEvent::V3Clients);
        self.send_v3(wish);
    }

    fn send_v3(&mut self, wish: Wish) {
        let Some(clients) = &mut self.v3 else { return };
        let id = FIRST_ID + clients.wishes.len() as u64;
        clients.wishes.push((wish, self.now));
        let at = usize::try_from(clients.prng.below(self.members.len() as u64)).unwrap_or(0);
        let way = clients.prng.below(REQUEST_US);
        self.schedule(way, at, SimEvent::V3Request { id });
    }

    /// A request reaches its member.
    pub(crate) fn take_v3(&mut self, at: usize, id: u64) -> Checked {
        let id = RequestId(id);
        let Some(clients) = &mut self.v3 else {
            return Ok(());
        };
        let Some((wish, _)) = clients.wish(id) else {
            return Ok(());
        };
        let write = match wish {
            Wish::Key(place) => match clients.record.asked[place] {
                Asked {
                    key,
                    call: Call::Swap(expected, value),
                    ..
                } => V3Write::Txn(swap(key, expected, value)),
                Asked { call: Call::Get, .. } if self.plant == Some(PlantedBug::V3ReadWithoutQuorum) => {
                    self.hear_v3(at, &Effect::ReadReady { id });
                    return Ok(());
                }
                Asked { call: Call::Get, .. } => return self.give(at, Input::QuorumRead { id }),
            },
            Wish::Renew(lease) => {
                let question = LeaseQuestion {
                    lease: lease.cast_signed(),
                    renews: self.plant != Some(PlantedBug::V3RenewalNotNoted),
                };
                return self.give(at, Input::LeaseRead { id, question });
            }
            Wish::Grant(lease) => V3Write::Grant {
                id: lease.cast_signed(),
                ttl: (TTL_US / 1_000_000).cast_signed(),
            },
            Wish::Compact(revision) => {
                clients.record.compacted = clients.record.compacted.max(revision);
                V3Write::Compact(revision)
            }
        };
        let command = Kind::V3(V3Command {
            caller: Caller::Anonymous,
            write,
        })
        .into();
        self.give(at, Input::Propose { id, command })
    }

    /// Takes an effect if it answers one of these clients.
    pub(crate) fn hear_v3(&mut self, at: usize, effect: &Effect) -> Option<()> {
        let (id, reply) = if let Effect::Reply(reply) = effect {
            (reply.id, Some(&reply.outcome))
        } else if let Effect::ReadReady { id } | Effect::LeaseReady { id, .. } = effect {
            (*id, None)
        } else if let Effect::ReadFailed { id, .. } = effect {
            return (id.0 >= FIRST_ID).then_some(());
        } else {
            return None;
        };
        let (now, clients) = (self.now, self.v3.as_mut()?);
        let (wish, sent) = clients.wish(id)?;
        let keyspace = self.members[at].replica.as_ref()?.store().v3();
        let shortest = TTL_US * 1_000_000 / (1_000_000 + self.faults.drift_ppm) - SLACK_US;
        match (wish, reply) {
            (Wish::Key(place), None) => {
                let found = keyspace.get(&name(clients.record.asked[place].key));
                let told = Told::Found(keyspace.revision(), found.map(|version| cell(&version.message())));
                clients.tell(place, told, now);
            }
            (Wish::Key(place), Some(Ok(applied))) => clients.tell(place, told(applied.v3.clone()), now),
            (Wish::Key(place), Some(Err(error))) if matches!(failure(error, now), Outcome::Refused) => {
                clients.tell(place, Told::Refused, now);
            }
            (Wish::Renew(lease), _) if keyspace.lease(lease.cast_signed()).is_some() => {
                clients.record.promise(lease, sent, shortest);
                self.count("v3 renewals");
            }
            (Wish::Grant(lease), Some(Ok(_))) => {
                clients.record.promise(lease, sent, shortest);
                let wish = clients.ask(LEASED | lease, Call::Swap(0, Some(LEASED | lease)), now);
                self.send_v3(wish);
            }
            (Wish::Key(_) | Wish::Renew(_) | Wish::Grant(_) | Wish::Compact(_), _) => {}
        }
        Some(())
    }

    /// Hands a member's watch the state after a batch, as the node does. Its client reads now and then, and all at rest.
    pub(crate) fn watch_v3(&mut self, at: usize, effects: &[Effect]) {
        let member = &self.members[at];
        let (Some(clients), Some(replica)) = (&mut self.v3, &member.replica) else {
            return;
        };
        let keyspace = replica.store().v3();
        let before = clients
            .watchers
            .get(&at)
            .map(|watcher| (watcher.life, watcher.next));
        if before.is_none_or(|(life, _)| life != member.life) {
            let (mut watches, next) = (
                Watches::new(Arc::clone(keyspace)),
                before.map_or(1, |(_, next)| next),
            );
            let slot = watches.open(everything(next), ());
            clients.watchers.insert(
                at,
                Watcher {
                    life: member.life,
                    watches,
                    slot,
                    next,
                },
            );
        }
        let Some(watcher) = clients.watchers.get_mut(&at) else {
            return;
        };
        for effect in effects {
            if let Effect::Retired(before) = effect
                && before.revision() >= watcher.watches.keyspace().revision()
            {
                watcher.watches.advance(before, |()| {});
            }
        }
        watcher.watches.advance(keyspace, |()| {});
        if watcher.next > keyspace.revision() || !self.is_calm && clients.prng.below(8) > 0 {
            return;
        }
        match watcher.watches.take(watcher.slot, clients.prng.below(3_000)) {
            Ok(mut batch) => {
                if self.plant == Some(PlantedBug::V3RevisionDivided) {
                    batch.changes = batch.changes.iter().take(3).cloned().collect();
                } else if self.plant == Some(PlantedBug::V3ProgressEarly) {
                    batch.through = keyspace.revision();
                }
                let from = std::mem::replace(&mut watcher.next, batch.through + 1);
                clients
                    .record
                    .seen
                    .push(seen(self.now, from, batch.through, &batch.changes));
            }
            Err(Overtaken(compacted)) => {
                watcher.watches.close(watcher.slot);
                (watcher.slot, watcher.next) = (watcher.watches.open(everything(compacted), ()), compacted);
                self.count("v3 watches overtaken");
            }
        }
    }

    /// Checks the record, with the committed entries as one more watcher who misses nothing.
    pub(crate) fn check_v3(&mut self) -> Checked {
        let Some(clients) = &mut self.v3 else {
            return Ok(());
        };
        let committed = std::mem::take(&mut self.oracle.v3_changes);
        for (at, changes) in committed.iter().filter(|(_, changes)| !changes.is_empty()) {
            let revisions =
                [&changes[0], &changes[changes.len() - 1]].map(|change| change.version.modified());
            clients
                .record
                .seen
                .push(seen(*at, revisions[0], revisions[1], changes));
        }
        let revisions = clients.record.check().map_err(|(rule, detail)| {
            let invariant = match rule {
                Rule::Watch => Invariant::Watch,
                Rule::History => Invariant::Answer,
                Rule::Linearizable => Invariant::Linearizable,
                Rule::Lease => Invariant::EarlyExpiry,
            };
            Violation { invariant, detail }
        })?;
        let keyspace = self.oracle.reference().v3();
        *self.coverage.entry("v3 revisions").or_default() += revisions as u64;
        *self.coverage.entry("v3 leases ended").or_default() += keyspace.counts().expired_leases;
        let left = keyspace.leases().next();
        require(left.is_none(), Invariant::LateExpiry, || {
            format!("{left:?} is still there")
        })
    }
}

fn name(number: u64) -> Bytes {
    Bytes::copy_from_slice(&number.to_be_bytes())
}

fn number(bytes: &[u8]) -> u64 {
    bytes.try_into().map_or(u64::MAX, u64::from_be_bytes)
}

fn cell(kv: &KeyValue) -> Cell {
    (number(&kv.value), kv.mod_revision)
}

fn everything(start: i64) -> Interest {
    let (key, end) = ("\0".into(), "\0".into());
    Interest {
        key,
        end,
        start,
        ..Interest::default()
    }
}

fn swap(key: u64, expected: i64, value: Option<u64>) -> TxnRequest {
    let is_leased = key & LEASED != 0;
    let write = |each| -> RequestOp {
        let lease = if is_leased {
            (key & !LEASED).cast_signed()
        } else {
            0
        };
        match value {
            Some(value) => PutRequest {
                key: name(each),
                value: name(value),
                lease,
                ..PutRequest::default()
            }
            .into(),
            None => DeleteRangeRequest {
                key: name(each),
                ..DeleteRangeRequest::default()
            }
            .into(),
        }
    };
    TxnRequest {
        compare: vec![Compare {
            target: CompareTarget::Mod as i32,
            key: name(key),
            mod_revision: Some(expected),
            ..Compare::default()
        }],
        success: [key, key | TWIN]
            .into_iter()
            .take(if is_leased { 1 } else { 2 })
            .map(write)
            .collect(),
        failure: vec![
            RangeRequest {
                key: name(key),
                ..RangeRequest::default()
            }
            .into(),
        ],
    }
}

/// What the answer to a swap tells.
fn told(applied: Option<V3Applied>) -> Told {
    let Some(V3Applied {
        revision,
        outcome: Ok(Some(outcome)),
    }) = applied
    else {
        return Told::Refused;
    };
    if outcome.succeeded {
        return Told::Swapped(revision);
    }
    let response = outcome.response(berth_etcd3::ResponseHeader::default()).ok();
    let found = response.and_then(|mut txn| txn.responses.pop()?.response_range?.kvs.pop());
    Told::Found(revision, found.as_ref().map(cell))
}

fn seen(at: u64, from: i64, through: i64, changes: &[Change]) -> Seen {
    let events = changes.iter().map(|Change { version, previous }| Event {
        revision: version.modified(),
        key: number(version.key()),
        value: (!version.is_tombstone()).then(|| number(version.value())),
        is_create: version.created() == version.modified(),
        previous: previous.as_ref().map(|previous| cell(&previous.message())),
    });
    Seen {
        at,
        from,
        through,
        events: events.collect(),
    }
}
