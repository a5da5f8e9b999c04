//! The calls of this host's engine that no client may make, and that are therefore not in the Docker API.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use berth_cluster_model::volumes::backups::written::DataUser;
use berth_cluster_model::volumes::mover::Mark;
use berth_volumes::{Thaw, VolumeSettings};
use berth_wire::cluster::{CrashLoop, MemoryKill};
use berth_wire::data::{Cause, Evidence, SaveCount};
use berth_wire::docker::CreateRequest;
use berth_wire::log_search::{FoundLines, LogSearch};
use berth_wire::logs::{KeptEntry, KeptFilter};
use berth_wire::usage::{Series, Totals};
use tokio::sync::watch;

/// The result of an asynchronous call of the [`LocalEngine`].
pub type EngineFuture<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// The IDs of the containers, running or not, that mount each volume. They are strings, as everywhere in the engine.
pub type VolumeUsers = BTreeMap<String, BTreeSet<String>>;

/// The kept logs of a service. Each step blocks on the disk.
pub(crate) type KeptEntries = Box<dyn Iterator<Item = io::Result<KeptEntry>> + Send>;

/// The engine in this process. The methods that return an [`io::Result`] block on the disk.
pub trait LocalEngine:
    EngineContainers + EngineImages + EngineVolumes + EngineVolumeMoves + EngineBackups + Debug + Send + Sync
{
}

/// What the cluster needs to create containers, and to report on services.
pub trait EngineContainers {
    /// Fails if the engine would reject this container, or the host lacks one of its paths or devices.
    fn check_create<'a>(&'a self, image: &'a str, request: &'a CreateRequest) -> EngineFuture<'a, ()>;

    /// The host's UID and GID for a container's root under `--userns-remap`.
    fn remapped_root(&self) -> Option<(u32, u32)>;

    /// The host's UID and GID for those of a container; `None` if they exceed the range of `--userns-remap`.
    fn host_ids(&self, uid: u32, gid: u32) -> Option<(u32, u32)>;

    /// Publishes an event of type `service` and scope `swarm`.
    fn emit_service_event(&self, action: &str, id: &str, attributes: &[(&str, &str)]);

    /// The containers in which the kernel has killed a process for memory within the last hour, the latest last.
    fn memory_kills(&self) -> watch::Receiver<Vec<MemoryKill>>;

    /// The containers that their restart policy starts again and again.
    fn crash_loops(&self) -> EngineFuture<'_, Vec<CrashLoop>>;

    /// What the containers have used since the last call, which was `millis` ago. The first call only begins to count.
    fn sample_usage(&self, millis: u64) -> EngineFuture<'_, BTreeMap<Series, Totals>>;

    /// Sets the addresses of the cluster's hosts and networks, which a deployer's downloads must not reach. Each has
    /// the length of its prefix.
    fn set_cluster_networks(&self, networks: Vec<(std::net::IpAddr, u8)>);

    /// Whether a deployer of these projects has lately built or loaded the image with this ID here.
    fn was_delivered(&self, projects: &berth_wire::grants::Projects, id: &str) -> bool;

    /// Searches all logs of this host. `service_names` are by ID. The lines name no host.
    fn search_logs(&self, search: LogSearch, service_names: BTreeMap<String, String>) -> EngineFuture<'_, FoundLines>;

    /// The IDs of the services whose tasks have left logs here.
    fn services_with_kept_logs(&self) -> watch::Receiver<BTreeSet<String>>;

    /// Opens those of one service, merged by time. The entries name no host.
    ///
    /// # Errors
    /// On I/O errors.
    fn read_kept_logs(&self, service: &str, filter: KeptFilter) -> io::Result<KeptEntries>;

    /// Deletes those of one service.
    ///
    /// # Errors
    /// On I/O errors.
    fn discard_kept_logs(&self, service: &str) -> io::Result<()>;
}

/// The engine's images.
pub trait EngineImages {
    /// Tags an image as if that had happened at `since`, or else now.
    fn tag_image<'a>(&'a self, id: &'a str, name: &'a str, since: Option<SystemTime>) -> EngineFuture<'a, ()>;

    /// Removes an image, unless it is in use or has a tag other than the one that it got at `tagged`.
    fn remove_superseded_image<'a>(&'a self, id: &'a str, tagged: Option<SystemTime>) -> EngineFuture<'a, ()>;

    /// Loads a file of `docker save`.
    fn load_image(&self, archive: PathBuf) -> EngineFuture<'_, ()>;
}

/// The engine's volumes, and whether they and binds hold the data that a container expects.
pub trait EngineVolumes {
    /// The directory in which volumes are created.
    fn volumes_dir(&self) -> PathBuf;

    /// The directory with a volume's files. Its parent also belongs to that volume alone.
    fn data_dir(&self, volume: &str) -> PathBuf;

    /// Finds a volume, unless it is incoming.
    fn volume(&self, name: &str) -> Option<VolumeSettings>;

    /// Lists all volumes except incoming ones and old copies.
    fn volumes(&self) -> Vec<VolumeSettings>;

    /// Lists the users of all volumes.
    fn containers_by_volume(&self) -> EngineFuture<'_, VolumeUsers>;

    /// Removes an unused volume that has no data of its own, even if a service or a protected project has its name.
    fn remove_placeholder<'a>(&'a self, name: &'a str) -> EngineFuture<'a, ()>;

