//! `watch --v3`. With `--forever` it resumes at the next revision after an outage, and reports any gap.

use std::time::Duration;

use anyhow::anyhow;
use berth_etcd3::ResponseHeader;
use berth_etcd3::kv::RangeRequest;
use berth_etcd3::watch::{Event, EventType, WatchCreateRequest, WatchRequest, WatchResponse};
use berth_sdk::{V3Error, V3Stream};
use berth_services::follow::StoreBackoff;
use tokio::time::timeout;

use super::format::{display_key, parse_key, print_key};
use super::{V3Client, failure, key_range};
use crate::args::WatchArgs;
use crate::commands::keys::kv::StoreSession;
use crate::commands::keys::kv::watch::signal_exit_code;
use crate::plumbing::exit::{Failure, Outcome, STORE_ERROR};
use crate::plumbing::terminal::{StopSignals, log_store_problem, print_diagnostic, print_line};

/// How often an idle watch checks its member, since one that hangs or has no quorum sends nothing either.
const MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) async fn watch(session: &StoreSession, args: WatchArgs) -> Outcome {
    let mut stop_signals = StopSignals::new()?;
    tokio::select! {
        outcome = print_changes(session, &args) => outcome,
        signal = stop_signals.next() => Ok(signal_exit_code(session, signal)),
    }
}

/// Prints the first change after `--after-index`, or else after the current revision. With `--forever`, prints all.
async fn print_changes(session: &StoreSession, args: &WatchArgs) -> Outcome {
    let mut watch = Watch {
        client: V3Client::for_session(session),
        range: key_range(&parse_key(&args.key, args.keyspace)?, args.recursive),
        after_revision: 0,
        serving_member: ResponseHeader::default(),
        stream: None,
    };
    watch.serving_member = watch.fetch_header().await.map_err(failure)?;
    watch.after_revision = match args.after_index {
        None | Some(0) => watch.serving_member.revision,
        Some(revision) => i64::try_from(revision).unwrap_or(i64::MAX),
    };

    let mut backoff = StoreBackoff::with_logger(log_store_problem);
    loop {
        let response = match watch.next().await {
            Err(error) if args.forever && error.may_pass() => {
                backoff
                    .wait_with_reason("changes cannot be watched", &berth_sdk::error_message(&error))
                    .await;
                continue;
            }
            response => response.map_err(failure)?,
        };
        backoff.reset();

        if response.compact_revision > 0 {
            let reason = format!("revisions before {} are compacted", response.compact_revision);
            if !args.forever {
                return Err(Failure::new(STORE_ERROR, anyhow!(reason)));
            }
            print_diagnostic(format!("changes may have been missed: {reason}"));
            // Reopen the watch at the oldest revision that the store still has.
            watch.after_revision = response.compact_revision - 1;
            watch.stream = None;
        } else if response.canceled {
            let error = anyhow!("the store cancelled the watch: {}", response.cancel_reason);
            return Err(Failure::new(STORE_ERROR, error));
        }

        for event in response.events {
            print_event(session, args, event)?;
            if !args.forever {
                return Ok(0);
            }
        }
    }
}

fn print_event(session: &StoreSession, args: &WatchArgs, event: Event) -> std::io::Result<()> {
    let mut kv = event.kv.unwrap_or_default();
    let action = if event.kind == EventType::Delete as i32 {
        kv.value = event.prev_kv.unwrap_or_default().value;
        "delete"
    } else {
        "set"
    };
    if args.recursive && !session.is_json() {
        print_line(&format!("[{action}] {}", display_key(&kv.key, args.keyspace.hex)))?;
    }
    print_key(session, &kv, Some(action))
}

struct Watch {
    client: V3Client,
    range: RangeRequest,
    /// The last revision that needs no more printing.
    after_revision: i64,
    /// The member that serves the stream, and the highest revision that it has reported.
    serving_member: ResponseHeader,
    /// The open stream; `None` makes the next read open one after `after_revision`.
    stream: Option<V3Stream>,
}

impl Watch {
    /// Reads linearizably, which selects a member with a quorum and refreshes the auth token.
    async fn fetch_header(&self) -> Result<ResponseHeader, V3Error> {
        let request = RangeRequest {
            count_only: true,
            ..key_range(&self.range.key, false)
        };
        Ok(self.client.range(&request).await?.header.unwrap_or_default())
    }

    async fn open(&mut self) -> Result<V3Stream, V3Error> {
        let header = self.fetch_header().await?;
        if header.revision < self.serving_member.revision || header.cluster_id != self.serving_member.cluster_id {
            print_diagnostic("changes may have been missed: the store was restored or replaced");
            self.after_revision = self.after_revision.min(header.revision);
        }
        self.serving_member = header;
        let create_request = Some(WatchCreateRequest {
            key: self.range.key.clone(),
            range_end: self.range.range_end.clone(),
            start_revision: self.after_revision.saturating_add(1),
            progress_notify: true,
            prev_kv: true,
            fragment: true,
            ..WatchCreateRequest::default()
        });
        let request = WatchRequest {
            create_request,
            ..WatchRequest::default()
        };
        self.client.authenticated_client().v3_stream("watch", &request).await
    }

    /// The next response, with its fragments joined so that a retry never repeats part of a revision.
    async fn next(&mut self) -> Result<WatchResponse, V3Error> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.open().await?,
        };
        let mut events = Vec::new();
        loop {
            let Ok(response) = timeout(MEMBER_CHECK_INTERVAL, stream.next::<WatchResponse>()).await else {
                if self.fetch_header().await?.member_id != self.serving_member.member_id {
                    stream = self.open().await?;
                    events = Vec::new();
                }
                continue;
            };

            let mut response = response?;
            events.append(&mut response.events);
            if response.fragment {
                continue;
            }

            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            self.serving_member.revision = self.serving_member.revision.max(revision);
            match events.last().and_then(|event| event.kv.as_ref()) {
                Some(last) => self.after_revision = last.mod_revision,
                None if response.created || response.canceled => {}
                None => self.after_revision = self.after_revision.max(revision),
            }
            self.stream = Some(stream);
            return Ok(WatchResponse { events, ..response });
        }
    }
}
