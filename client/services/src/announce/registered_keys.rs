//! A state file of the keys this engine has written, so that it recognizes them after a restart. A process
//! that will not be restarted keeps the list only in memory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use berth_wire::maps::CollectMap as _;
use serde::{Deserialize, Serialize};

use super::known_keys::{KnownKeys, UnconfirmedWrite, WrittenKey};
use crate::reachability::boot_id;

/// Format version of the state file.
const STATE_FILE_VERSION: u32 = 1;

/// Key prefix of the engines' leases.
pub(super) const LEASE_KEY_PREFIX: &str = "/_berth/leases";

/// The lease key that all of this engine's keys are attached to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Lease {
    /// A random ID that identifies this engine's data directory. Used instead of the host name, which may not
    /// be unique.
    host: String,
    /// A random token that distinguishes this lease holder from earlier and later ones.
    pub(super) value: String,
    /// The previous lease token. The store may still hold it if the write of the new token was not applied.
    before: String,
}

#[derive(Debug, Deserialize)]
struct StateFile {
    version: u32,
    #[serde(default)]
    saves: u64,
    keys: BTreeMap<String, String>,
    #[serde(default)]
    lease: Lease,
    #[serde(default)]
    details: BTreeMap<String, SavedKeyMetadata>,
}

/// The contents of the state file, with borrowed fields to avoid copying when serializing.
#[derive(Serialize)]
struct StateFileRef<'a> {
    version: u32,
    saves: u64,
    keys: BTreeMap<&'a str, &'a str>,
    lease: &'a Lease,
    details: BTreeMap<&'a str, SavedKeyMetadata>,
}

/// Extra data saved for each key in the state file. It is optional.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct SavedKeyMetadata {
    container: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    leased: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    doubtful: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<String>,
}

/// A journal entry: a change to one key since the state file was last written.
#[derive(Debug, Serialize, Deserialize)]
struct JournalEntry {
    /// The state file's save count when this journal entry was written. The entry applies only to that
    /// version of the file.
    saves: u64,
    key: String,
    /// The key's new value; `None` if the key was removed.
    value: Option<String>,
    #[serde(flatten)]
    details: SavedKeyMetadata,
}

/// The persisted list of registered keys, and their lease.
#[derive(Debug)]
pub struct RegisteredKeys {
    /// Path of the state file. If `None`, nothing is saved, and keys left after exit expire with their lease.
    path: Option<PathBuf>,
    pub(super) lease: Lease,
    keys: BTreeMap<String, WrittenKey>,
    /// The file's generation: how many times it has been written.
    saves: u64,
    /// Whether the lease may have keys that the list lacks. Nothing would delete them while it is renewed.
    pub(super) may_lack_keys: bool,
    /// Whether a write has failed since the last save.
    pub(super) has_failed: bool,
}

impl Lease {
    /// The lease's key in the store.
    pub(super) fn key(&self) -> String {
        format!("{LEASE_KEY_PREFIX}/{}", self.host)
    }

    /// The engine's v3 lease ID, stable across restarts on the same data directory. `None` before the first
    /// key is written.
    pub(super) fn v3_id(&self) -> Option<i64> {
        let bits = i64::from_str_radix(self.host.get(..15)?, 16).ok()?;
        Some(bits | 1 << 60)
    }

    /// Whether `value`, read from the lease key, is this engine's current or previous holder token.
    pub(super) fn is_own(&self, value: &str) -> bool {
        !value.is_empty() && (value == self.value || value == self.before)
    }

    /// Generates a new lease holder token to replace `stored`, the token currently in the store, if any.
    pub(super) fn rotate_token(&mut self, stored: Option<&str>) -> io::Result<()> {
        if self.host.is_empty() {
            self.host = random_hex_id()?;
        }
        if stored == Some(self.before.as_str()) {
            // The store still holds the previous lease token. The write of the new token may be in flight, so
            // reuse that token for the retry.
            return Ok(());
        }
        let last = std::mem::replace(&mut self.value, random_hex_id()?);
        self.before = stored.map_or(last, str::to_owned);
        Ok(())
    }

