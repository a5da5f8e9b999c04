//! `GET /berth/logs/SERVICE`: merges the logs that the hosts keep of tasks whose containers are gone.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse as _, Response};
use berth_cluster_model::services::constraints::possible_hosts_since;
use berth_cluster_model::{Departure, State};
use berth_futures::boxed;
use berth_sdk::log_merge::{LogMerge, LogSink};
use berth_wire::ids::{HostId, ServiceId};
use berth_wire::logs::{KeptEntry, KeptFilter};
use bytes::{Buf as _, Bytes, BytesMut};
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use serde::Deserialize;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{MAX_CONNECTING, MAX_QUEUED_LINES, parse_time};
use crate::agent::AgentState;
use crate::agent::tasks::kept_logs::wait_for_removals;
use crate::api::channel_body::ChannelBody;
use crate::api::{BoolQueryParam, InCluster};
use crate::cluster::log_search::departure_notice;
use crate::error::ClusterError;
use crate::local_engine::KeptEntries;
use crate::transport::engine_api::RESPONSE_TIMEOUT;
use crate::transport::http::send_streaming;

/// A host that sends nothing for this long counts as silent. It may have 200 MB to search.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A read of the disk ends at this size, so that a slow client holds no thread.
const BATCH_BYTES: usize = 16 << 10;
/// A longer entry ends a host's log with a notice.
const MAX_ENTRY_BYTES: usize = 8 << 20;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct KeptQuery {
    since: String,
    until: String,
    tail: String,
    task: Option<String>,
    local: BoolQueryParam,
}

pub(super) async fn kept_logs(
    InCluster(joined): InCluster,
    Path(reference): Path<String>,
    Query(query): Query<KeptQuery>,
) -> Result<Response, ClusterError> {
    let filter = KeptFilter {
        since: parse_time("since", &query.since)?.unwrap_or_default(),
        until: parse_time("until", &query.until)?,
        tail: query.tail.parse().ok(),
        task: query.task,
    };

    let (agent, (output, lines)) = (Arc::clone(&joined.agent), mpsc::channel(MAX_QUEUED_LINES));
    if query.local.0 {
        berth_futures::spawn(send_own(agent, reference, filter, output));
    } else {
        let service = joined
            .store
            .services_view()
            .await?
            .services
            .find(&reference)?
            .id
            .clone();
        let mut entries = read_all_hosts(agent, service, filter);
        berth_futures::spawn(async move {
            while let Some(entry) = entries.recv().await
                && output.send(encode(&entry)).await.is_ok()
            {}
        });
    }
    Ok((
        [(header::CONTENT_TYPE, "application/x-ndjson")],
        Body::new(ChannelBody(lines)),
    )
        .into_response())
}

fn encode(entry: &KeptEntry) -> Vec<u8> {
    let mut line = serde_json::to_vec(entry).unwrap_or_default();
    line.push(b'\n');
    line
}

fn notice(agent: &AgentState, host: &HostId, text: &str) -> KeptEntry {
    KeptEntry::Notice {
        host: host.to_string(),
        text: format!("host {}: {text}", agent.store.snapshot().host_name(host)),
    }
}

fn unreadable(agent: &AgentState, host: &HostId, error: &io::Error) -> KeptEntry {
    notice(
        agent,
        host,
        &format!("cannot read what it keeps of ended tasks: {error}"),
    )
}

/// Sends what this host keeps of the service with this ID.
async fn send_own(agent: Arc<AgentState>, service: String, filter: KeptFilter, output: mpsc::Sender<Vec<u8>>) {
    wait_for_removals(&agent, &service).await;
    let engine = agent.local_engine().await;
    let send = async {
        let mut entries = berth_futures::spawn_blocking(move || engine.read_kept_logs(&service, filter)).await??;
        loop {
            let agent = Arc::clone(&agent);
            let read = berth_futures::spawn_blocking(move || (next_batch(&agent, &mut entries), entries));
            let (batch, rest) = read.await?;
            let batch = batch?;
            if batch.is_empty() || output.send(batch).await.is_err() {
                return Ok::<_, io::Error>(());
            }
            entries = rest;
        }
    };

    if let Err(error) = send.await {
        // This fails only if the client has disconnected.
        drop(
            output
                .send(encode(&unreadable(&agent, &agent.identity.id, &error)))
                .await,
        );
    }
}

