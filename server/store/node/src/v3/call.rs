//! The per-RPC context: caller identity, and the read and write paths shared by all handlers.

use super::audit::{self, Rejection};
use super::failure::RpcFailure;
use super::inbound::ApiMessage;
use super::outbound::{Encoding, Reply};
use super::token;
use crate::api::AppState;
use crate::api::auth::{self, Credential, RequestCredentials};
use crate::budget::{
    ConnectionClass, ConnectionMemory, MemoryGuard, Permit, RequestBodyMemory, Reservation, StoreVersionPin,
};
use crate::client::Client;
use crate::private_keys;
use crate::published::PublishedState;
use crate::requests::SharedNodeState;
use crate::v3_shared::ServingState;
use berth_etcd3::{Done, Error, ResponseHeader};
use berth_mvcc::{HiddenKeys, Keyspace, TxnOutcome};
use berth_store::{Auth, Caller, CallerPermissions, Kind, V3Command, V3Write};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use http::HeaderMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Memory overhead per metadata entry, excluding its name and value.
const METADATA_OVERHEAD_BYTES: usize = 128;

/// The context of one RPC. It is boxed because every async function that it passes through keeps space for a copy,
/// and large futures are slow to allocate and move.
#[derive(Debug)]
pub(super) struct Call(Box<CallState>);

impl std::ops::Deref for Call {
    type Target = CallState;

    fn deref(&self) -> &CallState {
        &self.0
    }
}

#[derive(Debug)]
pub(super) struct CallState {
    pub(super) app: Arc<AppState>,
    pub(super) encoding: Encoding,
    pub(super) headers: HeaderMap,
    pub(super) client: Arc<Client>,
    /// The method's name, for the audit log.
    pub(super) method: &'static str,
    charge: MemoryGuard,
    upload: Mutex<Option<RequestBodyMemory>>,
}

/// Whether a read must reflect all previously acknowledged writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadConsistency {
    Linearizable,
    /// Served from local state, which may be stale.
    Serializable,
}

/// The result of an applied write.
pub(super) struct WriteResult {
    pub(super) header: ResponseHeader,
    /// The transaction's result; `None` for other kinds of writes.
    pub(super) outcome: Option<TxnOutcome>,
}

impl WriteResult {
    pub(super) fn into_header_only_response(self) -> Done {
        Done {
            header: Some(self.header),
        }
    }
}

/// Permission check that requires the root role.
pub(super) fn require_root(permissions: &CallerPermissions<'_>, _: &Keyspace) -> Result<(), Error> {
    permissions.check_root()
}

/// Permission check that accepts any authenticated user, or anyone if auth is disabled.
pub(super) fn allow_any_user(_: &CallerPermissions<'_>, _: &Keyspace) -> Result<(), Error> {
    Ok(())
}

impl Call {
    pub(super) fn new(
        app: &Arc<AppState>,
        account: &Arc<ConnectionMemory>,
        encoding: Encoding,
        headers: HeaderMap,
        client: &Arc<Client>,
    ) -> Call {
        let fields = headers
            .iter()
            .map(|(name, value)| METADATA_OVERHEAD_BYTES + name.as_str().len() + value.len());
        let charge = account.track_memory(fields.sum());
        Call(Box::new(CallState {
            app: Arc::clone(app),
            encoding,
            headers,
            client: Arc::clone(client),
            method: "",
            charge,
            upload: Mutex::default(),
        }))
    }

    pub(super) fn set_method(&mut self, name: &'static str) {
        self.0.method = name;
    }