    /// Resets the lease identity, because a copy of this data directory on another host holds the lease.
    pub(super) fn reset_identity(&mut self) {
        *self = Self::default();
    }
}

/// A random 128-bit ID in hex.
fn random_hex_id() -> io::Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(hex::encode(bytes))
}

impl SavedKeyMetadata {
    fn from_written_key(ours: &WrittenKey) -> Self {
        Self {
            container: ours.container.clone(),
            leased: ours.leased,
            doubtful: ours.unconfirmed.is_some(),
            before: ours.unconfirmed.as_ref().and_then(|doubt| doubt.before.clone()),
        }
    }

    fn into_written_key(self, value: String) -> WrittenKey {
        WrittenKey {
            value,
            index: 0,
            container: self.container,
            leased: self.leased,
            unconfirmed: self.doubtful.then_some(UnconfirmedWrite { before: self.before }),
        }
    }
}

/// The path of the journal that logs changes since the state file was last saved.
fn journal_path(path: &Path) -> PathBuf {
    path.with_extension("journal")
}

/// The file that names the boot in which the list is complete: the list is not synced, so a power failure can lose
/// its end.
fn boot_path(path: &Path) -> PathBuf {
    path.with_extension("boot")
}

fn current_boot() -> Vec<u8> {
    boot_id().unwrap_or_else(|| "unknown".to_owned()).into_bytes()
}

fn append_journal_entries(path: &Path, lines: impl Iterator<Item = JournalEntry>) -> io::Result<()> {
    let mut text = Vec::new();
    for line in lines {
        serde_json::to_writer(&mut text, &line)?;
        text.push(b'\n');
    }
    let mut file = File::options().append(true).create(true).open(path)?;
    file.write_all(&text)
}

impl RegisteredKeys {
    /// Creates an empty list of registered keys that is never saved to disk.
    pub fn in_memory() -> Self {
        Self {
            path: None,
            lease: Lease::default(),
            keys: BTreeMap::new(),
            saves: 0,
            may_lack_keys: false,
            has_failed: false,
        }
    }

    /// Opens the state file at `path`, which does not exist until the first key is written.
    pub fn open(path: &Path) -> anyhow::Result<Self> {
        let mut registered = Self {
            path: Some(path.to_owned()),
            ..Self::in_memory()
        };

        let bytes = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(registered),
            read => read.with_context(|| path.display().to_string())?,
        };
        let document: StateFile = match serde_json::from_slice(&bytes) {
            Ok(document) => document,
            // Start with an empty key list if the file is corrupt. It is not fsynced, so this can happen
            // after a power failure.
            Err(error) => {
                let path = path.display();
                tracing::warn!(%path, %error, "the list of registered keys is damaged: stale keys will expire by TTL");
                return Ok(registered);
            }
        };
        if document.version != STATE_FILE_VERSION {
            bail!(
                "{}: this list of registered keys has version {} and was written by a newer berth: start that one",
                path.display(),
                document.version
            );
        }

