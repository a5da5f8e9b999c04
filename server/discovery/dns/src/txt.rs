//! TXT records: instance metadata and the staleness of the service cache.

use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

use berth_wire::clock;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::rdata::TXT;
use hickory_resolver::proto::rr::{RData, Record, RecordType};

use super::answer::RECORD_TTL_SECS;
use berth_services::catalog::{Caller, Entry};
use berth_services::registrations::{InstanceInfo, Services};

/// DNS label of the TXT record that reports the service cache's status. It cannot collide with a service,
/// whose name never starts with an underscore.
pub(crate) const STATUS_LABEL: &[u8] = b"_status";

/// The DNS limit for one TXT string, in bytes. Longer strings are omitted; a `left-out=N` string in the
/// record reports how many.
const MAX_STRING_BYTES: usize = 255;

/// Maximum strings per TXT record. A `left-out=N` string reports how many were omitted.
const MAX_STRINGS: usize = 32;

/// Maximum instances per TXT response. A `more=N` string reports how many were omitted; those can be queried by name.
const MAX_INSTANCES: usize = 64;

/// One TXT record per instance, with its name, ID, tags and metadata, and the attributes that the caller may read.
pub(crate) fn instance_records<'a>(
    query: &Query,
    caller: &Caller<'_>,
    entries: impl Iterator<Item = &'a Entry<'a>>,
) -> Vec<Record> {
    let mut instances = entries.filter_map(|entry| Some((entry, entry.instance()?)));
    let record =
        |(entry, instance): (&Entry<'_>, _)| txt_record(query, instance_strings(instance, &entry.attributes(caller)));
    let mut records: Vec<Record> = instances.by_ref().take(MAX_INSTANCES).map(record).collect();
    if let more @ 1.. = instances.count() {
        records.push(txt_record(query, vec![format!("more={more}")]));
    }
    records
}

/// The `NAME=VALUE` strings of an instance's record, within the limits on their length and number.
fn instance_strings(instance: &InstanceInfo, attributes: &BTreeMap<String, String>) -> Vec<String> {
    let identity = [("name", &instance.container), ("id", &instance.id)];
    let tags = instance.tags.iter().map(|tag| ("tag", tag));
    let attributes = attributes.iter().chain(&instance.details.meta);
    let attributes = attributes.map(|(name, value)| (name.as_str(), value));
    let pairs = identity.into_iter().chain(tags).chain(attributes);
    let texts: Vec<String> = pairs.map(|(name, value)| format!("{name}={value}")).collect();

    let total = texts.len();
    let short = texts.into_iter().filter(|text| text.len() <= MAX_STRING_BYTES);
    let mut included: Vec<String> = short.take(MAX_STRINGS).collect();
    let left_out = total - included.len();
    if left_out > 0 {
        included.push(format!("left-out={left_out}"));
    }
    included
}

/// The status TXT record: whether the cache is current, or since when it has been stale.
pub(crate) fn cache_status_records(query: &Query, services: Option<&Services>) -> Vec<Record> {
    if ![RecordType::TXT, RecordType::ANY].contains(&query.query_type) {
        return Vec::new();
    }
    let texts = match services.map(Services::stale_since) {
        None => vec!["state=unread".to_owned()],
        Some(None) => vec!["state=current".to_owned()],
        Some(Some(since)) => {
            let seconds = since.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
            let nanos = i64::try_from(seconds).unwrap_or_default() * clock::NANOS_PER_SECOND;
            vec!["state=old".to_owned(), format!("since={}", clock::render(nanos))]
        }
    };
    vec![txt_record(query, texts)]
}

fn txt_record(query: &Query, texts: Vec<String>) -> Record {
    Record::from_rdata(query.name.clone(), RECORD_TTL_SECS, RData::TXT(TXT::new(texts)))
}
