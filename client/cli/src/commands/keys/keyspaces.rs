//! Runs a key command on the v2 or the v3 keyspace, and prints a hint if the other one has the requested keys.

use std::time::Duration;

use berth_etcd3::kv::RangeRequest;
use berth_sdk::{GetOptions, SdkError, V3Error};
use berth_services::error_codes::KEY_NOT_FOUND;
use berth_wire::message;
use berth_wire::message::Remedy;
use tokio::time::timeout;

use super::kv::{self, StoreSession};
use super::transfer;
use super::v3::{self, KeyNotFound, V3Client};
use crate::args::{ExportArgs, GetArgs, KeyspaceFlags, LsArgs, RmArgs, SetArgs, WatchArgs};
use crate::plumbing::exit::{Failure, Outcome, STORE_UNREACHABLE};
use crate::plumbing::terminal::print_diagnostic;

/// How long a hint may delay a command other than `export`. After that it is omitted.
const HINT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) async fn get(session: &StoreSession, args: GetArgs) -> Outcome {
    let other = OtherKeyspace::new(session, args.keyspace, &args.key, false);
    let outcome = if args.keyspace.v3 {
        session.within_total_timeout(v3::get(session, args)).await
    } else {
        kv::get(session, args).await
    };
    other.hint_if_not_found(outcome).await
}

pub(crate) async fn set(session: &StoreSession, args: SetArgs) -> Outcome {
    let other = OtherKeyspace::new(session, args.keyspace, &args.key, false);
    let outcome = if args.keyspace.v3 {
        v3::set(session, args).await
    } else {
        kv::set(session, args).await
    };
    other.hint_if_not_found(outcome).await
}

pub(crate) async fn ls(session: &StoreSession, args: LsArgs) -> Outcome {
    let other = OtherKeyspace::new(session, args.keyspace, &args.key, true);
    let outcome = if args.keyspace.v3 {
        session.within_total_timeout(v3::ls(session, args)).await
    } else {
        kv::ls(session, args).await
    };
    if outcome.is_ok() {
        other.hint().await;
    }
    other.hint_if_not_found(outcome).await
}

pub(crate) async fn remove(session: &StoreSession, mut args: RmArgs) -> Outcome {
    for name in std::mem::take(&mut args.names) {
        let other = OtherKeyspace::new(session, args.keyspace, &name, args.recursive);
        let outcome = if args.keyspace.v3 {
            session.within_total_timeout(v3::remove(session, &name, &args)).await
        } else {
            args.names = vec![name];
            kv::remove(session, args.clone()).await
        };
        other.hint_if_not_found(outcome).await?;
    }
    Ok(0)
}

pub(crate) async fn watch(session: &StoreSession, args: WatchArgs) -> Outcome {
    let other = OtherKeyspace::new(session, args.keyspace, &args.key, args.recursive);
    // The hint must not delay the watch, which would miss changes.
    berth_futures::spawn(async move { other.hint().await });
    if args.keyspace.v3 {
        v3::watch::watch(session, args).await
    } else {
        kv::watch::watch(session, args).await
    }
}

/// Exports one keyspace, and warns if the other one has keys under the same prefixes.
pub(crate) async fn export(session: &StoreSession, args: ExportArgs) -> Outcome {
    let outcome = if args.keyspace.v3 {
        let export = transfer::v3_file::export(session, &args);
        session.within_total_timeout(export).await
    } else {
        transfer::export(session, args.clone()).await
    };
    if outcome.as_ref().is_err_and(|failure| failure.code == STORE_UNREACHABLE) {
        return outcome;
    }

    // Docker's `export` takes a container's name.
    if outcome.is_err()
        && !args.keyspace.v3
        && let Some(name) = args.keys.iter().find(|key| !key.starts_with('/'))
    {
        print_diagnostic(message!(
            "note: this exports keys. For the files of a container: {}",
            Remedy::new("berth container export").arg(name)
        ));
    }

    let (other_keyspace, with_or_without) = if args.keyspace.v3 {
        ("v2", "without")
    } else {
        ("v3", "with")
    };
    let recursive = true;
    for key in &args.keys {
        let left_out = match OtherKeyspace::new(session, args.keyspace, key, recursive)
            .has_keys()
            .await
        {
            Ok(true) => format!("the store's {other_keyspace} keys"),
            Err(error) if outcome.is_ok() => {
                format!("any {other_keyspace} keys (cannot check for them: {})", error.chain())
            }
            Ok(false) | Err(_) => continue,
        };
        print_diagnostic(message!(
            "this export leaves out {left_out}: export them {with_or_without} --v3, or save all keys: {}",
            Remedy::new("berth backup FILE")
        ));
        break;
    }
    outcome
}

