//! The v3 method table: gRPC names, JSON gateway paths and handlers.

use super::audit::{self, Rejection};
use super::call::Call;
use super::failure::RpcFailure;
use super::inbound::{ApiMessage, RpcRequestBody};
use super::outbound::Reply;
use super::{concurrency, kv, lease, listing, maintenance, members, snapshot, users, watch};
use crate::budget::{ConnectionMemory, MemoryGuard, Reservation};
use crate::client::{Client, Restricted};
use crate::metrics::Metrics;
use crate::requests::SharedNodeState;
use crate::v3_shared::CallCounts;
use berth_etcd3::Error;
use berth_grpc::Code;
use berth_store::Caller;
use futures_util::future::BoxFuture;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::OwnedSemaphorePermit;

/// The gRPC name of the `KV` service. Unlike `Lock` calls, its calls never wait for another call.
pub(super) const KV_SERVICE_NAME: &str = "etcdserverpb.KV";

/// Fixed memory overhead counted for each open RPC. It also covers a small response.
const CALL_OVERHEAD_BYTES: usize = 5 << 10;

struct Method {
    service: &'static str,
    name: &'static str,
    paths: &'static [&'static str],
    kind: &'static str,
    run: fn(Call, RpcRequestBody) -> BoxFuture<'static, Result<Reply, RpcFailure>>,
}

macro_rules! methods {
    ($($service:literal { $($name:literal $paths:tt $shape:ident $handler:path,)* })*) => {
        const METHODS: &[Method] = &[$($(Method {
            service: $service,
            name: $name,
            paths: &$paths,
            kind: methods!(@kind $shape),
            run: |call, inbound| Box::pin(methods!(@run $shape call inbound $handler)),
        },)*)*];
    };
    (@kind bidi) => { "bidi_stream" };
    (@kind stream) => { "server_stream" };
    (@kind $unary:ident) => { "unary" };
    (@run bidi $call:ident $inbound:ident $handler:path) => { async { Ok($handler($call, $inbound)) } };
    (@run unary $call:ident $inbound:ident $handler:path) => { unary($call, $inbound, $handler) };
    (@run $encodes:ident $call:ident $inbound:ident $handler:path) => { read_request_and_handle($call, $inbound, $handler) };
}

// `long` marks a unary handler that encodes its own response, because it may be large.
methods! {
    "etcdserverpb.KV" {
        "Range" ["kv/range"] long listing::range,
        "Put" ["kv/put"] long kv::put,
        "Txn" ["kv/txn"] long kv::txn,
        "DeleteRange" ["kv/deleterange"] long kv::delete,
        "Compact" ["kv/compaction"] unary kv::compact,
    }
    "etcdserverpb.Watch" { "Watch" ["watch"] bidi watch::watch, }
    "etcdserverpb.Lease" {
        "LeaseGrant" ["lease/grant"] unary lease::grant,
        "LeaseRevoke" ["lease/revoke", "kv/lease/revoke"] unary lease::revoke,
        "LeaseKeepAlive" ["lease/keepalive"] bidi lease::keep_alive,
        "LeaseTimeToLive" ["lease/timetolive", "kv/lease/timetolive"] unary lease::time_to_live,
        "LeaseLeases" ["lease/leases", "kv/lease/leases"] unary lease::leases,
    }
    "v3lockpb.Lock" {
        "Lock" ["lock/lock"] unary concurrency::lock,
        "Unlock" ["lock/unlock"] unary concurrency::unlock,
    }
    "v3electionpb.Election" {
        "Campaign" ["election/campaign"] unary concurrency::campaign,
        "Proclaim" ["election/proclaim"] unary concurrency::proclaim,
        "Leader" ["election/leader"] long concurrency::leader,
        "Observe" ["election/observe"] stream concurrency::observe,
        "Resign" ["election/resign"] unary concurrency::resign,
    }
    "etcdserverpb.Cluster" {
        "MemberList" ["cluster/member/list"] unary members::list,
        "MemberAdd" ["cluster/member/add"] unary members::add,
        "MemberRemove" ["cluster/member/remove"] unary members::remove,
        "MemberUpdate" ["cluster/member/update"] unary members::update,
        "MemberPromote" ["cluster/member/promote"] unary members::promote,
    }
    "etcdserverpb.Maintenance" {
        "Status" ["maintenance/status"] unary maintenance::status,
        "Alarm" ["maintenance/alarm"] unary maintenance::alarm,
        "Defragment" ["maintenance/defragment"] unary maintenance::defragment,
        "Hash" ["maintenance/hash"] unary snapshot::hash,
        "HashKV" ["maintenance/hashkv"] unary snapshot::hash_kv,
        "Snapshot" ["maintenance/snapshot"] stream snapshot::snapshot,
        "MoveLeader" ["maintenance/transfer-leadership"] unary members::move_leader,
    }
    "etcdserverpb.Auth" {
        "Authenticate" ["auth/authenticate"] unary users::authenticate,
        "AuthEnable" ["auth/enable"] unary users::enable,
        "AuthDisable" ["auth/disable"] unary users::disable,
        "AuthStatus" ["auth/status"] unary users::status,
        "UserAdd" ["auth/user/add"] unary users::add_user,
        "UserGet" ["auth/user/get"] unary users::get_user,
        "UserList" ["auth/user/list"] unary users::list_users,
        "UserDelete" ["auth/user/delete"] unary users::delete_user,
        "UserChangePassword" ["auth/user/changepw"] unary users::change_password,
        "UserGrantRole" ["auth/user/grant"] unary users::grant_role,
        "UserRevokeRole" ["auth/user/revoke"] unary users::revoke_role,
        "RoleAdd" ["auth/role/add"] unary users::add_role,
        "RoleGet" ["auth/role/get"] unary users::get_role,
        "RoleList" ["auth/role/list"] unary users::list_roles,
        "RoleDelete" ["auth/role/delete"] unary users::delete_role,
        "RoleGrantPermission" ["auth/role/grant"] unary users::grant_permission,
        "RoleRevokePermission" ["auth/role/revoke"] unary users::revoke_permission,
    }
    "grpc.health.v1.Health" {
        "Check" [] unary maintenance::check_health,
        "Watch" [] stream maintenance::watch_health,
    }
}

