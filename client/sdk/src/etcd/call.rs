//! Builds v2 keys API requests, encoded the same way as etcd's Go client.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use berth_wire::message::Message;
use http::Method;
use percent_encoding::{AsciiSet, utf8_percent_encode};

use super::{
    EtcdClient, FORM_ENCODE_SET, FORM_TYPE, KeyAnswer, OutgoingRequest, PATH_ENCODE_SET, is_unavailable_status,
};
use crate::error::SdkError;
use crate::transport::Answer;

/// Characters that etcd's Go client percent-encodes in a path.
const GO_PATH_ENCODE_SET: &AsciiSet = &PATH_ENCODE_SET
    .remove(b'$')
    .remove(b'&')
    .remove(b'+')
    .remove(b',')
    .remove(b':')
    .remove(b';')
    .remove(b'=')
    .remove(b'@');

/// The errors of a failed request, one per member tried.
#[derive(Debug, Default)]
pub struct Failures {
    errors: Vec<SdkError>,
    stopped: bool,
}

impl Failures {
    pub(super) fn push(&mut self, error: SdkError) {
        self.errors.push(error);
    }

    /// Records that no further members were tried, because the last error is permanent or the request may
    /// have been applied.
    pub(super) fn mark_failover_stopped(mut self) -> Self {
        self.stopped = true;
        self
    }

    /// The errors, in the order the members were tried.
    #[must_use]
    pub fn errors(&self) -> &[SdkError] {
        &self.errors
    }

    /// The error returned by the store itself, if any.
    #[must_use]
    pub fn refusal(&self) -> Option<&SdkError> {
        self.errors.last().filter(|error| error.store_code().is_some())
    }

    /// Whether a retry may succeed: every member was unreachable or not ready, and none rejected the request.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.errors.iter().all(SdkError::may_pass)
    }

    /// Converts the per-member errors into one: the error that stopped failover, or else a list of all of them.
    #[must_use]
    pub fn into_error(mut self) -> SdkError {
        let messages = self.errors.iter().map(Message::from).collect();
        match self.errors.pop() {
            Some(last) if self.stopped => last,
            _ => SdkError::NoEndpoint(messages),
        }
    }
}

impl From<SdkError> for Failures {
    fn from(error: SdkError) -> Self {
        Self {
            errors: vec![error],
            stopped: true,
        }
    }
}

/// A request to the keys API. Parameters are sent sorted by name, as etcd's client does.
#[derive(Debug, Clone)]
pub struct KeysCall {
    method: Method,
    key: String,
    query: BTreeMap<&'static str, String>,
    form: Option<BTreeMap<&'static str, String>>,
}

impl KeysCall {
    /// Reads a key or lists a directory.
    #[must_use]
    pub fn get(key: &str, recursive: bool, sorted: bool, quorum: bool) -> Self {
        Self::new(Method::GET, key)
            .query("recursive", recursive)
            .query("sorted", sorted)
            .query("quorum", quorum)
    }

    /// Writes a key or creates a directory.
    #[must_use]
    pub fn put(key: &str) -> Self {
        let mut call = Self::new(Method::PUT, key);
        call.form = Some(BTreeMap::new());
        call
    }

    /// Creates an in-order key whose name the store generates.
    #[must_use]
    pub fn post(key: &str) -> Self {
        let mut call = Self::new(Method::POST, key);
        call.form = Some(BTreeMap::new());
        call
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(key: &str) -> Self {
        Self::new(Method::DELETE, key)
    }

    /// Builds a watch request that waits for a change to the key.
    #[must_use]
    pub fn watch(key: &str, recursive: bool, wait_index: Option<u64>) -> Self {
        Self::new(Method::GET, key)
            .query("recursive", recursive)
            .query("wait", true)
            .query_if("waitIndex", wait_index)
    }

    fn new(method: Method, key: &str) -> Self {
        Self {
            method,
            key: key.to_owned(),
            query: BTreeMap::new(),
            form: None,
        }
    }

    /// Adds a query parameter.
    #[must_use]
    pub fn query(mut self, name: &'static str, value: impl ToString) -> Self {
        self.query.insert(name, value.to_string());
        self
    }

    /// Adds a query parameter if the value is set.
    #[must_use]
    pub fn query_if(self, name: &'static str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.query(name, value),
            None => self,
        }
    }

