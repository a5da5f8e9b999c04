//! Fills a restore's staging directory from the repository, while the old volumes stay in use.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_cluster_model::volumes::VolumeMove;
use berth_cluster_model::volumes::restores::restorer::Download;
use berth_cluster_model::volumes::restores::{RestoredVolume, VolumeRestore, container_images, is_active};
use berth_volumes::restic::{Progress, ResticError};
use berth_volumes::{VolumeSettings, check_space, pause};
use berth_wire::backups::short_name;
use berth_wire::data::is_bind;
use berth_wire::ids::{CopyId, HostId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::dry_run::{EmptyBinds, check_tasks};
use super::{bind_restores, message_of, run_blocking};
use crate::agent::{AgentState, images};
use crate::local_engine::LocalEngine;
use crate::repository::Repository;

/// How often the progress is reported and the space is checked. Each report is a write that every host receives.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Mirrors are deleted in the background. The download fails once that has freed nothing for this long.
const DELETION_TIMEOUT: Duration = Duration::from_secs(10);
/// Between the syncs during a download.
const EARLY_SYNC_PAUSE: Duration = Duration::from_millis(200);
/// They end after this long. By then the kernel writes back by itself.
const EARLY_SYNC_TIMEOUT: Duration = Duration::from_secs(30);
/// A longer `volume.json` counts as damaged.
const MAX_SETTINGS_BYTES: u64 = 1 << 20;
/// From this size on, another run of restic is worth finding out beforehand that the owners would be wrong.
const LARGE_DOWNLOAD_BYTES: u64 = 4 << 30;
/// Some damage is indistinguishable from other failures.
const CHECK_ADVICE: &str = "repeat the restore, or try another --snapshot; restic check --read-data finds damage";

/// One download. Dropping its future ends restic.
pub(super) struct Downloader {
    pub(super) agent: Arc<AgentState>,
    pub(super) engine: Arc<dyn LocalEngine>,
    pub(super) restore: Arc<VolumeRestore>,
    pub(super) state: watch::Sender<Download>,
}

impl Downloader {
    pub(super) async fn run(self) {
        self.state.send_replace(match self.download().await {
            Ok(()) => Download::Verified,
            Err(error) => {
                tracing::warn!(restore = self.restore.id, %error, "cannot restore volumes");
                Download::Failed(message_of(&error))
            }
        });
    }

    /// Downloads a restore's volumes from the repository and stages them, so that only renames are left to do once the
    /// restore is committed in the store.
    async fn download(&self) -> io::Result<()> {
        pause::wait_at("restore-begun").await;
        let repository = self.agent.repository().await.map_err(io::Error::other)?;

        let staging = self.prepare().await?;
        if !self.restore.skips_space_check {
            for directory in BTreeSet::from_iter(staging.values()) {
                self.find_space(&File::open(directory)?).await.map_err(|error| {
                    io::Error::other(format!(
                        "{error}; if the files are sparse or only part of a set, --skip-space-check tries anyway"
                    ))
                })?;
            }
        }

        self.check_users().await?;
        // Find wrong settings, such as the owners of the files, before a long download instead of after it.
        if self.restore.total_bytes >= LARGE_DOWNLOAD_BYTES {
            self.check_first_settings(&repository).await?;
        }

        self.fetch(&repository, &staging).await?;
        pause::wait_at("restore-downloaded").await;

        let engine = Arc::clone(&self.engine);
        let restore = Arc::clone(&self.restore);
        run_blocking(move || {
            for (name, volume) in &restore.volumes {
                let saved = staging[name]
                    .join(&volume.snapshot)
                    .join(&*short_name(&volume.saved_name));
                let settings = new_settings(&read_settings(&saved)?, name, volume, engine.remapped_root())?;
                if !is_bind(name) {
                    engine.stage(&restore.id, &settings, &saved.join("_data"))?;
                }
            }
            for directory in BTreeSet::from_iter(staging.values()) {
                rustix::fs::syncfs(File::open(directory)?)?;
            }
            Ok(())
        })
        .await?;
        pause::wait_at("restore-verified").await;

        // Again, since containers may have started during the download.
        self.check_users().await
    }

    /// Creates the directory into which each volume or bind is downloaded, and returns those by its name.
    async fn prepare(&self) -> io::Result<BTreeMap<String, PathBuf>> {
        let engine = Arc::clone(&self.engine);
        let (restore, binds) = (Arc::clone(&self.restore), self.agent.saved_binds());
        run_blocking(move || {
            // The directory cannot collide with a staged volume, since no volume's name begins with a dot.
            let of_volumes = engine.restores_dir().join(&restore.id).join(".download");
            DirBuilder::new().recursive(true).mode(0o700).create(&of_volumes)?;

            let mut staging = BTreeMap::new();
            for name in restore.volumes.keys().filter(|name| !is_bind(name)) {
                staging.insert(name.clone(), of_volumes.clone());
            }
            if restore.binds().next().is_some() {
                staging.extend(bind_restores::prepare(&*engine, &binds, &restore)?);
            }
            Ok(staging)
        })
        .await
    }

    /// Reads only the `volume.json` of the first volume, and fails as staging would, such as for the wrong owners.
    async fn check_first_settings(&self, repository: &Repository) -> io::Result<()> {
        let Some((name, volume)) = self.restore.volumes.first_key_value() else {
            return Ok(());
        };

        let path = format!("{}/volume.json", short_name(&volume.saved_name));
        match repository.restic.read(&volume.snapshot, &path).await {
            Ok(text) => new_settings(&text, name, volume, self.engine.remapped_root()).map(drop),
            Err(error) => Err(self.fail(repository, &error).await),
        }
    }

    /// Takes the space of the volumes' mirrors if it is needed. The commit would delete them anyway.
    async fn find_space(&self, disk: &File) -> io::Result<()> {
        let (restore, mirrors) = (&self.restore, self.engine.mirrors_dir());
        let has_mirror = restore
            .volumes
            .keys()
            .any(|name| mirrors.join(&*short_name(name)).exists());
        let (mut most_free, mut progress) = (0, Instant::now());
        while has_mirror && check_space(disk, restore.total_bytes).is_err() && progress.elapsed() < DELETION_TIMEOUT {
            let engine = Arc::clone(&self.engine);
            let mut others = BTreeSet::from_iter(engine.volumes().into_iter().map(|volume| volume.name));
            others.extend(self.agent.saved_binds().notes()?.into_keys());
            others.retain(|name| !restore.volumes.contains_key(name));
            let others = others.iter().map(|name| short_name(name).into_owned()).collect();
            berth_futures::spawn_blocking(move || engine.retain_mirrors(&others)).await?;
            sleep(PROGRESS_INTERVAL).await;
            let free = rustix::fs::fstatvfs(disk)?.f_bavail;
            if free > most_free {
                (most_free, progress) = (free, Instant::now());
            }
        }
        check_space(disk, restore.total_bytes)
    }

    /// Runs restic once for each snapshot and staging directory.
    async fn fetch(&self, repository: &Repository, staging: &BTreeMap<String, PathBuf>) -> io::Result<()> {
        let mut runs = BTreeMap::<(String, PathBuf), Vec<String>>::new();
        for (name, volume) in &self.restore.volumes {
            let names = runs
                .entry((volume.snapshot.clone(), staging[name].clone()))
                .or_default();
            names.push(short_name(&volume.saved_name).into_owned());
        }

        let mut earlier = 0;
        for ((id, directory), names) in runs {
            let disk = File::open(&directory)?;
            let (progress, target) = (Arc::new(Progress::default()), directory.join(&id));
            let mut running = Box::pin(repository.restic.restore(&id, &names, &target, &progress));
            let has_ended = watch::Sender::new(false);
            let downloading = async {
                let outcome = loop {
                    match timeout(PROGRESS_INTERVAL, &mut running).await {
                        Ok(Ok(())) => break Ok(()),
                        Ok(Err(error)) => break Err(self.fail(repository, &error).await),
                        Err(_) => {}
                    }
                    check_space(&disk, 0)?;
                    self.state.send_replace(Download::Running(earlier + progress.bytes().0));
                };
                has_ended.send_replace(true);
                outcome
            };
            tokio::try_join!(downloading, sync_until(&disk, has_ended.subscribe()))?;
            earlier += progress.bytes().0;
        }
        Ok(())
    }

    async fn fail(&self, repository: &Repository, error: &ResticError) -> io::Error {
        self.agent.report_damage(repository, error).await;
        let is_damaged = matches!(error, ResticError::Damaged(_));
        let advice = if is_damaged {
            "another --snapshot may be intact"
        } else {
            CHECK_ADVICE
        };
        io::Error::other(format!("{error}; {advice}"))
    }

    /// A container that reaches a volume by its path would keep writing to the old copy.
    async fn check_paths(&self, host: &HostId) -> io::Result<()> {
        let engine = self.agent.engines.for_host(host);
        let volumes = engine.volumes().await.map_err(io::Error::other)?;
        let containers = engine.containers().await.map_err(io::Error::other)?;
        let replaced = Vec::from_iter(
            volumes
                .iter()
                .filter(|one| self.restore.volumes.contains_key(&one.name)),
        );
        for container in containers.iter().filter(|one| is_active(&one.state)) {
            for mount in &container.mounts {
                let path = match volumes.iter().find(|one| one.name == mount.name) {
                    Some(alias) => alias.options.as_ref().and_then(|options| options.get("device")),
                    None => Some(&mount.source),
                };
                let is_inside = |directory: &str| path.is_some_and(|path| Path::new(path).starts_with(directory));
                if let Some(volume) = replaced.iter().find(|one| is_inside(&one.mountpoint)) {
                    let name = container.names.first().unwrap_or(&container.id).trim_start_matches('/');
                    return Err(io::Error::other(format!(
                        "container {name} reaches volume {} by its path: stop it first",
                        volume.name
                    )));
                }
            }
        }
        Ok(())
    }

    /// Fails if a container or task that uses the volumes now could not run after the restore. If the host that had the
    /// volumes is lost, its containers are not checked, so that they cannot block the restore.
    async fn check_users(&self) -> io::Result<()> {
        let (agent, restore) = (&*self.agent, &*self.restore);
        let mut users_by_volume = self.engine.containers_by_volume().await?;
        let mut user_ids = BTreeSet::new();
        for name in restore.volumes.keys() {
            if self.engine.volume(name).is_some_and(|volume| volume.has_options) {
                return Err(io::Error::other(format!(
                    "volume {name} has driver options now: use --as"
                )));
            }
            user_ids.extend(users_by_volume.remove(name).unwrap_or_default());
        }

        for user in self.engine.data_users().await? {
            if user.mounts.iter().any(|mount| restore.covers(&mount.source)) {
                user_ids.insert(user.id.to_string());
            }
        }

        // The restore stops the containers that use the volumes and starts them again, which `--rm` would prevent.
        for id in user_ids {
            if let Some(container) = agent.engines.local().container(&id).await.map_err(io::Error::other)?
                && container.state.running
                && container.host_config.auto_remove
            {
                let name = container.name.trim_start_matches('/');
                return Err(io::Error::other(format!(
                    "a stop would remove container {name} (--rm): stop it first"
                )));
            }
        }
        if let Some(target) = &restore.target {
            self.check_paths(target).await?;
        }

        // If the volumes are on another live host now, their users must be able to follow them here.
        if restore.changes_host()
            && !restore.is_source_lost
            && let Some(moving) = VolumeMove::of_restore(restore)
        {
            self.check_paths(&moving.source).await?;
            let needed = container_images(&agent.store.snapshot(), restore);
            for image in needed {
                let fetched = images::fetch_from(agent, &image, &[&moving.source], None).await;
                fetched.map_err(io::Error::other)?;
            }
            check_tasks(agent, &moving, EmptyBinds::Required).await?;
        }
        Ok(())
    }
}

/// Lets the disk work while restic does, so that the last sync has little left. A sync in progress is awaited, since
/// the kernel reports a failed write only once.
async fn sync_until(disk: &File, mut has_ended: watch::Receiver<bool>) -> io::Result<()> {
    let deadline = Instant::now() + EARLY_SYNC_TIMEOUT;
    while Instant::now() < deadline && timeout(EARLY_SYNC_PAUSE, has_ended.changed()).await.is_err() {
        let disk = disk.try_clone()?;
        run_blocking(move || Ok(rustix::fs::syncfs(disk)?)).await?;
    }
    Ok(())
}

/// Anyone with the key can write a snapshot, so a link must not make a directory of this host the volume.
fn read_settings(saved: &Path) -> io::Result<Vec<u8>> {
    let (file, mut text) = (saved.join("volume.json"), Vec::new());
    let is_directory = |path: &Path| fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
    if !(is_directory(saved)
        && is_directory(&saved.join("_data"))
        && fs::symlink_metadata(&file).is_ok_and(|found| found.is_file()))
    {
        return Err(io::Error::other("the snapshot lacks the volume's _data or volume.json"));
    }
    File::open(file)?.take(MAX_SETTINGS_BYTES).read_to_end(&mut text)?;
    Ok(text)
}

/// Takes only the labels from a snapshot's `volume.json`.
fn new_settings(
    text: &[u8],
    name: &str,
    volume: &RestoredVolume,
    root: Option<(u32, u32)>,
) -> io::Result<VolumeSettings> {
    let mut saved: VolumeSettings = serde_json::from_slice(text)
        .map_err(|error| io::Error::other(format!("the snapshot's volume.json is damaged: {error}")))?;
    if name != volume.saved_name {
        // The original's project would take the volume for its own, and remove it with `down -v`.
        saved
            .labels
            .retain(|key, _| !key.starts_with("com.docker.") && !key.starts_with("berth."));
    } else if saved.remapped_root != root {
        return Err(io::Error::other(
            "the snapshot's host differed in --userns-remap, so the files would have the wrong owners: choose another \
             host with --to, or get them as they are with --as",
        ));
    }
    Ok(VolumeSettings {
        name: name.to_owned(),
        labels: saved.labels,
        copy_id: volume.copy.as_ref().map(CopyId::to_string).unwrap_or_default(),
        restored_from: volume.saved_copy.as_ref().map(CopyId::to_string),
        ..VolumeSettings::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_gives_only_labels_and_must_have_the_same_owners() {
        let text = br#"{"name": "../x", "labels": {"a": "", "com.docker.x": ""},
            "is_anonymous": true, "has_options": true}"#;
        let volume = RestoredVolume {
            saved_name: "data".to_owned(),
            ..RestoredVolume::default()
        };
        let same = new_settings(text, "data", &volume, None).unwrap();
        assert!(same.name == "data" && same.labels.len() == 2 && !same.is_anonymous && !same.has_options);
        assert!(new_settings(text, "data", &volume, Some((7, 7))).is_err());
        assert_eq!(
            new_settings(text, "trial", &volume, Some((7, 7))).unwrap().labels.len(),
            1
        );
    }

    #[test]
    fn a_link_is_no_volume() {
        let saved = tempfile::tempdir().unwrap();
        let data = saved.path().join("_data");
        fs::write(saved.path().join("volume.json"), "{}").unwrap();
        std::os::unix::fs::symlink(saved.path(), &data).unwrap();
        assert!(read_settings(saved.path()).is_err());
        fs::remove_file(&data).unwrap();
        fs::create_dir(data).unwrap();
        assert_eq!(read_settings(saved.path()).unwrap(), b"{}");
    }
}
