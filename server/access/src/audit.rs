//! The audit log: a line in the ordinary log for each change by a person and each denial. It never has values.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use berth_wire::access::{ClientInfo, Identity};

/// Denials logged per caller and interval. The caller's next line counts those left out.
const MAX_DENIALS: u32 = 10;
const DENIAL_INTERVAL: Duration = Duration::from_secs(10);
/// Callers that have a limit of their own. Further ones share one.
const MAX_CALLERS: usize = 1_024;
/// Longer names, objects and causes are cut.
const MAX_TEXT_CHARS: usize = 400;

static DENIALS: Mutex<DenialLimits> = Mutex::new(DenialLimits(BTreeMap::new()));

/// A request, as the audit log describes it.
#[derive(Debug, Clone, Copy)]
pub struct Request<'a> {
    /// The kind of caller, such as `person`, and its name if it has one.
    pub who: (&'static str, &'a str),
    /// The caller's address.
    pub from: Option<IpAddr>,
    /// The API and operation, such as `v2.set`.
    pub action: &'a str,
    /// The key or path.
    pub object: &'a str,
    /// The object's project, if that is known. An ID means nothing once its container is gone.
    pub project: &'a str,
    /// Likewise its service, or else its container's name.
    pub service: &'a str,
}

impl<'a> Request<'a> {
    /// A request by the client of a connection.
    #[must_use]
    pub fn new(client: &'a ClientInfo, action: &'a str, object: &'a str) -> Self {
        let who = match &client.identity {
            Identity::Anonymous => ("anonymous", ""),
            Identity::Host => ("host", ""),
            Identity::Certified(name) => ("certificate", name.as_str()),
            Identity::Person(person) => ("person", person.name.as_str()),
            Identity::Container(scope) => ("container", scope.name.as_str()),
        };
        Self {
            who,
            from: client.address,
            action,
            object,
            project: "",
            service: "",
        }
    }

    /// Logs an authorized change with its result, such as `ok`, and the index or revision that it got.
    pub fn log_change(&self, result: &str, index: Option<u64>) {
        let index = index.map(|index| format!(" index={index}")).unwrap_or_default();
        tracing::info!(target: "audit", "audit {self} result={}{index}", Token(result));
    }

    /// Logs a denial, unless the caller has had too many.
    pub fn log_denial(&self, cause: &str) {
        let caller = format!("{}:{} {:?}", self.who.0, cut(self.who.1), self.from);
        let mut limits = DENIALS.lock().unwrap_or_else(PoisonError::into_inner);
        let omitted = match limits.admit(caller, Instant::now()) {
            None => return,
            Some(0) => String::new(),
            Some(count) => format!(" omitted={count}"),
        };
        drop(limits);
        tracing::info!(target: "audit", "audit {self} result=denied cause={:?}{omitted}", cut(cause));
    }
}

impl fmt::Display for Request<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.who {
            (kind, "") => write!(f, "who={kind}")?,
            (kind, name) => write!(f, "who={kind}:{}", Token(name))?,
        }
        if let Some(from) = self.from {
            write!(f, " from={from}")?;
        }
        write!(f, " action={} object={:?}", Token(self.action), cut(self.object))?;

        for (field, name) in [("project", self.project), ("service", self.service)] {
            if !name.is_empty() {
                write!(f, " {field}={}", Token(name))?;
            }
        }
        Ok(())
    }
}

/// Text that is quoted unless it is one plain token.
struct Token<'a>(&'a str);

impl fmt::Display for Token<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = cut(self.0);
        if text.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c)) {
            f.write_str(text)
        } else {
            write!(f, "{text:?}")
        }
    }
}

fn cut(text: &str) -> &str {
    let end = text.char_indices().nth(MAX_TEXT_CHARS);
    end.map_or(text, |(end, _)| &text[..end])
}

struct DenialLimits(BTreeMap<String, Window>);

struct Window {
    start: Instant,
    logged: u32,
    omitted: u64,
}

impl DenialLimits {
    /// The number of denials left out before this one; `None` if this one is left out too.
    fn admit(&mut self, mut caller: String, now: Instant) -> Option<u64> {
        if self.0.len() >= MAX_CALLERS && !self.0.contains_key(&caller) {
            self.0.retain(|_, window| now - window.start < DENIAL_INTERVAL);
            if self.0.len() >= MAX_CALLERS {
                caller.clear();
            }
        }
        let window = self.0.entry(caller).or_insert(Window {
            start: now,
            logged: 0,
            omitted: 0,
        });
        if now - window.start >= DENIAL_INTERVAL {
            (window.start, window.logged) = (now, 0);
        }
        if window.logged == MAX_DENIALS {
            window.omitted += 1;
            return None;
        }
        window.logged += 1;
        Some(std::mem::take(&mut window.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_callers_text_cannot_forge_a_field_or_line() {
        let request = Request {
            who: ("certificate", "a result=ok"),
            from: Some([192, 0, 2, 9].into()),
            action: "v2.set",
            object: "/a\"\nwho=host",
            project: "",
            service: "web result=ok",
        };
        assert_eq!(
            request.to_string(),
            r#"who=certificate:"a result=ok" from=192.0.2.9 action=v2.set object="/a\"\nwho=host" service="web result=ok""#
        );
    }

    #[test]
    fn denials_are_limited_per_caller_and_counted() {
        let (mut limits, now) = (DenialLimits(BTreeMap::new()), Instant::now());
        assert_eq!((0..25).filter_map(|_| limits.admit("a".into(), now)).count(), 10);
        assert_eq!(limits.admit("b".into(), now), Some(0));
        assert_eq!(limits.admit("a".into(), now + DENIAL_INTERVAL), Some(15));
    }

    #[test]
    fn changing_names_does_not_avoid_the_limit() {
        let (mut limits, now) = (DenialLimits(BTreeMap::new()), Instant::now());
        let logged = (0..2 * MAX_CALLERS).filter_map(|number| limits.admit(number.to_string(), now));
        assert_eq!(logged.count(), MAX_CALLERS + 10);
    }
}