    pub(super) fn credentials(&self) -> RequestCredentials<'_> {
        RequestCredentials {
            headers: &self.headers,
            client: &self.client,
            account: self.connection_memory(),
        }
    }

    pub(super) fn connection_memory(&self) -> &Arc<ConnectionMemory> {
        &self.charge.account
    }

    /// The memory reservation for the request body.
    pub(super) fn request_body_memory(&self) -> MutexGuard<'_, Option<RequestBodyMemory>> {
        self.upload.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves memory for a response. Before waiting for it, releases the request body's hold on the shared
    /// upload memory, so that a slow client cannot block other clients' uploads.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        if let Some(reservation) = self.connection_memory().try_reserve(bytes) {
            return reservation;
        }
        self.release_upload_permits();
        self.connection_memory().reserve(bytes).await
    }

    fn release_upload_permits(&self) {
        self.request_body_memory()
            .iter_mut()
            .for_each(RequestBodyMemory::release_pool_permits);
    }

    /// Authenticates before a large request is read, so that it counts against the user's memory quota rather
    /// than the one shared by unauthenticated clients.
    pub(super) async fn authenticate_before_upload(&self) {
        if self.connection_memory().connection_class() == ConnectionClass::Unauthenticated {
            // Ignore the result: the RPC handler rejects invalid credentials later.
            drop(Box::pin(self.authorize_locally(&allow_any_user)).await);
        }
    }

    /// Counts the current store version in the memory budget while this RPC keeps it alive, for example while
    /// waiting for a semaphore or a slow client.
    pub(super) fn pin_store_version(&self) -> StoreVersionPin {
        self.connection_memory()
            .pin_store_version(self.shared().published.load().view.memory_bytes())
    }

    /// Encodes a unary response. Memory is reserved first, because encoding copies values that until then are
    /// shared with the store.
    pub(super) async fn respond(&self, message: &impl ApiMessage) -> Reply {
        let reservation = self
            .reserve(self.encoding.estimate_encoded_len(message.encoded_len()))
            .await;
        Reply::Complete(reservation.attach_to_buffer(self.encoding.encode_unary(message)))
    }

    pub(super) fn shared(&self) -> &Arc<SharedNodeState> {
        &self.app.handle.shared
    }

    /// A response header for the given revision.
    pub(super) fn header_at(&self, revision: i64) -> ResponseHeader {
        let identity = self.app.handle.identity;
        ResponseHeader {
            cluster_id: identity.cluster,
            member_id: identity.member,
            revision,
            raft_term: self.shared().published.load().status.term,
        }
    }

    /// A response header for the current revision.
    pub(super) fn header(&self) -> Option<ResponseHeader> {
        Some(self.header_at(self.shared().published.load().view.v3().revision()))
    }

    /// Whether the client set `hasleader`, asking to fail if the member has no leader.
    fn needs_leader(&self) -> bool {
        // JSON gateway clients prefix metadata with `grpc-metadata-`.
        let names = ["hasleader", "grpc-metadata-hasleader"];
        names
            .iter()
            .any(|name| self.headers.get(*name).is_some_and(|value| value == "true"))
    }

    /// Checks that the call may proceed. With `uses_keyspace`, a member that has just started must also
    /// have caught up.
    pub(super) async fn check_can_serve(&self, uses_keyspace: bool) -> Result<(), RpcFailure> {
        let handle = &self.app.handle;
        handle.check_serves_clients()?;
        // Fail with "no leader" only after a long time without one, not during an election. A dead leader's
        // watchers reconnect during the election, and etcd's Go client cancels a watch on that error, which
        // makes Kubernetes relist everything.
        if self.needs_leader() {
            self.check_has_leader()?;
        }
        if !uses_keyspace {
            return Ok(());
        }

        // Writes and linearizable reads are authorized after their quorum anyway.
        if !self.app.catch_up.is_done() {
            let is_local_read = true;
            Box::pin(self.app.catch_up.admit(handle, &self.client, is_local_read))
                .await
                .map_err(|_| Error::Timeout)?;
        }

        Ok(())
    }

    /// Fails fast if the member has been without a leader for a while, so that the client tries another.
    pub(super) fn check_has_leader(&self) -> Result<(), Error> {
        let is_lost = self.shared().published.load().status.leader == 0
            && *self.shared().v3.condition.borrow() == ServingState::Leaderless;
        if is_lost { Err(Error::NoLeader) } else { Ok(()) }
    }

    /// Waits until local reads see all previously acknowledged writes.
    pub(super) async fn wait_for_quorum_read(&self) -> Result<(), RpcFailure> {
        self.check_has_leader()?;
        Ok(self.app.handle.quorum_read().await??)
    }

    /// Authenticates the caller. For a container or person, the member that receives a call is the only one that
    /// checks it, and the log has the unrestricted caller (ADR 32).
    async fn authenticate_caller(&self) -> Result<Caller, Rejection> {
        Ok(match self.credentials().select(&self.app, true) {
            Credential::Absent => Caller::Anonymous,
            Credential::Host | Credential::Connection => Caller::Cluster,
            Credential::Misplaced => return Err(Rejection::Misplaced),
            Credential::Certificate(name) => Caller::Certified(name.to_owned()),
            Credential::Password => {
                let user = Box::pin(auth::verify_password(&self.app, self.credentials())).await;
                let user = user.map_err(|error| Rejection::Login(error.into()))?;
                user.map_or(Caller::Anonymous, |user| Caller::logged_in(&user))
            }
            Credential::Token(token) => {
                let published = self.app.handle.latest_state();
                let signer = token::Signer::from_view(self, &published.view);
                let user = signer.and_then(|signer| signer.verify(token, published.view.auth()));
                let user = user.ok_or_else(|| Rejection::denied(Error::InvalidAuthToken, &Caller::Anonymous, None))?;
                self.connection_memory().raise_connection_class(ConnectionClass::User);
                Caller::logged_in(user)
            }
        })
    }

    /// The permissions of this call, whose caller [`Call::authorize`] has returned.
    pub(super) fn permissions<'a>(&'a self, users: &'a Auth, caller: &Caller) -> Result<CallerPermissions<'a>, Error> {
        if self.is_of_ordinary_user(users, caller) {
            return Ok(private_keys::v3_permissions());
        }
        self.client
            .v3_permissions()
            .map_or_else(|| users.caller_permissions(caller), Ok)
    }

    /// Whether the call has the rights of a host's ordinary user. With authentication, it needs a login instead.
    fn is_of_ordinary_user(&self, users: &Auth, caller: &Caller) -> bool {
        !users.is_enabled() && *caller != Caller::Cluster && self.client.ordinary_user().is_some()
    }

    /// The keys that this call's ranges and watches leave out. The arguments are what [`Call::authorize`] has returned.
    pub(super) fn hidden_keys(&self, caller: &Caller, published: &PublishedState) -> HiddenKeys {
        if self.is_of_ordinary_user(published.view.auth(), caller) {
            private_keys::V3_KEYS
        } else {
            HiddenKeys::default()
        }
    }

    /// Whether the connection limits the caller, and not the store's roles. The log then does not check again.
    pub(super) fn is_limited_by_connection(&self) -> bool {
        let has_authentication = self.shared().published.load().view.auth().is_enabled();
        self.client.restricted().is_some() || (!has_authentication && self.client.ordinary_user().is_some())
    }

    async fn authorize_locally(
        &self,
        check: &impl PermissionCheck,
    ) -> Result<(Caller, Arc<PublishedState>), Rejection> {
        let caller = self.authenticate_caller().await?;
        let published = self.app.handle.latest_state();
        let permissions = self.permissions(published.view.auth(), &caller);
        let permissions = permissions.map_err(|error| Rejection::denied(error, &caller, None))?;
        check(&permissions, published.view.v3())
            .map_err(|error| Rejection::denied(error, &caller, permissions.into_denied()))?;
        Ok((caller, published))
    }

    /// Authorizes the caller against local state. On denial, retries after a quorum read, in case a new grant
    /// has not been applied here yet.
    pub(super) async fn authorize(
        &self,
        check: impl PermissionCheck,
    ) -> Result<(Caller, Arc<PublishedState>), RpcFailure> {
        match self.authorize_locally(&check).await {
            Err(error) => Box::pin(self.authorize_after_catch_up(&check, error)).await,
            Ok(permitted) => Ok(permitted),
        }
    }

    async fn authorize_after_catch_up(
        &self,
        check: &impl PermissionCheck,
        rejection: Rejection,
    ) -> Result<(Caller, Arc<PublishedState>), RpcFailure> {
        let may_change = self.client.restricted().is_none() && self.wait_for_quorum_read().await.is_ok();
        let result = if may_change {
            self.authorize_locally(check).await
        } else {
            Err(rejection)
        };
        result.map_err(|rejection| rejection.log(&self.client, self.method))
    }

    /// Authorizes a read, and returns the caller and the state to read from.
    pub(super) async fn read(
        &self,
        consistency: ReadConsistency,
        check: impl PermissionCheck,
    ) -> Result<(Caller, Arc<PublishedState>), RpcFailure> {
        if consistency == ReadConsistency::Serializable {
            return self.authorize(check).await;
        }
        self.wait_for_quorum_read().await?;
        let result = self.authorize_locally(&check).await;
        result.map_err(|rejection| rejection.log(&self.client, self.method))
    }

    /// Proposes a write. It must have passed [`Call::authorize`]. A user's permissions are checked again at apply
    /// time.
    pub(super) async fn write(&self, caller: Caller, write: V3Write) -> Result<WriteResult, RpcFailure> {
        self.write_with_permit(caller, write, Permit::default()).await
    }

    /// Like `write`, holding `permit` until the write is applied.
    pub(super) async fn write_with_permit(
        &self,
        caller: Caller,
        write: V3Write,
        permit: Permit,
    ) -> Result<WriteResult, RpcFailure> {
        self.check_has_leader()?;
        let _slot = self.client.wait_to_write().await;
        let audited = self
            .client
            .audit_change(|| (audit::action(self.method), audit::objects(&write)));
        let kind = Kind::V3(V3Command { caller, write });
        let reply = self
            .app
            .handle
            .propose_as(self.connection_memory().connection_class(), kind, permit)
            .await?;
        let applied = reply.outcome?.v3.ok_or(Error::Timeout)?;
        audited.finish(applied.outcome.is_ok(), u64::try_from(applied.revision).ok());
        Ok(WriteResult {
            outcome: applied.outcome?,
            header: self.header_at(applied.revision),
        })
    }

    /// Proposes a write that requires the root role.
    pub(super) async fn admin_write(&self, write: V3Write) -> Result<Done, RpcFailure> {
        let caller = self.authorize(require_root).await?.0;
        Ok(self.write(caller, write).await?.into_header_only_response())
    }

    /// Runs expensive work on the blocking pool, with limited concurrency.
    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RpcFailure> {
        let _state = self.pin_store_version();
        let permit = Arc::clone(&self.app.long_listings).acquire_owned().await;
        let done = berth_futures::spawn_blocking(move || (work(), permit)).await;
        Ok(done.map_err(|_| Error::Stopped)?.0)
    }

    /// Resolves with an error when a long-lived call must end because of shutdown or leader loss.
    pub(super) fn wait_for_interruption(&self) -> impl Future<Output = RpcFailure> + use<> {
        let mut condition = self.shared().v3.condition.subscribe();
        let needs_leader = self.needs_leader();
        async move {
            let ends = |now: &ServingState| {
                *now == ServingState::Stopped || (needs_leader && *now == ServingState::Leaderless)
            };
            match condition.wait_for(ends).await.as_deref() {
                Ok(ServingState::Leaderless) => Error::NoLeader.into(),
                Ok(ServingState::Serving | ServingState::Stopped) | Err(_) => Error::Stopped.into(),
            }
        }
    }

    /// A streaming response that lasts until the stream ends or the call is interrupted.
    pub(super) fn respond_streaming(
        &self,
        chunks: impl Stream<Item = Result<Bytes, RpcFailure>> + Send + 'static,
    ) -> Reply {
        self.release_upload_permits();
        let mut chunks = chunks.boxed();
        let mut interrupted = Box::pin(self.wait_for_interruption());
        let guarded = stream::poll_fn(move |context| match interrupted.as_mut().poll(context) {
            std::task::Poll::Ready(failure) => std::task::Poll::Ready(Some(Err(failure))),
            std::task::Poll::Pending => chunks.poll_next_unpin(context),
        });
        Reply::Streaming(guarded.boxed())
    }
}

/// A check of the caller's permissions against a keyspace.
pub(super) trait PermissionCheck: Fn(&CallerPermissions<'_>, &Keyspace) -> Result<(), Error> + Sync {}

impl<F: Fn(&CallerPermissions<'_>, &Keyspace) -> Result<(), Error> + Sync> PermissionCheck for F {}
