//! JSON encoding compatible with etcd's gRPC gateway: 64-bit integers are strings, bytes are base64, enums
//! are names, and zero values are omitted.

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value};
use std::fmt::Write as _;

const LENIENT_BASE64_CONFIG: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);
const STANDARD_BASE64: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::STANDARD, LENIENT_BASE64_CONFIG);
const URL_SAFE_BASE64: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::URL_SAFE, LENIENT_BASE64_CONFIG);

/// JSON conversion for a message or field. `names` lists an enum's value names and is empty for other types.
pub trait Json: Default {
    /// Parses a JSON value, or returns an error message.
    fn read(value: &Value, names: &[&str]) -> Result<Self, String>;
    /// Appends the JSON encoding to `out`.
    fn write(&self, out: &mut String, names: &[&str]);
    /// Whether the field has its zero value and is omitted from the output.
    fn is_left_out(&self) -> bool;
}

/// Parses a message from JSON, ignoring unknown fields.
pub fn from_value<M: Json>(value: &Value) -> Result<M, String> {
    M::read(value, &[])
}

/// Encodes a message as JSON.
pub fn to_string(message: &impl Json) -> String {
    let mut out = String::new();
    message.write(&mut out, &[]);
    out
}

pub(crate) fn expect_object(value: &Value) -> Result<&Map<String, Value>, String> {
    value.as_object().ok_or_else(|| "expected an object".to_owned())
}

/// Reads a field by its `snake_case` or `camelCase` name.
pub(crate) fn read_field<T: Json>(object: &Map<String, Value>, name: &str, names: &[&str]) -> Result<T, String> {
    let camel = || {
        let mut parts = name.split('_');
        let mut camel = parts.next()?.to_owned();
        for part in parts {
            let (first, rest) = part.split_at_checked(1)?;
            camel += &first.to_ascii_uppercase();
            camel += rest;
        }
        object.get(&camel)
    };
    match object.get(name).or_else(camel) {
        None | Some(Value::Null) => Ok(T::default()),
        Some(value) => T::read(value, names).map_err(|why| format!("{name}: {why}")),
    }
}

pub(crate) fn write_field(out: &mut String, name: &str, value: &impl Json, names: &[&str]) {
    if value.is_left_out() {
        return;
    }
    out.push_str(if out.ends_with('{') { "\"" } else { ",\"" });
    out.push_str(name);
    out.push_str("\":");
    value.write(out, names);
}

macro_rules! numbers {
    ($($type:ty, $form:literal;)*) => {$(
        impl Json for $type {
            fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                text.parse().map_err(|_| concat!("expected a number that fits ", stringify!($type)).to_owned())
            }

            fn write(&self, out: &mut String, _: &[&str]) {
                // Writing to a string does not fail.
                let _ = write!(out, $form, self);
            }

            fn is_left_out(&self) -> bool {
                *self == 0
            }
        }
    )*};
}

numbers! { i64, "\"{}\""; u64, "\"{}\""; u32, "{}"; }

/// In these messages an `i32` field always holds a protobuf enum, so JSON uses the variant's name.
impl Json for i32 {
    fn read(value: &Value, names: &[&str]) -> Result<Self, String> {
        let by_name = || names.iter().position(|name| Some(*name) == value.as_str());
        let number = value.as_i64().and_then(|number| number.try_into().ok());
        number
            .or_else(|| by_name()?.try_into().ok())
            .ok_or_else(|| format!("expected one of {}", names.join(", ")))
    }

    fn write(&self, out: &mut String, names: &[&str]) {
        let name = usize::try_from(*self).ok().and_then(|at| names.get(at));
        out.push_str(&name.map_or_else(|| self.to_string(), |name| format!("\"{name}\"")));
    }

    fn is_left_out(&self) -> bool {
        *self == 0
    }
}

impl Json for bool {
    fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
        value.as_bool().ok_or_else(|| "expected true or false".to_owned())
    }

    fn write(&self, out: &mut String, _: &[&str]) {
        out.push_str(if *self { "true" } else { "false" });
    }

    fn is_left_out(&self) -> bool {
        !self
    }
}

