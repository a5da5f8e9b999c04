//! The cluster socket: a Docker API covering the containers of all hosts.
//!
//! ```text
//!   head of a request ──► route ─────────┬─► one host: the connection is forwarded to its engine, byte by byte
//!                                        └─► all hosts: they are asked at once, and their responses are merged
//! ```
//!
//! Each request gets its own engine connection. The client connection is kept alive, unless the request
//! hijacks it or has a large or unknown-length body.

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Deref;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use berth_futures::boxed;
use berth_upgrade::clients::refused_client;
use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;
use bytes::BytesMut;
use http::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::agent::AgentState;
use crate::error::ClusterError;
use crate::identity::Identity;
use crate::network::NetworkAgent;
use crate::state::ClusterStore;
use crate::transport::engine_api::RESPONSE_TIMEOUT;
use crate::transport::engines::Engines;
use crate::transport::engines::LOCAL_TIMEOUT;
use crate::transport::http::BufferedResponse;
use crate::transport::tls::CONNECT_TIMEOUT;
use project::Caller;
use request_head::{BodyTooLarge, RequestHead};

mod age_filters;
mod commands;
mod create;
mod duplicate_names;
mod earlier_builds;
mod events;
pub(crate) mod filters;
mod find;
mod forward;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
pub(crate) mod images;
mod info;
mod limited;
mod lists;
mod local_projects;
mod merge;
mod names;
mod networks;
mod overlays;
mod pins;
mod planned;
pub(crate) mod project;
mod project_events;
mod project_images;
mod request;
mod request_head;
mod short_ids;
mod stacks;
mod unloaded;
mod uploads;
mod variant_choice;
pub(crate) mod variants;
pub(crate) mod versions;
mod volumes;

/// How long a connection may wait for its next request; the engine has the same limit.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// dockerd's response to a malformed HTTP request.
const BAD_REQUEST: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n\r\n400 Bad Request";
/// How much of a request is discarded after an early response, and for how long. A client that sends more gets a broken
/// pipe. The engine has the same limits.
const MAX_DISCARDED_BYTES: u64 = 256 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay after a failed `accept`.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A host's document with its ID, which the document has only as text.
#[derive(Debug, Clone)]
struct KnownHost {
    id: HostId,
    document: Arc<HostDocument>,
}

impl Deref for KnownHost {
    type Target = HostDocument;

    fn deref(&self) -> &HostDocument {
        &self.document
    }
}

/// Per-host responses, local host first.
type HostResponses = Vec<(KnownHost, Result<BufferedResponse, ClusterError>)>;

/// Serves the cluster socket of a host.
#[derive(Debug)]
pub(crate) struct Router {
    identity: Arc<Identity>,
    store: Arc<ClusterStore>,
    engines: Arc<Engines>,
    agent: Arc<AgentState>,
    network: Arc<NetworkAgent>,
    /// Host ID of each recent exec instance, by exec ID.
    execs: Mutex<HashMap<String, HostId>>,
    /// Volumes from `volume create` that no container has used yet.
    requested_volumes: Mutex<HashSet<String>>,
    /// When each lost host last failed to respond to a volume lookup.
    unresponsive_hosts: Mutex<HashMap<HostId, tokio::time::Instant>>,
    /// The hosts that the last list at a project socket had to leave out, although they hold their lease.
    silent_hosts: Mutex<HashSet<HostId>>,
    /// The last response to each read for a project socket, by host ID and target.
    project_reads: Mutex<HashMap<(HostId, String), BufferedResponse>>,
}

/// Where to route a request.
enum Route {
    /// Forward to this host, with this request target.
    Forward(HostId, String),
    /// Respond with this status and JSON body instead of forwarding the request to an engine.
    Respond(StatusCode, Value),
    /// Respond with this status and no body.
    Status(StatusCode),
}

impl Route {
    /// Responds with 200 and a document.
    fn json(document: &impl Serialize) -> Result<Route, ClusterError> {
        Self::json_with_status(StatusCode::OK, document)
    }

    fn json_with_status(status: StatusCode, document: &impl Serialize) -> Result<Route, ClusterError> {
        let document = serde_json::to_value(document);
        let document = document.map_err(|error| ClusterError::internal("writing a response", &error))?;
        if document.is_null() {
            return Ok(Route::Status(status));
        }
        Ok(Route::Respond(status, document))
    }

    /// Hands an engine's response on to the client. A body that is not JSON is dropped.
    fn pass_through(response: &BufferedResponse) -> Route {
        match response.json::<Value>() {
            Ok(Value::Null) | Err(_) => Route::Status(response.status),
            Ok(document) => Route::Respond(response.status, document),
        }
    }
}