/// Methods served even while some members do not support v3.
const ALWAYS_AVAILABLE_METHODS: [&str; 3] = ["Status", "MemberList", "Check"];

/// The allowlist of methods. Their handlers then check the keys.
fn is_open_to(restricted: Restricted, method: &str) -> bool {
    match method {
        "Range" | "Put" | "Txn" | "DeleteRange" | "Watch" | "LeaseTimeToLive" | "Leader" | "Observe" | "MemberList"
        | "Status" | "Alarm" | "AuthStatus" | "Check" => true,
        "LeaseGrant" | "LeaseRevoke" | "LeaseKeepAlive" | "Lock" | "Unlock" | "Campaign" | "Proclaim" | "Resign" => {
            matches!(
                restricted,
                Restricted::Container | Restricted::Projects { may_write: true }
            )
        }
        "LeaseLeases" => restricted == Restricted::ReadOnly,
        _ => false,
    }
}

/// Methods that change the store without [`Call::write`], which audits the others.
const MEMBERSHIP_METHODS: [&str; 5] = [
    "MemberAdd",
    "MemberRemove",
    "MemberUpdate",
    "MemberPromote",
    "MoveLeader",
];

async fn run_audited(method: &Method, call: Call, inbound: RpcRequestBody) -> Result<Reply, RpcFailure> {
    let client = Arc::clone(&call.client);
    let audited = client.audit_change(|| (audit::action(method.name), vec!["members".to_owned()]));
    let reply = (method.run)(call, inbound).await;
    audited.finish(reply.is_ok(), None);
    reply
}

async fn read_request_and_handle<Q: ApiMessage, A, F: Future<Output = Result<A, RpcFailure>>>(
    call: Call,
    inbound: RpcRequestBody,
    handler: impl FnOnce(Call, Q) -> F,
) -> Result<A, RpcFailure> {
    let (request, upload) = inbound.read_unary(&call).await?;
    *call.request_body_memory() = Some(upload);
    handler(call, request).await
}

async fn unary<Q: ApiMessage, A: ApiMessage, F: Future<Output = Result<A, RpcFailure>>>(
    call: Call,
    inbound: RpcRequestBody,
    handler: impl FnOnce(Call, Q) -> F,
) -> Result<Reply, RpcFailure> {
    let (encoding, charge) = (call.encoding, call.connection_memory().track_memory(0));
    let limit = call.shared().budget.shares.max_response / 2;
    let (request, mut upload) = inbound.read_unary(&call).await?;
    // The handler may block indefinitely, as `Lock` does. Count the request's memory against its connection
    // instead of the shared upload pools, so that it does not block other uploads.
    upload.release_pool_permits();
    let response = handler(call, request).await?;
    if encoding.estimate_encoded_len(response.encoded_len()) > limit {
        return Err(RpcFailure::new(
            Code::ResourceExhausted,
            "the response would not fit into the memory",
        ));
    }

    // Count the response's memory without waiting for the budget to allow it. The response is already fully
    // allocated, so waiting would save nothing.
    Ok(Reply::Complete(
        Reservation::Charged(charge).attach_to_buffer(encoding.encode_unary(&response)),
    ))
}

