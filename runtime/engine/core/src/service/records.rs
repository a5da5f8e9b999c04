//! Persists containers and networks as JSON documents in a journal, with a format version file.

mod journal;
mod line;
mod upgrade;

use std::fs;
use std::io;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::host::atomic_write::write_atomically;
use crate::model::container::Container;
use crate::model::error::RecordError;
use crate::model::networks::Network;
use journal::Journal;
use line::{Key, Kind};

/// The record format version. The engine refuses to start on a newer one.
const FORMAT_VERSION: &str = "2";

/// The version file; plain text, so that people and future versions can read it.
pub(crate) const VERSION_FILE: &str = "version";

/// The directory of the journal.
const JOURNAL_DIR: &str = "journal";

/// The persistent records. Every write survives an engine crash; writes before the last [`Records::sync`]
/// also survive a host crash.
#[derive(Debug)]
pub(crate) struct Records {
    journal: Journal,
    /// Whether a write that must be durable has not been fsynced yet.
    needs_sync: bool,
    /// Whether the data directory had no records when the engine started.
    are_new: bool,
}

impl Records {
    /// Opens or creates the records in the data directory.
    pub(crate) fn open(data_dir: &Path) -> Result<Self, RecordError> {
        let path = data_dir.join(VERSION_FILE);
        let directory = data_dir.join(JOURNAL_DIR);
        let version = read_version(&path)?;
        let needs_migration = match version.as_deref() {
            Some(FORMAT_VERSION) => false,
            Some(upgrade::FIRST_VERSION) => true,
            None => upgrade::sled_database_dir(data_dir).exists() && !directory.exists(),
            Some(found) => {
                return Err(RecordError::Version {
                    found: found.chars().take(MAX_VERSION_CHARS).collect(),
                });
            }
        };

        let are_new = !needs_migration && !directory.exists();
        let journal = if needs_migration {
            upgrade::migrate(data_dir, &directory)
        } else {
            Journal::open(&directory)
        }?;

        // The old records stay authoritative until the version file is written, so they are removed only afterwards.
        if version.as_deref() != Some(FORMAT_VERSION) {
            let written = write_atomically(&path, format!("{FORMAT_VERSION}\n").as_bytes());
            written.map_err(|source| RecordError::VersionFile { path, source })?;
        }
        upgrade::remove(data_dir);
        Ok(Self {
            journal,
            needs_sync: false,
            are_new,
        })
    }

    /// All containers, oldest first.
    pub(crate) fn load(&self) -> Result<Vec<Container>, RecordError> {
        let mut containers: Vec<Container> = self.read(Kind::Container)?;
        containers.sort_by(|left, right| left.created.cmp(&right.created).then_with(|| left.id.cmp(&right.id)));
        Ok(containers)
    }

    /// All user-defined networks.
    pub(crate) fn load_networks(&self) -> Result<Vec<Network>, RecordError> {
        self.read(Kind::Network)
    }

    /// Reads all records of one kind. Unparsable records are skipped but not deleted, since they may
    /// still be repaired.
    fn read<T: DeserializeOwned>(&self, kind: Kind) -> Result<Vec<T>, RecordError> {
        let read = |(id, document): (String, Vec<u8>)| {
            let read = serde_json::from_slice(&document);
            read.inspect_err(|error| tracing::error!(id, %error, "the record of a {kind} cannot be read; skipping it"))
                .ok()
        };
        Ok(self.journal.read_all(kind)?.into_iter().filter_map(read).collect())
    }

    /// Whether a container has a record.
    pub(crate) fn has_container(&self, id: &str) -> bool {
        self.journal.has(&record_key(Kind::Container, id))
    }

    /// Whether a record is stored for the network with this ID.
    pub(crate) fn has_network(&self, id: &str) -> bool {
        self.journal.has(&record_key(Kind::Network, id))
    }

    /// Whether the data directory had no records when the engine started.
    pub(crate) fn is_newly_created(&self) -> bool {
        self.are_new
    }

    /// Saves a container state change that has already happened. If the write fails, it is retried along with
    /// the next write.
    pub(crate) fn save(&mut self, container: &Container) -> Result<(), RecordError> {
        self.needs_sync = true;
        self.save_without_sync(container)
    }

    /// Like `save`, but requests no fsync. Use it for state that a restarted engine can rediscover.
    pub(crate) fn save_without_sync(&mut self, container: &Container) -> Result<(), RecordError> {
        let document = serialize_record(Kind::Container, &container.id, container)?;
        self.journal
            .write(record_key(Kind::Container, &container.id), Some(document))
    }

    /// Saves a changed container record ahead of the change itself. On failure the caller must not apply the change.
    pub(crate) fn try_save(&mut self, container: &Container) -> Result<(), RecordError> {
        let document = serialize_record(Kind::Container, &container.id, container)?;
        self.needs_sync = true;
        self.journal
            .try_write(record_key(Kind::Container, &container.id), document)
    }

    /// Saves a network before it is created. On failure the caller must not create it.
    pub(crate) fn save_network(&mut self, network: &Network) -> Result<(), RecordError> {
        let document = serialize_record(Kind::Network, &network.id, network)?;
        self.needs_sync = true;
        self.journal.try_write(record_key(Kind::Network, &network.id), document)
    }

