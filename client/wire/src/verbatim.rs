//! A document that is read as a type, but stored and compared as the JSON that it came from.

use std::ops::Deref;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;

/// JSON with its reading as a `T`. Serializing the `T` would add defaults and drop unknown fields.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(try_from = "Value", bound = "T: DeserializeOwned + Default")]
pub struct Verbatim<T>(Value, Arc<T>);

impl<T> Verbatim<T> {
    /// The original, which is `null` by default.
    #[must_use]
    pub fn json(&self) -> &Value {
        &self.0
    }
}

impl<T: DeserializeOwned + Default> TryFrom<Value> for Verbatim<T> {
    type Error = serde_json::Error;

    fn try_from(json: Value) -> Result<Self, Self::Error> {
        crate::docker::nullable(&json).map(|typed| Self(json, Arc::new(typed)))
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
        self.0.serialize(serializer)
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
    }
}