    /// The volumes that are not listed because their disk is missing, each with its mount point.
    fn unmounted_volumes(&self) -> BTreeMap<String, String>;

    /// Adds what the host knows about a volume or bind to the cluster's evidence, and judges that.
    fn check_data(&self, source: &str, evidence: Evidence) -> Option<Cause>;

    /// Lets the next start use whatever is in a volume or bind.
    ///
    /// # Errors
    /// On I/O errors.
    fn accept_data(&self, source: &str) -> io::Result<()>;
}

/// The steps of a move of volumes between hosts, and the old copies that it leaves behind.
pub trait EngineVolumeMoves {
    /// The marks on disk, by volume.
    fn marks(&self) -> BTreeMap<String, Mark>;

    /// Durably stops all use of the volumes. Fails if one is in use, and may then have marked some.
    fn mark_outgoing<'a>(&'a self, volumes: &'a BTreeSet<String>, move_id: &'a str) -> EngineFuture<'a, ()>;

    /// Creates an empty, marked volume.
    ///
    /// # Errors
    /// If the name is taken, or on I/O errors.
    fn create_incoming(&self, volume: &VolumeSettings, move_id: &str) -> io::Result<()>;

    /// Durably makes a volume usable.
    ///
    /// # Errors
    /// If it lacks this mark, or on I/O errors.
    fn unmark(&self, volume: &str, mark: &Mark) -> io::Result<()>;

    /// Removes an incoming volume.
    ///
    /// # Errors
    /// If it does not belong to this move, or on I/O errors.
    fn discard(&self, volume: &str, move_id: &str) -> io::Result<()>;

    /// Durably turns a volume into an old copy.
    ///
    /// # Errors
    /// If it lacks this mark, or on I/O errors.
    fn set_aside(&self, volume: &str, mark: &Mark) -> io::Result<()>;

    /// Checks that an old copy can be promoted once its original name is free.
    ///
    /// # Errors
    /// If it is missing or in use or, unless `is_forced`, may be incomplete.
    fn check_promotable(&self, old_copy: &str, is_forced: bool) -> io::Result<()>;

    /// Durably gives an old copy its original name.
    ///
    /// # Errors
    /// As [`Self::check_promotable`], if that name is taken, or on I/O errors.
    fn promote(&self, old_copy: &str, is_forced: bool) -> io::Result<()>;
}

/// The steps of a backup and of a restore of volumes.
pub trait EngineBackups {
    /// The containers, running or not, that mount a volume or a host path.
    fn data_users(&self) -> EngineFuture<'_, Vec<DataUser>>;

    /// The directory for the volumes' mirrors. It may be missing.
    fn mirrors_dir(&self) -> PathBuf;

    /// Removes the mirrors of all other volumes, unless a backup uses them. Blocks on the disk.
    fn retain_mirrors(&self, volumes: &BTreeSet<String>);

    /// Stops all writes to the volumes for at most `limit`. The thaw also fails if one has been removed or replaced.
    /// A bind has its path as its name, and the caller checks that it is still the same.
    ///
    /// # Errors
    /// If the volumes stay busy, or a container cannot be frozen.
    fn freeze(&self, volumes: &[VolumeSettings], limit: Duration) -> io::Result<Thaw>;

    /// How many snapshots this host has taken of a copy.
    fn noted_saves(&self, volume: &str, copy: &str) -> Option<SaveCount>;

    /// Durably raises those counts. Each comes with its volume's name and copy ID.
    ///
    /// # Errors
    /// On I/O errors.
    fn note_saves(&self, counts: &[(String, String, u64)]) -> io::Result<()>;

    /// Makes a volume a copy of its own, which continues no snapshots.
    ///
    /// # Errors
    /// On I/O errors.
    fn renew_copy_id(&self, volume: &str) -> io::Result<()>;

    /// The directory in which each restore has its own, named by its ID. It outlives a crash.
    fn restores_dir(&self) -> PathBuf;

    /// Turns the directory `data` into a hidden volume of a restore. The caller syncs the file system.
    ///
    /// # Errors
    /// If the name is invalid, or on I/O errors.
    fn stage(&self, restore: &str, volume: &VolumeSettings, data: &Path) -> io::Result<()>;

    /// Durably makes a staged volume usable.
    ///
    /// # Errors
    /// If its name is taken, or on I/O errors.
    fn install(&self, restore: &str, volume: &str) -> io::Result<()>;

    /// Removes a restore's directory.
    ///
    /// # Errors
    /// On I/O errors.
    fn discard_staged(&self, restore: &str) -> io::Result<()>;
}

/// Holds the engine, which starts after the cluster. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineSlot(watch::Sender<Option<Arc<dyn LocalEngine>>>);

impl EngineSlot {
    pub(crate) fn set(&self, engine: Option<Arc<dyn LocalEngine>>) {
        self.0.send_replace(engine);
    }

    pub(crate) fn get(&self) -> Option<Arc<dyn LocalEngine>> {
        self.0.borrow().clone()
    }

    pub(crate) async fn wait(&self) -> Arc<dyn LocalEngine> {
        let mut changes = self.0.subscribe();
        loop {
            if let Some(engine) = self.get() {
                return engine;
            }
            // This cannot fail, since `self` is a sender.
            let _ = changes.changed().await;
        }
    }
}
