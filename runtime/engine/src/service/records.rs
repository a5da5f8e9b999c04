//! The containers and networks on disk: a JSON document each, in a journal, and a version file that guards their shape.

mod first_version;
mod journal;
mod line;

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

/// The shape of the records. A berth that meets a later one refuses to start.
const VERSION: &str = "2";

/// What is taken over from.
const FIRST_VERSION: &str = "1";

/// The file that says it: text, so that a person and any later berth can read it.
pub(crate) const VERSION_FILE: &str = "version";

/// The directory of the journal.
const JOURNAL: &str = "journal";

/// The records. The death of the engine takes nothing away that was written, and that of the host nothing that was there at the
/// last [`Records::sync`].
#[derive(Debug)]
pub(crate) struct Records {
    journal: Journal,
    /// Somebody counts on what has been written since the last flush.
    needs_sync: bool,
    /// There were none before.
    are_new: bool,
}

impl Records {
    /// Takes or makes them in the engine's data directory.
    pub(crate) fn open(data_dir: &Path) -> Result<Self, RecordError> {
        let path = data_dir.join(VERSION_FILE);
        let directory = data_dir.join(JOURNAL);
        let found = version(&path)?;
        let is_old = match found.as_deref() {
            Some(VERSION) => false,
            Some(FIRST_VERSION) => true,
            None => first_version::directory(data_dir).exists() && !directory.exists(),
            Some(found) => {
                return Err(RecordError::Version {
                    found: found.chars().take(MAX_VERSION_CHARS).collect(),
                });
            }
        };
        let are_new = !is_old && !directory.exists();
        let journal = if is_old {
            migrate(data_dir, &directory)
        } else {
            Journal::open(&directory)
        }?;
        if found.as_deref() != Some(VERSION) {
            let written = write_atomically(&path, format!("{VERSION}\n").as_bytes());
            written.map_err(|source| RecordError::VersionFile { path, source })?;
        }
        first_version::remove(data_dir);
        Ok(Self {
            journal,
            needs_sync: false,
            are_new,
        })
    }

    /// All containers, oldest first.
    pub(crate) fn load(&self) -> Result<Vec<Container>, RecordError> {
        let mut containers: Vec<Container> = self.read(Kind::Container)?;
        containers.sort_by(|one, other| {
            one.created
                .cmp(&other.created)
                .then_with(|| one.id.cmp(&other.id))
        });
        Ok(containers)
    }

    /// All networks that users made.
    pub(crate) fn load_networks(&self) -> Result<Vec<Network>, RecordError> {
        self.read(Kind::Network)
    }

    /// What cannot be understood stays on record for a berth that can, and keeps nobody from the rest.
    fn read<T: DeserializeOwned>(&self, kind: Kind) -> Result<Vec<T>, RecordError> {
        let read = |(id, document): (String, Vec<u8>)| {
            let read = serde_json::from_slice(&document);
            read.inspect_err(
                |error| tracing::error!(id, %error, "the record of a {kind} cannot be read: it is left out"),
            )
            .ok()
        };
        Ok(self.journal.all(kind)?.into_iter().filter_map(read).collect())
    }

    /// Whether a record tells of a container.
    pub(crate) fn has(&self, id: &str) -> bool {
        self.journal.has(&key(Kind::Container, id))
    }

    /// The same of a network.
    pub(crate) fn has_network(&self, id: &str) -> bool {
        self.journal.has(&key(Kind::Network, id))
    }

    /// Whether there were none when they were opened.
    pub(crate) fn are_new(&self) -> bool {
        self.are_new
    }

    /// Writes a container that something has happened to. What cannot be written now is written with the next record.
    pub(crate) fn save(&mut self, container: &Container) -> Result<(), RecordError> {
        self.needs_sync = true;
        self.save_without_sync(container)
    }

    /// The same for what the next engine finds out anyway: nobody has to wait for the disk.
    pub(crate) fn save_without_sync(&mut self, container: &Container) -> Result<(), RecordError> {
        let document = document_of(Kind::Container, &container.id, container)?;
        self.journal
            .write(key(Kind::Container, &container.id), Some(document))
    }

    /// Writes a container before something happens to it. After a failure nothing may.
    pub(crate) fn try_save(&mut self, container: &Container) -> Result<(), RecordError> {
        let document = document_of(Kind::Container, &container.id, container)?;
        self.needs_sync = true;
        self.journal
            .try_write(key(Kind::Container, &container.id), document)
    }

