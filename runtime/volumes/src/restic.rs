//! Runs the restic program, which encrypts and stores backups.
//!
//! Each call derives the key again, which takes half a second. Dropping a call's future ends restic.

mod error;
mod launcher;
mod output;
mod process;
mod watchdog;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

pub use berth_wire::backups::repository::Access;
pub use error::{INSTALL_HINT, REQUIREMENT, ResticError};
use launcher::Launch;
pub use launcher::{SUBCOMMAND, Source, launch};
use output::Output;
pub use output::{Progress, Summary};

/// Older versions fill holes, damage link targets, or lack exit codes.
const MIN_VERSION: (u32, u32) = (0, 18);
/// A backup fails if maintenance holds the repository for longer.
const BACKUP_LOCK_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Outlasts the 30 minutes after which the lock of a dead host is stale. Then maintenance fails.
const MAINTENANCE_LOCK_TIMEOUT: Duration = Duration::from_secs(35 * 60);
const MAX_LOCK_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Keeps a command line within the kernel's limit. More snapshots take more calls.
const MAX_IDS_PER_CALL: usize = 10_000;

/// A repository, and the means to run restic on it.
#[derive(Debug, Clone)]
pub struct Restic {
    access: Access,
    /// Holds the cache and temporary files.
    directory: PathBuf,
}

/// A snapshot as restic lists it.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Entry {
    /// Its ID.
    pub id: String,
    /// Its first ID, if restic has copied or changed it since.
    pub original: Option<String>,
    /// In RFC 3339.
    pub time: String,
    /// The name of the host that saved it.
    pub hostname: String,
    /// Its tags.
    pub tags: Vec<String>,
    /// Its size.
    pub summary: Summary,
}

/// What to store as one snapshot.
#[derive(Debug)]
pub struct Backup {
    /// By relative path in the snapshot.
    pub sources: Vec<(String, Source)>,
    /// None may contain a comma.
    pub tags: Vec<String>,
    /// The name of this host.
    pub host: String,
    /// `YYYY-MM-DD HH:MM:SS` in UTC.
    pub time: String,
    /// The ID of an existing snapshot with the same files. Without it, restic reads all snapshots to find one.
    pub parent: Option<String>,
}

#[derive(Deserialize)]
struct Config {
    id: String,
}

impl Restic {
    /// Does not contact the repository.
    ///
    /// # Errors
    /// As [`Access::validate`].
    pub fn new(access: Access, data_dir: &Path) -> Result<Self, ResticError> {
        access.validate()?;
        let directory = std::path::absolute(data_dir.join("restic"))?;
        Ok(Self { access, directory })
    }

    /// Reads the repository's ID, and writes nothing.
    ///
    /// # Errors
    /// If the repository cannot be opened.
    pub async fn id(&self) -> Result<String, ResticError> {
        let output = self.query(&["cat", "config", "--no-lock"]).await?;
        Ok(parse::<Config>(&output)?.id)
    }

    /// Like [`Self::id`], and writes a lock unless maintenance is running.
    ///
    /// # Errors
    /// Also if the repository is read-only or full.
    pub async fn writable_id(&self) -> Result<String, ResticError> {
        match self.query(&["cat", "config"]).await {
            Err(ResticError::Locked(_)) => self.id().await,
            output => Ok(parse::<Config>(&output?)?.id),
        }
    }

    /// Like [`Self::writable_id`], and waits for maintenance as a backup does.
    ///
    /// # Errors
    /// Also if the repository stays locked.
    pub async fn id_once_unlocked(&self, progress: &Arc<Progress>) -> Result<String, ResticError> {
        let output = self
            .run_with_lock(self.prepare(&["cat", "config"]), BACKUP_LOCK_TIMEOUT, progress)
            .await?;
        Ok(parse::<Config>(&output)?.id)
    }

    /// Creates the repository.
    ///
    /// # Errors
    /// If it exists or cannot be written.
    pub async fn create(&self) -> Result<(), ResticError> {
        self.query(&["init"]).await.map(drop)
    }

    /// Lists all snapshots. With a warning, some may be missing.
    ///
    /// # Errors
    /// If the repository cannot be opened or listed.
    pub async fn list(&self) -> Result<(Vec<Entry>, Option<String>), ResticError> {
        let output = self.query(&["snapshots", "--no-lock"]).await?;
        let entries: Vec<Entry> = parse(&output)?;
        match output.omission.map(|warning| self.access.redact(&warning)) {
            // restic exits with 0 even if it could read nothing.
            Some(warning) if entries.is_empty() => Err(ResticError::Failed(warning)),
            warning => Ok((entries, warning)),
        }
    }

    /// Stores a snapshot.
    ///
    /// # Errors
    /// Unless restic has saved everything. It may then have stored an incomplete snapshot.
    pub async fn back_up(&self, backup: Backup, progress: &Arc<Progress>) -> Result<Summary, ResticError> {
        let paths = backup.sources.iter().map(|(path, _)| path);
        let mut names: Vec<&str> = paths.filter_map(|path| path.split('/').next()).collect();
        names.sort_unstable();
        names.dedup();
        let tags = backup.tags.iter().flat_map(|tag| ["--tag", tag.as_str()]);
        let mut arguments: Vec<&str> = vec![
            "backup",
            "--cleanup-cache",
            "--host",
            &backup.host,
            "--time",
            &backup.time,
        ];
        arguments.extend(backup.parent.iter().flat_map(|id| ["--parent", id.as_str()]));
        if backup
            .sources
            .iter()
            .all(|(_, source)| matches!(source, Source::Text(_)))
        {
            // Skips the search for a parent.
            arguments.push("--force");
        }
        arguments.extend(tags.chain(["--"]).chain(names));
        let mut launch = self.prepare(&arguments);
        launch.sources = backup.sources;
        let summary = self.run_with_lock(launch, BACKUP_LOCK_TIMEOUT, progress).await?.summary;
        if summary.snapshot_id.is_empty() {
            return Err(ResticError::Failed("it has reported no snapshot".to_owned()));
        }
        Ok(summary)
    }

