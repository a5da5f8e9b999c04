//! A document that is read as a type, but stored and compared as the JSON that it came from.

use std::ops::Deref;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

/// JSON with its reading as a `T`. Serializing the `T` would add defaults and drop unknown fields.
///
/// The JSON is kept as text with sorted keys, since a tree takes about ten times the memory. `None` is `null`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(try_from = "Value", bound = "T: DeserializeOwned + Default")]
pub struct Verbatim<T>(Option<Arc<str>>, Arc<T>);

impl<T> Verbatim<T> {
    /// Parses the original, which is `null` by default.
    #[must_use]
    pub fn json(&self) -> Value {
        let parsed = self.0.as_deref().and_then(|text| crate::json::from_str(text).ok());
        parsed.unwrap_or(Value::Null)
    }

    /// Whether the original is `null`.
    #[must_use]
    pub fn is_null(&self) -> bool {
        self.0.is_none()
    }
}

impl<T: DeserializeOwned + Default> TryFrom<Value> for Verbatim<T> {
    type Error = serde_json::Error;

    fn try_from(json: Value) -> Result<Self, Self::Error> {
        let text = (!json.is_null()).then(|| Arc::from(json.to_string()));
        crate::docker::nullable(&json).map(|typed| Self(text, Arc::new(typed)))
    }
}

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.1
    }
}

impl<T> PartialEq for Verbatim<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T> Eq for Verbatim<T> {}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json().serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::docker::service::ServiceSpec;

    #[test]
    fn keeps_and_compares_what_the_type_cannot_tell_apart() {
        let read = |text| serde_json::from_str::<Verbatim<ServiceSpec>>(text).unwrap();
        for text in ["null", r#"{"Labels":{}}"#, r#"{"Future":1,"Mode":null}"#] {
            assert_eq!(serde_json::to_string(&read(text)).unwrap(), text);
            assert_eq!(*read(text), ServiceSpec::default());
            assert_ne!(read(text), read("{}"));
        }
        assert_eq!(read(r#"{"A":1, "B":2}"#), read(r#"{"B":2,"A":1}"#));
        assert_eq!(read("null"), Verbatim::default());
    }
}
