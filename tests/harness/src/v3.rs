//! A test client for the JSON form of etcd's v3 API, which Berth and etcd both serve.

use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::http::{StreamingResponse, request_within};

/// A v3 JSON client for one member.
#[derive(Clone, Debug)]
pub struct V3JsonClient {
    /// The member's client address.
    pub address: SocketAddr,
    /// The auth token; empty if unauthenticated.
    pub token: String,
    /// Timeout for a response, or for the next message of a stream.
    pub timeout: Duration,
}

/// Base64-encodes bytes for a JSON `bytes` field.
#[must_use]
pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// Decodes a base64 `bytes` field as text; empty if the field is missing.
#[must_use]
pub fn decode_text(field: &Value) -> String {
    let bytes = BASE64_STANDARD.decode(field.as_str().unwrap_or_default());
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// Parses a string-encoded `int64` field; 0 if the field is missing.
#[must_use]
pub fn decode_int64(field: &Value) -> i64 {
    field.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl V3JsonClient {
    /// Creates a client without credentials.
    #[must_use]
    pub fn new(address: SocketAddr) -> V3JsonClient {
        V3JsonClient {
            address,
            token: String::new(),
            timeout: Duration::from_secs(30),
        }
    }

    /// Calls the method at `/v3/PATH` and returns its response.
    ///
    /// # Errors
    /// The store's error message, or the transport error.
    pub fn call(&self, path: &str, request: &Value) -> Result<Value, String> {
        let (target, body) = (format!("/v3/{path}"), request.to_string());
        let response = request_within(
            self.address,
            "POST",
            &target,
            &self.headers(),
            body.as_bytes(),
            self.timeout,
        );
        let response = response.map_err(|error| format!("no response: {error}"))?;
        let document: Value = serde_json::from_slice(&response.body).map_err(|_| response.text())?;
        match document.get("error") {
            Some(error) => Err(error["message"]
                .as_str()
                .or(error.as_str())
                .unwrap_or_default()
                .to_owned()),
            None => Ok(document),
        }
    }

    /// Like `call`, for a call that must succeed.
    ///
    /// # Panics
    /// If the call fails.
    pub fn ok(&self, path: &str, request: &Value) -> Value {
        self.call(path, request)
            .unwrap_or_else(|error| panic!("{path} {request}: {error}"))
    }

    /// Writes a key and returns the new revision.
    ///
    /// # Errors
    /// Same as [`Self::call`].
    pub fn put(&self, key: &str, value: &str) -> Result<i64, String> {
        let response = self.call("kv/put", &json!({"key": base64(key), "value": base64(value)}))?;
        Ok(decode_int64(&response["header"]["revision"]))
    }

    /// The value of a key, if it exists.
    ///
    /// # Errors
    /// Same as [`Self::call`].
    pub fn get(&self, key: &str) -> Result<Option<String>, String> {
        let response = self.call("kv/range", &json!({"key": base64(key)}))?;
        Ok(response["kvs"].get(0).map(|kv| decode_text(&kv["value"])))
    }

    /// Sends `requests` on a streaming call and returns an iterator over the responses.
    ///
    /// # Errors
    /// When the connection fails.
    pub fn stream(&self, path: &str, requests: &[Value]) -> std::io::Result<V3Stream> {
        let body: String = requests.iter().map(Value::to_string).collect();
        let stream = StreamingResponse::post(
            self.address,
            &format!("/v3/{path}"),
            &self.headers(),
            &body,
            self.timeout,
        )?;
        let buffer = String::new();
        Ok(V3Stream { stream, buffer })
    }

    fn headers(&self) -> Vec<(&str, &str)> {
        let token = (!self.token.is_empty()).then_some(("Authorization", self.token.as_str()));
        token.into_iter().collect()
    }
}

/// Iterates over a stream's responses, yielding each `result` field or the whole error object. Ends on a read timeout.
#[derive(Debug)]
pub struct V3Stream {
    stream: StreamingResponse,
    buffer: String,
}

impl Iterator for V3Stream {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        while !self.buffer.contains('\n') {
            self.stream.head.header("transfer-encoding")?;
            self.buffer += &self.stream.next_chunk()?;
        }
        let line: String = self.buffer.drain(..=self.buffer.find('\n')?).collect();
        let mut document: Value = serde_json::from_str(&line).ok()?;
        Some(document.get_mut("result").map(Value::take).unwrap_or(document))
    }
}
