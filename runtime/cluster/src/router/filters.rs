//! Evaluates container list filters on stored entries, for hosts whose engine does not respond.
//!
//! A filter that cannot be evaluated on a stored entry does not match, because scripts pass such lists to
//! `docker rm -f`.

use std::collections::BTreeMap;

use regex::bytes::RegexBuilder;
use serde_json::Value;

use super::short_ids::UNIQUE_ID_PREFIX_LEN;
use crate::agent::images::familiar_name;

/// Parses the `filters` parameter, in either the map or the list form.
pub(crate) fn parse(text: &str) -> Option<BTreeMap<String, Vec<String>>> {
    let read: BTreeMap<String, Value> = serde_json::from_str(text).ok()?;
    let values = |value: Value| match value {
        Value::Object(map) => map.into_iter().map(|(name, _)| name).collect(),
        Value::Array(list) => list.iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    };
    Some(read.into_iter().map(|(kind, value)| (kind, values(value))).collect())
}

/// Whether a list entry matches the filters. Without `all`, only running containers match.
pub(super) fn matches(row: &Value, all: bool, filters: &BTreeMap<String, Vec<String>>) -> bool {
    let is_running = matches!(row["State"].as_str(), Some("running" | "paused" | "restarting"));
    (all || is_running || filters.contains_key("status"))
        && filters.iter().all(|(kind, wanted)| {
            let mut results = wanted.iter().map(|wanted| matches_filter_value(row, kind, wanted));
            if kind == "label" || wanted.is_empty() {
                results.all(|is_match| is_match)
            } else {
                results.any(|is_match| is_match)
            }
        })
}

fn matches_filter_value(row: &Value, kind: &str, wanted: &str) -> bool {
    let text = |field: &str| row[field].as_str().unwrap_or_default();
    let list = |field: &str| row[field].as_array().into_iter().flatten();
    let has_port = |field: &str| {
        let (number, protocol) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
        let is_wanted = |port: &Value| number.parse().is_ok_and(|number: u64| port[field] == number);
        list("Ports").any(|port| is_wanted(port) && port["Type"] == protocol)
    };
    let is_id = |id: &Value| {
        let [id, prefix] = [id.as_str().unwrap_or_default(), wanted].map(|id| id.trim_start_matches("sha256:"));
        prefix.len() >= UNIQUE_ID_PREFIX_LEN && id.starts_with(prefix)
    };
    match kind {
        "label" => match wanted.split_once('=') {
            Some((name, value)) => row["Labels"][name] == value,
            None => row["Labels"][wanted].is_string(),
        },
        "name" => RegexBuilder::new(wanted).unicode(false).build().is_ok_and(|pattern| {
            let names = list("Names").filter_map(Value::as_str);
            let mut names = names.flat_map(|name| [name, name.trim_start_matches('/')]);
            names.any(|name| pattern.is_match(name.as_bytes()))
        }),
        "id" => !wanted.is_empty() && text("Id").starts_with(wanted),
        "status" => text("State") == wanted,
        "ancestor" => is_id(&row["ImageID"]) || familiar_name(text("Image")) == familiar_name(wanted),
        "volume" => list("Mounts").any(|mount| mount["Name"] == wanted || mount["Destination"] == wanted),
        "network" => {
            let mut networks = row["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
            networks.any(|(name, endpoint)| name == wanted || is_id(&endpoint["NetworkID"]))
        }
        "publish" => has_port("PublicPort"),
        "expose" => has_port("PrivatePort"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stored_entry_matches_only_on_stored_fields() {
        let mut row = json!({
            "Id": "abc", "Names": ["/web-db"], "State": "running", "Labels": { "a": "b" }, "Image": "app",
            "Ports": [{ "PublicPort": 8000, "PrivatePort": 80, "Type": "tcp" }], "Mounts": [{ "Name": "data" }],
            "NetworkSettings": { "Networks": { "net": { "NetworkID": "0123456789abc" } } },
        });
        let filter = |text: &str| {
            let pair = text
                .split_once('=')
                .map(|(kind, value)| (kind.to_owned(), vec![value.to_owned()]));
            BTreeMap::from_iter(pair)
        };
        let matching = "label=a=b label=a name=^/web-db$ name=^web name=db id=ab status=running ancestor=app:latest volume=data \
                        network=net network=0123456789ab publish=8000 expose=80/tcp";
        let others = "label=a=c label=b name=^web$ name=( id=b status=exited ancestor=app:2 volume=other network=other publish=80 \
                      expose=80/udp exited=0 health=unhealthy";
        for (texts, is_match) in [(matching, true), (others, false)] {
            for text in texts.split(' ') {
                assert_eq!(matches(&row, false, &filter(text)), is_match, "{text}");
            }
        }
        assert!(matches(&row, false, &filter("")));
        row["State"] = json!("exited");
        assert!(!matches(&row, false, &filter("")) && matches(&row, true, &filter("")));
        assert!(matches(&row, false, &filter("status=exited")));
    }
}
