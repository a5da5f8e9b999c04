//! Compatibility with request formats of API 1.18 and older.

use berth_wire::docker::is_zero;
use serde_json::{Map, Value};

/// Legacy top-level fields of a create request, and their names in `HostConfig`.
const LEGACY_FIELDS: [(&str, &str); 6] = [
    ("Memory", "Memory"),
    ("MemorySwap", "MemorySwap"),
    ("CpuShares", "CpuShares"),
    ("Cpuset", "CpusetCpus"),
    ("CpusetCpus", "CpusetCpus"),
    ("VolumeDriver", "VolumeDriver"),
];

/// Copies legacy top-level fields into `HostConfig`, unless they are already set there.
pub(super) fn migrate_legacy_fields(mut request: Value) -> Value {
    let Value::Object(top) = &mut request else {
        return request;
    };
    let found: Vec<(&str, Value)> = LEGACY_FIELDS
        .into_iter()
        .filter_map(|(old, new)| Some((new, top.get(old).filter(|value| !is_zero(value))?.clone())))
        .collect();
    if found.is_empty() {
        return request;
    }
    let host = top.entry("HostConfig").or_insert(Value::Null);
    if host.is_null() {
        *host = Value::Object(Map::new());
    }
    if let Value::Object(host) = host {
        for (name, value) in found {
            if host.get(name).is_none_or(is_zero) {
                host.insert(name.to_owned(), value);
            }
        }
    }
    request
}

/// Keeps only the non-empty fields of a JSON object.
pub(super) fn non_empty_fields(document: Map<String, Value>) -> Map<String, Value> {
    document.into_iter().filter(|(_, value)| !is_zero(value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn legacy_limits_move_into_host_config() {
        for (request, wanted) in [
            (
                r#"{"Image":"a","Memory":5,"Cpuset":"0,1"}"#,
                r#"{"CpusetCpus":"0,1","Memory":5}"#,
            ),
            (
                r#"{"Memory":5,"CpuShares":0,"HostConfig":{"Memory":7}}"#,
                r#"{"Memory":7}"#,
            ),
            (r#"{"Memory":5,"HostConfig":null}"#, r#"{"Memory":5}"#),
            (r#"{"Memory":0}"#, "null"),
            (r#"[1]"#, "null"),
            (r#"{"Memory":5,"HostConfig":"x"}"#, r#""x""#),
        ] {
            let request = serde_json::from_str(request).expect("a document");
            let host = migrate_legacy_fields(request)
                .get("HostConfig")
                .cloned()
                .unwrap_or(Value::Null);
            assert_eq!(host.to_string(), wanted);
        }
    }

    #[test]
    fn empty_fields_are_dropped() {
        let text = r#"{"Binds":null,"Dns":[],"Privileged":false,"Memory":0,"Links":["a:b"],"Tmpfs":{}}"#;
        let left = non_empty_fields(serde_json::from_str(text).expect("a document"));
        assert_eq!(Value::Object(left).to_string(), r#"{"Links":["a:b"]}"#);
    }
}