    /// Writes the contents of a snapshot's `folder` into `target`, and verifies them. Unless it is empty, `only` has
    /// the wanted paths below `folder`.
    ///
    /// # Errors
    /// If anything is unreadable or cannot be written. `target` may then hold a part.
    pub async fn restore(
        &self,
        id: &str,
        folder: &str,
        only: &[String],
        target: &Path,
        progress: &Arc<Progress>,
    ) -> Result<(), ResticError> {
        let target = format!("--target={}", std::path::absolute(target)?.display());
        let mut launch = self.prepare(&["restore", "--no-lock", "--sparse", "--verify", &target]);
        launch
            .arguments
            .extend(only.iter().map(|path| format!("--include=/{path}")));
        launch.arguments.extend(["--".to_owned(), format!("{id}:/{folder}")]);
        self.run(launch, progress).await.map(drop)
    }

    /// Reads a small file of a snapshot.
    ///
    /// # Errors
    /// If it is missing or unreadable.
    pub async fn read(&self, id: &str, path: &str) -> Result<Vec<u8>, ResticError> {
        let path = format!("/{path}");
        Ok(self.query(&["dump", "--no-lock", "--", id, &path]).await?.data)
    }

    /// Checks the structure, and reads the data's share number `part`, from 1 to `parts`.
    ///
    /// # Errors
    /// [`ResticError::Damaged`], or why the check did not finish.
    pub async fn check(&self, part: u32, parts: u32) -> Result<(), ResticError> {
        let subset = format!("--read-data-subset={part}/{parts}");
        self.maintain(self.prepare(&["check", &subset])).await.map(drop)
    }

    /// Deletes these snapshots. Their data stays until [`Self::prune`].
    ///
    /// # Errors
    /// If the repository stays locked or refuses deletions.
    pub async fn forget(&self, ids: &[String]) -> Result<(), ResticError> {
        for ids in ids.chunks(MAX_IDS_PER_CALL) {
            let mut launch = self.prepare(&["forget", "--"]);
            launch.arguments.extend_from_slice(ids);
            // restic exits with 0 even if it could delete nothing.
            if let Some(warning) = self.maintain(launch).await?.omission {
                return Err(ResticError::Failed(self.access.redact(&warning)));
            }
        }
        Ok(())
    }

    /// Deletes the data that no snapshot needs.
    ///
    /// # Errors
    /// As [`Self::forget`].
    pub async fn prune(&self) -> Result<(), ResticError> {
        self.maintain(self.prepare(&["prune"])).await.map(drop)
    }

    fn prepare(&self, arguments: &[&str]) -> Launch {
        Launch {
            parent: std::process::id(),
            access: self.access.clone(),
            directory: self.directory.clone(),
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
            sources: Vec::new(),
            is_background: false,
        }
    }

    async fn query(&self, arguments: &[&str]) -> Result<Output, ResticError> {
        self.run(self.prepare(arguments), &Arc::default()).await
    }

    async fn maintain(&self, launch: Launch) -> Result<Output, ResticError> {
        self.run_with_lock(launch, MAINTENANCE_LOCK_TIMEOUT, &Arc::default())
            .await
    }

    /// Repeats a call while the repository is locked. `unlock` removes only the locks of dead processes.
    async fn run_with_lock(
        &self,
        mut launch: Launch,
        limit: Duration,
        progress: &Arc<Progress>,
    ) -> Result<Output, ResticError> {
        launch.is_background = true;
        let started = Instant::now();
        loop {
            match self.run(launch.clone(), progress).await {
                Err(ResticError::Locked(_)) if started.elapsed() < limit => progress.wait_for_lock(),
                result => return result,
            }
            sleep((started.elapsed() / 2).min(MAX_LOCK_RETRY_INTERVAL)).await;
            self.query(&["unlock"]).await?;
        }
    }

    /// Checks the version each time, since the program can be replaced.
    async fn run(&self, launch: Launch, progress: &Arc<Progress>) -> Result<Output, ResticError> {
        let version = process::run(self.prepare(&["version"]), Arc::default()).await?;
        check_version(&String::from_utf8_lossy(&version.data))?;
        process::run(launch, Arc::clone(progress)).await
    }
}

fn parse<T: DeserializeOwned>(output: &Output) -> Result<T, ResticError> {
    serde_json::from_slice(&output.data).map_err(|error| ResticError::Failed(format!("invalid output: {error}")))
}

/// Checks the output of `restic version`, such as `restic 0.18.0 compiled with …`.
fn check_version(text: &str) -> Result<(), ResticError> {
    let version = text.split_whitespace().nth(1).unwrap_or("an unknown version");
    let mut numbers = version.split('.').map_while(|number| number.parse::<u32>().ok());
    if numbers.next().zip(numbers.next()) < Some(MIN_VERSION) {
        return Err(ResticError::Version(Some(version.to_owned())));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        for (version, is_enough) in [
            ("0.9.6", false),
            ("0.17.3", false),
            ("x", false),
            ("0.18.0", true),
            ("1.0.0-dev", true),
        ] {
            assert_eq!(
                check_version(&format!("restic {version} compiled with go1.24")).is_ok(),
                is_enough,
                "{version}"
            );
        }
    }
}
