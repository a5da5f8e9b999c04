//! A host's persistent cluster configuration, in a directory readable only by root. Without it, the host is standalone.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use berth_upgrade::cluster::{FIRST_VERSION, VERSION, host_config_format};
use berth_wire::ids::HostId;
use serde::{Deserialize, Serialize};

use crate::error::ClusterError;

/// The CA certificate. During a CA rotation, other trusted CA certificates follow it.
pub(crate) const CA_CERT_FILE: &str = "ca.pem";
/// The CA private key, followed by earlier keys needed for old backups. Only store members have this file.
pub const CA_KEY_FILE: &str = "ca-key.pem";
/// The host's private key, its certificate and the CA certificate, in one file so that they are replaced atomically.
pub(crate) const HOST_PEM_FILE: &str = "host.pem";
/// The store from `berth recover`, until the member first starts.
pub(crate) const RECOVERED_STORE_DIR: &str = "recovered-store";
const HOST_CONFIG_FILE: &str = "host.json";
/// About how many hosts a large cluster has, as a decimal number. It is only a hint, for the time before the first view.
const HOST_COUNT_FILE: &str = "host-count";
/// A larger number in that file is damage, and counts as this one. Pauses grow with it.
const MAX_HOST_COUNT: usize = 1_000;
/// Upper estimate of the disk space that the cluster directory needs.
const REQUIRED_DISK_BYTES: usize = 256 << 10;

/// The format of a new `host.json`. It rises with the cluster's version.
pub(crate) const HOST_CONFIG_VERSION: u32 = host_config_format(FIRST_VERSION);

/// This host's cluster configuration, stored in `host.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalHostConfig {
    /// File format version.
    pub format: u32,
    /// Random host ID, in hex.
    pub id: HostId,
    /// Human-readable host name.
    pub name: String,
    /// Address advertised to other hosts.
    pub address: String,
    /// Cluster port advertised to other hosts.
    pub port: u16,
    /// Listen address of the cluster port.
    pub listen: SocketAddr,
    /// Raft peer port.
    pub peer_port: u16,
    /// The operator set the address explicitly. Otherwise it tracks the interface's address.
    #[serde(default, rename = "is_told")]
    pub is_fixed: bool,
    /// Whether this host runs a Raft member of the store. Otherwise it is a gateway, which proxies requests
    /// to the members.
    pub is_member: bool,
    /// The secret that all hosts of the cluster share.
    pub key: String,
    /// Additional shared secrets accepted during a CA rotation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_keys: Vec<String>,
    /// When the host joined, in Unix seconds.
    pub since: i64,
    /// Last known `HOST:PORT` addresses of the other member hosts.
    #[serde(rename = "entrances")]
    pub peers: Vec<String>,
}

impl LocalHostConfig {
    /// A configuration with only its ID set, for the caller to fill in.
    pub(crate) fn new(id: HostId) -> Self {
        Self {
            format: HOST_CONFIG_VERSION,
            id,
            name: String::new(),
            address: String::new(),
            port: 0,
            listen: SocketAddr::from(([0, 0, 0, 0], 0)),
            peer_port: 0,
            is_fixed: false,
            is_member: false,
            key: String::new(),
            other_keys: Vec::new(),
            since: 0,
            peers: Vec::new(),
        }
    }

    pub(crate) fn accepted_keys(&self) -> Vec<String> {
        self.other_keys.iter().chain([&self.key]).cloned().collect()
    }
}

/// The `cluster` directory in the data directory, or one of its subdirectories.
#[derive(Debug, Clone)]
pub(crate) struct ClusterDir(PathBuf);

/// A directory that starts empty, that only root reads, and that is removed when it is dropped.
#[derive(Debug)]
pub(crate) struct ScratchDir(ClusterDir);

impl ScratchDir {
    pub(crate) fn create(dir: ClusterDir) -> Result<Self, ClusterError> {
        dir.remove()?;
        let created = fs::DirBuilder::new().mode(0o700).create(&dir.0);
        created.map_err(|error| ClusterError::internal(&format!("creating {}", dir.0.display()), &error))?;
        Ok(Self(dir))
    }
}

impl std::ops::Deref for ScratchDir {
    type Target = ClusterDir;

    fn deref(&self) -> &ClusterDir {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = self.0.remove() {
            tracing::warn!(%error, "temporary files stay");
        }
    }
}

/// Reads the host's cluster configuration from a data directory; `None` outside a cluster.
///
/// # Errors
/// Fails if `host.json` cannot be read.
pub fn read_host_config(data_dir: &Path) -> Result<Option<LocalHostConfig>, ClusterError> {
    ClusterDir::in_data_dir(data_dir).read_host_config()
}

impl ClusterDir {
    pub(crate) fn in_data_dir(data_dir: &Path) -> Self {
        Self(data_dir.join("cluster"))
    }

