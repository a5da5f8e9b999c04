//! The cluster's own socket: Docker's API for the containers of all hosts.
//!
//! ```text
//!   head of a request ──► whose is it? ──┬─► one host's: the connection goes on to its engine, byte by byte
//!                                        └─► everybody's: all hosts are asked at once, and their answers become one
//! ```
//!
//! Each request has a connection of its own, and so has each answer: the client is told so (`Connection: close`). What a client turns its
//! connection into, a terminal or an archive, needs no word of this file.

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_wire::cluster::HostDocument;
use bytes::Bytes;
use http::{Method, StatusCode};
use serde::Serialize;
use serde_json::json;
use tokio::io::{AsyncWriteExt as _, Interest, copy_bidirectional};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::Active;
use crate::exchange::{Answer, ask};
use crate::refusal::Refusal;
use crate::state::place;
use crate::ways::{Duplex, LONGEST_WAY, Purpose};
use head::Head;

mod create;
mod events;
mod find;
mod head;
mod images;
mod lists;
mod merge;

/// Longest wait for the answer of another host when all are asked.
const LONGEST_ANSWER: Duration = Duration::from_millis(1_000);
/// Longest wait for the engine of this host, without which there is no answer at all.
const OWN_ANSWER: Duration = Duration::from_secs(20);
/// How often is looked whether a client is still there that says nothing.
const LOOK: Duration = Duration::from_secs(1);
/// Pause after an accept that failed.
const PAUSE: Duration = Duration::from_millis(50);

/// The door of a host.
#[derive(Debug)]
pub(crate) struct Door {
    host: Arc<Active>,
    /// The engine's own socket.
    engine: PathBuf,
    /// The hosts of processes that were added to containers lately.
    execs: Mutex<HashMap<String, String>>,
}

/// Whose a request is.
enum Plan {
    /// That of a host, with this target.
    Of(String, String),
    /// It is answered here.
    Answer(StatusCode, serde_json::Value),
}

impl Plan {
    fn json(document: &impl Serialize) -> Result<Plan, Refusal> {
        let document = serde_json::to_value(document);
        let document = document.map_err(|error| Refusal::failed("writing an answer", &error))?;
        Ok(Plan::Answer(StatusCode::OK, document))
    }
}

impl Door {
    pub(crate) fn new(host: Arc<Active>, engine: PathBuf) -> Self {
        Self {
            host,
            engine,
            execs: Mutex::default(),
        }
    }

