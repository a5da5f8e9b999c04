//! Gives the cluster direct access to the engine in the same process.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use berth_cluster::{
    DataMount, DataUser, EngineBackups, EngineContainers, EngineFuture, EngineImages, EngineVolumeMoves, EngineVolumes,
    LocalEngine, Mark, Thaw, VolumeSettings, VolumeUsers,
};
use berth_engine::{Container, EngineHandle, IdMap, Lineage, MoveMark, Status, Volume};
use berth_wire::binds::bound_directory;
use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::cluster::{CrashLoop, MemoryKill};
use berth_wire::data::{Cause, Evidence, SaveCount, is_bind};
use berth_wire::docker::{CreateRequest, VolumeKind};
use berth_wire::ids::ContainerId;
use berth_wire::log_search::{FoundLines, LogSearch};
use berth_wire::logs::{KeptEntry, KeptFilter};
use berth_wire::maps::CollectMap as _;
use berth_wire::message::MessageError;
use berth_wire::usage::{Series, Totals};
use tokio::sync::watch;

#[derive(Debug)]
pub(super) struct InProcessEngine(pub(super) EngineHandle);

impl InProcessEngine {
    fn settings_of(&self, volume: Volume) -> VolumeSettings {
        VolumeSettings {
            copy_id: volume.copy_id(),
            restored_from: volume.lineage.restored_from,
            name: volume.name,
            labels: volume.labels,
            is_anonymous: volume.anonymous,
            has_options: VolumeKind::of(&volume.options) != VolumeKind::Managed,
            remapped_root: self.remapped_root(),
        }
    }

    /// `options` has the driver options of the volumes that have any. `None` for a container without data.
    fn data_user(container: &Container, options: &BTreeMap<String, BTreeMap<String, String>>) -> Option<DataUser> {
        let mounts = container.data_mounts().map(|(source, target, is_writable)| {
            let options = options.get(source);
            DataMount {
                source: options
                    .and_then(bound_directory)
                    .map_or(source, String::as_str)
                    .to_owned(),
                kind: options.map_or(VolumeKind::Managed, VolumeKind::of),
                target: target.to_string_lossy().into_owned(),
                is_writable,
            }
        });

        let mounts = Vec::from_iter(mounts);
        (!mounts.is_empty()).then(|| DataUser {
            id: ContainerId::new(&container.id),
            name: container.name.clone(),
            labels: container.config.labels.clone(),
            created: container.created / NANOS_PER_SECOND,
            is_active: matches!(container.run.status, Status::Running | Status::Restarting),
            is_temporary: container.host_config.auto_remove,
            mounts,
        })
    }
}

impl LocalEngine for InProcessEngine {}

impl EngineContainers for InProcessEngine {
    fn check_create<'a>(&'a self, image: &'a str, request: &'a CreateRequest) -> EngineFuture<'a, ()> {
        Box::pin(async move {
            self.0
                .containers()
                .check_create(image, request)
                .await
                .map_err(|failure| io::Error::other(MessageError((&failure).into())))
        })
    }

    fn remapped_root(&self) -> Option<(u32, u32)> {
        self.0.host_info().users.map(IdMap::root_host_ids)
    }

    fn host_ids(&self, uid: u32, gid: u32) -> Option<(u32, u32)> {
        let map = self.0.host_info().users;
        map.map_or(Some((uid, gid)), |map| {
            map.users.to_host(uid).zip(map.groups.to_host(gid))
        })
    }

    fn emit_service_event(&self, action: &str, id: &str, attributes: &[(&str, &str)]) {
        self.0.emit_service_event(action, id, attributes);
    }

    fn memory_kills(&self) -> watch::Receiver<Vec<MemoryKill>> {
        self.0.memory_kills()
    }

    fn crash_loops(&self) -> EngineFuture<'_, Vec<CrashLoop>> {
        Box::pin(async move { Ok(self.0.crash_loops().await) })
    }

    fn sample_usage(&self, millis: u64) -> EngineFuture<'_, BTreeMap<Series, Totals>> {
        Box::pin(async move { self.0.sample_usage(millis).await.map_err(io::Error::other) })
    }

    fn set_cluster_networks(&self, networks: Vec<(std::net::IpAddr, u8)>) {
        self.0.set_cluster_networks(networks);
    }

    fn was_delivered(&self, projects: &berth_wire::grants::Projects, id: &str) -> bool {
        self.0.images().was_delivered(projects, id)
    }

    fn search_logs(&self, search: LogSearch, service_names: BTreeMap<String, String>) -> EngineFuture<'_, FoundLines> {
        Box::pin(async move {
            self.0
                .search_logs(search, service_names)
                .await
                .map_err(io::Error::other)
        })
    }

    fn services_with_kept_logs(&self) -> watch::Receiver<BTreeSet<String>> {
        self.0.kept_logs().services()
    }

    fn read_kept_logs(
        &self,
        service: &str,
        filter: KeptFilter,
    ) -> io::Result<Box<dyn Iterator<Item = io::Result<KeptEntry>> + Send>> {
        Ok(Box::new(self.0.kept_logs().read(service, filter)?))
    }

    fn discard_kept_logs(&self, service: &str) -> io::Result<()> {
        self.0.kept_logs().discard(service)
    }
}

