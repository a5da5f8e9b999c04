//! The rules that etcd's robustness tests hold its v3 API to, for a record of what clients asked, were told and saw.
//!
//! Revisions give the order, so nothing is searched for: the events of all watches together are the history, and every answer
//! is replayed at its revision. Traffic is that of Kubernetes: a write compares `mod_revision`, and every value is written once.

use std::collections::{BTreeMap, BTreeSet};

/// A key with this bit is the twin of the one without. One transaction writes or deletes both.
pub const TWIN: u64 = 1 << 62;

/// A key with this bit hangs on the lease whose id its other bits are. It is written once, and only that lease's end deletes it.
pub const LEASED: u64 = 1 << 61;

/// The value of a key and its `mod_revision`.
pub type Cell = (u64, i64);

/// What a client asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    /// A linearizable read.
    Get,
    /// Writes the value, or deletes without one, if `mod_revision` is this; 0 stands for a key that is not there.
    Swap(i64, Option<u64>),
}

/// What it is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Told {
    /// Nothing, or nothing certain.
    Unknown,
    /// The call certainly had no effect.
    Refused,
    /// At this revision the key was so. For a swap that means that its condition did not hold.
    Found(i64, Option<Cell>),
    /// The swap was made, and the revision was this afterwards.
    Swapped(i64),
}

/// One call. Times are in any unit, the same throughout the record.
#[derive(Clone, Copy, Debug)]
pub struct Asked {
    /// Its key.
    pub key: u64,
    /// What for.
    pub call: Call,
    /// When it was sent.
    pub sent: u64,
    /// When the answer came.
    pub back: u64,
    /// The answer.
    pub told: Told,
}

/// An event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Event {
    /// Its revision.
    pub revision: i64,
    /// Its key.
    pub key: u64,
    /// None for a delete.
    pub value: Option<u64>,
    /// Whether `create_revision` is its own revision.
    pub is_create: bool,
    /// `prev_kv`.
    pub previous: Option<Cell>,
}

/// One answer on a watch of all keys.
#[derive(Clone, Debug)]
pub struct Seen {
    /// When it came.
    pub at: u64,
    /// Its client had everything before this revision: by earlier answers, on any member, or since it asked for no more.
    pub from: i64,
    /// The revision in its header: the client would go on behind that.
    pub through: i64,
    /// None in an answer about progress.
    pub events: Vec<Event>,
}

/// All that was recorded.
#[derive(Clone, Debug, Default)]
pub struct Record {
    /// The calls.
    pub asked: Vec<Asked>,
    /// The answers on all watches. Together they have every revision.
    pub seen: Vec<Seen>,
    /// For each lease, the time until which it has to live by the grant and the renewals that were acknowledged.
    pub promised: BTreeMap<u64, u64>,
    /// The highest revision that a compaction was asked for.
    pub compacted: i64,
}

/// The kinds of rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// Events are ordered, unique, atomic, reliable, resumable and bookmarkable, and right about the key before.
    Watch,
    /// The history has every acknowledged write, and nothing that nobody asked for.
    History,
    /// Answers fit the history, in the order of time.
    Linearizable,
    /// No lease ends early.
    Lease,
}

/// A rule that does not hold, and how.
pub type Broken = (Rule, String);

/// The events of each revision, and when the first watcher saw them.
type History = BTreeMap<i64, (u64, Vec<Event>)>;

/// Each key after each of its changes.
type Cells = BTreeMap<(u64, i64), Option<Cell>>;

fn require(holds: bool, rule: Rule, how: impl FnOnce() -> String) -> Result<(), Broken> {
    if holds { Ok(()) } else { Err((rule, how())) }
}

fn cell_at(cells: &Cells, key: u64, revision: i64) -> Option<Cell> {
    *cells.range((key, 0)..=(key, revision.max(0))).next_back()?.1
}

impl Record {
    /// A client was told, of a request that it sent at `sent`, that a lease lives for `ttl`.
    pub fn promise(&mut self, lease: u64, sent: u64, ttl: u64) {
        let until = self.promised.entry(lease).or_default();
        *until = (*until).max(sent + ttl);
    }

    /// Checks every rule, and gives the number of revisions.
    ///
    /// # Errors
    /// The first rule that does not hold.
    pub fn check(&self) -> Result<usize, Broken> {
        let history = self.history();
        let events = || history.values().flat_map(|(_, events)| events);
        let cells: Cells = events()
            .map(|event| {
                (
                    (event.key, event.revision),
                    event.value.map(|value| (value, event.revision)),
                )
            })
            .collect();
        self.seen
            .iter()
            .try_for_each(|seen| self.check_seen(seen, &history, &cells))?;
        self.check_writes(&history, &cells)?;
        self.asked
            .iter()
            .try_for_each(|asked| check_answer(asked, &history, &cells))?;
        self.check_order()?;
        Ok(history.len())
    }