        let mut details = document.details;
        let keys = document.keys.into_iter().map(|(key, value)| {
            let details = details.remove(&key).unwrap_or_default();
            (key, details.into_written_key(value))
        });
        registered.keys = keys.collect_map();
        registered.lease = document.lease;
        registered.saves = document.saves;
        // The file is not fsynced, so it may be incomplete if it is from an earlier boot.
        registered.may_lack_keys = fs::read(boot_path(path)).is_ok_and(|boot| boot != current_boot());
        registered.read_journal(path);
        Ok(registered)
    }

    /// Replays the journal up to the first unparsable line, which indicates a write torn by a power failure.
    fn read_journal(&mut self, path: &Path) {
        let text = fs::read(journal_path(path)).unwrap_or_default();
        let lines = text.split(|byte| *byte == b'\n');
        for line in lines.map_while(|line| serde_json::from_slice::<JournalEntry>(line).ok()) {
            if line.saves != self.saves {
                continue;
            }
            match line.value {
                Some(value) => drop(self.keys.insert(line.key, line.details.into_written_key(value))),
                None => drop(self.keys.remove(&line.key)),
            }
        }
    }

    /// Takes the keys that the previous engine process wrote.
    pub(super) fn take_loaded_keys(&mut self) -> BTreeMap<String, WrittenKey> {
        std::mem::take(&mut self.keys)
    }

    /// Saves the state file. If that fails, the next process registers all keys again.
    pub(super) fn save(&mut self, known: &KnownKeys) {
        let Some(path) = self.path.clone() else { return };
        match self.write(&path, known) {
            Ok(()) => self.has_failed = false,
            Err(error) => self.mark_incomplete(&error),
        }
    }

    /// Empties the boot file, which works on a full disk too.
    fn mark_incomplete(&mut self, error: &io::Error) {
        let Some(path) = &self.path else { return };
        if !std::mem::replace(&mut self.has_failed, true) {
            tracing::warn!(path = %path.display(), %error, "the list of registered keys was not saved");
        }
        drop(File::create(boot_path(path)));
    }

    /// Appends these keys' current state to the state file's journal. The next full [`Self::save`] includes them too.
    pub(super) fn append_to_journal<'a>(&mut self, known: &KnownKeys, keys: impl Iterator<Item = &'a str>) {
        let Some(path) = &self.path else { return };
        let lines = keys.map(|key| {
            let ours = known.ours.get(key);
            JournalEntry {
                saves: self.saves,
                key: key.to_owned(),
                value: ours.map(|ours| ours.value.clone()),
                details: ours.map(SavedKeyMetadata::from_written_key).unwrap_or_default(),
            }
        });
        if let Err(error) = append_journal_entries(&journal_path(path), lines) {
            self.mark_incomplete(&error);
        }
    }

    /// Replaces the state file with the keys in `known`, and deletes the journal, which that makes obsolete.
    fn write(&mut self, path: &Path, known: &KnownKeys) -> io::Result<()> {
        let keys = known.ours.iter();
        let details = keys
            .clone()
            .map(|(key, ours)| (key.as_str(), SavedKeyMetadata::from_written_key(ours)));
        let saves = self.saves + 1;
        let document = StateFileRef {
            version: STATE_FILE_VERSION,
            saves,
            keys: keys
                .map(|(key, ours)| (key.as_str(), ours.value.as_str()))
                .collect_map(),
            lease: &self.lease,
            details: details.collect_map(),
        };

        let next = path.with_extension("next");
        fs::write(&next, serde_json::to_vec(&document)?)?;
        fs::rename(&next, path)?;
        self.saves = saves;

        // An empty ID matches no boot, so the next start still knows that keys may be missing.
        let boot = if self.may_lack_keys { Vec::new() } else { current_boot() };
        if !fs::read(boot_path(path)).is_ok_and(|saved| saved == boot) {
            fs::write(boot_path(path), boot)?;
        }
        match fs::remove_file(journal_path(path)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reopen_replays_journal() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("registered.json");
        let ours = |value: &str| WrittenKey {
            value: value.to_owned(),
            container: "c".to_owned(),
            leased: true,
            ..WrittenKey::default()
        };
        let mut known = KnownKeys::default();
        known.ours.insert("/a".to_owned(), ours("1"));
        known.ours.insert("/b".to_owned(), ours("1"));
        let mut registered = RegisteredKeys::open(&path).expect("a list");
        registered.save(&known);
        let saved = known.ours.clone();
        known.ours.insert("/a".to_owned(), ours("2"));
        known.ours.remove("/b");
        known.ours.insert("/c".to_owned(), ours("3"));
        registered.append_to_journal(&known, ["/a", "/b", "/c"].into_iter());
        let open = || RegisteredKeys::open(&path).expect("a list").take_loaded_keys();
        assert_eq!(open(), known.ours);
        // Replay must ignore a partly written last line, as after a power failure, and journal entries older
        // than the state file.
        let lines = fs::read(journal_path(&path)).expect("lines");
        fs::write(journal_path(&path), &lines[..lines.len() - 5]).expect("less");
        assert!(!open().contains_key("/c"));
        fs::write(journal_path(&path), &lines).expect("lines");
        known.ours = saved;
        registered.save(&known);
        assert!(!journal_path(&path).exists());
        fs::write(journal_path(&path), &lines).expect("lines");
        assert_eq!(open(), known.ours);
    }
}