    pub(crate) async fn serve(self: Arc<Self>, listener: UnixListener) {
        // They end with the door.
        let mut clients = JoinSet::new();
        loop {
            while clients.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((client, _)) => {
                    let door = Arc::clone(&self);
                    clients.spawn(async move {
                        if let Err(error) = door.attend(client).await {
                            tracing::debug!(%error, "a client of the cluster's socket has left");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "a client of the cluster's socket was not taken");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    async fn attend(self: &Arc<Self>, mut client: UnixStream) -> io::Result<()> {
        let Some(mut head) = Head::read(&mut client).await? else {
            return Ok(());
        };
        let segments = head.segments();
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let outcome = match (head.method.as_str(), &segments[..]) {
            ("GET", ["events"]) => return self.events(&head, client).await,
            ("POST", ["containers", "create"]) => return self.create(&mut head, client).await,
            ("POST", ["containers", reference, "rename"]) => {
                return self.rename(&head, client, reference).await;
            }
            ("POST", ["networks", _, "connect" | "disconnect"]) => {
                let body = head.read_body(&mut client).await?;
                self.of_network_change(&head, &body).await
            }
            _ => self.plan(&head, &segments).await,
        };
        self.carry_out(&head, client, outcome).await
    }

    async fn carry_out(
        &self,
        head: &Head,
        mut client: UnixStream,
        plan: Result<Plan, Refusal>,
    ) -> io::Result<()> {
        let (host, target) = match plan {
            Ok(Plan::Of(host, target)) => (host, target),
            Ok(Plan::Answer(status, document)) => return answer(&mut client, status, &document).await,
            Err(refusal) => return refuse(&mut client, &refusal).await,
        };
        match self.connect(&host).await {
            Ok(engine) => pass(client, engine, &head.with_target(&target), head.is_upgrade()).await,
            Err(refusal) => refuse(&mut client, &refusal).await,
        }
    }

    /// Whose a request is.
    async fn plan(self: &Arc<Self>, head: &Head, segments: &[&str]) -> Result<Plan, Refusal> {
        let own = || Ok(Plan::Of(self.host.id.clone(), head.target.clone()));
        match (head.method.as_str(), segments) {
            ("GET", ["containers", "json"]) => self.containers(head).await,
            ("GET", ["info"]) => self.info(head).await,
            ("GET", ["images", "json"]) => self.images(head).await,
            ("GET", ["networks"]) => self.networks(head).await,
            ("GET", ["volumes"]) => self.volumes(head).await,
            ("GET", ["system", "df"]) => self.disk_use(head).await,
            ("POST", [kind, "prune"]) if *kind != "build" => self.prune(head),
            ("GET", ["containers", reference, "json"]) => self.inspect(head, reference).await,
            (_, ["containers", reference, ..]) => {
                let (host, id) = self.find_container(reference).await?;
                Ok(Plan::Of(host, head.with_segment(1, &id)))
            }
            ("POST", ["commit"]) => match head.parameter("container") {
                Some(reference) => {
                    let (host, id) = self.find_container(&reference).await?;
                    Ok(Plan::Of(host, head.with_parameter("container", &id)))
                }
                None => own(),
            },
            ("GET", ["images", "get"]) => {
                let image = head.parameter("names").unwrap_or_default();
                Ok(Plan::Of(self.find_image(&image).await, head.target.clone()))
            }
            ("GET" | "POST", ["images", image @ .., "json" | "history" | "get" | "push" | "tag"])
            | ("DELETE", ["images", image @ ..])
                if !image.is_empty() =>
            {
                let host = self.find_image(&image.join("/")).await;
                Ok(Plan::Of(host, head.target.clone()))
            }
            (_, ["exec", id, ..]) => Ok(Plan::Of(self.find_exec(id).await?, head.target.clone())),
            (_, [kind @ ("networks" | "volumes"), name, ..]) if !matches!(*name, "create") => {
                let host = self.find_named(kind, name).await;
                Ok(Plan::Of(host, head.target.clone()))
            }
            _ => own(),
        }
    }

    fn hosts(&self) -> Vec<Arc<HostDocument>> {
        self.host.view.borrow().hosts.values().cloned().collect()
    }

    /// A connection with the engine of a host.
    async fn connect(&self, id: &str) -> Result<Box<dyn Duplex>, Refusal> {
        if id == self.host.id {
            let engine = UnixStream::connect(&self.engine).await;
            let engine =
                engine.map_err(|error| Refusal::failed("calling the engine of this host", &error))?;
            return Ok(Box::new(engine));
        }
        let host = self.host.view.borrow().hosts.get(id).cloned();
        let host = host.ok_or_else(|| Refusal::unavailable("the host has left the cluster"))?;
        match self
            .host
            .ways
            .call(&place(&host.address, host.port), Purpose::Engine)
            .await
        {
            Ok(engine) => Ok(Box::new(engine)),
            Err(error) => Err(Refusal::unavailable(format!("{}: {error}", self.silence(&host)))),
        }
    }

    /// A host that does not answer, in words.
    fn silence(&self, host: &HostDocument) -> String {
        match self.host.view.borrow().silent_for(&host.id) {
            Some(silent) => format!("{} silent for {} s", host.name, silent.as_secs()),
            None => format!("{} does not answer", host.name),
        }
    }

    /// Asks the engine of a host.
    pub(crate) async fn ask(&self, id: &str, target: &str, limit: Duration) -> Result<Answer, Refusal> {
        let engine = self.connect(id).await?;
        let limit = if id == self.host.id { OWN_ANSWER } else { limit };
        let answer = ask(engine, Method::GET, target, Bytes::new(), limit).await;
        answer.map_err(|error| Refusal::unavailable(format!("no answer: {error}")))
    }

    /// Asks all engines at once. A host that is silent costs a second.
    async fn ask_all(
        self: &Arc<Self>,
        target: &str,
        but: Option<&str>,
    ) -> Vec<(Arc<HostDocument>, Result<Answer, Refusal>)> {
        let mut asking = JoinSet::new();
        for host in self
            .hosts()
            .into_iter()
            .filter(|host| Some(host.id.as_str()) != but)
        {
            let (door, target) = (Arc::clone(self), target.to_owned());
            asking.spawn(async move {
                let answer = door.ask(&host.id, &target, LONGEST_ANSWER);
                let limit = if host.id == door.host.id {
                    OWN_ANSWER
                } else {
                    LONGEST_WAY + Duration::from_millis(50)
                };
                let answer = tokio::time::timeout(limit, answer).await;
                let answer = answer.unwrap_or_else(|_| Err(Refusal::unavailable("no answer in time")));
                (host, answer)
            });
        }
        let mut answers = asking.join_all().await;
        // This host first, and the others always in the same order.
        answers.sort_by_key(|(host, _)| (host.id != self.host.id, host.name.clone()));
        answers
    }
}

/// Passes a request on, and everything that follows in both directions.
async fn pass(
    mut client: UnixStream,
    mut engine: Box<dyn Duplex>,
    head: &[u8],
    is_upgrade: bool,
) -> io::Result<()> {
    engine.write_all(head).await?;
    // A client that has ended its input may still read: only the kernel knows whether it is there.
    let watched = client.as_fd_copy()?;
    tokio::select! {
        passed = copy_bidirectional(&mut client, &mut engine) => passed.map(drop),
        () = gone(watched), if !is_upgrade => Ok(()),
    }
}

/// The same connection, to look at.
trait AsFdCopy {
    fn as_fd_copy(&self) -> io::Result<UnixStream>;
}

impl AsFdCopy for UnixStream {
    fn as_fd_copy(&self) -> io::Result<UnixStream> {
        use std::os::fd::AsFd as _;
        let copy = std::os::unix::net::UnixStream::from(self.as_fd().try_clone_to_owned()?);
        UnixStream::from_std(copy)
    }
}

/// Returns when a client has closed its connection in both directions.
async fn gone(client: UnixStream) {
    loop {
        sleep(LOOK).await;
        match client.ready(Interest::WRITABLE).await {
            Ok(ready) if !ready.is_write_closed() => {}
            Ok(_) | Err(_) => return,
        }
    }
}

/// Answers here, as Docker's API does.
async fn answer(client: &mut UnixStream, status: StatusCode, document: &impl Serialize) -> io::Result<()> {
    let body = serde_json::to_vec(document)?;
    let head = format!(
        "HTTP/1.1 {status}\r\nApi-Version: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\nOstype: linux\r\n\
         Connection: close\r\n\r\n",
        head::API_VERSION,
        body.len()
    );
    client.write_all(head.as_bytes()).await?;
    client.write_all(&body).await?;
    client.shutdown().await
}

async fn refuse(client: &mut UnixStream, refusal: &Refusal) -> io::Result<()> {
    let status = StatusCode::from_u16(refusal.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    answer(client, status, &json!({ "message": refusal.message })).await
}