/// Encodes the next entries; none at the end.
fn next_batch(agent: &AgentState, entries: &mut KeptEntries) -> io::Result<Vec<u8>> {
    let mut batch = Vec::new();
    while batch.len() < BATCH_BYTES
        && let Some(entry) = entries.next()
    {
        let entry = match entry? {
            KeptEntry::Line(mut line) => {
                line.host = agent.identity.id.to_string();
                KeptEntry::Line(line)
            }
            KeptEntry::Notice { text, .. } => notice(agent, &agent.identity.id, &text),
        };
        batch.extend(encode(&entry));
    }
    Ok(batch)
}

/// Starts to read all hosts that may have had a task of the service.
pub(super) fn read_all_hosts(
    agent: Arc<AgentState>,
    service: ServiceId,
    filter: KeptFilter,
) -> mpsc::Receiver<KeptEntry> {
    let (output, entries) = mpsc::channel(MAX_QUEUED_LINES);
    let view = agent.store.snapshot();
    let hosts = match view.services.all.get(&service) {
        Some(stored) => possible_hosts_since(&view, stored, filter.since),
        None => view.hosts.keys().collect(),
    };
    let hosts = Vec::from_iter(hosts.into_iter().cloned());
    let departures = departure_notices(&view, &service, &filter);

    berth_futures::spawn(async move {
        for notice in departures {
            if output.send(notice).await.is_err() {
                return;
            }
        }

        let (mut merge, mut readers) = (LogMerge::new(output.clone()), JoinSet::new());
        let connecting = Arc::new(Semaphore::new(MAX_CONNECTING));
        for host in hosts {
            let (agent, connecting) = (Arc::clone(&agent), Arc::clone(&connecting));
            let (service, filter, sink) = (service.clone(), filter.clone(), merge.add(None));
            readers.spawn(boxed(async move {
                let permit = connecting.acquire().await;
                let opened = HostLog::open(&agent, &host, &service, &filter).await;
                drop(permit);
                if let Err(error) = copy(opened, &sink).await {
                    sink.send(0, unreadable(&agent, &host, &error)).await;
                }
            }));
        }

        tokio::select! {
            () = merge.run() => {}
            () = output.closed() => {}
        }
    });
    entries
}

/// Names the hosts that have left while they may have had lines of the service. The store forgets where tasks ran.
fn departure_notices(state: &State, service: &ServiceId, filter: &KeptFilter) -> Vec<KeptEntry> {
    let created = state.services.all.get(service).map_or(0, |service| service.created);
    let notice = |(host, departure): (&HostId, &Departure)| KeptEntry::Notice {
        host: host.to_string(),
        text: departure_notice(departure),
    };
    state.departures_since(filter.since.max(created)).map(notice).collect()
}

async fn copy(opened: io::Result<HostLog>, sink: &LogSink<KeptEntry>) -> io::Result<()> {
    let mut log = opened?;
    sink.mark_open().await;
    while let Some(entry) = log.next().await? {
        let time = match &entry {
            KeptEntry::Line(line) => line.time,
            KeptEntry::Notice { .. } => 0,
        };
        sink.send(time, entry).await;
    }
    Ok(())
}

/// What one host keeps of a service.
#[derive(Debug)]
pub(super) struct HostLog {
    body: Incoming,
    buffer: BytesMut,
}

impl HostLog {
    pub(super) async fn open(
        agent: &AgentState,
        host: &HostId,
        service: &ServiceId,
        filter: &KeptFilter,
    ) -> io::Result<Self> {
        if *host != agent.identity.id && agent.store.snapshot().is_host_lost(host) {
            return Err(io::Error::other("it is silent"));
        }

        let engine = agent.engines.connect(host).await.map_err(io::Error::other)?;
        let target = format!("/berth/logs/{service}?local=1&{}", filter.to_query());
        let request = Request::get(target).header(header::HOST, "berth");
        let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
        let response = timeout(RESPONSE_TIMEOUT, send_streaming(engine, request)).await??;
        match response.status() {
            StatusCode::OK => Ok(Self {
                body: response.into_body(),
                buffer: BytesMut::new(),
            }),
            status => Err(io::Error::other(format!("it responds with {status}"))),
        }
    }

    pub(super) async fn next(&mut self) -> io::Result<Option<KeptEntry>> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let entry = serde_json::from_slice(&self.buffer[..end])?;
                self.buffer.advance(end + 1);
                return Ok(Some(entry));
            }
            if self.buffer.len() > MAX_ENTRY_BYTES {
                return Err(io::Error::other("a line is too long"));
            }

            let Some(frame) = timeout(IDLE_TIMEOUT, self.body.frame()).await? else {
                return Ok(None);
            };
            if let Some(data) = frame.map_err(io::Error::other)?.data_ref() {
                self.buffer.extend_from_slice(data);
            }
        }
    }
}