    /// Deletes a network's record.
    pub(crate) fn remove_network(&mut self, id: &str) -> Result<(), RecordError> {
        self.needs_sync = true;
        self.journal.write(record_key(Kind::Network, id), None)
    }

    /// Deletes a container's record.
    pub(crate) fn remove(&mut self, id: &str) -> Result<(), RecordError> {
        self.needs_sync = true;
        self.journal.write(record_key(Kind::Container, id), None)
    }

    /// Whether there are writes that require an fsync.
    pub(crate) fn needs_sync(&self) -> bool {
        self.needs_sync
    }

    /// Makes all writes durable with one fsync. If that fails, the writes are retried with the next change,
    /// but the caller must still report the error to waiting clients.
    pub(crate) fn sync(&mut self) -> Result<(), RecordError> {
        self.needs_sync = false;
        self.journal.sync()
    }
}

fn record_key(kind: Kind, id: &str) -> Key {
    (kind, id.to_owned())
}

fn serialize_record(kind: Kind, id: &str, record: &impl Serialize) -> Result<Vec<u8>, RecordError> {
    serde_json::to_vec(record).map_err(|source| RecordError::Unwritable {
        what: format!("{kind} {id}"),
        source,
    })
}

/// Reads the version file; `None` if it is missing.
fn read_version(path: &Path) -> Result<Option<String>, RecordError> {
    match fs::read_to_string(path) {
        Ok(found) => Ok(Some(found.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(RecordError::VersionFile {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Maximum characters of an unknown format version to quote in an error message.
const MAX_VERSION_CHARS: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn network_json(id: &str, name: &str) -> Vec<u8> {
        format!(r#"{{"id":"{id}","name":"{name}"}}"#).into_bytes()
    }

    fn stored_networks(records: &Records) -> Vec<(String, Vec<u8>)> {
        records.journal.read_all(Kind::Network).expect("read")
    }

    /// Creates a version 1 data directory.
    fn create_v1_data_dir(data_dir: &Path) {
        let database = sled::open(upgrade::sled_database_dir(data_dir)).expect("a database");
        let networks = database.open_tree("networks").expect("a tree");
        networks.insert("n", network_json("n", "net")).expect("written");
        database.flush().expect("flushed");
        drop((networks, database));
        fs::write(data_dir.join(VERSION_FILE), "1\n").expect("written");
        fs::write(data_dir.join("reserve"), "room").expect("written");
    }

    #[test]
    fn a_later_version_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        drop(Records::open(directory.path()).expect("opened"));
        fs::write(directory.path().join(VERSION_FILE), "7\n").expect("written");
        let error = Records::open(directory.path()).expect_err("refused");
        assert_eq!(
            error.to_string(),
            "the records of containers have version 7 and were written by a newer berth: start that one"
        );
    }

    #[test]
    fn version_1_records_are_migrated_once() {
        let directory = tempfile::tempdir().expect("a directory");
        let data_dir = directory.path();
        create_v1_data_dir(data_dir);
        // Create an unfinished sled snapshot, like the one that an engine leaves when it starts on a full disk.
        fs::write(data_dir.join("records/snap.00000000000000FF.generating"), "").expect("written");
        // A partial journal, as left by an interrupted migration.
        let mut half = Journal::open(&data_dir.join(JOURNAL_DIR)).expect("opened");
        half.try_write(record_key(Kind::Network, "half"), network_json("half", "half"))
            .expect("written");
        drop(half);
        let mut records = Records::open(data_dir).expect("opened");
        assert_eq!(stored_networks(&records), [("n".to_owned(), network_json("n", "net"))]);
        assert!(!data_dir.join("records").exists() && !data_dir.join("reserve").exists());
        records.remove_network("n").expect("removed");
        drop(records);
        assert!(stored_networks(&Records::open(data_dir).expect("opened again")).is_empty());
    }

    #[test]
    fn damaged_records_of_the_first_version_can_be_moved_away() {
        let directory = tempfile::tempdir().expect("a directory");
        let data_dir = directory.path();
        create_v1_data_dir(data_dir);
        let database = data_dir.join("records/db");
        let bytes = fs::read(&database).expect("read");
        fs::write(database, vec![0xff; bytes.len()]).expect("written");
        fs::write(data_dir.join("records/snap.00000000000000FF"), "no snapshot").expect("written");
        let error = Records::open(data_dir).expect_err("refused");
        assert!(error.to_string().contains("move that directory away"), "{error}");
        fs::rename(data_dir.join("records"), data_dir.join("aside")).expect("moved");
        assert!(stored_networks(&Records::open(data_dir).expect("opened")).is_empty());
    }

    #[test]
    fn unparsable_record_is_skipped_but_kept() {
        let directory = tempfile::tempdir().expect("a directory");
        let mut records = Records::open(directory.path()).expect("opened");
        let broken = b"{".to_vec();
        records
            .journal
            .write(record_key(Kind::Container, "abc"), Some(broken))
            .expect("written");
        assert!(records.load().expect("read").is_empty());
        drop(records);
        assert!(
            Records::open(directory.path())
                .expect("opened again")
                .has_container("abc")
        );
    }
}
