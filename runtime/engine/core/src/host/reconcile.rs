//! Periodically recreates the engine's host resources if they were removed externally, and checks the kernel's tables.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use berth_exec::{NetworkRepairState, kernel_tables};
use berth_wire::failure::chain;

use crate::host::actions::SharedHostState;
use crate::host::claims::EngineDirectoryLocks;

const RECONCILE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the warning about a table that stays nearly full is repeated.
const TABLE_WARNING_INTERVAL: Duration = Duration::from_secs(600);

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
    let mut warned = BTreeMap::new();
    while let Some(shared) = shared.upgrade() {
        shared.launcher.reconcile_networks(&mut last);
        shared.cluster.repair(&shared);
        drop(shared);
        if let Some(claims) = claims.upgrade() {
            recreate_deleted_dirs(&claims, &mut last_error);
        }
        warn_of_full_tables(&mut warned);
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

fn warn_of_full_tables(warned: &mut BTreeMap<&'static str, Instant>) {
    for table in kernel_tables::usage() {
        if let Some(warning) = table.warning()
            && warned
                .get(table.name)
                .is_none_or(|last| last.elapsed() >= TABLE_WARNING_INTERVAL)
        {
            tracing::warn!("{warning}");
            warned.insert(table.name, Instant::now());
        }
    }
}
