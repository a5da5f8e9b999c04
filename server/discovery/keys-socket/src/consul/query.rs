//! The query parameters of Consul's API.

use std::time::Duration;

use berth_wire::duration::nanoseconds;

use super::{DATACENTER, Refusal};

const DEFAULT_WAIT: Duration = Duration::from_secs(300);
/// A longer wait is cut to this, as by Consul.
const MAX_WAIT: Duration = Duration::from_secs(600);
const MAX_TAGS: usize = 64;

/// What changes a list's body: parameters, and who asks at the host's port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Selection {
    /// An instance needs all of them.
    pub(super) tags: Vec<String>,
    pub(super) only_passing: bool,
    /// This host's instances come first.
    pub(super) prefers_near: bool,
    pub(super) is_pretty: bool,
    /// The client is an ordinary user of the host, who shares its kept answers with root.
    pub(super) is_local_user: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Query {
    pub(super) selection: Selection,
    /// The index of the answer that the client has; 0 for none.
    pub(super) index: u64,
    pub(super) wait: Duration,
    pub(super) is_consistent: bool,
    pub(super) is_stale: bool,
    pub(super) enable: Option<bool>,
    /// A registration also replaces its service's separate checks.
    pub(super) replaces_checks: bool,
    /// The reason for a maintenance, or the note of a heartbeat.
    pub(super) text: String,
}

/// Parses a flag, which is set by its name alone.
fn flag(name: &str, value: &str) -> Result<bool, Refusal> {
    match value {
        "" | "1" | "t" | "T" | "true" | "True" | "TRUE" => Ok(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Ok(false),
        _ => Err(Refusal::invalid(format!("invalid value for ?{name}: {value:?}"))),
    }
}

impl Query {
    /// Parses a query string. Ignores tokens, and whatever else Consul would.
    pub(super) fn parse(text: Option<&str>) -> Result<Self, Refusal> {
        let mut query = Self::default();
        let mut may_be_cached = false;
        for (name, value) in form_urlencoded::parse(text.unwrap_or_default().as_bytes()) {
            let invalid = || Refusal::invalid(format!("invalid {name}: {value:?}"));
            match (&*name, &*value) {
                ("passing", value) => query.selection.only_passing = flag(&name, value)?,
                ("pretty", _) => query.selection.is_pretty = true,
                ("consistent", value) => query.is_consistent = flag(&name, value)?,
                ("stale", value) => query.is_stale = flag(&name, value)?,
                ("cached", value) => may_be_cached = flag(&name, value)?,
                ("replace-existing-checks", value) => query.replaces_checks = matches!(value, "" | "true"),
                // The parameters above need no value. Any other counts as absent without one.
                (_, "") | ("dc", DATACENTER) | ("ns" | "partition", "default") => {}
                ("tag", tag) => query.selection.tags.push(tag.to_owned()),
                ("near", node) => query.selection.prefers_near = node == "_agent",
                ("index", index) => query.index = index.parse().map_err(|_| invalid())?,
                ("wait", wait) => {
                    let nanos = nanoseconds(wait).ok_or_else(invalid)?;
                    query.wait = Duration::from_nanos(nanos.unsigned_abs()).min(MAX_WAIT);
                }
                ("enable", value) => query.enable = Some(flag(&name, value)?),
                ("reason" | "note", text) => text.clone_into(&mut query.text),
                ("dc", other) => {
                    let text = format!("No path to datacenter {other:?}: the only one is {DATACENTER}");
                    return Err(Refusal::failed(text));
                }
                // Ignoring these would widen the answer.
                ("filter" | "node-meta" | "ns" | "partition" | "peer", _) => {
                    return Err(Refusal::invalid(format!("?{name} is not supported: select by ?tag")));
                }
                _ => {}
            }
        }

        if query.selection.tags.len() > MAX_TAGS {
            return Err(Refusal::invalid(format!("a query has at most {MAX_TAGS} tags")));
        }
        if query.is_consistent && (query.is_stale || may_be_cached) {
            return Err(Refusal::invalid("?consistent excludes ?stale and ?cached"));
        }
        if query.wait.is_zero() {
            query.wait = DEFAULT_WAIT;
        }
        Ok(query)
    }
}
