//! The sentences that 0.4.0 and earlier releases store in place of reasons, and parse to decide things.
//!
//! Each module here is for a field with `#[serde(flatten, with = "…")]`. It writes the value beside the sentence that
//! 0.4.0 expects, and parses that sentence only if the value is missing: 0.4.0 has written the document, or has
//! rewritten it and dropped the fields that it does not know. Both ways lead to the same value, so no host acts or
//! writes because of a document's form.
//!
//! The templates are a data format. Never adapt them to today's messages.

use std::borrow::Cow;

use berth_wire::reasons::{Explanation, LeftData, Pin, PlacementNotes, Reason};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const VOLUME: &str = "volume {}";
const ADDRESS: &str = "address {}";
const PATH: &str = "path {}";
const DEVICE: &str = "device {}";
const NETWORK: &str = "network {}";
const CONTAINER: &str = "container {}";
const LOCAL_CONTAINER: &str = "container {} of its own socket";
const STOPPED_CONTAINER: &str = "stopped container {}";
const REMOVED_CONTAINER: &str = "removed container {}";
const NEVER_RESCHEDULED: &str = "reschedule:no";
const OF_ASKED_HOST: &str = "{} of the host that was asked";
const VOLUME_OF_MEMBER: &str = "volume {} of {}";

const NO_HOST_FITS: &str = "no host fits: {}";
const NO_RESTART_POLICY: &str = "no restart policy";
const FIXED_STAYS: [(&str, Reason); 4] = [
    (NO_RESTART_POLICY, Reason::NoRestartPolicy),
    ("it does not run", Reason::NotRunning),
    (
        "it was started after the drain; repeat berth drain to move it",
        Reason::StartedAfterDrain,
    ),
    (
        "its host was silent; repeat berth drain to move it",
        Reason::HostWasSilent,
    ),
];

const WAITS_FOR_FITTING_HOST: &str = "waits: no host fits: {}";
const WAITS_FOR_COMMON_HOST: &str = "waits to be on one host with its group: no host fits: {}";
const WAITS_FOR_RETRY: &str = "waits: {} tries again: {}";
const WAITS_FOR_LOST_HOST: &str = "waits for host {}: {}";
const WAITS_FOR_IMAGE: &str = "waits for {} to fetch its image";

const LEFT_DATA: &str = "the data of its anonymous volume at {} stays on {}";
const TIMED_OUT: &str = "timed out after {}";
const TASK_FAILED: &str = "task {} failed: {}";
const INVALID_NAME: &str = "found under its own name only: {} cannot be a service, for {}";

/// The fields of `text`, if all of it matches. Only the last one may contain the part of the template that follows it.
fn fields<'a, const N: usize>(template: &str, text: &'a str) -> Option<[&'a str; N]> {
    let mut literals = template.split("{}");
    let mut rest = text.strip_prefix(literals.next()?)?;
    let mut fields = [""; N];
    for (index, literal) in literals.enumerate() {
        (fields[index], rest) = if index + 1 == N {
            (rest.strip_suffix(literal)?, "")
        } else {
            rest.split_once(literal)?
        };
    }
    rest.is_empty().then_some(fields)
}

/// The only field of `text`, if all of it matches.
fn field(template: &str, text: &str) -> Option<String> {
    fields(template, text).map(|[field]| field.to_owned())
}

fn fill(template: &str, fields: &[&str]) -> String {
    let fields = fields.iter().copied().chain([""]);
    let parts = template.split("{}").zip(fields);
    parts.flat_map(|(literal, field)| [literal, field]).collect()
}

fn pin_sentence(pin: &Pin) -> String {
    match pin {
        Pin::Volume { name } => fill(VOLUME, &[name]),
        Pin::Address { address } => fill(ADDRESS, &[&address.to_string()]),
        Pin::Path { path } => fill(PATH, &[path]),
        Pin::Device { path } => fill(DEVICE, &[path]),
        Pin::Network { name } => fill(NETWORK, &[name]),
        Pin::Container { reference } => fill(CONTAINER, &[reference]),
        Pin::LocalContainer { name } => fill(LOCAL_CONTAINER, &[name]),
        Pin::StoppedContainer { name } => fill(STOPPED_CONTAINER, &[name]),
        Pin::RemovedContainer { reference } => fill(REMOVED_CONTAINER, &[reference]),
        Pin::NeverRescheduled => NEVER_RESCHEDULED.to_owned(),
        Pin::Other { description } => description.clone(),
    }
}

