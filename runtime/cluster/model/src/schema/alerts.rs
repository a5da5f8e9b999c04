//! The records of problems, the setting of alerts, and the messages that wait for delivery.
//!
//! | key | content | written by |
//! |---|---|---|
//! | `problems/NAME` | a problem, from its beginning until five minutes after its end | the scheduling host; a host that has regained quorum |
//! | `alerts/setting` | the sealed URLs | any host |
//! | `alerts/messages/ID` | a message that waits | the scheduling host; its sender deletes or rebuilds it |
//! | `alerts/notify`, `alerts/heartbeat` | which host reaches the receiver, or why none does | the hosts that try |

use std::collections::BTreeSet;

use berth_wire::alerts::{Alert, AlertFormat};
pub use berth_wire::alerts::{Notice, ProblemRecord};
use berth_wire::ids::HostId;
use berth_wire::problems::{ProblemKind, Subject};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{DocumentError, Stored, insert_or_remove, keys, parse_document, to_json};

/// The two URLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// `--notify-url`.
    Notify,
    /// `--heartbeat-url`.
    Heartbeat,
}

impl Channel {
    /// Its name in keys. A sealed URL opens only with it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Notify => "notify",
            Self::Heartbeat => "heartbeat",
        }
    }

    pub(crate) fn key(self) -> String {
        keys::document_key("alerts", self.name())
    }
}

/// A URL that is a secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedUrl {
    /// Its scheme, host and port, which may be shown.
    pub origin: String,
    /// All of it, encrypted like a secret.
    pub sealed: String,
    /// The form of alerts that the user has chosen for it; `None` leaves that to the URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<AlertFormat>,
}

/// Where alerts and heartbeats go.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertSetting {
    /// The receiver of alerts.
    pub notify: Option<SealedUrl>,
    /// The receiver of heartbeats.
    pub heartbeat: Option<SealedUrl>,
    /// Whether alerts quote logs and errors.
    pub has_details: bool,
}

impl AlertSetting {
    /// The channel's URL; `None` while it is off.
    #[must_use]
    pub fn url(&self, channel: Channel) -> Option<&SealedUrl> {
        match channel {
            Channel::Notify => self.notify.as_ref(),
            Channel::Heartbeat => self.heartbeat.as_ref(),
        }
    }
}

/// How the requests of a channel fare. Nothing is stored while the scheduling host's succeed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Delivery {
    /// The host that has succeeded after another had failed. It tries first.
    pub sender: Option<HostId>,
    /// What has gone wrong since the last success.
    pub failure: Option<DeliveryFailure>,
    /// The hosts that have failed since the receiver last responded.
    pub failed_hosts: BTreeSet<HostId>,
}

/// Why requests fail.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeliveryFailure {
    /// Since when, in Unix seconds.
    pub since: i64,
    /// Such as `responds with 503` or `refuses the connection`, after "the receiver". It quotes neither the URL nor the
    /// response, so anyone may see it.
    pub reason: String,
}

/// A message that the receiver has not accepted yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueuedMessage {
    /// What it says.
    #[serde(flatten)]
    pub alert: Alert,
    /// Set in the one message that collects what the receiver has refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry: Option<RetrySize>,
}

/// How much the next attempt offers of what the receiver has refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetrySize {
    /// The number of problems.
    pub problems: usize,
    /// Whether it has only their headlines, since even one problem was too large.
    pub is_brief: bool,
}

/// The documents of problems and alerts.
#[derive(Debug, Clone, Default)]
pub struct AlertState {
    /// The records, by [`record_name`].
    pub records: OrdMap<String, Stored<ProblemRecord>>,
    /// The setting; `None` until a URL is first set.
    pub setting: Option<Stored<AlertSetting>>,
    /// The messages that wait, by ID.
    pub messages: OrdMap<String, Stored<QueuedMessage>>,
    notify: Option<Stored<Delivery>>,
    heartbeat: Option<Stored<Delivery>>,
}

impl AlertState {
    /// Applies a change of the key `kind/name`. Returns whether that is one of these documents.
    pub(super) fn apply(
        &mut self,
        kind: &str,
        name: &str,
        value: Option<&str>,
        index: u64,
    ) -> Result<bool, DocumentError> {
        match (kind, name.split_once('/').unwrap_or((name, ""))) {
            ("problems", _) => insert_or_remove(&mut self.records, name.to_owned(), parse_document(value, index)?),
            ("alerts", ("setting", "")) => self.setting = parse_document(value, index)?,
            ("alerts", ("notify", "")) => self.notify = parse_document(value, index)?,
            ("alerts", ("heartbeat", "")) => self.heartbeat = parse_document(value, index)?,
            ("alerts", ("messages", id)) => {
                insert_or_remove(&mut self.messages, id.to_owned(), parse_document(value, index)?);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// The recorded beginning of a problem that has not ended, in Unix seconds.
    #[must_use]
    pub fn since(&self, kind: ProblemKind, subject: &Subject) -> Option<i64> {
        let record = self.records.get(&record_name(kind, subject))?;
        record.problem.since.filter(|_| record.ended.is_none())
    }

    /// The channel's URL; `None` while it is off.
    #[must_use]
    pub fn url(&self, channel: Channel) -> Option<&SealedUrl> {
        self.setting.as_ref()?.url(channel)
    }

    /// Whether a URL for alerts is set.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.url(Channel::Notify).is_some()
    }

    /// How the channel's requests fare; `None` if none has failed.
    #[must_use]
    pub fn delivery(&self, channel: Channel) -> Option<&Stored<Delivery>> {
        match channel {
            Channel::Notify => self.notify.as_ref(),
            Channel::Heartbeat => self.heartbeat.as_ref(),
        }
    }

    /// Why alerts have failed since the last one arrived.
    #[must_use]
    pub fn failure(&self) -> Option<&DeliveryFailure> {
        self.notify.as_ref()?.failure.as_ref().filter(|_| self.is_on())
    }

    /// Whether a record, the setting or the state of a delivery differs.
    #[must_use]
    pub fn differs_from(&self, other: &Self) -> bool {
        let has_same_records = self.records.ptr_eq(&other.records) || self.records == other.records;
        !has_same_records
            || self.setting != other.setting
            || self.notify != other.notify
            || self.heartbeat != other.heartbeat
    }

    /// The records whose problems have begun or ended since `old`. Those that have ended have `ended`. A lost quorum is
    /// not among them, since it is recorded only afterwards.
    pub fn transitions_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = &'a ProblemRecord> {
        berth_wire::network::changed_keys(&old.records, &self.records).filter_map(|name| {
            let record = self.records.get(name)?;
            let was_open = old.records.get(name).is_some_and(|old| old.ended.is_none());
            (was_open == record.ended.is_some()).then_some(&*record.value)
        })
    }
}

/// The name of a problem's record. A subject may have any characters and length, so it is hashed, with FNV-1a.
#[must_use]
pub fn record_name(kind: ProblemKind, subject: &Subject) -> String {
    let identity = to_json(&(subject.kind, &subject.name, &subject.id));
    let hash = identity.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{}.{hash:016x}", to_json(&kind).trim_matches('"'))
}

pub(crate) fn record_key(name: &str) -> String {
    keys::document_key("problems", name)
}

pub(crate) fn setting_key() -> String {
    keys::document_key("alerts", "setting")
}

pub(crate) fn message_key(id: &str) -> String {
    keys::document_key("alerts/messages", id)
}