/// Makes the engine name its host when its disk is full. A host may leave, and join again under another name.
fn name_host_in_disk_errors(name: String) {
    static NAME: Mutex<String> = Mutex::new(String::new());
    *NAME.lock().unwrap_or_else(PoisonError::into_inner) = name;
    berth_wire::failure::name_full_hosts(|| NAME.lock().unwrap_or_else(PoisonError::into_inner).clone());
}

/// Sends a connection's last response to a client that may still be sending its request. Most clients read only once
/// they have sent it all, and would report a broken pipe instead of the response.
async fn respond_early(client: &mut UnixStream, response: &[u8]) -> io::Result<()> {
    client.write_all(response).await?;
    client.shutdown().await?;

    let mut rest = client.take(MAX_DISCARDED_BYTES);
    drop(timeout(DISCARD_TIMEOUT, copy(&mut rest, &mut sink())).await);
    Ok(())
}

/// Whether a host has responded, and with a 2xx status.
fn is_success(response: &Result<BufferedResponse, ClusterError>) -> bool {
    response.as_ref().is_ok_and(|response| response.status.is_success())
}

/// The name or ID of the container that a request changes or removes; `None` for any other request.
fn container_to_change<'a>(method: &str, segments: &[&'a str]) -> Option<&'a str> {
    let ["containers", reference, action @ ..] = segments else {
        return None;
    };
    let is_change = matches!(
        (method, action),
        ("DELETE", [])
            | ("PUT", ["archive"])
            | ("POST", ["start" | "stop" | "restart" | "kill" | "pause" | "unpause"])
            | ("POST", ["update" | "rename" | "maintenance"])
    );
    is_change.then_some(reference)
}

impl Router {
    pub(crate) fn new(agent: Arc<AgentState>, network: Arc<NetworkAgent>) -> Self {
        Self {
            identity: Arc::clone(&agent.identity),
            store: Arc::clone(&agent.store),
            engines: Arc::clone(&agent.engines),
            agent,
            network,
            execs: Mutex::default(),
            requested_volumes: Mutex::default(),
            unresponsive_hosts: Mutex::default(),
            silent_hosts: Mutex::default(),
            project_reads: Mutex::default(),
        }
    }

