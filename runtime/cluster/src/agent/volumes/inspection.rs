//! Inspects the directories of this host's volumes.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_scheduler::volumes::inspection::{Inspection, Inspections};
use berth_volumes::inspect::{find_disks, last_write};
use serde::{Deserialize, Serialize};

use crate::identity::machine::now;
use crate::local_engine::LocalEngine;

/// A user waits for the search for the last writes. After this time, it reports what it has found.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// What to inspect.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct InspectionRequest {
    pub(crate) volumes: BTreeSet<String>,
    /// Whether to search their files for [`Inspection::last_write`].
    pub(crate) reads_files: bool,
}

impl InspectionRequest {
    /// Asks for all but the last writes.
    pub(crate) fn of_disks(volumes: impl IntoIterator<Item = String>) -> Self {
        Self {
            volumes: volumes.into_iter().collect(),
            reads_files: false,
        }
    }

    /// Leaves out the volumes that are missing or unreadable.
    pub(crate) async fn run(self, engine: &Arc<dyn LocalEngine>) -> Inspections {
        let engine = Arc::clone(engine);
        let deadline = self.reads_files.then(|| Instant::now() + SEARCH_TIMEOUT);

        let inspect_all = move || {
            let mut all = Inspections::new();
            for name in self.volumes {
                all.extend(inspect(&*engine, &name, deadline).map(|found| (name, found)));
            }
            all
        };
        berth_tasks::spawn_blocking(inspect_all).await.unwrap_or_default()
    }
}

fn inspect(engine: &dyn LocalEngine, name: &str, deadline: Option<Instant>) -> Option<Inspection> {
    // A driver mounts its own file system, whose server may hang.
    let volume = engine.volume(name).filter(|volume| !volume.has_options)?;
    let data = engine.data_dir(name);
    let disks = find_disks(&engine.volumes_dir(), &data).ok()?;

    let text = |path: PathBuf| path.to_string_lossy().into_owned();
    Some(Inspection {
        copy: volume.copy_id,
        is_empty: fs::read_dir(&data).is_ok_and(|mut entries| entries.next().is_none()),
        own_disk: disks.own.map(text),
        is_mount_point: disks.is_mount_point,
        inner_disks: disks.inner.into_iter().map(text).collect(),
        last_write: deadline.and_then(|deadline| last_write(&data, now(), deadline)),
    })
}
