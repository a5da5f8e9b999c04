//! Converts v3 keys and values, which are arbitrary bytes, from arguments and to text and JSON.

use std::io::{self, Write as _};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use berth_etcd3::Bytes;
use berth_etcd3::kv::KeyValue;
use serde::{Deserialize, Serialize};

use crate::args::KeyspaceFlags;
use crate::commands::keys::kv::StoreSession;
use crate::plumbing::exit::Failure;

/// Bytes in JSON: a string if they are UTF-8, otherwise `{"base64":…}`.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum JsonBytes {
    Text(String),
    Binary { base64: String },
}

impl JsonBytes {
    fn new(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) => Self::Text(text.to_owned()),
            Err(_) => Self::Binary {
                base64: BASE64_STANDARD.encode(bytes),
            },
        }
    }

    pub(crate) fn decode(self) -> Result<Vec<u8>, &'static str> {
        match self {
            Self::Text(text) => Ok(text.into()),
            Self::Binary { base64 } => BASE64_STANDARD.decode(base64).map_err(|_| "invalid base64"),
        }
    }
}

/// A key in `--output json` and in an export.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct JsonKey {
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    action: Option<String>,
    pub(crate) key: JsonBytes,
    pub(crate) value: JsonBytes,
    /// In hexadecimal, as etcdctl takes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lease: Option<String>,
    /// The lease's granted TTL in seconds; only in exports.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ttl: Option<i64>,
    #[serde(default)]
    create_revision: i64,
    #[serde(default)]
    mod_revision: i64,
    #[serde(default)]
    version: i64,
}

impl JsonKey {
    pub(crate) fn new(kv: &KeyValue, ttl: Option<i64>) -> Self {
        Self {
            action: None,
            key: JsonBytes::new(&kv.key),
            value: JsonBytes::new(&kv.value),
            lease: (kv.lease != 0).then(|| format!("{:016x}", kv.lease)),
            ttl,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
        }
    }
}

/// The bytes of a key argument.
pub(crate) fn parse_key(text: &str, flags: KeyspaceFlags) -> Result<Bytes, Failure> {
    if !flags.hex {
        return Ok(text.to_owned().into());
    }
    let key = hex::decode(text).map(Bytes::from);
    key.map_err(|_| Failure::usage(format!("--hex: {text:?} is not pairs of hexadecimal digits")))
}

/// A key on one line. Unless it is printable text, it is quoted and escaped.
pub(crate) fn display_key(key: &[u8], hex: bool) -> String {
    match str::from_utf8(key) {
        _ if hex => hex::encode(key),
        Ok(text) if !text.contains(char::is_control) && !text.starts_with('"') => text.to_owned(),
        Ok(_) | Err(_) => format!("\"{}\"", key.escape_ascii()),
    }
}

/// Prints a key in the session's output format. Outside JSON, the value is written unchanged.
pub(super) fn print_key(session: &StoreSession, kv: &KeyValue, action: Option<&str>) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if session.is_json() {
        let key = JsonKey {
            action: action.map(str::to_owned),
            ..JsonKey::new(kv, None)
        };
        serde_json::to_writer(&mut out, &key)?;
        return writeln!(out);
    }
    if !session.is_simple_format() {
        writeln!(
            out,
            "Key: {}\nCreate-Revision: {}\nMod-Revision: {}\nVersion: {}\nLease: {:x}\n",
            display_key(&kv.key, false),
            kv.create_revision,
            kv.mod_revision,
            kv.version,
            kv.lease
        )?;
    }
    if action == Some("delete") {
        write!(out, "PrevNode.Value: ")?;
    }
    out.write_all(&kv.value)?;
    writeln!(out)
}

/// Prints a deleted key with its last value.
pub(super) fn print_deleted(session: &StoreSession, kv: &KeyValue) -> io::Result<()> {
    print_key(session, kv, Some("delete"))
}
