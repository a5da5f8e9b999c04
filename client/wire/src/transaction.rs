//! JSON types of `/berth/transaction`, a Berth extension for atomic multi-key v2 writes.

use crate::etcd::Event;
use serde::{Deserialize, Serialize};

/// Writes that are applied atomically and in order, and only if all conditions hold.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// Conditions checked before the first write.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// The writes to apply; at least one is required.
    pub writes: Vec<Write>,
}

/// A condition on a key. At least one of the `prev_*` fields must be set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Condition {
    /// The key to check.
    pub key: String,
    /// Whether the key must exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_exist: Option<bool>,
    /// The value that the key must currently have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_value: Option<String>,
    /// The `modifiedIndex` that the key must currently have.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_index: Option<u64>,
}

/// One write of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub enum Write {
    /// Creates or changes a key.
    Set(SetWrite),
    /// Removes a key or a directory.
    Delete(DeleteWrite),
}

/// Creates or updates a key. Omitted fields have the same defaults as a keys API PUT.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SetWrite {
    /// The key to write.
    pub key: String,
    /// The value to write to the key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub value: String,
    /// Seconds until the key expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<u64>,
    /// A key with a TTL that acts as this key's lease. Mutually exclusive with `ttl`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
    /// Refresh only the key's TTL: keep its value and do not notify watchers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refresh: bool,
    /// Create a directory, which has no value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    /// Require that the key exists (true) or does not exist (false).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_exist: Option<bool>,
    /// Write only if the current value matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_value: Option<String>,
    /// Write only if the current `modifiedIndex` matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_index: Option<u64>,
}

/// A key or a directory to remove.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeleteWrite {
    /// The key to delete.
    pub key: String,
    /// Allow deleting an empty directory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dir: bool,
    /// Delete a directory and its contents.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub recursive: bool,
    /// Delete only if the current value matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_value: Option<String>,
    /// Delete only if the current `modifiedIndex` matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_index: Option<u64>,
}

/// The response to a successful transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TransactionAnswer {
    /// The store index of the transaction's last write.
    pub index: u64,
    /// One event per write, each with its own index.
    pub events: Vec<Event>,
}

impl Write {
    /// Creates or replaces a key.
    #[must_use]
    pub fn set(key: impl Into<String>, value: impl Into<String>) -> Write {
        Write::Set(SetWrite {
            key: key.into(),
            value: value.into(),
            ..SetWrite::default()
        })
    }

    /// Deletes a key.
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
            (r#"{"writes":[{"action":"delete","key":"/k","lease":"/l"}]}"#, "lease"),
            (r#"{"writes":[],"condition":[]}"#, "condition"),
            (r#"{"conditions":[]}"#, "writes"),
        ] {
            let error = serde_json::from_str::<Transaction>(text).expect_err(text);
            assert!(error.to_string().contains(named), "{text}: {error}");
        }
    }
}