impl Json for String {
    fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
        let text = value.as_str().ok_or("expected a string")?;
        Ok(text.to_owned())
    }

    fn write(&self, out: &mut String, _: &[&str]) {
        out.push_str(&Value::from(self.as_str()).to_string());
    }

    fn is_left_out(&self) -> bool {
        self.is_empty()
    }
}

impl Json for Bytes {
    fn read(value: &Value, _: &[&str]) -> Result<Self, String> {
        let text = value.as_str().ok_or("expected a string in base64")?;
        // Ignore line breaks, which the `base64` command inserts into long output.
        let text = text.replace(['\r', '\n'], "");
        let bytes = STANDARD_BASE64.decode(&text).or_else(|_| URL_SAFE_BASE64.decode(&text));
        Ok(bytes.map_err(|_| "illegal base64 data")?.into())
    }

    fn write(&self, out: &mut String, _: &[&str]) {
        out.push('"');
        BASE64_STANDARD.encode_string(self, out);
        out.push('"');
    }

    fn is_left_out(&self) -> bool {
        self.is_empty()
    }
}

impl<T: Json> Json for Option<T> {
    fn read(value: &Value, names: &[&str]) -> Result<Self, String> {
        T::read(value, names).map(Some)
    }

    fn write(&self, out: &mut String, names: &[&str]) {
        match self {
            Some(value) => value.write(out, names),
            None => out.push_str("null"),
        }
    }

    fn is_left_out(&self) -> bool {
        self.is_none()
    }
}

impl<T: Json> Json for Box<T> {
    fn read(value: &Value, names: &[&str]) -> Result<Self, String> {
        T::read(value, names).map(Box::new)
    }

    fn write(&self, out: &mut String, names: &[&str]) {
        T::write(self, out, names);
    }

    fn is_left_out(&self) -> bool {
        T::is_left_out(self)
    }
}

impl<T: Json> Json for Vec<T> {
    fn read(value: &Value, names: &[&str]) -> Result<Self, String> {
        let items = value.as_array().ok_or("expected a list")?;
        items.iter().map(|item| T::read(item, names)).collect()
    }

    fn write(&self, out: &mut String, names: &[&str]) {
        out.push('[');
        for (at, item) in self.iter().enumerate() {
            if at > 0 {
                out.push(',');
            }
            item.write(out, names);
        }
        out.push(']');
    }

    fn is_left_out(&self) -> bool {
        self.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{from_value, to_string};
    use crate::kv::{RangeRequest, TxnRequest};
    use serde_json::json;

    #[test]
    fn accepts_camel_case_fields_and_quoted_numbers() {
        let document = json!({"key": "YQ", "rangeEnd": "Yg==\n", "limit": 2, "revision": "3", "sort_order": "DESCEND",
            "sortTarget": 1, "keys_only": null, "other": []});
        let range: RangeRequest = from_value(&document).unwrap();
        let wanted = r#"{"key":"YQ==","range_end":"Yg==","limit":"2","revision":"3","sort_order":"DESCEND","sort_target":"VERSION"}"#;
        assert_eq!(to_string(&range), wanted);
    }

    #[test]
    fn zero_value_in_oneof_is_preserved() {
        let text = r#"{"compare":[{"key":"YQ==","version":"0"}],"success":[{"request_txn":{}}]}"#;
        let txn: TxnRequest = from_value(&serde_json::from_str(text).unwrap()).unwrap();
        assert_eq!(to_string(&txn), text);
    }

    #[test]
    fn parse_error_names_the_field() {
        for (document, expected) in [
            (json!({"key": "no base64!"}), "key: illegal base64 data"),
            (json!({"limit": 1.5}), "limit: expected a number that fits i64"),
            (
                json!({"sort_order": "UP"}),
                "sort_order: expected one of NONE, ASCEND, DESCEND",
            ),
            (json!([]), "expected an object"),
        ] {
            assert_eq!(from_value::<RangeRequest>(&document), Err(expected.to_owned()));
        }
    }
}