    /// Writes a network before it is made. After a failure it may not be.
    pub(crate) fn save_network(&mut self, network: &Network) -> Result<(), RecordError> {
        let document = document_of(Kind::Network, &network.id, network)?;
        self.needs_sync = true;
        self.journal.try_write(key(Kind::Network, &network.id), document)
    }

    /// Forgets a network.
    pub(crate) fn remove_network(&mut self, id: &str) -> Result<(), RecordError> {
        self.needs_sync = true;
        self.journal.write(key(Kind::Network, id), None)
    }

    /// Forgets a container.
    pub(crate) fn remove(&mut self, id: &str) -> Result<(), RecordError> {
        self.needs_sync = true;
        self.journal.write(key(Kind::Container, id), None)
    }

    /// Whether somebody counts on what is not yet on the disk.
    pub(crate) fn needs_sync(&self) -> bool {
        self.needs_sync
    }

    /// Returns when all that was written is on the disk, with one flush for all of it. After a failure it is written again with
    /// the next change; whoever counts on it now has to be told.
    pub(crate) fn sync(&mut self) -> Result<(), RecordError> {
        self.needs_sync = false;
        self.journal.sync()
    }
}

fn key(kind: Kind, id: &str) -> Key {
    (kind, id.to_owned())
}

fn document_of(kind: Kind, id: &str, record: &impl Serialize) -> Result<Vec<u8>, RecordError> {
    serde_json::to_vec(record).map_err(|source| RecordError::Unwritable {
        what: format!("{kind} {id}"),
        source,
    })
}

/// Has the records of version 1 in a new journal. Until the version file says so they are the ones that count.
fn migrate(data_dir: &Path, directory: &Path) -> Result<Journal, RecordError> {
    let old = first_version::read(data_dir)?;
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(RecordError::Journal {
                doing: "removing",
                path: directory.to_owned(),
                source: error,
            });
        }
        Ok(()) | Err(_) => {}
    }
    let mut journal = Journal::open(directory)?;
    tracing::info!(records = old.len(), "the records of containers get a new form");
    for (key, document) in old {
        journal.try_write(key, document)?;
    }
    journal.sync()?;
    Ok(journal)
}

/// What the version file says; none without one.
fn version(path: &Path) -> Result<Option<String>, RecordError> {
    match fs::read_to_string(path) {
        Ok(found) => Ok(Some(found.trim().to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(RecordError::VersionFile {
            path: path.to_owned(),
            source,
        }),
    }
}

/// Characters of an unknown version that a message shows.
const MAX_VERSION_CHARS: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn network(id: &str, name: &str) -> Vec<u8> {
        format!(r#"{{"id":"{id}","name":"{name}"}}"#).into_bytes()
    }

    fn stored_networks(records: &Records) -> Vec<(String, Vec<u8>)> {
        records.journal.all(Kind::Network).expect("read")
    }

    /// A data directory as berth made it at first.
    fn old_directory(data_dir: &Path) {
        let database = sled::open(first_version::directory(data_dir)).expect("a database");
        let networks = database.open_tree("networks").expect("a tree");
        networks.insert("n", network("n", "net")).expect("written");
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
        old_directory(data_dir);
        // What a start on a full disk has left.
        fs::write(data_dir.join("records/snap.00000000000000FF.generating"), "").expect("written");
        // What an earlier start has begun and not finished.
        let mut half = Journal::open(&data_dir.join(JOURNAL)).expect("opened");
        half.try_write(key(Kind::Network, "half"), network("half", "half"))
            .expect("written");
        drop(half);
        let mut records = Records::open(data_dir).expect("opened");
        assert_eq!(stored_networks(&records), [("n".to_owned(), network("n", "net"))]);
        assert!(!data_dir.join("records").exists() && !data_dir.join("reserve").exists());
        records.remove_network("n").expect("removed");
        drop(records);
        assert!(stored_networks(&Records::open(data_dir).expect("opened again")).is_empty());
    }

    #[test]
    fn damaged_records_of_the_first_version_can_be_moved_away() {
        let directory = tempfile::tempdir().expect("a directory");
        let data_dir = directory.path();
        old_directory(data_dir);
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
            .write(key(Kind::Container, "abc"), Some(broken))
            .expect("written");
        assert!(records.load().expect("read").is_empty());
        drop(records);
        assert!(Records::open(directory.path()).expect("opened again").has("abc"));
    }
}
