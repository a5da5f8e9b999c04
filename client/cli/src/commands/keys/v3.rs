//! `get`, `set`, `ls` and `rm` with `--v3`.

mod client;
pub(super) mod format;
pub(super) mod watch;

use std::fmt;
use std::io::{self, Read as _};

use anyhow::anyhow;
use berth_etcd3::kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RequestOp,
    ResponseOp, TxnRequest, TxnResponse, prefix_end,
};
use berth_etcd3::lease::{LeaseGrantRequest, LeaseId, LeaseResponse};
use berth_etcd3::{Bytes, Done};
use berth_sdk::V3Error;

use super::kv::StoreSession;
use crate::args::{GetArgs, LsArgs, RmArgs, SetArgs};
use crate::plumbing::exit::{Failure, Outcome, STORE_ERROR, store_failure};
use crate::plumbing::terminal::{print, print_line};
pub(super) use client::{Pages, V3Client};
use format::{display_key, parse_key, print_deleted, print_key};

/// Maximum size of a value on standard input; no store accepts a larger one, so it is rejected unsent.
const MAX_VALUE_BYTES: u64 = 16 << 20;

/// The v3 keyspace does not have this key.
#[derive(Debug)]
pub(super) struct KeyNotFound(Bytes);

impl fmt::Display for KeyNotFound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "v3 key {}: not found", display_key(&self.0, false))
    }
}

impl std::error::Error for KeyNotFound {}

fn not_found(key: &Bytes) -> Failure {
    Failure::new(STORE_ERROR, KeyNotFound(key.clone()))
}

/// Maps an error to the exit code that the v2 commands use.
pub(super) fn failure(error: V3Error) -> Failure {
    match error {
        V3Error::Call(error) => store_failure(error),
        V3Error::Status { message, .. } if message.ends_with("user name is empty") => {
            Failure::new(STORE_ERROR, anyhow!("{message}: the store requires --username"))
        }
        V3Error::Status { message, .. } if message.ends_with("permission denied") => Failure::new(
            STORE_ERROR,
            anyhow!(
                "{message}: a user who may access only a prefix must name it in full, such as /app/. On a host, \
                 projects' keys need sudo"
            ),
        ),
        V3Error::Status { .. } => Failure::new(STORE_ERROR, error),
    }
}

/// A request for one key, or for all keys that begin with it.
pub(super) fn key_range(key: &[u8], is_prefix: bool) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(if is_prefix && key.is_empty() { b"\0" } else { key }),
        range_end: if is_prefix { prefix_end(key) } else { Bytes::new() },
        ..RangeRequest::default()
    }
}

/// The equivalent of a v2 directory: `/app` and `/app/…`, but not `/apple`.
pub(super) fn subtree_ranges(key: &[u8]) -> Vec<RangeRequest> {
    if key.ends_with(b"/") {
        return vec![key_range(key, true)];
    }
    vec![key_range(&[key, b"/"].concat(), true), key_range(key, false)]
}

/// Compares the revision of a key's last change, which is 0 if the key does not exist.
pub(super) fn compare_revision(key: &Bytes, result: CompareResult, revision: u64) -> Compare {
    Compare {
        key: key.clone(),
        result: result as i32,
        target: CompareTarget::Mod as i32,
        mod_revision: Some(i64::try_from(revision).unwrap_or(i64::MAX)),
        ..Compare::default()
    }
}

fn conditions(key: &Bytes, value: Option<String>, revision: Option<u64>) -> Result<Vec<Compare>, Failure> {
    let value = value.map(|value| Compare {
        key: key.clone(),
        target: CompareTarget::Value as i32,
        value: Some(value.into()),
        ..Compare::default()
    });
    // It would mean no condition in v2, and a missing key in etcd 3.
    if revision == Some(0) {
        return Err(Failure::usage(
            "a revision must be at least 1; `set --create` requires a new key".to_owned(),
        ));
    }
    let revision = revision.map(|revision| compare_revision(key, CompareResult::Equal, revision));
    Ok(value.into_iter().chain(revision).collect())
}

/// Runs `success` atomically if all conditions on `key` hold.
async fn write_if(
    client: &V3Client,
    key: &Bytes,
    compare: Vec<Compare>,
    success: Vec<RequestOp>,
) -> Result<Vec<ResponseOp>, Failure> {
    // An unconditional write must not need the permission to read.
    let read = (!compare.is_empty()).then(|| key_range(key, false).into());
    let request = TxnRequest {
        compare,
        success,
        failure: read.into_iter().collect(),
    };
    let response: TxnResponse = client.call("kv/txn", &request).await.map_err(failure)?;
    if response.succeeded {
        return Ok(response.responses);
    }
    let revision = key_read_last(response.responses)
        .ok_or_else(|| not_found(key))?
        .mod_revision;
    let key = display_key(key, false);
    let error = anyhow!("v3 key {key}: compare failed: the key exists and was modified at revision {revision}");
    Err(Failure::new(STORE_ERROR, error))
}

fn key_read_last(mut responses: Vec<ResponseOp>) -> Option<KeyValue> {
    responses.pop()?.response_range?.kvs.pop()
}

pub(super) async fn get(session: &StoreSession, args: GetArgs) -> Outcome {
    let key = parse_key(&args.key, args.keyspace)?;
    let request = RangeRequest {
        serializable: !args.quorum,
        ..key_range(&key, false)
    };
    let response = V3Client::for_session(session).range(&request).await.map_err(failure)?;
    print_key(session, response.kvs.first().ok_or_else(|| not_found(&key))?, None)?;
    Ok(0)
}

