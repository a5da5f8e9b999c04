//! Implements `berth recover`.
//!
//! The new `cluster` directory is prepared aside, with a new CA, a new host and the edited store. One rename puts it in
//! place. Before that the host is as it was; after it, any start of the member takes over the store.

mod images;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use berth_cluster_model::State;
use berth_cluster_model::recovery::{Recovery, choose_snapshot, read_state};
use berth_cluster_model::volumes::backups::{Setting, Snapshot};
use berth_volumes::pause::wait_at;
use berth_volumes::restic::{Progress, Restic};
use berth_wire::cluster::HostDocument;
use berth_wire::message;
use berth_wire::message::{Message, Remedy};
use berth_wire::recovery::{RecoveryReport, RecoveryRequest};
use serde_json::json;
use tokio::net::TcpListener;

use super::init_join::write_credentials;
use super::local_keys::{ExpiringServiceKeys, LocalKeys};
use super::{Cluster, bind_cluster_port};
use crate::agent::backups::cluster::STORE_FILE;
use crate::error::ClusterError;
use crate::identity::local_host::{CA_KEY_FILE, ClusterDir, LocalHostConfig, RECOVERED_STORE_DIR, ScratchDir};
use crate::identity::{Identity, random_id};
use crate::membership::protection::Protection;
use crate::membership::roles::StoreRole;
use crate::membership::store_flags;
use crate::remedies;
use crate::repository::{Listing, read_listing, seal_access};
use crate::secrets::KeyRing;
use crate::state::Consistency;

/// Holds the report until a client has shown it, so that an interrupted command can be repeated.
const REPORT_FILE: &str = "recovery.json";

/// The step that a recovery is at.
pub(crate) type RecoveryStep = Option<(String, Arc<Progress>)>;

struct Preparation<'a> {
    cluster: &'a Cluster,
    request: &'a RecoveryRequest,
    restic: Restic,
    snapshots: Vec<Snapshot>,
    successions: Vec<berth_cluster_model::volumes::backups::Succession>,
    scratch: ScratchDir,
}

impl Cluster {
    /// Makes this host the first of a cluster with the state of a snapshot.
    pub(crate) async fn recover(&self, request: &RecoveryRequest) -> Result<RecoveryReport, ClusterError> {
        let _guard = self.change_lock.lock().await;
        if self.joined().is_some() {
            return self.unconfirmed_report(request).ok_or_else(|| {
                ClusterError::conflict(message!(
                    "this host is in a cluster already. After a lost majority: {}. For lost volumes: {}. A recovery \
                     needs a new machine, or first: {}",
                    remedies::restore_quorum(),
                    Remedy::new("berth volume restore --lost"),
                    remedies::leave()
                ))
            });
        }
        let recovered = Box::pin(self.recover_standalone_host(request)).await;
        self.recovery_step.send_replace(None);
        recovered.inspect_err(|error| tracing::warn!(reason = %error, "the recovery has failed"))
    }

    fn unconfirmed_report(&self, request: &RecoveryRequest) -> Option<RecoveryReport> {
        let report: RecoveryReport = berth_wire::json::from_str(&self.dir.read(REPORT_FILE).ok()?).ok()?;
        let wanted = request.snapshot.as_deref().unwrap_or_default();
        (report.repository == request.access.location && report.snapshot.starts_with(wanted)).then_some(report)
    }

    /// Notes that a client has shown the report.
    pub(crate) fn confirm_recovery(&self) -> Result<(), ClusterError> {
        self.dir.remove_file(REPORT_FILE)
    }

    /// Removes the keys and images that an interrupted recovery has downloaded.
    pub(super) fn discard_unfinished_recovery(&self) {
        if let Ok(_guard) = self.change_lock.try_lock()
            && let Err(error) = self.dir.recovery().remove()
        {
            tracing::warn!(%error, "the files of an interrupted recovery stay");
        }
    }

    fn begin_step(&self, description: &str) -> Arc<Progress> {
        let progress = Arc::<Progress>::default();
        self.recovery_step
            .send_replace(Some((description.to_owned(), Arc::clone(&progress))));
        progress
    }