/// An RPC in progress. Records its status code in the metrics on drop.
#[derive(Debug)]
pub(super) struct InFlightCall {
    shared: Arc<SharedNodeState>,
    method: usize,
    /// Set only with `--metrics extensive`.
    started: Option<Instant>,
    pub(super) charge: MemoryGuard,
    /// Counts the call against its container's limit.
    permit: Option<OwnedSemaphorePermit>,
    /// The gRPC status code; `Cancelled` until the call completes.
    pub(super) code: i32,
}

impl InFlightCall {
    /// Starts a call by its gRPC path, `/SERVICE/METHOD`.
    pub(super) fn start_by_grpc_path(
        path: &str,
        shared: &Arc<SharedNodeState>,
        account: &Arc<ConnectionMemory>,
    ) -> Option<InFlightCall> {
        let (service, name) = path.strip_prefix('/')?.split_once('/')?;
        InFlightCall::start(shared, account, |method| {
            method.name == name && method.service == service
        })
    }

    /// Starts a call by its JSON gateway path under `/v3/`.
    pub(super) fn start_by_gateway_path(
        path: &[u8],
        shared: &Arc<SharedNodeState>,
        account: &Arc<ConnectionMemory>,
    ) -> Option<InFlightCall> {
        InFlightCall::start(shared, account, |method| {
            method.paths.iter().any(|known| known.as_bytes() == path)
        })
    }

    fn start(
        shared: &Arc<SharedNodeState>,
        account: &Arc<ConnectionMemory>,
        is_match: impl Fn(&Method) -> bool,
    ) -> Option<InFlightCall> {
        let running = InFlightCall {
            method: METHODS.iter().position(is_match)?,
            started: None,
            permit: None,
            charge: account.track_memory(CALL_OVERHEAD_BYTES),
            shared: Arc::clone(shared),
            code: Code::Cancelled as i32,
        };
        Metrics::add(&running.method_counters().started, 1);
        Some(running)
    }

    /// Whether the method streams its responses.
    pub(super) fn is_stream(&self) -> bool {
        METHODS[self.method].kind != "unary"
    }

    fn admit(&mut self, client: &Client, method: &str) -> Result<(), RpcFailure> {
        if client
            .restricted()
            .is_some_and(|restricted| !is_open_to(restricted, method))
        {
            return Err(Rejection::denied(Error::PermissionDenied, &Caller::Anonymous, None).log(client, method));
        }
        self.permit = client.try_open_call().map_err(|_| Error::TooManyRequests)?;
        Ok(())
    }

    /// Checks that the RPC may proceed, then runs its method's handler.
    pub(super) async fn run(&mut self, mut call: Call, inbound: RpcRequestBody) -> Result<Reply, RpcFailure> {
        let method = &METHODS[self.method];
        self.started = call.app.extensive_metrics.then(Instant::now);
        call.set_method(method.name);
        self.admit(&call.client, method.name)
            .inspect_err(|failure| self.code = failure.code)?;
        let reply = match call
            .check_can_serve(!ALWAYS_AVAILABLE_METHODS.contains(&method.name))
            .await
        {
            Ok(()) if call.client.is_person() && MEMBERSHIP_METHODS.contains(&method.name) => {
                Box::pin(run_audited(method, call, inbound)).await
            }
            Ok(()) => (method.run)(call, inbound).await,
            Err(error) => Err(error),
        };
        match &reply {
            Ok(Reply::Complete(bytes)) => {
                self.record_sent(bytes);
                self.code = 0;
            }
            Ok(Reply::Streaming(_)) => {}
            Err(failure) => self.code = failure.code,
        }
        reply
    }

    /// Counts response bytes sent.
    pub(super) fn record_sent(&self, bytes: &[u8]) {
        Metrics::add(&self.shared.v3.counts.sent_bytes, bytes.len() as u64);
    }

    fn method_counters(&self) -> &CallCounts {
        &call_counts(&self.shared)[self.method]
    }
}

/// The counters of all methods, in the order of the method table.
pub(crate) fn call_counts(shared: &SharedNodeState) -> &[CallCounts] {
    let new = |method: &Method| CallCounts {
        service: method.service,
        method: method.name,
        kind: method.kind,
        ..CallCounts::default()
    };
    shared.v3.counts.calls.get_or_init(|| METHODS.iter().map(new).collect())
}

impl Drop for InFlightCall {
    fn drop(&mut self) {
        let handled = usize::try_from(self.code)
            .ok()
            .and_then(|code| self.method_counters().handled.get(code));
        handled.inspect(|handled| Metrics::add(handled, 1));
        if let Some(started) = self.started {
            self.method_counters().record_latency(started.elapsed());
        }
    }
}