fn parse_pin(sentence: &str) -> Pin {
    let field = |template| field(template, sentence);
    let address = || field(ADDRESS)?.parse().ok();
    field(VOLUME)
        .map(Pin::volume)
        .or_else(|| address().map(|address| Pin::Address { address }))
        .or_else(|| field(PATH).map(|path| Pin::Path { path }))
        .or_else(|| field(DEVICE).map(|path| Pin::Device { path }))
        .or_else(|| field(NETWORK).map(|name| Pin::Network { name }))
        .or_else(|| field(LOCAL_CONTAINER).map(|name| Pin::LocalContainer { name }))
        .or_else(|| field(CONTAINER).map(|reference| Pin::Container { reference }))
        .or_else(|| field(STOPPED_CONTAINER).map(|name| Pin::StoppedContainer { name }))
        .or_else(|| field(REMOVED_CONTAINER).map(|reference| Pin::RemovedContainer { reference }))
        .or_else(|| (sentence == NEVER_RESCHEDULED).then_some(Pin::NeverRescheduled))
        .unwrap_or_else(|| Pin::Other {
            description: sentence.to_owned(),
        })
}

/// What pins a placed container, in its requirements.
pub mod bound {
    use super::{Cow, Deserialize, Deserializer, Pin, Serialize, Serializer, parse_pin, pin_sentence};

    #[derive(Serialize, Deserialize)]
    struct Stored<'a> {
        bound: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pin: Option<Cow<'a, Pin>>,
    }

    /// Writes `bound` and `pin`.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(pin: &Option<Pin>, serializer: S) -> Result<S::Ok, S::Error> {
        let stored = Stored {
            bound: pin.as_ref().map(pin_sentence),
            pin: pin.as_ref().map(Cow::Borrowed),
        };
        stored.serialize(serializer)
    }

    /// Reads `pin`, or else `bound`.
    ///
    /// # Errors
    /// If one of them has another type.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Pin>, D::Error> {
        let Stored { bound, pin } = Stored::deserialize(deserializer)?;
        Ok(pin.map(Cow::into_owned).or_else(|| bound.as_deref().map(parse_pin)))
    }
}

/// What a create request needs of a host, in each of its `pins`.
pub mod needed {
    use super::{
        Cow, Deserialize, Deserializer, OF_ASKED_HOST, Pin, Serialize, Serializer, fields, fill, parse_pin,
        pin_sentence,
    };

    #[derive(Serialize, Deserialize)]
    struct Stored<'a> {
        words: String,
        pin: Option<Cow<'a, Pin>>,
    }

    /// Writes `words` and `pin`.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(pin: &Pin, serializer: S) -> Result<S::Ok, S::Error> {
        let mut words = pin_sentence(pin);
        if pin.is_host_file() {
            words = fill(OF_ASKED_HOST, &[&words]);
        }
        let pin = Some(Cow::Borrowed(pin));
        Stored { words, pin }.serialize(serializer)
    }

    /// Reads `pin`, or else `words`.
    ///
    /// # Errors
    /// If `words` is missing, or one of them has another type.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Pin, D::Error> {
        let Stored { words, pin } = Stored::deserialize(deserializer)?;
        let parse = || parse_pin(fields(OF_ASKED_HOST, &words).map_or(words.as_str(), |[file]| file));
        Ok(pin.map_or_else(parse, Cow::into_owned))
    }
}

/// The notes of a container's plan. 0.4.0 has the data that a move has left behind as the last of its `reasons`.
pub mod placement_notes {
    use super::{Deserialize, Deserializer, LEFT_DATA, LeftData, PlacementNotes, Serialize, Serializer, fields, fill};

    #[derive(Serialize, Deserialize)]
    struct Stored {
        #[serde(default)]
        reasons: Vec<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        left_data: Option<LeftData>,
    }