    /// Prepares a cluster from the requested snapshot, and starts it with this host as its only one. After an error,
    /// the host is standalone with its own store again. The caller holds `change_lock`.
    async fn recover_standalone_host(&self, request: &RecoveryRequest) -> Result<RecoveryReport, ClusterError> {
        self.check_store_is_replaceable(request).await?;
        let own = self.first_host(&request.listen_addr, &request.advertise_addr).await?;
        let listener = bind_cluster_port(&own).await?;

        self.begin_step("reading the repository");
        let restic = Restic::new(request.access.clone(), &self.settings.data_dir)?;
        let Listing {
            snapshots,
            successions,
            omission,
        } = read_listing(&restic).await?;
        // `omission` says that restic has skipped an unreadable snapshot. That may be the newest, so the operator
        // must choose one.
        if let Some(omission) = omission.as_ref().filter(|_| request.snapshot.is_none()) {
            let advice = match choose_snapshot(&snapshots, None) {
                Ok(readable) => message!("--snapshot {} takes the newest readable one", readable.short_id()),
                Err(error) => Message::from(&error),
            };
            return Err(ClusterError::unavailable(message!(
                "a snapshot is unreadable, and may be the newest: {}; {}",
                omission,
                advice
            )));
        }

        let preparation = Preparation {
            cluster: self,
            request,
            snapshots,
            successions,
            restic,
            scratch: ScratchDir::create(self.dir.recovery())?,
        };
        let mut report = preparation.prepare(&own).await?;
        if let Some(omission) = omission {
            report.warnings.push(format!(
                "a snapshot is unreadable, so a volume may lack its newest or only one: {omission}"
            ));
        }

        wait_at("recover-prepared").await;
        // Check again, since clients may have written to the standalone store during the download.
        self.check_store_is_replaceable(request).await?;

        self.begin_step("starting the cluster");
        self.store_control.archive_pre_join_data()?;
        if let Err(error) = self.enter_recovered_cluster(&preparation.scratch, &own, listener).await {
            // If the recovered store has already taken the standalone one's place, the archived data must come back.
            let has_switched_stores = self.store_control.has_pre_join_data();
            let role = if has_switched_stores {
                StoreRole::Restored
            } else {
                StoreRole::Standalone
            };
            self.revert_to_standalone(role).await?;
            return Err(error);
        }

        tracing::info!(snapshot = report.snapshot, "the cluster was recovered");
        for warning in &report.warnings {
            tracing::warn!("{warning}");
        }
        Ok(report)
    }

    /// Fails if the standalone store cannot be set aside, or has keys that the operator has not given up.
    async fn check_store_is_replaceable(&self, request: &RecoveryRequest) -> Result<(), ClusterError> {
        self.store_control.check_role_change()?;
        let data_dir = &self.settings.data_dir;
        let device_of = |name: &str| fs::metadata(data_dir.join(name)).map(|metadata| metadata.dev()).ok();
        if device_of(".") != device_of("store") {
            return Err(ClusterError::conflict(format!(
                "{}/store is a file system of its own, so it cannot be replaced: mount that at its parent",
                data_dir.display()
            )));
        }

        if request.drop_keys {
            return Ok(());
        }
        let keys = LocalKeys::read(self, ExpiringServiceKeys::Skip).await?;
        let Some(key) = keys.names().next() else { return Ok(()) };
        let key = key.escape_ascii();
        Err(ClusterError::conflict(format!(
            "this host has keys of its own, such as {key}: use a new machine, or add --drop-keys to set its store aside"
        )))
    }

    /// Moves the prepared `cluster` directory from `scratch` into place, which commits the recovery, and starts the
    /// member and the cluster tasks.
    async fn enter_recovered_cluster(
        &self,
        scratch: &ClusterDir,
        own: &LocalHostConfig,
        listener: TcpListener,
    ) -> Result<(), ClusterError> {
        self.store_control.pause_registration(true).await?;
        self.dir.remove()?;
        fs::rename(scratch.path("cluster"), self.dir.path(""))
            .and_then(|()| File::open(&self.settings.data_dir)?.sync_all())
            .map_err(|error| ClusterError::internal("installing the recovered cluster", &error))?;
        wait_at("recover-committed").await;

        self.store_control
            .set_role(StoreRole::Member(self.member_settings(own, None)))
            .await?;
        wait_at("recover-store-started").await;

        self.start(own.clone(), Some(listener)).await?;
        self.wait_until_ready(own).await;
        if let Some(joined) = self.joined() {
            joined.network.wait_until_connected().await;
        }
        self.store_control
            .set_registration_mode(self.registration_settings())
            .await
    }
}

