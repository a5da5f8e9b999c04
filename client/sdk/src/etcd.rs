//! etcd v2 keys API client: get, set, delete and watch, with failover between members.

mod auth;
mod backup;
mod call;
mod forward;
mod members;
mod stream;
mod transaction;
mod v3;

use std::fmt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use berth_wire::etcd::{ErrorBody, Event, Version};
use http::header::{AUTHORIZATION, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::endpoints::{Endpoint, EndpointError, parse_endpoints};
use crate::error::SdkError;
use crate::pool::DEFAULT_IDLE_TIMEOUT;
use crate::tls::ClientTls;
use crate::transport::{Answer, Call, Connector, Transport};

pub use backup::BackupStream;
pub use call::{Failures, KeysCall};
pub use members::MembersError;
pub use stream::EventStream;
pub use v3::{V3Error, V3Stream};

/// Timeout for response headers. A member gives up on a write without quorum after about 5 s, and sends a
/// watch's headers immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Port used when an endpoint has none.
const DEFAULT_PORT: u16 = 2379;

/// Characters to percent-encode in a key path. Slashes are kept.
const PATH_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Characters to percent-encode in a query string or form.
const FORM_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

const FORM_TYPE: &str = "application/x-www-form-urlencoded";
const JSON_TYPE: &str = "application/json";

/// Options for reading a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GetOptions {
    /// List a directory recursively.
    pub recursive: bool,
    /// Use a linearizable quorum read.
    pub quorum: bool,
}

/// Options for writing a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SetOptions {
    /// Seconds until the key expires.
    pub ttl: Option<u64>,
    /// Create a directory; the value is ignored.
    pub dir: bool,
    /// Require that the key exists (true) or does not exist (false).
    pub prev_exist: Option<bool>,
    /// Write only if the current value matches.
    pub prev_value: Option<String>,
    /// Write only if the current `modifiedIndex` matches.
    pub prev_index: Option<u64>,
    /// Update only the TTL, without notifying watchers.
    pub refresh: bool,
}

/// Options for deleting a key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Allow deleting an empty directory.
    pub dir: bool,
    /// Delete a directory and its contents.
    pub recursive: bool,
    /// Delete the key only if it currently has this value.
    pub prev_value: Option<String>,
    /// Delete only if the current `modifiedIndex` matches.
    pub prev_index: Option<u64>,
}

/// Options for watching a key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Also watch all keys under the key.
    pub recursive: bool,
    /// The index to watch from; `None` starts at the current index.
    pub wait_index: Option<u64>,
}

/// A v2 keys API response.
#[derive(Debug, Clone, PartialEq)]
pub struct KeyAnswer {
    /// The etcd v2 response body: the action performed and the affected node.
    pub event: Event,
    /// The store's index (`X-Etcd-Index`).
    pub index: u64,
    /// The raw JSON response body.
    pub document: String,
}

/// Callback invoked before each request with its method, URL and form body.
#[derive(Clone)]
struct RequestObserver(Arc<ObserverFn>);

type ObserverFn = dyn Fn(&Method, &str, Option<&str>) + Send + Sync;

impl fmt::Debug for RequestObserver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

/// A client for an etcd-compatible store.
#[derive(Debug, Clone)]
pub struct EtcdClient {
    members: Arc<Vec<Transport>>,
    /// Index of the member that responded last, which is tried first.
    preferred: Arc<AtomicUsize>,
    /// The timeout of a request.
    limit: Duration,
    authorization: Option<HeaderValue>,
    /// An extra header added to every request.
    extra_header: Option<(HeaderName, Arc<RwLock<HeaderValue>>)>,
    tls: Option<ClientTls>,
    observer: Option<RequestObserver>,
}

/// A request, independent of the member it is sent to.
struct OutgoingRequest<'a> {
    method: &'a Method,
    path: &'a str,
    /// The content type and the body.
    body: Option<(&'static str, &'a str)>,
}

impl EtcdClient {
    /// Creates a client from a comma-separated list of member addresses.
    ///
    /// # Errors
    /// If an address is invalid.
    pub fn from_list(list: &str) -> Result<Self, EndpointError> {
        Self::new(parse_endpoints(list, Some(DEFAULT_PORT))?)
    }

    /// Creates a client for these members.
    ///
    /// # Errors
    /// If the endpoint list is empty.
    pub fn new(endpoints: Vec<Endpoint>) -> Result<Self, EndpointError> {
        if endpoints.is_empty() {
            return Err(EndpointError {
                text: String::new(),
                reason: "the list is empty",
            });
        }
        Ok(Self {
            members: Arc::new(endpoints.into_iter().map(Transport::new).collect()),
            preferred: Arc::default(),
            limit: RESPONSE_TIMEOUT,
            authorization: None,
            extra_header: None,
            tls: None,
            observer: None,
        })
    }