    fn history(&self) -> History {
        let mut history = History::new();
        for seen in &self.seen {
            for events in seen.events.chunk_by(|a, b| a.revision == b.revision) {
                let (first, _) = history
                    .entry(events[0].revision)
                    .or_insert((seen.at, events.to_vec()));
                *first = seen.at.min(*first);
            }
        }
        history
    }

    /// An answer has exactly the events from where its client was up to its header.
    fn check_seen(&self, seen: &Seen, history: &History, cells: &Cells) -> Result<(), Broken> {
        let bare = |event: &Event| Event {
            previous: None,
            ..*event
        };
        let revisions = seen.from.max(2)..=seen.through;
        let owed = revisions.clone().filter_map(|revision| history.get(&revision));
        let is_whole = owed.clone().count() == revisions.count()
            && owed
                .flat_map(|(_, events)| events)
                .map(bare)
                .eq(seen.events.iter().map(bare));
        require(is_whole, Rule::Watch, || {
            format!("other events than there were: {seen:?}")
        })?;
        seen.events.iter().try_for_each(|event| {
            let before = cell_at(cells, event.key, event.revision - 1);
            let is_forgotten = event.previous.is_none() && event.revision <= self.compacted;
            let is_right = (event.previous == before || is_forgotten)
                && event.is_create == (before.is_none() && event.value.is_some());
            require(is_right, Rule::Watch, || format!("{event:?} follows {before:?}"))
        })
    }

    /// Each revision is one swap whose condition held, or the end of a lease whose time was over.
    fn check_writes(&self, history: &History, cells: &Cells) -> Result<(), Broken> {
        let possible = self
            .asked
            .iter()
            .filter(|asked| matches!(asked.told, Told::Unknown | Told::Swapped(_)));
        let possible: BTreeSet<_> = possible
            .filter_map(|asked| match asked.call {
                Call::Get => None,
                Call::Swap(expected, value) => Some((asked.key, expected, value)),
            })
            .collect();
        let mut written = BTreeSet::new();
        for (revision, (first_seen, events)) in history {
            let Event { key, value, .. } = events[0];
            let keys: Vec<_> = events.iter().map(|event| (event.key, event.value)).collect();
            let twins = [(key, value), (key | TWIN, value)];
            let is_atomic = keys == twins[..if key & LEASED == 0 { 2 } else { 1 }];
            require(is_atomic, Rule::Watch, || {
                format!("a part of a transaction: {events:?}")
            })?;
            if key & LEASED != 0 && value.is_none() {
                let promised = self.promised.get(&(key & !LEASED)).copied().unwrap_or(0);
                require(*first_seen >= promised, Rule::Lease, || {
                    format!("{events:?} was seen at {first_seen}, and was to live until {promised}")
                })?;
                continue;
            }
            let before = cell_at(cells, key, revision - 1).map_or(0, |(_, modified)| modified);
            let is_asked =
                possible.contains(&(key, before, value)) && value.is_none_or(|value| written.insert(value));
            require(is_asked, Rule::History, || {
                format!("nobody asked for {events:?} after {before}")
            })?;
        }
        Ok(())
    }

    /// A call that begins after another's answer is at no earlier revision, and a write at a later one.
    fn check_order(&self) -> Result<(), Broken> {
        let revision = |asked: &Asked| match asked.told {
            Told::Found(revision, _) | Told::Swapped(revision) => Some(revision),
            Told::Unknown | Told::Refused => None,
        };
        let mut answered: Vec<(u64, i64)> = self
            .asked
            .iter()
            .filter_map(|asked| Some((asked.back, revision(asked)?)))
            .collect();
        answered.sort_unstable();
        for at in 1..answered.len() {
            answered[at].1 = answered[at].1.max(answered[at - 1].1);
        }
        self.asked.iter().try_for_each(|asked| {
            let before = answered
                .partition_point(|(back, _)| *back < asked.sent)
                .checked_sub(1);
            let least = before.map_or(0, |at| answered[at].1) + i64::from(has_written(asked));
            require(
                revision(asked).is_none_or(|own| own >= least),
                Rule::Linearizable,
                || format!("{asked:?} began when revision {least} was due"),
            )
        })
    }
}