impl EngineImages for InProcessEngine {
    fn tag_image<'a>(&'a self, id: &'a str, name: &'a str, since: Option<SystemTime>) -> EngineFuture<'a, ()> {
        Box::pin(async move {
            self.0
                .images()
                .tag_image(id, name, since)
                .await
                .map_err(io::Error::other)
        })
    }

    fn remove_superseded_image<'a>(&'a self, id: &'a str, tagged: Option<SystemTime>) -> EngineFuture<'a, ()> {
        Box::pin(async move {
            self.0
                .images()
                .remove_superseded_image(id, tagged)
                .await
                .map_err(io::Error::other)
        })
    }

    fn load_image(&self, archive: PathBuf) -> EngineFuture<'_, ()> {
        Box::pin(async move {
            let file = std::fs::File::open(archive)?;
            let loaded = self.0.images().load_image(None, file, |_, _| {}).await;
            loaded.map(drop).map_err(io::Error::other)
        })
    }
}

impl EngineVolumes for InProcessEngine {
    fn volumes_dir(&self) -> PathBuf {
        self.0.volumes().volumes_dir()
    }

    fn data_dir(&self, volume: &str) -> PathBuf {
        self.0.volumes().data_dir(volume)
    }

    fn volume(&self, name: &str) -> Option<VolumeSettings> {
        Some(self.settings_of(self.0.volumes().find(name).ok()?))
    }

    fn volumes(&self) -> Vec<VolumeSettings> {
        let volumes = self.0.volumes().list().into_iter();
        volumes
            .filter(|volume| !volume.is_old_copy())
            .map(|volume| self.settings_of(volume))
            .collect()
    }

    fn containers_by_volume(&self) -> EngineFuture<'_, VolumeUsers> {
        Box::pin(async move { self.0.volumes().containers_by_volume().await.map_err(io::Error::other) })
    }

    fn remove_placeholder<'a>(&'a self, name: &'a str) -> EngineFuture<'a, ()> {
        Box::pin(async move { self.0.volumes().remove_unused(name).await.map_err(io::Error::other) })
    }

    fn unmounted_volumes(&self) -> BTreeMap<String, String> {
        self.0.volumes().unmounted_volumes()
    }

    fn check_data(&self, source: &str, evidence: Evidence) -> Option<Cause> {
        self.0.volumes().check_data(source, evidence)
    }

    fn accept_data(&self, source: &str) -> io::Result<()> {
        self.0.volumes().accept_data(source)
    }
}

impl EngineVolumeMoves for InProcessEngine {
    fn marks(&self) -> BTreeMap<String, Mark> {
        let marks = self.0.volumes().marks().into_iter();
        marks
            .map(|(name, MoveMark { move_id, is_incoming })| (name, Mark { move_id, is_incoming }))
            .collect_map()
    }