    /// Returns a client with the same settings for different members.
    ///
    /// # Errors
    /// If the endpoint list is empty.
    pub fn with_members(&self, endpoints: Vec<Endpoint>) -> Result<Self, EndpointError> {
        let fresh = Self::new(endpoints)?.with_tls(self.tls.clone());
        Ok(Self {
            members: fresh.members,
            preferred: fresh.preferred,
            ..self.clone()
        })
    }

    /// Sets the certificates to use for `https` members.
    #[must_use]
    pub fn with_tls(mut self, tls: Option<ClientTls>) -> Self {
        let members = self.members.iter().cloned();
        self.members = Arc::new(members.map(|member| member.with_tls(tls.clone())).collect());
        self.tls = tls;
        self
    }

    /// Gets every connection from `connect`. The endpoints then only name the store, in headers and errors.
    #[doc(hidden)]
    #[must_use]
    pub fn with_connector<F>(mut self, connect: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = std::io::Result<tokio::net::UnixStream>> + Send + 'static,
    {
        let connector = Arc::new(Connector::new(connect));
        let members = self.members.iter().cloned();
        self.members = Arc::new(
            members
                .map(|member| member.with_connector(Arc::clone(&connector)))
                .collect(),
        );
        self
    }

    /// Sends HTTP Basic credentials with every request.
    #[must_use]
    pub fn with_user(mut self, name: &str, password: &str) -> Self {
        let credentials = format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{password}")));
        // This conversion cannot fail, because base64 text is always a valid HTTP header value.
        self.authorization = HeaderValue::from_str(&credentials).ok();
        self
    }

    /// Adds a header to every request.
    #[must_use]
    pub fn with_header(self, name: HeaderName, value: HeaderValue) -> Self {
        self.with_shared_header(name, Arc::new(RwLock::new(value)))
    }

    /// Like [`Self::with_header`], with a value that the caller may change later.
    #[must_use]
    pub fn with_shared_header(mut self, name: HeaderName, value: Arc<RwLock<HeaderValue>>) -> Self {
        self.extra_header = Some((name, value));
        self
    }

    /// Calls `observer` before each request with its method, URL and form body.
    #[must_use]
    pub fn with_observer(mut self, observer: impl Fn(&Method, &str, Option<&str>) + Send + Sync + 'static) -> Self {
        self.observer = Some(RequestObserver(Arc::new(observer)));
        self
    }

    /// Enables connection reuse, for callers that send many requests.
    #[must_use]
    pub fn keeping_connections(self) -> Self {
        self.keeping_connections_for(DEFAULT_IDLE_TIMEOUT)
    }

    /// Enables connection reuse with a custom idle timeout, for infrequent requests. `idle_timeout` must be
    /// well below the members' own, which is one minute for Berth.
    #[must_use]
    pub fn keeping_connections_for(mut self, idle_timeout: Duration) -> Self {
        let members = self.members.iter().cloned();
        self.members = Arc::new(
            members
                .map(|member| member.with_connection_pool(idle_timeout))
                .collect(),
        );
        self
    }

    /// Sets the response timeout.
    #[must_use]
    pub fn with_limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// The addresses of the members.
    pub fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.members.iter().map(Transport::endpoint)
    }

    /// Reads a key or lists a directory, sorted.
    ///
    /// # Errors
    /// If the store rejects the request or no member responds.
    pub async fn get(&self, key: &str, options: GetOptions) -> Result<KeyAnswer, SdkError> {
        let mut query = Query::new();
        query.add_flag("quorum", options.quorum);
        query.add_flag("recursive", options.recursive);
        query.add_flag("sorted", true);
        self.keys_request(Method::GET, key, &query, None).await
    }

    /// Writes a key.
    ///
    /// # Errors
    /// If the store rejects the request or no member responds. The write may still have been applied, except
    /// after [`SdkError::Store`] with a status below 500 or [`SdkError::NoEndpoint`] due to refused
    /// connections.
    pub async fn set(&self, key: &str, value: &str, options: &SetOptions) -> Result<KeyAnswer, SdkError> {
        let mut query = Query::new();
        query.add_flag("dir", options.dir);
        query.add_optional("prevExist", options.prev_exist);
        query.add_optional("prevIndex", options.prev_index);
        query.add_optional("prevValue", options.prev_value.as_deref());
        let mut form = Query::new();
        form.add_flag("refresh", options.refresh);
        form.add_optional("ttl", options.ttl);
        if !options.refresh && !options.dir {
            form.add_param("value", value);
        }
        self.keys_request(Method::PUT, key, &query, Some(form)).await
    }

