//! The event history and its subscribers.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_wire::docker::{EventActor, EventMessage};
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::TrySendError;

use crate::model::clock;

/// Number of recent events kept for `since`, as in Docker.
const HISTORY_LEN: usize = 256;
/// Each event repeats its container's labels. Beyond this size, fewer events are kept.
const MAX_HISTORY_BYTES: usize = 8 << 20;
/// The memory of an attribute, besides its text.
const ATTRIBUTE_BYTES: usize = 128;

/// Queue limit per subscriber. On overflow the subscriber gets the queued events and then its channel closes.
/// Events are shared, so full queues take some tens of megabytes in total.
const MAX_QUEUED_EVENTS: usize = 65_536;

/// A subscriber's event filter.
pub(crate) type EventFilter = Box<dyn Fn(&EventMessage) -> bool + Send>;

/// Recent events and their subscribers. Publishing never blocks on a subscriber.
#[derive(Debug, Default)]
pub struct Events(Mutex<HistoryAndSubscribers>);

#[derive(Debug, Default)]
struct HistoryAndSubscribers {
    /// Recent events, oldest first, replayed to requests with a `since` parameter.
    history: VecDeque<Arc<EventMessage>>,
    history_bytes: usize,
    listeners: Vec<EventSubscriber>,
}

struct EventSubscriber {
    filter: EventFilter,
    sender: mpsc::Sender<Arc<EventMessage>>,
}

impl fmt::Debug for EventSubscriber {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Listener").finish_non_exhaustive()
    }
}

impl Events {
    fn lock_state(&self) -> MutexGuard<'_, HistoryAndSubscribers> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes an event with the current time.
    pub(crate) fn publish(&self, kind: &str, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        let event = Arc::new(build_event(kind, action, id, attributes, clock::now()));
        let mut state = self.lock_state();
        state.listeners.retain(|listener| {
            if !(listener.filter)(&event) {
                return !listener.sender.is_closed();
            }
            match listener.sender.try_send(Arc::clone(&event)) {
                Ok(()) => true,
                Err(TrySendError::Closed(_)) => false,
                Err(TrySendError::Full(_)) => {
                    tracing::warn!("disconnecting a client with {MAX_QUEUED_EVENTS} unread events");
                    false
                }
            }
        });
        state.history_bytes += attribute_bytes(&event);
        state.history.push_back(event);
        while (state.history.len() > HISTORY_LEN || state.history_bytes > MAX_HISTORY_BYTES)
            && let Some(oldest) = state.history.pop_front()
        {
            state.history_bytes -= attribute_bytes(&oldest);
        }
    }

    /// Returns the matching past events and a channel of future ones, which closes if the subscriber falls
    /// too far behind.
    #[must_use]
    pub fn subscribe(&self, filter: EventFilter) -> (Vec<Arc<EventMessage>>, mpsc::Receiver<Arc<EventMessage>>) {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_EVENTS);
        let mut state = self.lock_state();
        let history = state.history.iter().filter(|event| filter(event));
        let history = history.cloned().collect();
        state.listeners.push(EventSubscriber { filter, sender });
        (history, receiver)
    }

    /// The number of subscribers.
    #[must_use]
    pub fn subscriber_count(&self) -> usize {
        let state = self.lock_state();
        let open = state.listeners.iter();
        open.filter(|listener| !listener.sender.is_closed()).count()
    }
}

fn attribute_bytes(event: &EventMessage) -> usize {
    let attributes = event.actor.attributes.iter();
    attributes
        .map(|(name, value)| ATTRIBUTE_BYTES + name.len() + value.len())
        .sum()
}

fn build_event(kind: &str, action: &str, id: &str, attributes: BTreeMap<String, String>, now: i64) -> EventMessage {
    let has_short_form = matches!(kind, "container" | "image");
    let short = |text: &str| {
        if has_short_form { text.to_owned() } else { String::new() }
    };
    EventMessage {
        status: short(action),
        id: short(id),
        from: if kind == "container" {
            attributes.get("image").cloned().unwrap_or_default()
        } else {
            String::new()
        },
        kind: kind.to_owned(),
        action: action.to_owned(),
        actor: EventActor {
            id: id.to_owned(),
            attributes,
        },
        scope: if kind == "service" { "swarm" } else { "local" }.to_owned(),
        time: now.div_euclid(clock::NANOS_PER_SECOND),
        time_nano: now,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn publish_numbered_events(events: &Events, numbers: std::ops::Range<usize>) {
        for number in numbers {
            events.publish("container", "start", &number.to_string(), BTreeMap::new());
        }
    }

    #[test]
    fn subscriber_gets_history_then_live_events() {
        let events = Events::default();
        publish_numbered_events(&events, 0..300);
        let (history, mut receiver) = events.subscribe(Box::new(|event| event.actor.id != "299"));
        assert_eq!(history.len(), HISTORY_LEN - 1);
        assert_eq!(history[0].actor.id, "44");
        publish_numbered_events(&events, 299..301);
        events.publish("network", "connect", "n", BTreeMap::new());
        assert_eq!(receiver.try_recv().expect("an event").actor.id, "300");
        let event = receiver.try_recv().expect("an event");
        assert_eq!((event.kind.as_str(), event.status.as_str()), ("network", ""));
        assert_eq!(events.subscriber_count(), 1);
        drop(receiver);
        assert_eq!(events.subscriber_count(), 0);
    }

    #[test]
    fn history_keeps_fewer_large_events() {
        let events = Events::default();
        for id in ["a", "b", "c"] {
            let labels = BTreeMap::from([("label".to_owned(), "x".repeat(MAX_HISTORY_BYTES / 3))]);
            events.publish("container", "start", id, labels);
        }
        let (history, _) = events.subscribe(Box::new(|_| true));
        assert_eq!((history.len(), history[0].actor.id.as_str()), (2, "b"));
    }

    #[test]
    fn slow_subscriber_gets_queued_events_then_is_closed() {
        let events = Events::default();
        let (_, mut slow) = events.subscribe(Box::new(|_| true));
        let (_, mut active) = events.subscribe(Box::new(|event| event.actor.id != "1"));
        publish_numbered_events(&events, 0..MAX_QUEUED_EVENTS);
        assert_eq!(events.subscriber_count(), 2);
        assert_eq!(active.try_recv().expect("an event").actor.id, "0");
        publish_numbered_events(&events, MAX_QUEUED_EVENTS..MAX_QUEUED_EVENTS + 1);
        assert_eq!(events.subscriber_count(), 1);
        let mut received = 0;
        while slow.try_recv().is_ok() {
            received += 1;
        }
        assert!(received == MAX_QUEUED_EVENTS && slow.is_closed());
    }

    #[test]
    fn container_event_includes_legacy_fields() {
        let attributes = BTreeMap::from([("image".to_owned(), "app".to_owned())]);
        let event = build_event("container", "die", "c", attributes, 5_000_000_001);
        let text = serde_json::to_string(&event).expect("json");
        assert_eq!(
            text,
            r#"{"status":"die","id":"c","from":"app","Type":"container","Action":"die","Actor":{"ID":"c","Attributes":{"image":"app"}},"scope":"local","time":5,"timeNano":5000000001}"#
        );
    }
}