    pub(crate) async fn serve(self: Arc<Self>, listener: UnixListener) {
        name_host_in_disk_errors(self.identity.name());

        // Dropping the `JoinSet` aborts all client connections.
        let mut clients = JoinSet::new();
        loop {
            while clients.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((client, _)) => {
                    self.engines.pool.client_connected.notify_one();
                    let router = Arc::clone(&self);
                    clients.spawn(boxed(async move {
                        if let Err(error) = router.serve_connection(client, None).await {
                            tracing::debug!(%error, "cluster socket client disconnected");
                        }
                    }));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a cluster socket connection");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Serves the requests of one client, until it disconnects, idles or sends one after which the connection cannot
    /// be reused. `caller` is the container behind a project socket, and `None` at the cluster socket.
    pub(crate) async fn serve_connection(
        self: &Arc<Self>,
        mut client: UnixStream,
        caller: Option<&Caller>,
    ) -> io::Result<()> {
        // The bytes of the next request that have arrived together with the last one.
        let mut pipelined = BytesMut::new();
        while let Ok(read) = timeout(IDLE_TIMEOUT, RequestHead::read(&mut client, pipelined)).await {
            let mut head = match read {
                Ok(Some(head)) => head,
                Ok(None) => break,
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    return respond_early(&mut client, BAD_REQUEST).await;
                }
                Err(error) => return Err(error),
            };

            if head.method == "POST" && head.segments() == ["swarm", "leave"] {
                // Handle `swarm leave` in its own task: leaving the cluster closes this socket's connections,
                // but the client still needs the response.
                let router = Arc::clone(self);
                let route = self.forward_locally(&head);
                berth_futures::spawn(async move { router.dispatch(&head, &mut client, Ok(route)).await });
                break;
            }

            pipelined = head.prepare_keep_alive(&mut client).await?;
            let served = match caller {
                // The engine words the error.
                _ if self.refuses_client(&head) => {
                    let route = self.forward_locally(&head);
                    boxed(self.dispatch(&head, &mut client, Ok(route))).await
                }
                Some(caller) => self.serve_project_request(head, &mut client, caller).await,
                None => match limited::limit_of(&head).0 {
                    Some(person) => boxed(self.serve_limited_request(head, &mut client, &person)).await,
                    None => boxed(self.serve_request(head, &mut client)).await,
                },
            };
            let is_reusable = match served.map_err(io::Error::downcast::<BodyTooLarge>) {
                Ok(is_reusable) => is_reusable,
                Err(Ok(too_large)) => return self.refuse_body(&mut client, &too_large).await,
                Err(Err(error)) => return Err(error),
            };
            if !is_reusable {
                break;
            }
        }
        Ok(())
    }

    fn refuses_client(&self, head: &RequestHead) -> bool {
        let user_agent = head.header("user-agent").unwrap_or_default();
        refused_client(self.identity.version(), user_agent, &head.method, &head.target).is_some()
    }

    async fn refuse_body(&self, client: &mut UnixStream, error: &BodyTooLarge) -> io::Result<()> {
        let body = format!("{}\n", json!({ "message": error.to_string() }));
        let is_reusable = false;
        let response = self.response(StatusCode::PAYLOAD_TOO_LARGE, &body, is_reusable);
        respond_early(client, response.as_bytes()).await
    }

    /// Serves one request at a project socket. Returns whether the connection can be reused.
    async fn serve_project_request(
        self: &Arc<Self>,
        head: RequestHead,
        client: &mut UnixStream,
        caller: &Caller,
    ) -> io::Result<bool> {
        if project_events::asks_for_container_events(&head) {
            return self.stream_events(&head, client, Some(caller)).await.map(|()| false);
        }
        match self.route_in_project(&head, caller).await {
            Some(route) => self.dispatch(&head, client, route).await,
            None => boxed(self.serve_request(head, client)).await,
        }
    }

    /// Serves one request as at the cluster socket. Returns whether the connection can be reused.
    ///
    /// The requests that need the client's connection, for their body or a stream, are handled here. All others are
    /// left to [`Self::route`].
    async fn serve_request(self: &Arc<Self>, mut head: RequestHead, client: &mut UnixStream) -> io::Result<bool> {
        let segments = head.segments();
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        if let Some(reference) = container_to_change(&head.method, &segments)
            && let Err(error) = self.require_unambiguous_id(reference).await
        {
            return self.dispatch(&head, client, Err(error)).await;
        }

        let outcome = match (head.method.as_str(), &segments[..]) {
            // A host that runs from a copy of another one's disk is read-only. `require_not_cloned` supplies the error.
            (method, _) if self.identity.is_cloned_host() && !matches!(method, "GET" | "HEAD") => self
                .identity
                .require_not_cloned()
                .map(|()| Route::Status(StatusCode::OK)),
            ("GET", ["events"]) => {
                let project_caller = None;
                self.stream_events(&head, client, project_caller).await?;
                // The stream ends only with the connection.
                return Ok(false);
            }

            ("POST", ["containers", "create"]) => {
                let body = head.read_body(client).await?;
                self.create(&head, &body).await
            }
            ("POST", ["containers", reference, "update"]) => {
                let body = head.read_body(client).await?;
                self.update(&head, reference, &body).await
            }
            ("PUT", ["containers", reference, "archive"]) => self.upload(&mut head, client, reference).await?,

            ("POST", ["volumes", "create"]) => {
                let body = head.read_body(client).await?;
                self.create_volume(&head, &body).await
            }
            ("POST", ["networks", "create"]) if self.allows_overlays() => {
                let body = head.read_body(client).await?;
                self.create_network(&head, &body).await
            }
            ("POST", ["networks", network, "connect" | "disconnect"]) => {
                let body = head.read_body(client).await?;
                self.change_network_membership(&head, network, &body).await
            }

            // This host has not loaded the cluster state yet.
            _ if !self.store.snapshot().is_synced => boxed(self.route_while_unloaded(&head, &segments)).await,
            _ => boxed(self.route(&head, &segments)).await,
        };
        self.dispatch(&head, client, outcome).await
    }

    /// Carries out a routing decision, or responds with its error. Returns whether the connection can be reused.
    async fn dispatch(
        &self,
        head: &RequestHead,
        client: &mut UnixStream,
        route: Result<Route, ClusterError>,
    ) -> io::Result<bool> {
        let error = match route {
            Ok(Route::Forward(host, target)) => match self.engines.connect(&host).await {
                Ok(engine) if head.is_reusable => {
                    return forward::forward_with_keep_alive(client, engine, head, &target).await;
                }
                Ok(engine) => {
                    forward::forward(client, engine, &head.with_target(&target), head.is_upgrade()).await?;
                    return Ok(false);
                }
                Err(error) => error,
            },
            Ok(Route::Respond(status, document)) => return self.respond(head, client, status, Some(&document)).await,
            Ok(Route::Status(status)) => return self.respond(head, client, status, None).await,
            Err(error) => error,
        };

        let body = self.error_body(head, &error);
        self.respond(head, client, error.status(), Some(&body)).await
    }

    /// Hands a request to this host's engine as it is.
    fn forward_locally(&self, head: &RequestHead) -> Route {
        Route::Forward(self.identity.id.clone(), head.target.clone())
    }

    /// The status line and the headers that every response of an engine has.
    fn response_headers(&self, status: StatusCode) -> String {
        format!(
            "HTTP/1.1 {status}\r\nApi-Version: {}\r\nDocker-Experimental: false\r\nOstype: linux\r\nServer: Berth/{} (linux)\r\n\
             Content-Type: application/json\r\n",
            request_head::API_VERSION,
            self.identity.version()
        )
    }

    fn response(&self, status: StatusCode, body: &str, is_reusable: bool) -> String {
        let close = if is_reusable { "" } else { "Connection: close\r\n" };
        let headers = self.response_headers(status);
        format!("{headers}Content-Length: {}\r\n{close}\r\n{body}", body.len())
    }

    /// Responds directly, without an engine. Returns whether the connection can be reused.
    async fn respond(
        &self,
        head: &RequestHead,
        client: &mut UnixStream,
        status: StatusCode,
        document: Option<&Value>,
    ) -> io::Result<bool> {
        let forbids_body = matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) || head.method == "HEAD";
        let body = match document {
            Some(document) if !forbids_body => format!("{document}\n"),
            Some(_) | None => String::new(),
        };

        let response = self.response(status, &body, head.is_reusable);
        if head.has_body() && !head.is_reusable {
            respond_early(client, response.as_bytes()).await?;
        } else {
            client.write_all(response.as_bytes()).await?;
        }
        Ok(head.is_reusable)
    }

    /// Decides where a request goes: to all hosts for a list, to the host that has the object that it names, and
    /// otherwise to this host. `segments` is its path without the API version.
    ///
    /// Segment 1 is the object's name. It is replaced with what it resolves to, since an engine knows only its own
    /// objects.
    async fn route(self: &Arc<Self>, head: &RequestHead, segments: &[&str]) -> Result<Route, ClusterError> {
        match (head.method.as_str(), segments) {
            ("GET", ["containers", "json"]) => self.list_containers(head).await,
            ("GET", ["info"]) => self.info(head).await,
            ("GET", ["images", "json"]) => self.list_images(head).await,
            ("GET", ["networks"]) => self.list_networks(head).await,
            ("GET", ["volumes"]) => self.list_volumes(head).await,
            ("GET", ["system", "df"]) => self.disk_usage(head).await,
            // Without `node`, a prune of the build cache is for this host, which runs the builds.
            ("POST", [kind, "prune"]) if *kind != "build" || lists::has_node_filter(head) => self.prune(head),

            ("GET", ["containers", reference, "json"]) => self.inspect_container(head, reference).await,
            ("POST", ["containers", reference, "rename"]) => self.rename(head, reference).await,
            ("POST", ["containers", reference, "start" | "restart"]) => self.start(head, reference).await,
            ("POST", ["containers", reference, "stop"]) => self.stop(head, reference).await,
            ("POST", ["containers", reference, "kill"]) if commands::is_sigkill(head) => {
                self.stop(head, reference).await
            }
            ("DELETE", ["containers", reference]) => self.remove(head, reference).await,
            ("DELETE", ["containers", reference, _]) if head.flag("link") => self.remove_link(head, reference).await,
            (_, ["containers", reference, ..]) => {
                let (host, id) = self.find_container(reference).await?;
                Ok(Route::Forward(host, head.with_segment(1, id.as_str())))
            }

            // The parameter tells the engine that the request has come through the cluster socket.
            ("POST", ["build" | "grpc"]) | ("GET", ["berth", "stacks", ..]) => Ok(Route::Forward(
                self.identity.id.clone(),
                head.with_parameter("berth-cluster", "1"),
            )),
            ("POST", ["commit"]) => match head.parameter("container") {
                Some(reference) => {
                    let (host, id) = self.find_container(&reference).await?;
                    Ok(Route::Forward(host, head.with_parameter("container", id.as_str())))
                }
                None => Ok(self.forward_locally(head)),
            },

            ("GET", ["images", "get"]) => self.save_images(head).await,
            ("DELETE", ["images", image @ ..]) if !image.is_empty() => self.remove_image(head, &image.join("/")).await,
            ("POST", ["images", image @ .., "push"]) if !image.is_empty() => {
                self.push_image(head, &image.join("/")).await
            }
            ("GET" | "POST", ["images", image @ .., "json" | "history" | "get" | "tag"]) if !image.is_empty() => {
                let (image, target) = self.expand_image_reference(head, &image.join("/")).await?;
                Ok(Route::Forward(self.find_image(head, &image).await, target))
            }

            (_, ["exec", id, ..]) => Ok(Route::Forward(self.find_exec(id).await?, head.target.clone())),
            ("DELETE", ["volumes", name]) => self.remove_volume(head, name).await,
            (_, ["volumes", name, ..]) => Ok(Route::Forward(self.find_volume(name).await?, head.target.clone())),
            ("DELETE", ["networks", name]) => self.remove_network(head, name).await,
            (_, ["networks", name, ..]) if *name != "create" => {
                let name = self.disambiguate_network(&self.identity.id, name).await?;
                Ok(Route::Forward(
                    self.find_network(&name).await,
                    head.with_segment(1, &name),
                ))
            }

            _ => Ok(self.forward_locally(head)),
        }
    }

    /// Whether this host's lease has not lapsed since the cached cluster state was last up to date. If so,
    /// none of its containers can have failed over unnoticed.
    fn has_held_lease_continuously(&self) -> bool {
        self.agent.fencing.rules_out_failover(&self.store.snapshot())
    }

    fn hosts(&self) -> Vec<KnownHost> {
        let mut hosts = self.store.view.borrow().hosts.clone();
        // Always include this host, even if the cluster state has not been loaded yet.
        if !hosts.contains_key(&self.identity.id) {
            hosts.insert(self.identity.id.clone(), Arc::new(self.identity.host_record()));
        }
        hosts
            .iter()
            .map(|(id, document)| KnownHost {
                id: id.clone(),
                document: Arc::clone(document),
            })
            .collect()
    }

    /// Queries all engines concurrently for a listing. An unresponsive host adds about a second.
    async fn query_all_hosts(self: &Arc<Self>, target: &str) -> HostResponses {
        self.query_hosts(target, |_| true, CONNECT_TIMEOUT + Duration::from_millis(50))
            .await
    }

    /// Sends a GET for `target` to the other hosts. Hosts whose lease has expired are queried only if no live
    /// host has the object, and then only their responses are returned.
    async fn query_other_hosts(self: &Arc<Self>, target: &str) -> HostResponses {
        let view = self.store.snapshot();
        let is_live = |host: &HostId| *host != self.identity.id && !view.is_host_lost(host);
        let responses = self.query_hosts(target, is_live, RESPONSE_TIMEOUT).await;
        if responses.iter().any(|(_, response)| is_success(response)) {
            return responses;
        }

        let is_lost = |host: &HostId| *host != self.identity.id && view.is_host_lost(host);
        self.query_hosts(target, is_lost, CONNECT_TIMEOUT).await
    }

    /// Sends a GET for `target` to the selected hosts at once. `limit` is how long another host may take. Returns
    /// this host's response first, then the others by host name.
    async fn query_hosts(
        self: &Arc<Self>,
        target: &str,
        is_selected: impl Fn(&HostId) -> bool,
        limit: Duration,
    ) -> HostResponses {
        let mut requests = JoinSet::new();
        for host in self.hosts().into_iter().filter(|host| is_selected(&host.id)) {
            let router = Arc::clone(self);
            let is_local = host.id == router.identity.id;
            let target = if is_local {
                target.to_owned()
            } else {
                without_creating_images(target)
            };
            requests.spawn(async move {
                let request = router.engines.get(&host.id, &target, limit);
                let limit = if is_local { LOCAL_TIMEOUT } else { limit };
                let response = timeout(limit, request).await;
                let response = response.unwrap_or_else(|_| Err(ClusterError::unavailable("request timed out")));

                if let Err(error) = &response {
                    tracing::debug!(host = host.name, request = target, ?limit, reason = %error, "cannot query a host");
                }
                (host, response)
            });
        }

        let mut responses = requests.join_all().await;
        responses.sort_by_key(|(host, _)| (host.id != self.identity.id, host.name.clone()));
        responses
    }
}

/// Keeps a list of images from creating the built-in one, which would take another host longer than it may.
fn without_creating_images(target: &str) -> String {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    if path.ends_with("/images/json") {
        format!("{path}?existing=1&{query}")
    } else {
        target.to_owned()
    }
}
