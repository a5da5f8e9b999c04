//! Registry credentials, as sent by clients and as stored after a login.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use berth_wire::docker::nullable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Clients send standard or URL-safe base64, with or without padding.
const BASE64_OPTIONAL_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64_URL: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64_OPTIONAL_PADDING);
const BASE64_STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64_OPTIONAL_PADDING);

/// Credentials for a registry.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Credentials {
    /// The user name.
    #[serde(deserialize_with = "nullable")]
    pub username: String,
    /// The password or access token.
    #[serde(deserialize_with = "nullable")]
    pub password: String,
    /// `username:password` in base64.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub auth: String,
    /// The registry's address.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub serveraddress: String,
    /// A token issued by the registry at login, used instead of the password.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub identitytoken: String,
    /// A bearer token that is sent to the registry directly.
    #[serde(deserialize_with = "nullable", skip_serializing_if = "String::is_empty")]
    pub registrytoken: String,
}

/// Malformed registry credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the credentials for the registry cannot be read")]
pub struct CredentialsError;

impl std::fmt::Debug for Credentials {
    /// Omits secrets, to keep them out of logs.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Credentials")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

impl Credentials {
    /// Parses the `X-Registry-Auth` header. An invalid or empty value means anonymous access: clients must
    /// send the header, and many send `123` or `{}`.
    #[must_use]
    pub fn from_header(text: &str) -> Option<Self> {
        let bytes = BASE64_URL.decode(text).or_else(|_| BASE64_STANDARD.decode(text)).ok()?;
        Self::from_json(&bytes)
    }

    /// Parses plain JSON credentials, which old clients send in the request body.
    #[must_use]
    pub fn from_json(bytes: &[u8]) -> Option<Self> {
        let credentials: Self = serde_json::from_slice(bytes).ok()?;
        let credentials = credentials.normalized().ok()?;
        Some(credentials).filter(|credentials| !credentials.is_empty())
    }

    /// Encodes the credentials as an `X-Registry-Auth` header value.
    #[must_use]
    pub fn to_header(&self) -> String {
        let bytes = serde_json::to_vec(self).unwrap_or_default();
        base64::engine::general_purpose::URL_SAFE.encode(bytes)
    }

    /// Decodes the combined `auth` field into `username` and `password`, unless a user name is already set.
    ///
    /// # Errors
    /// If `auth` is not `username:password` in base64.
    pub fn normalized(mut self) -> Result<Self, CredentialsError> {
        if self.username.is_empty() && !self.auth.is_empty() {
            let bytes = BASE64_STANDARD.decode(self.auth.trim()).map_err(|_| CredentialsError)?;
            let text = String::from_utf8(bytes).map_err(|_| CredentialsError)?;
            let (name, password) = text.split_once(':').ok_or(CredentialsError)?;
            // Some clients append a NUL byte to the password.
            (self.username, self.password) = (name.to_owned(), password.trim_end_matches('\0').to_owned());
        }
        self.auth.clear();
        Ok(self)
    }

    /// Whether there is neither a user name nor a token.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        [&self.username, &self.identitytoken, &self.registrytoken]
            .into_iter()
            .all(String::is_empty)
    }

    /// `username:password` in base64, as used in config files and Basic authentication.
    #[must_use]
    pub fn to_basic_auth(&self) -> String {
        base64::engine::general_purpose::STANDARD.encode(format!("{}:{}", self.username, self.password))
    }
}

/// Encodes a map as a base64 JSON header value.
#[must_use]
pub fn encode_map_header<T: Serialize>(map: &BTreeMap<String, T>) -> String {
    let bytes = serde_json::to_vec(map).unwrap_or_default();
    base64::engine::general_purpose::URL_SAFE.encode(bytes)
}

/// Decodes a base64 JSON map from a header value. An empty value gives an empty map.
///
/// # Errors
/// If the value is not a base64-encoded JSON map.
pub fn decode_map_header<T: DeserializeOwned>(text: &str) -> Result<BTreeMap<String, T>, CredentialsError> {
    if text.is_empty() {
        return Ok(BTreeMap::new());
    }
    let bytes = BASE64_URL.decode(text).or_else(|_| BASE64_STANDARD.decode(text));
    let found: Option<_> =
        serde_json::from_slice(&bytes.map_err(|_| CredentialsError)?).map_err(|_| CredentialsError)?;
    Ok(found.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_registry_auth_headers() {
        // These header values all mean anonymous access: empty, malformed, or JSON such as `{}`, `123`, `""`
        // and `null`, raw or in base64.
        for anonymous in ["", "e30=", "{}", "123", "MTIz", "IiI=", "bnVsbA==", "%", "IngiCg=="] {
            assert_eq!(Credentials::from_header(anonymous), None, "{anonymous}");
        }
        let sent = Credentials {
            username: "me".to_owned(),
            password: "a?b>c".to_owned(),
            ..Credentials::default()
        };
        let read = Credentials::from_header(&sent.to_header()).unwrap();
        assert_eq!(read, sent);
        let joined = r#"{"auth":"bWU6YT9iPmM=","email":null}"#;
        let header = base64::engine::general_purpose::STANDARD_NO_PAD.encode(joined);
        assert_eq!(Credentials::from_header(&header).unwrap(), sent);
        assert_eq!(Credentials::from_json(joined.as_bytes()).unwrap(), sent);
        assert!(!format!("{sent:?}").contains("a?b"));
    }
}