    /// Writes `reasons` and `left_data`.
    ///
    /// # Errors
    /// Those of the serializer.
    pub fn serialize<S: Serializer>(notes: &PlacementNotes, serializer: S) -> Result<S::Ok, S::Error> {
        let PlacementNotes { mut reasons, left_data } = notes.clone();
        reasons.extend(left_data.iter().map(|left| fill(LEFT_DATA, &[&left.paths, &left.host])));
        Stored { reasons, left_data }.serialize(serializer)
    }

    /// Reads them.
    ///
    /// # Errors
    /// If one of them has another type.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PlacementNotes, D::Error> {
        let Stored { mut reasons, left_data } = Stored::deserialize(deserializer)?;
        let left_data = left_data.or_else(|| {
            let [paths, host] = fields(LEFT_DATA, reasons.last()?)?.map(str::to_owned);
            Some(LeftData { paths, host })
        });

        if left_data.is_some() {
            reasons.pop();
        }
        Ok(PlacementNotes { reasons, left_data })
    }
}

/// How 0.4.0 says the reasons of one field.
struct Dialect {
    parse: fn(&str) -> Option<Reason>,
    /// The sentence for a reason, which may quote today's text; `None` if the field has none for it.
    say: fn(&Reason, &str) -> Option<String>,
}

const STAY: Dialect = Dialect {
    parse: |sentence| {
        if let Some((_, reason)) = FIXED_STAYS.into_iter().find(|(fixed, _)| *fixed == sentence) {
            return Some(reason);
        }
        if fields::<1>(NO_HOST_FITS, sentence).is_some() {
            return Some(Reason::NoHostFits);
        }
        let of_member = fields(VOLUME_OF_MEMBER, sentence).map(|[name, _]| name.to_owned());
        let name = of_member.or_else(|| field(VOLUME, sentence))?;
        Some(Reason::Volume { name })
    },
    say: |reason, text| {
        if let Reason::Volume { name } = reason {
            return Some(fill(VOLUME, &[name]));
        }
        if *reason == Reason::NoHostFits {
            return Some(fill(NO_HOST_FITS, &[text]));
        }
        let (sentence, _) = FIXED_STAYS.into_iter().find(|(_, fixed)| fixed == reason)?;
        Some(sentence.to_owned())
    },
};

const WAIT: Dialect = Dialect {
    parse: |sentence| {
        if let Some([host, stay]) = fields(WAITS_FOR_LOST_HOST, sentence) {
            return Some(Reason::LostHost {
                host: host.to_owned(),
                lacks_restart_policy: stay == NO_RESTART_POLICY,
            });
        }
        let without_host = [WAITS_FOR_FITTING_HOST, WAITS_FOR_COMMON_HOST];
        if without_host.iter().any(|wait| fields::<1>(wait, sentence).is_some()) {
            return Some(Reason::NoHostFits);
        }
        if fields::<2>(WAITS_FOR_RETRY, sentence).is_some() {
            return Some(Reason::Retry);
        }
        field(WAITS_FOR_IMAGE, sentence).map(|host| Reason::Image { host })
    },
    say: |reason, text| {
        if let Reason::LostHost {
            host,
            lacks_restart_policy,
        } = reason
        {
            let stay = if *lacks_restart_policy { NO_RESTART_POLICY } else { text };
            return Some(fill(WAITS_FOR_LOST_HOST, &[host, stay]));
        }
        if let Reason::Image { host } = reason {
            return Some(fill(WAITS_FOR_IMAGE, &[host]));
        }
        if *reason == Reason::NoHostFits {
            return Some(fill(WAITS_FOR_FITTING_HOST, &[text]));
        }
        (*reason == Reason::Retry).then(|| fill(WAITS_FOR_RETRY, &["its host", text]))
    },
};

const TASK_ERROR: Dialect = Dialect {
    parse: |sentence| fields::<1>(TIMED_OUT, sentence).map(|_| Reason::TimedOut),
    say: |reason, _| (*reason == Reason::TimedOut).then(|| fill(TIMED_OUT, &["its limit"])),
};

const DEPLOY_FAILURE: Dialect = Dialect {
    parse: |sentence| {
        let mut chain = std::iter::successors(Some(sentence), |text| Some(text.split_once(": ")?.1));
        let [task, _] = chain.find_map(|link| fields(TASK_FAILED, link))?;
        Some(Reason::TaskFailed { task: task.to_owned() })
    },
    say: |reason, text| {
        let Reason::TaskFailed { task } = reason else {
            return None;
        };
        Some(fill(TASK_FAILED, &[task, text]))
    },
};