    /// Deletes a key or a directory.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set`].
    pub async fn delete(&self, key: &str, options: &DeleteOptions) -> Result<KeyAnswer, SdkError> {
        let mut query = Query::new();
        query.add_flag("dir", options.dir);
        query.add_optional("prevIndex", options.prev_index);
        query.add_optional("prevValue", options.prev_value.as_deref());
        query.add_flag("recursive", options.recursive);
        self.keys_request(Method::DELETE, key, &query, None).await
    }

    /// Waits for the next event on a key. To continue, watch from the event's `modifiedIndex` plus one.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::get`]; etcd error 401 if the index is no longer in the event history.
    pub async fn watch(&self, key: &str, options: WatchOptions) -> Result<KeyAnswer, SdkError> {
        let mut query = Query::new();
        query.add_flag("recursive", options.recursive);
        query.add_flag("wait", true);
        query.add_optional("waitIndex", options.wait_index);
        loop {
            let reply = self
                .send_form_request(&Method::GET, &build_url_path("/v2/keys", key, &query), None)
                .await?;
            // An empty response means that the server closed the long poll without an event, so retry.
            if !(reply.status.is_success() && reply.body.is_empty()) {
                return self.parse_key_response(&reply);
            }
        }
    }

    /// Version information from the first member that responds.
    ///
    /// # Errors
    /// If no member responds.
    pub async fn version(&self) -> Result<Version, SdkError> {
        let reply = self.send_form_request(&Method::GET, "/version", None).await?;
        serde_json::from_slice(&reply.body).map_err(|_| self.unexpected_response_error(&reply))
    }

    /// Sends a raw request: `path` includes the query, and `form` is the body. Returns the response
    /// regardless of status.
    ///
    /// # Errors
    /// If no member responds.
    pub async fn raw(&self, method: Method, path: &str, form: Option<String>) -> Result<Answer, SdkError> {
        self.send_form_request(&method, path, form).await
    }

    async fn keys_request(
        &self,
        method: Method,
        key: &str,
        query: &Query,
        form: Option<Query>,
    ) -> Result<KeyAnswer, SdkError> {
        let path = build_url_path("/v2/keys", key, query);
        let reply = self
            .send_form_request(&method, &path, form.map(|form| form.text))
            .await?;
        self.parse_key_response(&reply)
    }

    fn parse_key_response(&self, reply: &Answer) -> Result<KeyAnswer, SdkError> {
        if !reply.status.is_success() {
            return Err(self.parse_error(reply));
        }
        let event: Event = serde_json::from_slice(&reply.body).map_err(|_| self.unexpected_response_error(reply))?;
        let index = reply.headers.get("x-etcd-index");
        let index = index.and_then(|value| value.to_str().ok()?.parse().ok());
        Ok(KeyAnswer {
            event,
            index: index.unwrap_or(0),
            document: reply.text().trim_end().to_owned(),
        })
    }

    /// Converts an unsuccessful response into an error.
    fn parse_error(&self, reply: &Answer) -> SdkError {
        match serde_json::from_slice::<ErrorBody>(&reply.body) {
            Ok(body) => SdkError::from_store_response(reply.status.as_u16(), body),
            Err(_) => self.unexpected_response_error(reply),
        }
    }

    /// Builds the error for a response that is not valid for the API.
    fn unexpected_response_error(&self, reply: &Answer) -> SdkError {
        self.member_transport(self.preferred.load(Ordering::Relaxed))
            .unexpected_response_error(reply)
    }

    fn member_transport(&self, at: usize) -> &Transport {
        &self.members[at % self.members.len()]
    }

    async fn send_form_request(&self, method: &Method, path: &str, form: Option<String>) -> Result<Answer, SdkError> {
        let outgoing = OutgoingRequest {
            method,
            path,
            body: form.as_deref().map(|form| (FORM_TYPE, form)),
        };
        self.send_with_failover(&outgoing).await.map_err(Failures::into_error)
    }

