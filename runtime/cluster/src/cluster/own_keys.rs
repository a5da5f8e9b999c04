//! The keys that a host's own store has when the host joins a cluster, and their copy to the cluster's store.

use std::collections::BTreeMap;
use std::path::Path;

use berth_etcd3::kv::{
    Compare, CompareTarget, KeyValue, PutRequest, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use berth_sdk::{EtcdClient, GetOptions, SetOptions, V3Error};
use berth_wire::cluster::JoinRequest;
use berth_wire::etcd::Node;
use tokio::task::JoinSet;

use crate::error::ClusterError;

/// How many keys an error message names.
const NAMED: usize = 5;
/// Keys of v3 in one response.
const PAGE: i64 = 32;
const CONCURRENT_WRITES: usize = 16;
/// etcd's error codes for a key whose place is taken: not a file, not a directory, and key exists.
const TAKEN: [u16; 3] = [102, 104, 105];
const COPYING: &str = "writing this host's keys to the cluster's store";

/// What users have written. Engines register their containers again, and the holder of a v3 lease writes its keys again.
#[derive(Debug, Default)]
pub(super) struct OwnKeys {
    v2: BTreeMap<String, Node>,
    /// Directories of v2 with a time to live, parents first. The others come with their keys.
    directories: Vec<Node>,
    v3: Vec<KeyValue>,
}

impl OwnKeys {
    /// False if the request leaves all keys behind.
    pub(super) fn are_read(request: &JoinRequest) -> bool {
        request.keep_keys || !request.drop_keys
    }

    /// The keys to copy. An error if there are some, and the request does not say what becomes of them.
    pub(super) async fn select(
        store: &EtcdClient,
        services: &str,
        request: &JoinRequest,
    ) -> Result<Self, ClusterError> {
        let mut keys = Self::default();
        if !Self::are_read(request) {
            return Ok(keys);
        }
        let options = GetOptions {
            recursive: true,
            quorum: true,
        };
        let root = store.get("/", options).await;
        let root = root
            .map_err(|error| ClusterError::internal("reading the keys of this host's own store", &error))?;
        collect(root.event.node, services, &mut keys);
        keys.directories.reverse();
        keys.v3 = unleased(store).await.map_err(|error| {
            ClusterError::bad_request(format!(
                "the v3 keys of this host's own store cannot be read ({}). Join with --drop-keys to leave all its keys behind: \
                 berth leave brings them back",
                error.chain()
            ))
        })?;
        let count = keys.v2.len() + keys.v3.len();
        if request.keep_keys || count == 0 {
            return Ok(keys);
        }
        let named: Vec<String> = keys
            .v2
            .keys()
            .cloned()
            .chain(keys.v3.iter().map(v3_name))
            .take(NAMED)
            .collect();
        Err(ClusterError::bad_request(format!(
            "the store of this host has {count} keys of its own ({}{}), and will be the cluster's. Join with --keep-keys to write \
             them there, where they are free, or with --drop-keys to leave them behind: berth leave brings them back",
            named.join(", "),
            if count > NAMED { ", …" } else { "" }
        )))
    }

    /// Writes those that the store does not have.
    pub(super) async fn copy_to(self, store: &EtcdClient) -> Result<(), ClusterError> {
        for directory in self.directories {
            copy_v2(store.clone(), directory).await?;
        }
        at_once(self.v2.into_values().map(|node| copy_v2(store.clone(), node))).await?;
        at_once(self.v3.into_iter().map(|pair| copy_v3(store.clone(), pair))).await
    }
}

/// Runs several writes at a time, so that they share the store's flushes. Ends at the first error.
async fn at_once<F>(mut writes: impl Iterator<Item = F>) -> Result<(), ClusterError>
where
    F: Future<Output = Result<(), ClusterError>> + Send + 'static,
{
    let mut running = JoinSet::new();
    loop {
        running.extend(writes.by_ref().take(CONCURRENT_WRITES - running.len()));
        match running.join_next().await {
            Some(ended) => ended.map_err(|error| ClusterError::internal(COPYING, &error))??,
            None => return Ok(()),
        }
    }
}

async fn copy_v2(store: EtcdClient, node: Node) -> Result<(), ClusterError> {
    let options = SetOptions {
        prev_exist: Some(false),
        dir: node.dir,
        // What is about to expire must not become permanent.
        ttl: node
            .expiration
            .as_ref()
            .map(|_| node.ttl.unwrap_or(0).max(1).cast_unsigned()),
        ..SetOptions::default()
    };
    match store
        .set(&node.key, &node.value.unwrap_or_default(), &options)
        .await
    {
        Ok(_) => {}
        Err(error) if error.store_code().is_some_and(|code| TAKEN.contains(&code)) => warn_taken(&node.key),
        Err(error) => return Err(ClusterError::internal(COPYING, &error)),
    }
    Ok(())
}

async fn copy_v3(store: EtcdClient, pair: KeyValue) -> Result<(), ClusterError> {
    let name = v3_name(&pair);
    let is_free = Compare {
        key: pair.key.clone(),
        target: CompareTarget::Create as i32,
        create_revision: Some(0),
        ..Compare::default()
    };
    let request = TxnRequest {
        compare: vec![is_free],
        ..TxnRequest::only(PutRequest {
            key: pair.key,
            value: pair.value,
            ..PutRequest::default()
        })
    };
    let response: Result<TxnResponse, V3Error> = store.v3("kv/txn", &request).await;
    if !response
        .map_err(|error| ClusterError::internal(COPYING, &error))?
        .succeeded
    {
        warn_taken(&name);
    }
    Ok(())
}

fn warn_taken(key: &str) {
    tracing::warn!(key, "the cluster has this key already: it keeps its value");
}

fn v3_name(pair: &KeyValue) -> String {
    format!("{} in v3", pair.key.escape_ascii())
}

/// The keys of v3 that have no lease.
async fn unleased(store: &EtcdClient) -> Result<Vec<KeyValue>, V3Error> {
    let mut request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        limit: PAGE,
        ..RangeRequest::default()
    };
    let mut found = Vec::new();
    loop {
        let page: RangeResponse = store.v3("kv/range", &request).await?;
        let next = page
            .kvs
            .last()
            .filter(|_| page.more)
            .map(|last| [&last.key[..], b"\0"].concat());
        found.extend(page.kvs.into_iter().filter(|pair| pair.lease == 0));
        match next {
            Some(next) => request.key = next.into(),
            None => return Ok(found),
        }
    }
}