/// An [`Explanation`] as the three fields of a document.
struct Fields<'a> {
    /// What 0.4.0 parses and shows.
    sentence: Cow<'a, str>,
    reason: Option<Cow<'a, Reason>>,
    /// Today's text, unless that is the sentence.
    text: Option<Cow<'a, str>>,
}

impl Dialect {
    /// Today's text serves as the sentence for as long as 0.4.0 understands it.
    fn write<'a>(&self, explanation: &'a Explanation) -> Fields<'a> {
        let Explanation { text, reason } = explanation;
        let is_understood = (self.parse)(text) == *reason;
        let translated = reason
            .as_ref()
            .filter(|_| !is_understood)
            .and_then(|reason| (self.say)(reason, text));

        // A text that only resembles a template must not be parsed when it is read.
        let no_reason = (!is_understood).then_some(Cow::Owned(Reason::Other));
        Fields {
            reason: reason.as_ref().map(Cow::Borrowed).or(no_reason),
            text: translated.is_some().then_some(Cow::Borrowed(text.as_str())),
            sentence: translated.map_or(Cow::Borrowed(text.as_str()), Cow::Owned),
        }
    }

    fn read(&self, Fields { sentence, reason, text }: Fields<'_>) -> Explanation {
        let reason = reason.map(Cow::into_owned).or_else(|| (self.parse)(&sentence));
        Explanation {
            text: text.unwrap_or(sentence).into_owned(),
            reason: reason.filter(|reason| *reason != Reason::Other),
        }
    }
}

/// Declares the module for one [`Explanation`], given its dialect and the names of its [`Fields`].
macro_rules! explanation {
    ($(#[$doc:meta])* $dialect:ident: $sentence:ident, $reason:ident, $text:ident) => {
        $(#[$doc])*
        pub mod $sentence {
            use super::{Cow, Deserialize, Deserializer, Explanation, Fields, Reason, Serialize, Serializer};

            #[derive(Serialize, Deserialize)]
            struct Stored<'a> {
                #[serde(default)]
                $sentence: Cow<'a, str>,
                #[serde(skip_serializing_if = "Option::is_none")]
                $reason: Option<Cow<'a, Reason>>,
                #[serde(skip_serializing_if = "Option::is_none")]
                $text: Option<Cow<'a, str>>,
            }

            /// Writes the sentence, and the reason if there is one.
            ///
            /// # Errors
            /// Those of the serializer.
            pub fn serialize<S: Serializer>(explanation: &Explanation, serializer: S) -> Result<S::Ok, S::Error> {
                let Fields { sentence, reason, text } = super::$dialect.write(explanation);
                Stored { $sentence: sentence, $reason: reason, $text: text }.serialize(serializer)
            }

            /// Reads the reason, or else parses the sentence.
            ///
            /// # Errors
            /// If a field has another type.
            pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Explanation, D::Error> {
                let Stored { $sentence: sentence, $reason: reason, $text: text } = Stored::deserialize(deserializer)?;
                Ok(super::$dialect.read(Fields { sentence, reason, text }))
            }
        }
    };
}

explanation! {
    /// Why a container stays on its host, in its plan.
    STAY: stays, stays_reason, stays_text
}
explanation! {
    /// What a container waits for, in its plan.
    WAIT: waits, waits_reason, waits_text
}
explanation! {
    /// Why a task has failed, in its report.
    TASK_ERROR: error, error_reason, error_text
}
explanation! {
    /// Why a deploy has failed, in its service's status.
    DEPLOY_FAILURE: failure, failure_reason, failure_text
}
explanation! {
    /// Why an update was rolled back, in its service.
    DEPLOY_FAILURE: rollback_cause, rollback_reason, rollback_text
}

/// Whether the `reason` of an instance's document without `refused_name` says that it could not register as `name`.
#[must_use]
pub fn says_name_was_refused(reason: &str, name: &str) -> bool {
    fields(INVALID_NAME, reason).is_some_and(|[quoted, _]| quoted == format!("{name:?}"))
}

#[cfg(test)]
mod tests;