pub(super) async fn ls(session: &StoreSession, args: LsArgs) -> Outcome {
    let client = V3Client::for_session(session);
    let mut pages = Pages::new(RangeRequest {
        serializable: !args.quorum,
        keys_only: session.is_simple_format(),
        ..key_range(&parse_key(&args.key, args.keyspace)?, true)
    });
    while let Some(page) = pages.next(&client).await.map_err(failure)? {
        if session.is_simple_format() {
            let lines = page.iter().map(|kv| display_key(&kv.key, args.keyspace.hex) + "\n");
            print(&lines.collect::<String>())?;
        } else {
            page.iter().try_for_each(|kv| print_key(session, kv, None))?;
        }
    }
    Ok(0)
}

pub(super) async fn set(session: &StoreSession, mut args: SetArgs) -> Outcome {
    let value = args.value.take().map_or_else(read_value, |value| Ok(value.into()))?;
    session.within_total_timeout(put(session, args, value)).await
}

fn read_value() -> Result<Bytes, Failure> {
    let mut value = Vec::new();
    match io::stdin().lock().take(MAX_VALUE_BYTES + 1).read_to_end(&mut value)? as u64 {
        0 => Err(Failure::usage("value required".to_owned())),
        1..=MAX_VALUE_BYTES => Ok(value.into()),
        _ => Err(Failure::usage(format!(
            "the value is larger than {} MiB",
            MAX_VALUE_BYTES >> 20
        ))),
    }
}

/// Writes a key if the flags' conditions hold, and prints it. With `--ttl`, the key gets a new lease.
async fn put(session: &StoreSession, args: SetArgs, value: Bytes) -> Outcome {
    let client = V3Client::for_session(session);
    let key = parse_key(&args.key, args.keyspace)?;
    let mut compare = conditions(&key, args.swap_with_value, args.swap_with_index)?;
    // A key that does not exist has revision 0.
    if args.create {
        compare.push(compare_revision(&key, CompareResult::Equal, 0));
    }
    if args.update {
        compare.push(compare_revision(&key, CompareResult::Greater, 0));
    }

    // In the v3 API, lease 0 means none.
    let lease = match args.ttl {
        None => 0,
        Some(0) => return Err(Failure::usage("--ttl must be at least 1 with --v3".to_owned())),
        Some(ttl) => grant_lease(&client, ttl).await?,
    };

    let put = PutRequest {
        key: key.clone(),
        value: value.clone(),
        lease,
        ..PutRequest::default()
    };
    let mut operations = vec![put.into()];
    // The other formats print the key's revisions, so read it back in the same transaction.
    if !session.is_simple_format() {
        operations.push(key_range(&key, false).into());
    }
    let written = write_if(&client, &key, compare, operations).await;

    // After a transient error the key may have been written, and revoking its lease would delete it.
    if lease != 0 && written.as_ref().is_err_and(is_rejection) {
        // Ignore errors: the unused lease expires anyway.
        drop(client.call::<Done>("lease/revoke", &LeaseId { id: lease }).await);
    }

    let kv = key_read_last(written?).unwrap_or(KeyValue {
        value,
        ..KeyValue::default()
    });
    print_key(session, &kv, None)?;
    Ok(0)
}

/// Creates a lease of `ttl` seconds and returns the ID that the store has chosen.
async fn grant_lease(client: &V3Client, ttl: u64) -> Result<i64, Failure> {
    let request = LeaseGrantRequest {
        ttl: i64::try_from(ttl).unwrap_or(i64::MAX),
        id: 0,
    };
    let granted: LeaseResponse = client.call("lease/grant", &request).await.map_err(failure)?;
    Ok(granted.id)
}

/// Whether the store has rejected a write, as opposed to a transient error, whose outcome is unknown.
fn is_rejection(failure: &Failure) -> bool {
    let Some(error) = &failure.error else { return false };
    failure.code == STORE_ERROR && !error.downcast_ref().is_some_and(V3Error::may_pass)
}

/// Deletes a key and prints its old value, or with `--recursive` a subtree and prints the number of its keys.
pub(super) async fn remove(session: &StoreSession, name: &str, args: &RmArgs) -> Outcome {
    let key = parse_key(name, args.keyspace)?;
    if key.is_empty() {
        return Err(Failure::usage("the key is empty".to_owned()));
    }
    let compare = conditions(&key, args.with_value.clone(), args.with_index)?;
    if args.recursive && !compare.is_empty() {
        return Err(Failure::usage(
            "--with-value and --with-index cannot be used with --v3 --recursive".to_owned(),
        ));
    }

    let ranges = if args.recursive {
        subtree_ranges(&key)
    } else {
        vec![key_range(&key, false)]
    };
    let deletes = ranges.into_iter().map(|RangeRequest { key, range_end, .. }| {
        RequestOp::from(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: !args.recursive,
        })
    });
    let responses = write_if(&V3Client::for_session(session), &key, compare, deletes.collect()).await?;

    let mut deleted = 0;
    for response in responses
        .into_iter()
        .filter_map(|response| response.response_delete_range)
    {
        deleted += response.deleted;
        response.prev_kvs.iter().try_for_each(|kv| print_deleted(session, kv))?;
    }

    if deleted == 0 {
        return Err(not_found(&key));
    }
    if args.recursive && session.is_json() {
        print_line(&format!("{{\"deleted\":{deleted}}}"))?;
    } else if args.recursive {
        print_line(&deleted.to_string())?;
    }
    Ok(0)
}
