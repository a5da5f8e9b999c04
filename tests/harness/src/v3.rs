//! etcd's v3 API as JSON, which Berth and etcd both serve.

use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use crate::http::{Stream, request_within};

/// A client of one member.
#[derive(Clone, Debug)]
pub struct V3 {
    /// The member.
    pub address: SocketAddr,
    /// Its token; empty for none.
    pub token: String,
    /// How long it waits for an answer, or for the next one of a stream.
    pub timeout: Duration,
}

/// Bytes as a field has them.
#[must_use]
pub fn base64(bytes: impl AsRef<[u8]>) -> String {
    BASE64_STANDARD.encode(bytes)
}

/// The text in a field of bytes; empty if it is missing.
#[must_use]
pub fn decode_text(field: &Value) -> String {
    let bytes = BASE64_STANDARD.decode(field.as_str().unwrap_or_default());
    String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
}

/// The number in a field of 64 bits; 0 if it is missing.
#[must_use]
pub fn decode_int64(field: &Value) -> i64 {
    field.as_str().and_then(|text| text.parse().ok()).unwrap_or(0)
}

impl V3 {
    /// One without credentials.
    #[must_use]
    pub fn new(address: SocketAddr) -> V3 {
        V3 {
            address,
            token: String::new(),
            timeout: Duration::from_secs(30),
        }
    }

    /// The answer of the method at `/v3/PATH`.
    ///
    /// # Errors
    /// The store's message, or why no answer came.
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
        let response = response.map_err(|error| format!("no answer: {error}"))?;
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

    /// The same for a call that has to succeed.
    ///
    /// # Panics
    /// When it fails.
    pub fn ok(&self, path: &str, request: &Value) -> Value {
        self.call(path, request)
            .unwrap_or_else(|error| panic!("{path} {request}: {error}"))
    }

    /// Writes a key, and gives the revision.
    ///
    /// # Errors
    /// As [`V3::call`].
    pub fn put(&self, key: &str, value: &str) -> Result<i64, String> {
        let response = self.call("kv/put", &json!({"key": base64(key), "value": base64(value)}))?;
        Ok(decode_int64(&response["header"]["revision"]))
    }

    /// The value of a key, if it is there.
    ///
    /// # Errors
    /// As [`V3::call`].
    pub fn get(&self, key: &str) -> Result<Option<String>, String> {
        let response = self.call("kv/range", &json!({"key": base64(key)}))?;
        Ok(response["kvs"].get(0).map(|kv| decode_text(&kv["value"])))
    }

    /// Sends some requests of a stream, and gives its answers as they come.
    ///
    /// # Errors
    /// When the connection fails.
    pub fn stream(&self, path: &str, requests: &[Value]) -> std::io::Result<V3Stream> {
        let body: String = requests.iter().map(Value::to_string).collect();
        let stream = Stream::post(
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

/// The answers of a stream: each `result`, and the whole line of an error. They end when none comes in time.
#[derive(Debug)]
pub struct V3Stream {
    stream: Stream,
    buffer: String,
}

impl Iterator for V3Stream {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        while !self.buffer.contains('\n') {
            self.stream.head.header("transfer-encoding")?;
            self.buffer += &self.stream.chunk()?;
        }
        let line: String = self.buffer.drain(..=self.buffer.find('\n')?).collect();
        let mut document: Value = serde_json::from_str(&line).ok()?;
        Some(document.get_mut("result").map(Value::take).unwrap_or(document))
    }
}
