//! `berth import --etcd`: copies the v3 keys and leases of a running etcd into a running store, and
//! optionally keeps mirroring changes.

mod leases;
mod source;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use berth_etcd3::kv::{DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest};
use berth_etcd3::watch::{EventType, WatchResponse};
use berth_etcd3::{Bytes, Done};
use berth_sdk::{EtcdClient, V3Error};
use berth_wire::maps::CollectMap as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;

use crate::args::ImportCommandArgs;
use crate::commands::keys::kv::StoreSession;
use crate::commands::keys::v3::{Pages, key_range};
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::eprint_line;
use leases::LeaseMirror;
use source::SourceEtcd;

/// `\0`: the smallest key, and as `range_end`, no upper limit.
const ALL_KEYS: &[u8] = b"\0";

/// Operation and byte limits per transaction, within the store's default limits. A single large key may
/// exceed the byte limit. One of the 128 operations is left for a nested transaction.
const MAX_TXN_OPS: usize = 127;
const MAX_TXN_BYTES: usize = 1 << 20;

/// Delay before reopening a broken watch on the source etcd. The import fails after `MAX_WATCH_RETRIES`
/// retries without an event.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_WATCH_RETRIES: u32 = 30;

/// Changes to apply to the target store: each key's new value, or `None` to delete it.
type KeyChanges = BTreeMap<Bytes, Option<KeyValue>>;
pub(super) type KeyChange = (Bytes, Option<KeyValue>);

pub(crate) async fn import(session: &StoreSession, args: ImportCommandArgs) -> Outcome {
    let source = SourceEtcd::new(&args)?;
    let target = session.with_keep_alive().client().clone();
    let leases = LeaseMirror::new(source.clone(), target.clone());
    let mut mirror = EtcdMirror {
        source,
        target,
        leases: leases.clone(),
        revision: 0,
    };
    let ended = tokio::select! {
        ended = mirror.run(args.follow) => ended,
        error = leases.keep_alive() => Err(error),
    };
    ended.map(|()| 0).map_err(|error| Failure::new(FAILED, error))
}

struct EtcdMirror {
    source: SourceEtcd,
    target: EtcdClient,
    leases: LeaseMirror,
    /// The revision of the source etcd up to which changes have been copied. During the initial copy, the
    /// revision being read.
    revision: i64,
}

impl EtcdMirror {
    async fn run(&mut self, follow: bool) -> anyhow::Result<()> {
        self.preflight_check().await?;
        let keys = self
            .copy_all_keys()
            .await
            .context("some keys may have been copied; the import can be repeated")?;
        let keys = super::pluralize(keys, "key");
        self.leases.copy_all().await?;
        if !follow {
            eprint_line(&format!("berth: copied {keys} at etcd's revision {}", self.revision));
            return Ok(());
        }
        let mut stop = ShutdownSignals::new()?;
        eprint_line(&format!(
            "berth: copied {keys} at etcd's revision {}, following its changes; stop its writers, then press Ctrl-C",
            self.revision
        ));
        let followed = self.follow(&mut stop).await;
        followed.with_context(|| format!("changes after etcd's revision {} may be missing", self.revision))?;
        self.leases.copy_all().await?;
        eprint_line(&format!(
            "berth: copied all changes up to etcd's revision {}",
            self.revision
        ));
        Ok(())
    }

    /// Checks the source etcd and the target store before the import writes anything.
    async fn preflight_check(&mut self) -> anyhow::Result<()> {
        let source_has_auth = self.source.client.log_in().await.context("cannot log in to etcd")?;
        let source_header = self.source.fetch_response_header().await?;
        let own: Result<RangeResponse, _> = self.target.v3("kv/range", &probe_request()).await;
        let own = own
            .context("cannot reach the store's v3 API")?
            .header
            .unwrap_or_default();
        ensure!(
            own.cluster_id != source_header.cluster_id,
            "both addresses lead to the same cluster"
        );
        ensure!(
            !source_has_auth || self.target.auth_enabled().await?,
            "authentication is enabled in etcd but not in this store, so anyone could read the keys here: run `berth auth \
             enable` first, or restore a snapshot, which has the users too"
        );
        self.revision = source_header.revision;
        Ok(())
    }

    /// Copies all keys at a single revision and returns their count.
    async fn copy_all_keys(&self) -> anyhow::Result<u64> {
        let bar = super::progress_spinner("keys");
        let mut pages = Pages::new(RangeRequest {
            revision: self.revision,
            ..key_range(b"", true)
        });
        let source = &self.source.client;
        while let Some(page) = pages.next(source).await.context("cannot read the keys of etcd")? {
            bar.inc(page.len() as u64);
            let changes = page.into_iter().map(|kv| (kv.key.clone(), Some(kv)));
            self.write_changes(changes.collect_map()).await?;
        }
        bar.finish_and_clear();
        Ok(bar.position())
    }

