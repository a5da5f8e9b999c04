//! The documents of `/berth/transaction`, which etcd does not have: several writes to the store in one step.

use crate::etcd::Event;
use serde::{Deserialize, Serialize};

/// Writes that are all made, in order, if every condition holds; else none is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// What has to hold before the first write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// What to write; at least one.
    pub writes: Vec<Write>,
}

/// What has to hold for a key. One of the three has to be there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Condition {
    /// Which key.
    pub key: String,
    /// Whether it is there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_exist: Option<bool>,
    /// Its value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_value: Option<String>,
    /// Its `modifiedIndex`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_index: Option<u64>,
}

/// One write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub enum Write {
    /// Creates or changes a key.
    Set(SetWrite),
    /// Removes a key or a directory.
    Delete(DeleteWrite),
}

/// A key to create or to change. What is left out is as in a PUT to the keys API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetWrite {
    /// Which key.
    pub key: String,
    /// Its new value.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub value: String,
    /// Seconds until it goes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u64>,
    /// The key with a `ttl` that this one lives as long as; there is no `ttl` then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// Keeps the value and wakes no watcher.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refresh: bool,
    /// A directory; there is no value then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    /// Only when the key is there (true) or is not (false).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_exist: Option<bool>,
    /// Only over this value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_value: Option<String>,
    /// Only over this `modifiedIndex`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_index: Option<u64>,
}

/// A key or a directory to remove.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeleteWrite {
    /// Which.
    pub key: String,
    /// Also an empty directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    /// A directory with everything in it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recursive: bool,
    /// Only this value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_value: Option<String>,
    /// Only this `modifiedIndex`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_index: Option<u64>,
}

/// What the writes came to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransactionAnswer {
    /// The index of the last write.
    pub index: u64,
    /// An event for each write, each with an index of its own.
    pub events: Vec<Event>,
}

impl Write {
    /// Creates or replaces a file.
    #[must_use]
    pub fn set(key: impl Into<String>, value: impl Into<String>) -> Write {
        Write::Set(SetWrite {
            key: key.into(),
            value: value.into(),
            ..SetWrite::default()
        })
    }

    /// Removes a file.
    #[must_use]
    pub fn delete(key: impl Into<String>) -> Write {
        Write::Delete(DeleteWrite {
            key: key.into(),
            ..DeleteWrite::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Transaction, Write};

    #[test]
    fn default_fields_are_not_serialized() {
        let text = r#"{"conditions":[{"key":"/c","prevIndex":12}],"writes":[{"action":"set","key":"/k","value":"v","lease":"/l"},{"action":"delete","key":"/d","recursive":true}]}"#;
        let transaction: Transaction = serde_json::from_str(text).expect("a transaction");
        assert_eq!(serde_json::to_string(&transaction).expect("json"), text);
        let writes = vec![Write::set("/k", "v"), Write::delete("/d")];
        let minimal = Transaction {
            writes,
            ..Transaction::default()
        };
        let text = r#"{"writes":[{"action":"set","key":"/k","value":"v"},{"action":"delete","key":"/d"}]}"#;
        assert_eq!(serde_json::to_string(&minimal).expect("json"), text);
    }

    #[test]
    fn errors_name_unknown_fields_and_actions() {
        for (text, named) in [
            (r#"{"writes":[{"action":"set","key":"/k","valve":"v"}]}"#, "valve"),
            (r#"{"writes":[{"action":"put","key":"/k"}]}"#, "put"),
            (r#"{"writes":[{"key":"/k"}]}"#, "action"),
            (
                r#"{"writes":[{"action":"delete","key":"/k","lease":"/l"}]}"#,
                "lease",
            ),
            (r#"{"writes":[],"condition":[]}"#, "condition"),
            (r#"{"conditions":[]}"#, "writes"),
        ] {
            let error = serde_json::from_str::<Transaction>(text).expect_err(text);
            assert!(error.to_string().contains(named), "{text}: {error}");
        }
    }
}