/// The delete of a key that is not there is no revision.
fn has_written(asked: &Asked) -> bool {
    matches!(asked.told, Told::Swapped(_)) && asked.call != Call::Swap(0, None)
}

fn check_answer(asked: &Asked, history: &History, cells: &Cells) -> Result<(), Broken> {
    let modified = |revision| cell_at(cells, asked.key, revision).map_or(0, |(_, modified)| modified);
    let (fits, rule) = match (asked.call, asked.told) {
        (_, Told::Unknown | Told::Refused) => return Ok(()),
        (call, Told::Found(revision, cell)) => {
            let has_failed = !matches!(call, Call::Swap(expected, _) if expected == modified(revision));
            (
                has_failed && cell == cell_at(cells, asked.key, revision),
                Rule::Linearizable,
            )
        }
        (Call::Swap(expected, value), Told::Swapped(revision)) if has_written(asked) => {
            let own = history
                .get(&revision)
                .map(|(_, events)| (events[0].key, events[0].value));
            (
                own == Some((asked.key, value)) && modified(revision - 1) == expected,
                Rule::History,
            )
        }
        (call, Told::Swapped(revision)) => (call != Call::Get && modified(revision) == 0, Rule::Linearizable),
    };
    require(fits, rule, || format!("{asked:?} does not fit the history"))
}

#[cfg(test)]
mod tests {
    use super::{Asked, Call, Event, LEASED, Record, Rule, Seen, TWIN, Told};

    /// Key 1 is made and changed, and a lease ends at the time 90.
    fn sound() -> Record {
        let event = |revision, key, value, previous: Option<_>| Event {
            revision,
            key,
            value,
            is_create: previous.is_none(),
            previous,
        };
        let twins =
            |revision, value, previous| [1, 1 | TWIN].map(|key| event(revision, key, Some(value), previous));
        let leased = [
            event(4, LEASED | 7, Some(12), None),
            event(5, LEASED | 7, None, Some((12, 4))),
        ];
        let events = [twins(2, 10, None), twins(3, 11, Some((10, 2))), leased].concat();
        let calls = [
            (1, Call::Swap(0, Some(10)), Told::Swapped(2)),
            (1, Call::Swap(2, Some(11)), Told::Unknown),
            (1, Call::Swap(2, Some(13)), Told::Found(3, Some((11, 3)))),
            (LEASED | 7, Call::Swap(0, Some(12)), Told::Swapped(4)),
            (1, Call::Get, Told::Found(4, Some((11, 3)))),
        ];
        let asked = calls.into_iter().zip((0..).step_by(10));
        Record {
            asked: asked
                .map(|((key, call, told), sent)| Asked {
                    key,
                    call,
                    sent,
                    back: sent + 5,
                    told,
                })
                .collect(),
            seen: vec![
                Seen {
                    at: 90,
                    from: 1,
                    through: 5,
                    events
                };
                2
            ],
            promised: [(7, 90)].into(),
            compacted: 0,
        }
    }

    #[test]
    fn each_fault_breaks_its_rule() {
        assert_eq!(sound().check(), Ok(4));
        type Spoil = fn(&mut Record);
        let faults: [(Spoil, Rule); 11] = [
            (|record| record.seen[1].events.swap(0, 2), Rule::Watch),
            (|record| record.seen[1].events.truncate(5), Rule::Watch),
            (|record| record.seen[1].from = 3, Rule::Watch),
            (|record| record.seen[1].through = 6, Rule::Watch),
            (|record| record.seen[1].events[2].previous = None, Rule::Watch),
            (
                |record| {
                    record
                        .seen
                        .iter_mut()
                        .for_each(|seen| seen.events.retain(|event| event.key & TWIN == 0))
                },
                Rule::Watch,
            ),
            (|record| record.asked[1].told = Told::Refused, Rule::History),
            (|record| record.asked[2].told = Told::Swapped(3), Rule::History),
            (
                |record| record.asked[4].told = Told::Found(2, Some((10, 2))),
                Rule::Linearizable,
            ),
            (
                |record| record.asked[4].told = Told::Found(4, None),
                Rule::Linearizable,
            ),
            (|record| record.promise(7, 50, 41), Rule::Lease),
        ];
        for (number, (spoil, rule)) in faults.into_iter().enumerate() {
            let mut record = sound();
            spoil(&mut record);
            assert_eq!(
                record.check().map_err(|(rule, _)| rule),
                Err(rule),
                "fault {number}"
            );
        }
    }
}
