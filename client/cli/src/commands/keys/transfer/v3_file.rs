//! `berth export --v3` and `berth import --v3`: a header, one JSON line per key, and a trailer with their
//! number. An import validates the whole file in memory before it writes, so a truncated one changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;
use std::time::Instant;

use berth_etcd3::kv::{CompareResult, KeyValue, RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use berth_etcd3::lease::{LeaseGrantRequest, LeaseId, LeaseResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse};
use berth_etcd3::{Bytes, Done};
use berth_sdk::{SdkError, V3Error};
use indicatif::ProgressBar;
use serde::Deserialize;

use super::etcd3::{KeyChange, exceeds_request_limits, put_or_delete_op, split_into_batches};
use super::export_output::ExportOutput;
use super::{
    describe_json_error, next_line, open_input, pluralize, progress_spinner, random_id, report_incomplete_import,
};
use crate::args::{ExportArgs, ImportCommandArgs};
use crate::commands::keys::kv::StoreSession;
use crate::commands::keys::v3::format::{JsonKey, parse_key};
use crate::commands::keys::v3::{Pages, V3Client, compare_revision, failure, key_range};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::print_diagnostic;

/// Maximum size of an imported file, which is held in memory: etcd's largest recommended quota.
const MAX_IMPORT_BYTES: u64 = 8 << 30;

/// The gRPC codes with which the store rejects a write before applying it: invalid argument, not found (a
/// lease), permission denied, resource exhausted (the quota) and unauthenticated.
const REJECTION_CODES: [i64; 5] = [3, 5, 7, 8, 16];

#[derive(Deserialize)]
struct Header {
    keyspace: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Trailer {
    count: usize,
}

/// Whether this is the first line of a v3 export.
pub(super) fn is_header(line: &str) -> bool {
    berth_wire::json::from_str(line).is_ok_and(|header: Header| header.keyspace == "v3")
}

/// Exports the keys under the given prefixes, all as of one revision.
pub(crate) async fn export(session: &StoreSession, args: &ExportArgs) -> Outcome {
    let client = V3Client::for_session(session);
    let prefixes = args.keys.iter().map(|key| parse_key(key, args.keyspace));
    let mut prefixes = prefixes.collect::<Result<Vec<_>, _>>()?;
    prefixes.sort();
    prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));

    // Check that every prefix is readable before anything is written.
    let is_prefix = true;
    let mut revision = 0;
    for prefix in &prefixes {
        let probe = RangeRequest {
            count_only: true,
            ..key_range(prefix, is_prefix)
        };
        let response = client.range(&probe).await.map_err(failure)?;
        revision = response.header.unwrap_or_default().revision;
    }

    let mut output = ExportOutput::open(args.file.as_deref(), 0o600)?;
    output.write_line(&format!(r#"{{"keyspace":"v3","revision":{revision}}}"#))?;

    let bar = progress_spinner("keys");
    let mut ttl_by_lease = BTreeMap::new();
    for prefix in &prefixes {
        let mut pages = Pages::new(RangeRequest {
            revision,
            ..key_range(prefix, is_prefix)
        });
        while let Some(page) = pages.next(&client).await.map_err(failure)? {
            fetch_ttls(&client, &page, &mut ttl_by_lease).await?;
            for kv in &page {
                let line = JsonKey::new(kv, ttl_by_lease.get(&kv.lease).copied());
                output.write_line(&serde_json::to_string(&line)?)?;
            }
            bar.inc(page.len() as u64);
        }
    }

    output.write_line(&format!(r#"{{"count":{}}}"#, bar.position()))?;
    output.finish()?;
    bar.finish_and_clear();
    Ok(0)
}

/// Adds the granted TTLs of the keys' leases. One that has expired meanwhile gets a second, as v2 keys do.
async fn fetch_ttls(client: &V3Client, keys: &[KeyValue], ttls: &mut BTreeMap<i64, i64>) -> Result<(), Failure> {
    let ids = keys.iter().map(|kv| kv.lease);
    let ids: BTreeSet<i64> = ids.filter(|id| *id != 0 && !ttls.contains_key(id)).collect();
    let requests = ids.into_iter().map(|id| LeaseTimeToLiveRequest { id, keys: false });
    let leases: Vec<LeaseTimeToLiveResponse> = client.call_each("lease/timetolive", requests).await?;
    ttls.extend(leases.iter().map(|lease| (lease.id, lease.granted_ttl.max(1))));
    Ok(())
}

#[derive(Default)]
struct ParsedExport {
    keys: BTreeMap<Bytes, KeyValue>,
    /// The TTL of each lease in seconds, by its ID.
    ttls: BTreeMap<i64, i64>,
    has_header: bool,
    has_trailer: bool,
}

impl ParsedExport {
    fn read(mut input: impl BufRead, prefix: &str) -> Result<Self, String> {
        let mut export = Self::default();
        let mut number = 0_u64;
        let mut bytes = 0;
        while let Some(line) = next_line(&mut input).map_err(|error| error.to_string())? {
            number += 1;
            let line = line.map_err(|reason| format!("line {number}: {reason}"))?;
            bytes += line.len() as u64;
            if bytes > MAX_IMPORT_BYTES {
                return Err(format!("the file is larger than {} GiB", MAX_IMPORT_BYTES >> 30));
            }
            if !line.trim().is_empty() {
                export
                    .add_line(&line, prefix)
                    .map_err(|reason| format!("line {number}: {reason}"))?;
            }
        }
        if !export.has_header {
            return Err("the file is empty or truncated".to_owned());
        }
        if !export.has_trailer {
            return Err("the file is truncated: its last line, {\"count\":N}, is missing".to_owned());
        }
        Ok(export)
    }

    fn add_line(&mut self, line: &str, prefix: &str) -> Result<(), String> {
        if self.has_trailer {
            return Err("text follows the end of the export".to_owned());
        }
        if !self.has_header {
            self.has_header = true;
            let error = "not the header of `berth export --v3`; a v2 export needs --keys without --v3";
            return is_header(line).then_some(()).ok_or(error.to_owned());
        }
        let error = match berth_wire::json::from_str(line) {
            Ok(key) => return Ok(self.add_key(key, prefix)?),
            Err(error) => error,
        };
        let count = match berth_wire::json::from_str(line) {
            Ok(Trailer { count }) => count,
            Err(other) if error.is_eof() || other.is_eof() => return Err("the line is truncated".to_owned()),
            Err(_) => return Err(describe_json_error(&error)),
        };
        if count != self.keys.len() {
            return Err(format!("expected {count} different keys, found {}", self.keys.len()));
        }
        self.has_trailer = true;
        Ok(())
    }

    fn add_key(&mut self, line: JsonKey, prefix: &str) -> Result<(), &'static str> {
        let key = [prefix.as_bytes(), &line.key.decode()?].concat();
        if key.is_empty() {
            return Err("the key is empty");
        }
        let mut kv = KeyValue {
            value: line.value.decode()?.into(),
            ..KeyValue::default()
        };
        match (line.lease.map(|id| u64::from_str_radix(&id, 16)), line.ttl) {
            (None, None) => {}
            (Some(Ok(id @ 1..)), Some(ttl @ 1..)) => {
                kv.lease = id.cast_signed();
                if *self.ttls.entry(kv.lease).or_insert(ttl) != ttl {
                    return Err("an earlier line has another ttl for this lease");
                }
            }
            _ => return Err("a key that expires needs a hexadecimal lease and a positive ttl"),
        }
        self.keys.insert(key.into(), kv);
        Ok(())
    }
}

#[derive(Default)]
struct KeyCounts {
    written: usize,
    skipped: usize,
    /// Sent to the store, which has not confirmed them.
    unconfirmed: usize,
}

/// Imports a v3 export and prints how many keys were written, even after a failure or a timeout.
pub(crate) async fn import(session: &StoreSession, args: ImportCommandArgs) -> Outcome {
    let path = &args.image.archive;
    let mut export = ParsedExport::read(open_input(path)?, args.prefix.as_deref().unwrap_or(""))
        .map_err(|reason| Failure::usage(format!("{}: {reason}; nothing was imported", path.display())))?;

    let client = V3Client::for_session(session);
    let bar = progress_spinner("keys");
    let total = export.keys.len();
    let mut counts = KeyCounts::default();
    let write_all = async {
        if args.skip_existing {
            drop_unneeded_leases(&client, &mut export).await?;
            counts.skipped = total - export.keys.len();
        }

        let (shared, replaced) = replace_foreign_leases(&client, &mut export).await?;
        for (count, what) in [
            (shared, "the same TTL: shared with the imported keys"),
            (replaced, "another TTL: the imported keys get new leases"),
        ] {
            if count > 0 {
                let leases = pluralize(count as u64, "lease");
                bar.suspend(|| print_diagnostic(format!("the store already has {leases} with {what}")));
            }
        }

        write_keys(&client, export, args.skip_existing, &mut counts, &bar).await?;
        Ok(0)
    };
    let outcome = session.within_total_timeout(write_all).await;

    bar.finish_and_clear();
    let KeyCounts { written, skipped, .. } = counts;
    let total = pluralize(total as u64, "v3 key");
    print_diagnostic(format!("{written} of {total} written, {skipped} left alone"));
    if outcome.is_err() {
        report_incomplete_import(counts.unconfirmed);
    }
    outcome
}

/// Writes the keys in batches, each after its leases. Fails if a lease that spans batches may have expired in between.
async fn write_keys(
    client: &V3Client,
    export: ParsedExport,
    skip_existing: bool,
    counts: &mut KeyCounts,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    // The keys of a lease are written together, so that it is renewed until it has them all.
    let mut keys = Vec::from_iter(export.keys);
    keys.sort_by_key(|(_, kv)| kv.lease);

    // The last lease of the previous batch, whose keys may continue in this one. 0 means no lease.
    let mut previous_lease = 0;
    let mut previous_renewed_at = Instant::now();
    for batch in split_into_batches(keys.into_iter().map(|(key, kv)| (key, Some(kv)))) {
        let ids: BTreeSet<i64> = batch.iter().flat_map(|(_, kv)| kv).map(|kv| kv.lease).collect();
        let renewed_at = Instant::now();
        grant_leases(client, &ids, &export.ttls, previous_lease).await?;
        write_batch(client, &batch, skip_existing, counts).await?;

        // Another import may have granted the lease again, without the earlier keys.
        if ids.contains(&previous_lease)
            && let Some(ttl) = export.ttls.get(&previous_lease)
            && previous_renewed_at.elapsed().as_secs() >= ttl.unsigned_abs()
        {
            return Err(Failure::usage(format!(
                "lease {previous_lease:016x} may have expired with some of its keys"
            )));
        }

        bar.inc(batch.len() as u64);
        previous_lease = ids.last().copied().unwrap_or(0);
        previous_renewed_at = renewed_at;
    }
    Ok(())
}

/// Leaves out each lease whose keys all exist, and those keys. Revoking it afterwards instead could delete the
/// keys of a concurrent import.
async fn drop_unneeded_leases(client: &V3Client, export: &mut ParsedExport) -> Result<(), Failure> {
    let leased = export.keys.iter().filter(|(_, kv)| kv.lease != 0);
    let requests = leased.map(|(key, _)| RangeRequest {
        keys_only: true,
        ..key_range(key, false)
    });
    let found: Vec<RangeResponse> = client.call_each("kv/range", requests).await?;
    let existing: BTreeSet<Bytes> = found.into_iter().flat_map(|range| range.kvs).map(|kv| kv.key).collect();
    let missing = export.keys.iter().filter(|(key, _)| !existing.contains(*key));
    let needed: BTreeSet<i64> = missing.map(|(_, kv)| kv.lease).collect();
    export.keys.retain(|_, kv| needed.contains(&kv.lease));
    export.ttls.retain(|id, _| needed.contains(id));
    Ok(())
}

/// Gives a new ID to each lease that the store has with another TTL. Returns how many existing leases are
/// shared, and how many were replaced.
async fn replace_foreign_leases(client: &V3Client, export: &mut ParsedExport) -> Result<(usize, usize), Failure> {
    let requests = export.ttls.keys().map(|&id| LeaseTimeToLiveRequest { id, keys: false });
    let mut existing: Vec<LeaseTimeToLiveResponse> = client.call_each("lease/timetolive", requests).await?;
    existing.retain(|lease| lease.granted_ttl > 0);
    let mut new_ids = BTreeMap::new();
    for lease in &existing {
        if let Some(&ttl) = export.ttls.get(&lease.id).filter(|ttl| **ttl != lease.granted_ttl) {
            export
                .ttls
                .insert(*new_ids.entry(lease.id).or_insert_with(random_id), ttl);
        }
    }
    for kv in export.keys.values_mut() {
        kv.lease = *new_ids.get(&kv.lease).unwrap_or(&kv.lease);
    }
    Ok((existing.len() - new_ids.len(), new_ids.len()))
}

/// Renews or grants a batch's leases, so that even a short one outlasts the write. `previous`, the last of the
/// batch before, is not granted again, since it would lack its earlier keys.
async fn grant_leases(
    client: &V3Client,
    ids: &BTreeSet<i64>,
    ttls: &BTreeMap<i64, i64>,
    previous: i64,
) -> Result<(), Failure> {
    // A concurrent import can win the grant of each lease once.
    for _ in 0..=ids.len() {
        let renewals = ids.iter().filter(|id| **id != 0).map(|&id| LeaseId { id });
        let renewed: Vec<LeaseResponse> = client.call_each("lease/keepalive", renewals).await?;
        let missing = renewed.iter().filter(|lease| lease.ttl <= 0 && lease.id != previous);
        let grants =
            missing.filter_map(|lease| ttls.get(&lease.id).map(|&ttl| LeaseGrantRequest { ttl, id: lease.id }));
        match client.call_each::<Done>("lease/grant", grants).await {
            Err(Failure { error: Some(error), .. }) if format!("{error:#}").contains("lease already exists") => {}
            result => return result.map(drop),
        }
    }
    Err(Failure::usage(
        "the store neither renews nor grants the leases".to_owned(),
    ))
}

fn had_no_effect(error: &V3Error) -> bool {
    match error {
        V3Error::Status { code, .. } => REJECTION_CODES.contains(code),
        V3Error::Call(error) => matches!(error, SdkError::NoEndpoint(_)),
    }
}

/// Writes a batch in one transaction, or in halves if it is too large for the store.
///
/// Keeps `counts` correct even if it fails or is cancelled.
async fn write_batch(
    client: &V3Client,
    batch: &[KeyChange],
    skip_existing: bool,
    counts: &mut KeyCounts,
) -> Result<(), Failure> {
    let operation = |(key, kv): KeyChange| {
        if !skip_existing {
            return put_or_delete_op(key, kv);
        }
        // A nested transaction writes the key only if it does not exist.
        let compare = vec![compare_revision(&key, CompareResult::Equal, 0)];
        TxnRequest {
            compare,
            ..TxnRequest::with_single_operation(put_or_delete_op(key, kv))
        }
        .into()
    };
    let request = TxnRequest {
        success: batch.iter().cloned().map(operation).collect(),
        ..TxnRequest::default()
    };

    counts.unconfirmed = batch.len();
    let response: TxnResponse = match client.call("kv/txn", &request).await {
        Err(error) if batch.len() > 1 && exceeds_request_limits(&error) => {
            let (first, second) = batch.split_at(batch.len() / 2);
            Box::pin(write_batch(client, first, skip_existing, counts)).await?;
            return Box::pin(write_batch(client, second, skip_existing, counts)).await;
        }
        Err(error) if had_no_effect(&error) => {
            counts.unconfirmed = 0;
            return Err(failure(error));
        }
        response => response.map_err(failure)?,
    };

    let nested = response
        .responses
        .into_iter()
        .filter_map(|response| response.response_txn);
    let skipped = nested.filter(|txn| !txn.succeeded).count();
    counts.skipped += skipped;
    counts.written += std::mem::take(&mut counts.unconfirmed) - skipped;
    Ok(())
}