    /// The data directory, from the `cluster` directory.
    pub(crate) fn data_dir(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    /// The directory for what a host keeps of the clusters that it has left.
    pub(crate) fn former_in(data_dir: &Path) -> Self {
        Self::in_data_dir(data_dir).former()
    }

    /// Like [`Self::former_in`], from the `cluster` directory.
    pub(crate) fn former(&self) -> Self {
        Self(self.0.with_file_name("former-cluster"))
    }

    /// The directory beside the `cluster` directory in which a recovery is prepared.
    pub(crate) fn recovery(&self) -> Self {
        Self(self.0.with_extension("recovering"))
    }

    pub(crate) fn subdir(&self, name: &str) -> Self {
        Self(self.0.join(name))
    }

    /// Lists file names; empty if the directory does not exist.
    pub(crate) fn files(&self) -> Result<Vec<String>, ClusterError> {
        let names = fs::read_dir(&self.0).and_then(|entries| {
            entries
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect()
        });
        match names {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            names => names.map_err(|error| ClusterError::internal(&format!("reading {}", self.0.display()), &error)),
        }
    }

    /// Removes a file if it is there.
    pub(crate) fn remove_file(&self, file: &str) -> Result<(), ClusterError> {
        match fs::remove_file(self.path(file)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(ClusterError::internal(
                &format!("removing {}", self.path(file).display()),
                &error,
            )),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    pub(crate) fn path(&self, file: &str) -> PathBuf {
        self.0.join(file)
    }

    pub(crate) fn read_host_config(&self) -> Result<Option<LocalHostConfig>, ClusterError> {
        let path = self.path(HOST_CONFIG_FILE);
        let failed = |error: &(dyn std::error::Error + 'static)| {
            ClusterError::internal(&format!("reading {}", path.display()), error)
        };
        let text = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| failed(&error))?,
        };
        let host: LocalHostConfig = serde_json::from_slice(&text).map_err(|error| failed(&error))?;
        if host.format > host_config_format(VERSION) {
            return Err(ClusterError::bad_request(format!(
                "{} was written by a newer berth: install that one",
                path.display()
            )));
        }
        Ok(Some(host))
    }

    /// Writes `host.json`, which commits the host's cluster membership.
    pub(crate) fn write_host_config(&self, host: &LocalHostConfig) -> Result<(), ClusterError> {
        let text = serde_json::to_string_pretty(host).unwrap_or_default();
        self.write(HOST_CONFIG_FILE, &text)
    }

    /// Zero if it is unknown.
    pub(crate) fn read_host_count(&self) -> usize {
        let text = self.read(HOST_COUNT_FILE).unwrap_or_default();
        text.trim().parse().unwrap_or(0).min(MAX_HOST_COUNT)
    }

    pub(crate) fn write_host_count(&self, count: usize) -> Result<(), ClusterError> {
        self.write(HOST_COUNT_FILE, &format!("{count}\n"))
    }

    pub(crate) fn read(&self, file: &str) -> Result<String, ClusterError> {
        let path = self.path(file);
        fs::read_to_string(&path)
            .map_err(|error| ClusterError::internal(&format!("reading {}", path.display()), &error))
    }

    /// Writes a file atomically, readable only by its owner.
    pub(crate) fn write(&self, file: &str, text: &str) -> Result<(), ClusterError> {
        let path = self.path(file);
        let written = self.replace(&path, text);
        written.map_err(|error| ClusterError::internal(&format!("writing {}", path.display()), &error))
    }

    /// Checks that the disk has space for a join or leave. Both call this before changing anything in the cluster.
    pub(crate) fn check_space(&self) -> Result<(), ClusterError> {
        let path = self.0.with_extension("probe");
        let written = File::create(&path).and_then(|mut file| {
            file.write_all(&vec![b'x'; REQUIRED_DISK_BYTES])?;
            file.sync_all()
        });
        drop(fs::remove_file(&path));
        written.map_err(|error| {
            let directory = path.parent().unwrap_or(&path).display();
            ClusterError::unavailable(format!(
                "nothing was changed, because {directory} cannot be written: {error}"
            ))
        })
    }

    fn replace(&self, path: &Path, text: &str) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        fs::set_permissions(&self.0, Permissions::from_mode(0o700))?;
        let new = path.with_extension("new");
        let mut options = File::options();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
        written.inspect_err(|_| drop(fs::remove_file(&new)))?;
        fs::rename(&new, path)?;
        File::open(&self.0)?.sync_all()
    }

    /// Deletes the cluster directory. `host.json` goes first, because without it the other files are ignored.
    pub(crate) fn remove(&self) -> Result<(), ClusterError> {
        let failed = |error: io::Error| ClusterError::internal(&format!("removing {}", self.0.display()), &error);
        self.remove_file(HOST_CONFIG_FILE)?;
        match fs::remove_dir_all(&self.0) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(error)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_config_is_readable_only_by_its_owner() {
        let scratch = tempfile::tempdir().expect("a directory");
        assert_eq!(read_host_config(scratch.path()), Ok(None));
        let dir = ClusterDir::in_data_dir(scratch.path());
        let host = LocalHostConfig {
            format: host_config_format(VERSION),
            ..LocalHostConfig::new(HostId::new("a1"))
        };
        dir.write_host_config(&host).expect("written");
        assert_eq!(read_host_config(scratch.path()), Ok(Some(host.clone())));
        let mode = fs::metadata(dir.path(HOST_CONFIG_FILE))
            .expect("a file")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        let newer = LocalHostConfig {
            format: host_config_format(VERSION) + 1,
            ..host
        };
        dir.write_host_config(&newer).expect("written");
        assert!(read_host_config(scratch.path()).is_err(), "a newer berth wrote it");
        dir.remove().expect("removed");
        dir.remove().expect("nothing to remove");
        assert_eq!(read_host_config(scratch.path()), Ok(None));
    }
}