    fn mark_outgoing<'a>(&'a self, volumes: &'a BTreeSet<String>, move_id: &'a str) -> EngineFuture<'a, ()> {
        Box::pin(async move {
            self.0
                .volumes()
                .mark_outgoing(volumes, move_id)
                .await
                .map_err(io::Error::other)
        })
    }

    fn create_incoming(&self, volume: &VolumeSettings, move_id: &str) -> io::Result<()> {
        self.0
            .volumes()
            .create_incoming(
                &volume.name,
                volume.labels.clone(),
                volume.is_anonymous,
                lineage_of(volume),
                move_id,
            )
            .map_err(io::Error::other)
    }

    fn unmark(&self, volume: &str, mark: &Mark) -> io::Result<()> {
        self.0
            .volumes()
            .unmark(volume, &engine_mark(mark))
            .map_err(io::Error::other)
    }

    fn discard(&self, volume: &str, move_id: &str) -> io::Result<()> {
        self.0.volumes().discard(volume, move_id).map_err(io::Error::other)
    }

    fn set_aside(&self, volume: &str, mark: &Mark) -> io::Result<()> {
        self.0
            .volumes()
            .set_aside(volume, &engine_mark(mark))
            .map_err(io::Error::other)
    }

    fn check_promotable(&self, old_copy: &str, is_forced: bool) -> io::Result<()> {
        self.0
            .volumes()
            .check_promotable(old_copy, is_forced)
            .map_err(io::Error::other)
    }

    fn promote(&self, old_copy: &str, is_forced: bool) -> io::Result<()> {
        self.0.volumes().promote(old_copy, is_forced).map_err(io::Error::other)
    }
}

impl EngineBackups for InProcessEngine {
    fn data_users(&self) -> EngineFuture<'_, Vec<DataUser>> {
        Box::pin(async move {
            let containers = self.0.containers().list().await.map_err(io::Error::other)?;
            let volumes = self.0.volumes().list().into_iter();
            let with_options = volumes.filter(|volume| !volume.options.is_empty());
            let options = with_options.map(|volume| (volume.name, volume.options)).collect_map();

            let users = containers
                .iter()
                .filter_map(|container| Self::data_user(container, &options));
            Ok(users.collect())
        })
    }

    fn mirrors_dir(&self) -> PathBuf {
        self.0.volumes().mirrors_dir()
    }

    fn retain_mirrors(&self, volumes: &BTreeSet<String>) {
        self.0.volumes().retain_mirrors(|name| volumes.contains(name));
    }

    fn freeze(&self, volumes: &[VolumeSettings], limit: Duration) -> io::Result<Thaw> {
        let names = volumes.iter().map(|volume| volume.name.clone()).collect();
        let frozen = self.0.volumes().freeze(names, limit)?;
        let (engine, volumes) = (Self(self.0.clone()), volumes.to_vec());
        Ok(Box::new(move || {
            let pause = frozen.thaw()?;
            for VolumeSettings { name, copy_id, .. } in volumes {
                if !is_bind(&name) && engine.volume(&name).is_none_or(|found| found.copy_id != copy_id) {
                    return Err(io::Error::other(format!("volume {name} was removed during its backup")));
                }
            }
            Ok(pause)
        }))
    }

    fn noted_saves(&self, volume: &str, copy: &str) -> Option<SaveCount> {
        self.0.volumes().noted_saves(volume, copy)
    }

    fn note_saves(&self, counts: &[(String, String, u64)]) -> io::Result<()> {
        self.0.volumes().note_saves(counts)
    }

    fn renew_copy_id(&self, volume: &str) -> io::Result<()> {
        self.0.volumes().renew_copy_id(volume)
    }

    fn restores_dir(&self) -> PathBuf {
        self.0.volumes().restores_dir()
    }

    fn stage(&self, restore: &str, volume: &VolumeSettings, data: &Path) -> io::Result<()> {
        let (labels, lineage) = (volume.labels.clone(), lineage_of(volume));
        self.0.volumes().stage(restore, &volume.name, labels, lineage, data)
    }

    fn install(&self, restore: &str, volume: &str) -> io::Result<()> {
        self.0.volumes().install(restore, volume)
    }

    fn discard_staged(&self, restore: &str) -> io::Result<()> {
        self.0.volumes().discard_staged(restore)
    }
}

fn lineage_of(volume: &VolumeSettings) -> Lineage {
    Lineage {
        copy_id: Some(volume.copy_id.clone()).filter(|id| !id.is_empty()),
        restored_from: volume.restored_from.clone(),
    }
}

fn engine_mark(mark: &Mark) -> MoveMark {
    MoveMark {
        move_id: mark.move_id.clone(),
        is_incoming: mark.is_incoming,
    }
}
