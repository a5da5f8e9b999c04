//! A v3 client for Berth and etcd that logs in when needed and reads large ranges in pages.

use std::sync::{Arc, Mutex, PoisonError};

use berth_etcd3::auth::{AuthenticateResponse, Credentials};
use berth_etcd3::json::Json;
use berth_etcd3::kv::{KeyValue, RangeRequest, RangeResponse};
use berth_sdk::{EtcdClient, SdkError, V3Error};
use tokio::task::JoinSet;

use crate::commands::keys::kv::StoreSession;
use crate::plumbing::exit::Failure;

/// Initial and maximum number of keys per range request. Each request makes etcd count all remaining keys, so
/// fewer pages are cheaper: the limit doubles while responses are smaller than [`PAGE_BYTES`].
const KEYS_PER_PAGE_RANGE: std::ops::RangeInclusive<i64> = 64..=16_384;
const PAGE_BYTES: usize = 4 << 20;

/// Maximum number of requests that [`V3Client::call_each`] has in flight; the rest wait.
const MAX_CONCURRENT_CALLS: usize = 32;

#[derive(Clone)]
pub(crate) struct V3Client {
    client: EtcdClient,
    user: Option<Credentials>,
    token: Arc<Mutex<Option<String>>>,
}

impl V3Client {
    pub(crate) fn new(client: EtcdClient, user: Option<Credentials>) -> Self {
        Self {
            client: client.keeping_connections(),
            user,
            token: Arc::default(),
        }
    }

    /// Berth accepts the session's password with each request. etcd rejects it as a token, which causes a login.
    pub(crate) fn for_session(session: &StoreSession) -> Self {
        Self::new(session.client().clone(), session.credentials().cloned())
    }

    /// Fetches an auth token. Returns whether etcd requires one.
    pub(crate) async fn log_in(&self) -> Result<bool, V3Error> {
        let Some(user) = &self.user else {
            return Ok(false);
        };
        // Keep the password out of the output of `--debug`.
        let client = self.client.clone().without_credentials().with_observer(|_, _, _| {});
        let token = match client.v3("auth/authenticate", user).await {
            Ok(AuthenticateResponse { token, .. }) => Some(token),
            Err(V3Error::Status { message, .. }) if message.ends_with("authentication is not enabled") => None,
            Err(error) => return Err(error),
        };
        let auth_enabled = token.is_some();
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
        Ok(auth_enabled)
    }

    pub(crate) fn authenticated_client(&self) -> EtcdClient {
        match &*self.token.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(token) => self.client.clone().with_token(token),
            None => self.client.clone(),
        }
    }

    /// Calls a v3 method. Auth tokens expire, so on a rejected token it logs in again and retries once.
    pub(crate) async fn call<A: Json>(&self, path: &str, request: &impl Json) -> Result<A, V3Error> {
        match self.authenticated_client().v3(path, request).await {
            Err(error) if error.is_token_refused() => {}
            response => return response,
        }
        self.log_in().await?;
        self.authenticated_client().v3(path, request).await
    }

    /// Sends the requests concurrently, and returns the responses in any order.
    pub(crate) async fn call_each<A: Json + Send + 'static>(
        &self,
        path: &'static str,
        mut requests: impl Iterator<Item = impl Json + Send + Sync + 'static>,
    ) -> Result<Vec<A>, Failure> {
        let (mut running, mut responses) = (JoinSet::new(), Vec::new());
        loop {
            for request in requests.by_ref().take(MAX_CONCURRENT_CALLS - running.len()) {
                let client = self.clone();
                running.spawn(async move { client.call(path, &request).await });
            }
            match running.join_next().await {
                Some(response) => responses.push(response?.map_err(super::failure)?),
                None => return Ok(responses),
            }
        }
    }

    /// Reads a range. Unlike a write, it is safe to repeat on the next member after any transient error.
    pub(crate) async fn range(&self, request: &RangeRequest) -> Result<RangeResponse, V3Error> {
        for _ in 1..self.client.endpoints().count() {
            match self.call("kv/range", request).await {
                Err(error) if error.may_pass() && !matches!(error, V3Error::Call(SdkError::NoEndpoint(_))) => {}
                response => return response,
            }
        }
        self.call("kv/range", request).await
    }
}

/// The keys of a range at one revision: that of the request, or else that of the first page.
pub(crate) struct Pages(Option<RangeRequest>);

impl Pages {
    pub(crate) fn new(range: RangeRequest) -> Self {
        Self(Some(RangeRequest {
            limit: *KEYS_PER_PAGE_RANGE.start(),
            ..range
        }))
    }

    /// The next page; `None` after the last. Fails if the revision has been compacted.
    pub(crate) async fn next(&mut self, client: &V3Client) -> Result<Option<Vec<KeyValue>>, V3Error> {
        let Some(request) = &mut self.0 else {
            return Ok(None);
        };
        let page = loop {
            match client.range(request).await {
                Err(V3Error::Call(SdkError::TooLong { .. })) if request.limit > 1 => request.limit /= 2,
                page => break page?,
            }
        };
        if request.revision == 0 {
            request.revision = page.header.unwrap_or_default().revision;
        }
        let sizes = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len());
        if sizes.sum::<usize>() < PAGE_BYTES {
            request.limit = (request.limit * 2).min(*KEYS_PER_PAGE_RANGE.end());
        }
        match page.kvs.last().filter(|_| page.more) {
            Some(last) => request.key = [&last.key[..], b"\0"].concat().into(),
            None => self.0 = None,
        }
        Ok(Some(page.kvs))
    }
}
