//! Counts the keys below a directory, in both keyspaces.

use berth_etcd3::kv::{RangeRequest, RangeResponse};
use berth_sdk::{EtcdClient, GetOptions};
use berth_wire::etcd::Node;
use serde::{Deserialize, Serialize};

use crate::error_codes::KEY_NOT_FOUND;

/// The keys below a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyCount {
    /// The v2 keys that a listing shows.
    pub v2: u64,
    /// The v2 directories, including this one unless it is the root. Each may have hidden keys.
    pub directories: u64,
    /// The v3 keys.
    pub v3: u64,
}

impl KeyCount {
    /// Counts with quorum reads. `directory` has no final slash, so the root is empty.
    ///
    /// # Errors
    /// Why the store cannot be read.
    pub async fn read(store: &EtcdClient, directory: &str) -> Result<Self, String> {
        let failed = |cause| format!("cannot count the keys under {directory}/: {cause}");
        let range = RangeRequest {
            key: format!("{directory}/").into(),
            // `0` is the byte after `/`.
            range_end: format!("{directory}0").into(),
            count_only: true,
            ..RangeRequest::default()
        };
        let v3: RangeResponse = store
            .v3("kv/range", &range)
            .await
            .map_err(|error| failed(error.chain()))?;
        let mut count = Self {
            v3: v3.count.unsigned_abs(),
            ..Self::default()
        };
        let options = GetOptions {
            recursive: true,
            quorum: true,
        };
        match store.get(&format!("{directory}/"), options).await {
            Ok(response) => count.add(&response.event.node),
            Err(error) if error.store_code() == Some(KEY_NOT_FOUND) => {}
            Err(error) => return Err(failed(error.chain())),
        }
        Ok(count)
    }

    fn add(&mut self, node: &Node) {
        self.v2 += u64::from(!node.dir);
        self.directories += u64::from(node.dir && node.key.len() > 1);
        node.nodes.iter().for_each(|child| self.add(child));
    }
}
