//! Periodically recreates the engine's host resources if they were removed externally.

use std::io;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use berth_exec::NetworkRepairState;
use berth_wire::failure::chain;

use crate::host::actions::SharedHostState;
use crate::host::claims::EngineDirectoryLocks;

const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);

/// Spawns the thread that periodically recreates missing host resources. It runs until the engine is dropped.
pub(crate) fn spawn(shared: &Arc<SharedHostState>, claims: &Arc<EngineDirectoryLocks>) -> io::Result<()> {
    let (shared, claims) = (Arc::downgrade(shared), Arc::downgrade(claims));
    thread::Builder::new()
        .name("upkeep".to_owned())
        .spawn(move || reconcile_loop(&shared, &claims))
        .map(drop)
}

fn reconcile_loop(shared: &Weak<SharedHostState>, claims: &Weak<EngineDirectoryLocks>) {
    let mut last = NetworkRepairState::default();
    let mut last_error = String::new();
    while let Some(shared) = shared.upgrade() {
        shared.launcher.reconcile_networks(&mut last);
        shared.cluster.repair(&shared);
        drop(shared);
        if let Some(claims) = claims.upgrade() {
            recreate_deleted_dirs(&claims, &mut last_error);
        }
        thread::park_timeout(RECONCILE_INTERVAL);
    }
}

/// Recreates deleted directories, logging a repeated error only once.
fn recreate_deleted_dirs(claims: &EngineDirectoryLocks, last_error: &mut String) {
    match claims.recreate_if_deleted() {
        Ok(true) => tracing::warn!("directories of the engine were deleted and have been recreated"),
        Ok(false) => last_error.clear(),
        Err(error) => {
            let error = chain(&error);
            if *last_error != error {
                tracing::error!(error, "deleted directories of the engine cannot be recreated");
                *last_error = error;
            }
        }
    }
}