    /// Adds a form parameter.
    #[must_use]
    pub fn form(mut self, name: &'static str, value: impl ToString) -> Self {
        self.form.get_or_insert_default().insert(name, value.to_string());
        self
    }

    /// Adds a form parameter if the value is set.
    #[must_use]
    pub fn form_if(self, name: &'static str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.form(name, value),
            None => self,
        }
    }

    pub(super) fn path(&self) -> String {
        let mut path = String::from("/v2/keys");
        path.extend(utf8_percent_encode(&normalize_key(&self.key), GO_PATH_ENCODE_SET));
        if !self.query.is_empty() {
            path.push('?');
            path.push_str(&form_encode(&self.query));
        }
        path
    }
}

/// Normalizes a key by resolving empty, `.` and `..` segments. Keeps a trailing slash.
fn normalize_key(key: &str) -> String {
    let mut parts = Vec::new();
    for part in key.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let mut path = String::new();
    for part in &parts {
        path.push('/');
        path.push_str(part);
    }
    if key.ends_with('/') {
        path.push('/');
    }
    path
}

/// Form-encodes `name=value` pairs, with spaces as `+`.
fn form_encode(pairs: &BTreeMap<&'static str, String>) -> String {
    let mut text = String::new();
    for (name, value) in pairs {
        if !text.is_empty() {
            text.push('&');
        }
        text.push_str(name);
        text.push('=');
        for (at, part) in value.split(' ').enumerate() {
            if at > 0 {
                text.push('+');
            }
            text.extend(utf8_percent_encode(part, FORM_ENCODE_SET));
        }
    }
    text
}

impl EtcdClient {
    /// Tries each member in order until one responds. A store error is not retried.
    ///
    /// # Errors
    /// One error per member tried. A single [`SdkError::Store`] means that the store rejected the request.
    pub async fn send(&self, call: &KeysCall) -> Result<KeyAnswer, Failures> {
        let path = call.path();
        let form = call.form.as_ref().map(form_encode);
        let outgoing = OutgoingRequest {
            method: &call.method,
            path: &path,
            body: form.as_deref().map(|form| (FORM_TYPE, form)),
        };
        let waits = call.query.contains_key("wait");
        loop {
            let reply = self.send_with_failover(&outgoing).await?;
            // An empty response means that the server closed the long poll without an event, so retry.
            if !(waits && reply.status.is_success() && reply.body.is_empty()) {
                let parsed = self.parse_key_response(&reply).map_err(Failures::from);
                self.switch_member_if_unavailable(&reply);
                return parsed;
            }
        }
    }

    /// Sends a raw request, like [`EtcdClient::raw`].
    ///
    /// # Errors
    /// One error for each member tried.
    pub async fn request(&self, method: Method, path: &str) -> Result<Answer, Failures> {
        let outgoing = OutgoingRequest {
            method: &method,
            path,
            body: None,
        };
        let reply = self.send_with_failover(&outgoing).await?;
        self.switch_member_if_unavailable(&reply);
        Ok(reply)
    }

    /// If the member cannot serve, starts the next request with another one, which may have a leader.
    pub(super) fn switch_member_if_unavailable(&self, reply: &Answer) {
        if is_unavailable_status(reply.status) {
            self.preferred.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_match_etcd_go_client() {
        for (key, wanted) in [
            ("", "/v2/keys"),
            ("/", "/v2/keys/"),
            ("a", "/v2/keys/a"),
            ("/a//b/../c/", "/v2/keys/a/c/"),
            ("/a b/c?é:@", "/v2/keys/a%20b/c%3F%C3%A9:@"),
            ("/..", "/v2/keys"),
        ] {
            assert_eq!(KeysCall::delete(key).path(), wanted, "{key}");
        }
        assert_eq!(
            KeysCall::get("/a", true, false, true).path(),
            "/v2/keys/a?quorum=true&recursive=true&sorted=false"
        );
        let call = KeysCall::put("/a").form("value", "x y&z").form("ttl", 5);
        assert_eq!(form_encode(call.form.as_ref().expect("a form")), "ttl=5&value=x+y%26z");
    }
}