/// All values below a node, except registrations: those have a time to live. Directories come after their children.
fn collect(mut node: Node, services: &str, found: &mut OwnKeys) {
    let is_service = services.len() > 1 && Path::new(&node.key).starts_with(services);
    let before = found.v2.len();
    for child in std::mem::take(&mut node.nodes) {
        collect(child, services, found);
    }
    let expires = node.expiration.is_some();
    if node.dir {
        found
            .directories
            .extend((expires && found.v2.len() > before).then_some(node));
    } else if node.value.is_some() && !(is_service && expires) {
        found.v2.insert(node.key.clone(), node);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_are_not_own_keys() {
        let value = |key: &str, expires: bool| Node {
            key: key.to_owned(),
            value: Some("x".to_owned()),
            expiration: expires.then(|| "2030-01-01T00:00:00Z".to_owned()),
            ..Node::default()
        };
        let root = Node {
            dir: true,
            nodes: vec![
                value("/a", false),
                value("/services/web/80-tcp", true),
                value("/services/static/80-tcp", false),
                value("/services2/b", true),
            ],
            ..Node::default()
        };
        let mut found = OwnKeys::default();
        collect(root, "/services", &mut found);
        assert_eq!(
            found.v2.into_keys().collect::<Vec<_>>(),
            ["/a", "/services/static/80-tcp", "/services2/b"]
        );
    }
}