/// A command's key in the keyspace that the command does not use.
struct OtherKeyspace {
    session: StoreSession,
    flags: KeyspaceFlags,
    key: String,
    recursive: bool,
}

impl OtherKeyspace {
    fn new(session: &StoreSession, flags: KeyspaceFlags, key: &str, recursive: bool) -> Self {
        let key = String::from_utf8_lossy(&v3::format::parse_key(key, flags).unwrap_or_default()).into_owned();
        Self {
            session: session.clone(),
            flags,
            key,
            recursive,
        }
    }

    async fn hint_if_not_found(&self, outcome: Outcome) -> Outcome {
        match outcome {
            Err(Failure {
                code,
                error: Some(error),
            }) if error.is::<KeyNotFound>() || error.downcast_ref().is_some_and(is_not_found) => {
                print_diagnostic(crate::commands::docker::hints::with_hint(&error));
                self.hint().await;
                Err(Failure { code, error: None })
            }
            outcome => outcome,
        }
    }

    async fn hint(&self) {
        if let Ok(Ok(true)) = timeout(HINT_TIMEOUT, self.has_keys()).await {
            let (name, verb) = if self.flags.v3 { ("v2", "omit") } else { ("v3", "add") };
            let what = if self.recursive {
                "keys that this command does not see"
            } else {
                "this key"
            };
            print_diagnostic(format!("the {name} keyspace has {what}: {verb} --v3"));
        }
    }

    async fn has_keys(&self) -> Result<bool, V3Error> {
        let found = if self.flags.v3 {
            self.has_v2_keys().await
        } else {
            self.has_v3_keys().await
        };
        match found {
            // A member with `--enable-v2=false` may still have v2 keys.
            Err(V3Error::Call(error)) if is_not_found(&error) && (!self.flags.v3 || error.store_code().is_some()) => {
                Ok(false)
            }
            Err(V3Error::Status { message, .. }) if message.ends_with("not capable") => Ok(false),
            found => found,
        }
    }

    async fn has_v2_keys(&self) -> Result<bool, V3Error> {
        let prefix = format!("/{}", self.key.trim_start_matches('/'));
        let get = |key| self.session.client().get(key, GetOptions::default());
        let node = match get(&prefix).await {
            // A v3 prefix may end in the middle of a name.
            Err(error) if self.recursive && is_not_found(&error) => get(prefix.trim_end_matches(|c| c != '/')).await?,
            response => response?,
        }
        .event
        .node;
        let has_children = node.nodes.iter().any(|child| child.key.starts_with(&prefix));
        Ok(if node.dir {
            self.recursive && has_children
        } else {
            node.key == prefix
        })
    }

    async fn has_v3_keys(&self) -> Result<bool, V3Error> {
        let client = V3Client::for_session(&self.session);
        let ranges = match (self.recursive, self.key.trim_matches('/')) {
            // The v2 root means everything, and v3 keys need not begin with a slash.
            (true, "") => vec![v3::key_range(b"", true)],
            (true, _) => v3::subtree_ranges(self.key.as_bytes()),
            (false, _) => vec![v3::key_range(self.key.as_bytes(), false)],
        };
        for range in ranges {
            let request = RangeRequest {
                count_only: true,
                serializable: true,
                ..range
            };
            if client.range(&request).await?.count > 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether the store lacks the v2 key, or the whole API.
fn is_not_found(error: &SdkError) -> bool {
    error.store_code() == Some(KEY_NOT_FOUND) || matches!(error, SdkError::Unexpected { status: 404, .. })
}