    /// Tries each member in order, starting with the one that responded last.
    ///
    /// Reads fail over after any failure. Writes fail over only if no connection was established, since
    /// otherwise a retry could apply them twice.
    async fn send_with_failover(&self, outgoing: &OutgoingRequest<'_>) -> Result<Answer, Failures> {
        let first = self.preferred.load(Ordering::Relaxed);
        let is_read = outgoing.method.is_safe();
        let mut failures = Failures::default();

        for at in first..first + self.members.len() {
            let member = self.member_transport(at);
            let has_next = at + 1 < first + self.members.len();
            let error = match member.send(self.build_call(member, outgoing)).await {
                // The last member's response goes to the caller, whatever its status.
                Ok(reply) if is_read && is_unavailable_status(reply.status) && has_next => {
                    member.unexpected_response_error(&reply)
                }
                Ok(reply) => {
                    self.preferred.store(at % self.members.len(), Ordering::Relaxed);
                    return Ok(reply);
                }
                Err(error) => error,
            };

            let was_never_sent = matches!(error, SdkError::Connect { .. } | SdkError::Tls { .. });
            let is_unresponsive = error.is_connection();
            // Here, `Unexpected` can only mean that the member has no leader.
            let is_unavailable = is_unresponsive || matches!(error, SdkError::Unexpected { .. });
            failures.push(error);
            if was_never_sent || (is_read && is_unavailable) {
                continue;
            }

            if is_unresponsive {
                // The member may accept connections but hang, so start the next request with another member.
                let next = (at + 1) % self.members.len();
                self.preferred.store(next, Ordering::Relaxed);
            }
            return Err(failures.mark_failover_stopped());
        }

        Err(failures)
    }

    fn build_call(&self, member: &Transport, outgoing: &OutgoingRequest<'_>) -> Call {
        if let Some(RequestObserver(observer)) = &self.observer {
            let url = format!("{}{}", member.endpoint(), outgoing.path);
            observer(outgoing.method, &url, outgoing.body.map(|(_, text)| text));
        }
        let mut call = Call::new(outgoing.method.clone(), outgoing.path).within(self.limit);
        if let Some((kind, text)) = outgoing.body {
            call = call.body(kind, text.to_owned());
        }
        if let Some(credentials) = &self.authorization {
            call = call.header(AUTHORIZATION, credentials.clone());
        }
        if let Some((name, value)) = &self.extra_header {
            call = call.header(
                name.clone(),
                value.read().unwrap_or_else(PoisonError::into_inner).clone(),
            );
        }
        call
    }
}

/// Whether the status means that the member is up but cannot serve, so another should be tried.
fn is_unavailable_status(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::INTERNAL_SERVER_ERROR | StatusCode::SERVICE_UNAVAILABLE
    )
}

/// The percent-encoded URL path of a key or other name under `prefix`.
#[must_use]
pub fn key_path(prefix: &str, key: &str) -> String {
    build_url_path(prefix, key, &Query::new())
}

/// URL-encodes name-value pairs as a query string or form body.
#[must_use]
pub fn query_of(pairs: &[(&str, &str)]) -> String {
    let mut query = Query::new();
    for (name, value) in pairs {
        query.add_param(name, value);
    }
    query.text
}

fn build_url_path(prefix: &str, key: &str, query: &Query) -> String {
    let key = key.trim_matches('/');
    let mut path = prefix.to_owned();
    if !key.is_empty() {
        path.push('/');
        path.extend(utf8_percent_encode(key, PATH_ENCODE_SET));
    } else {
        path.push('/');
    }
    if !query.text.is_empty() {
        path.push('?');
        path.push_str(&query.text);
    }
    path
}

/// Parameters of a query or a form.
#[derive(Debug, Clone, Default)]
pub(crate) struct Query {
    text: String,
}

impl Query {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn add_param(&mut self, name: &str, value: &str) {
        if !self.text.is_empty() {
            self.text.push('&');
        }
        self.text.push_str(name);
        self.text.push('=');
        self.text.extend(utf8_percent_encode(value, FORM_ENCODE_SET));
    }

    /// Adds `name=true` to the query if `value` is true. False is the server's default, so it is omitted.
    pub(crate) fn add_flag(&mut self, name: &str, value: bool) {
        if value {
            self.add_param(name, "true");
        }
    }

    pub(crate) fn add_optional(&mut self, name: &str, value: Option<impl ToString>) {
        if let Some(value) = value {
            self.add_param(name, &value.to_string());
        }
    }

    /// Appends this query string to a path.
    pub(crate) fn append_to(&self, path: &str) -> String {
        if self.text.is_empty() {
            path.to_owned()
        } else {
            format!("{path}?{}", self.text)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_queries_are_escaped() {
        let mut query = Query::new();
        query.add_param("prevValue", "a b&c=d/é");
        query.add_flag("dir", false);
        query.add_flag("wait", true);
        query.add_optional("ttl", Some(5));
        query.add_optional("prevIndex", None::<u64>);
        assert_eq!(
            build_url_path("/v2/keys", "/a b/c?d/%/é", &query),
            "/v2/keys/a%20b/c%3Fd/%25/%C3%A9?prevValue=a%20b%26c%3Dd%2F%C3%A9&wait=true&ttl=5"
        );
        assert_eq!(build_url_path("/v2/keys", "/", &Query::new()), "/v2/keys/");
        assert_eq!(build_url_path("/v2/keys", "a/", &Query::new()), "/v2/keys/a");
    }
}