impl Preparation<'_> {
    /// Builds the `cluster` directory of the host `own` within the scratch directory: new credentials, and the
    /// snapshot's store as edited for this host. Also loads the images, which is its only effect outside that
    /// directory.
    async fn prepare(&self, own: &LocalHostConfig) -> Result<RecoveryReport, ClusterError> {
        let cluster = self.cluster;
        let access = &self.request.access;
        let snapshot = choose_snapshot(&self.snapshots, self.request.snapshot.as_deref())?;
        let files = self.scratch.subdir("snapshot");
        let dir = self.scratch.subdir("cluster");

        let progress = cluster.begin_step(&format!("downloading snapshot {}", snapshot.short_id()));
        let downloaded = self.restic.restore(&snapshot.id, &[], &files.path(""), &progress).await;
        downloaded.map_err(|error| self.suggest_earlier(snapshot, error.into()))?;
        wait_at("recover-downloaded").await;
        let backup = cluster
            .store_control
            .open_backup(&files.path(STORE_FILE), &files.path(CA_KEY_FILE));
        let backup = backup.map_err(|error| self.suggest_earlier(snapshot, error))?;
        let old_state = read_state(&backup.documents);

        // The new CA keeps the keys of the old ones, which decrypt the secrets.
        write_credentials(&dir, own, &files.read(CA_KEY_FILE)?)?;
        let host = Identity::new(own.clone(), dir.clone(), cluster.host_attributes(own))?.host_record();
        let warnings = self.compare_hosts(&old_state, &host, backup.has_authentication).await?;

        // The new cluster goes on saving to this repository, with the credentials encrypted under its new key.
        let old_setting = old_state.backups.setting.as_deref().cloned().unwrap_or_default();
        let setting = Setting {
            location: access.location.clone(),
            repository: self.restic.id().await?,
            sealed: seal_access(&KeyRing::read(&dir)?, access)?,
            ..old_setting.recovered(random_id()?)
        };
        let recovery = Recovery {
            snapshot,
            snapshots: &self.snapshots,
            successions: &self.successions,
            host: &host,
            setting: &setting,
            is_stopped: self.request.stopped,
        };
        let (writes, mut report) = recovery.plan(&backup.documents);
        (backup.create_member)(&dir.path(RECOVERED_STORE_DIR), &own.name, &writes)?;

        report.warnings.extend(warnings);
        report.warnings.extend(self.load_images(&old_state).await?);
        dir.write(REPORT_FILE, &json!(report).to_string())?;
        dir.write_host_config(own)?;
        Ok(report)
    }

    /// Adds to `error` the option that chooses the same cluster's snapshot before the `failed` one, if there is any.
    fn suggest_earlier(&self, failed: &Snapshot, error: ClusterError) -> ClusterError {
        let earlier = self
            .snapshots
            .iter()
            .skip_while(|snapshot| snapshot.id != failed.id)
            .skip(1);
        let earlier = Vec::from_iter(earlier.filter(|snapshot| snapshot.cluster == failed.cluster).cloned());
        match choose_snapshot(&earlier, None) {
            Ok(previous) => ClusterError::unavailable(message!(
                "{}; --snapshot {} takes the one before",
                error,
                previous.short_id()
            )),
            Err(_) => error,
        }
    }

    /// Fails if this daemon cannot stand in for those of the old hosts. Returns warnings.
    async fn compare_hosts(
        &self,
        old: &State,
        host: &HostDocument,
        has_authentication: bool,
    ) -> Result<Vec<String>, ClusterError> {
        let mut warnings = Vec::from_iter(store_flags::check_replacement(old, host)?);
        if !has_authentication
            && !Protection::read(&self.cluster.store, Consistency::Stale)
                .await?
                .admits_anonymous()
        {
            warnings.push("authentication is disabled on this host now, as it was in the cluster".to_owned());
        }
        Ok(warnings)
    }
}