    /// Copies changes from the source etcd until a shutdown signal arrives, then finishes copying those made
    /// before the signal.
    async fn follow(&mut self, stop: &mut ShutdownSignals) -> anyhow::Result<()> {
        let (mut last, mut failures) = (i64::MAX, 0);
        let mut watch = None;
        while self.revision < last {
            let received = tokio::select! {
                received = self.source.next_watch_response(&mut watch, self.revision + 1) => received,
                () = stop.recv() => {
                    ensure!(last == i64::MAX, "interrupted");
                    last = self.source.fetch_response_header().await?.revision;
                    continue;
                }
            };
            match received {
                Ok(response) => {
                    if !response.events.is_empty() {
                        failures = 0;
                    }
                    self.apply_watch_response(response).await?;
                }
                Err(error) if error.may_pass() && failures < MAX_WATCH_RETRIES => {
                    failures += 1;
                    sleep(WATCH_RETRY_DELAY).await;
                }
                Err(error) => return Err(error).context("cannot watch etcd"),
            }
        }
        Ok(())
    }

    async fn apply_watch_response(&mut self, response: WatchResponse) -> anyhow::Result<()> {
        if response.compact_revision > 0 {
            bail!("etcd has compacted them");
        }
        ensure!(
            !response.canceled,
            "etcd cancelled the watch: {}",
            response.cancel_reason
        );
        let mut changes = KeyChanges::new();
        let mut revision = self.revision;
        for event in response.events {
            let is_put = event.kind == EventType::Put as i32;
            let kv = event.kv.unwrap_or_default();
            revision = kv.mod_revision;
            changes.insert(kv.key.clone(), is_put.then_some(kv));
        }
        self.write_changes(changes).await?;
        if !response.fragment {
            self.revision = revision;
        }
        Ok(())
    }

    async fn write_changes(&self, changes: KeyChanges) -> anyhow::Result<()> {
        let lease_ids = changes.values().flatten().map(|kv| kv.lease);
        let expired = self.leases.copy(lease_ids).await?;
        // Treat a key whose lease has expired as deleted, since the source etcd has already removed it.
        let unless_expired = |(key, kv): KeyChange| (key, kv.filter(|kv| !expired.contains(&kv.lease)));
        for batch in split_into_batches(changes.into_iter().map(unless_expired)) {
            self.commit_batch(&batch).await?;
        }
        Ok(())
    }

    async fn commit_batch(&self, batch: &[KeyChange]) -> anyhow::Result<()> {
        let Some(first) = batch.first().map(|(key, _)| key.escape_ascii().to_string()) else {
            return Ok(());
        };
        let request = TxnRequest {
            success: batch
                .iter()
                .cloned()
                .map(|(key, kv)| put_or_delete_op(key, kv))
                .collect(),
            ..Default::default()
        };
        let written = self.target.v3::<Done>("kv/txn", &request).await;
        if batch.len() > 1 && written.as_ref().is_err_and(exceeds_request_limits) {
            let (head, tail) = batch.split_at(batch.len() / 2);
            Box::pin(self.commit_batch(head)).await?;
            return Box::pin(self.commit_batch(tail)).await;
        }
        written
            .map(drop)
            .with_context(|| format!("cannot write the keys from \"{first}\" on"))
    }
}

/// Whether the store has a lower `--max-txn-ops` or `--max-request-bytes` than a transaction needs.
pub(super) fn exceeds_request_limits(error: &V3Error) -> bool {
    let texts = ["too many operations", "too large", "larger than max"];
    matches!(error, V3Error::Status { message, .. } if texts.iter().any(|text| message.contains(text)))
}

/// Groups changes so that each group fits in one transaction.
pub(super) fn split_into_batches(changes: impl Iterator<Item = KeyChange>) -> Vec<Vec<KeyChange>> {
    let (mut batches, mut bytes) = (Vec::<Vec<KeyChange>>::new(), 0);
    for (key, kv) in changes {
        // A conditional write contains its key twice.
        let size = 2 * key.len() + kv.as_ref().map_or(0, |kv| kv.value.len());
        bytes += size;
        match batches.last_mut() {
            Some(batch) if batch.len() < MAX_TXN_OPS && bytes <= MAX_TXN_BYTES => batch.push((key, kv)),
            Some(_) | None => {
                batches.push(vec![(key, kv)]);
                bytes = size;
            }
        }
    }
    batches
}

pub(super) fn put_or_delete_op(key: Bytes, kv: Option<KeyValue>) -> RequestOp {
    match kv {
        Some(KeyValue { value, lease, .. }) => RequestOp::from(PutRequest {
            key,
            value,
            lease,
            ..PutRequest::default()
        }),
        None => RequestOp::from(DeleteRangeRequest {
            key,
            ..DeleteRangeRequest::default()
        }),
    }
}

/// A cheap range request, sent only for the cluster ID and revision in its response header.
fn probe_request() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(ALL_KEYS),
        count_only: true,
        ..Default::default()
    }
}

/// Listens for SIGINT and SIGTERM.
struct ShutdownSignals([Signal; 2]);

impl ShutdownSignals {
    fn new() -> std::io::Result<Self> {
        Ok(Self([
            signal(SignalKind::interrupt())?,
            signal(SignalKind::terminate())?,
        ]))
    }

    async fn recv(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}
