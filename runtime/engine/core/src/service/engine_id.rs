//! The engine ID: random, and stable for the life of the data directory.

use std::fs;
use std::io;
use std::path::Path;

use crate::host::atomic_write::write_atomically;
use crate::host::random::random_bytes;

/// Name of the file in the data directory that stores the engine ID.
pub(super) const ENGINE_ID_FILE: &str = "engine-id";

/// Loads or creates the engine's UUID. If it cannot be saved, as on a full disk, it lasts only for this run.
pub(crate) fn load_or_create_id(data_dir: &Path) -> String {
    let path = data_dir.join(ENGINE_ID_FILE);
    match fs::read_to_string(&path) {
        Ok(stored) if has_uuid_format(stored.trim()) => return stored.trim().to_owned(),
        Ok(_) => tracing::warn!(path = %path.display(), "invalid engine ID file; generating a new ID"),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read the engine ID; using a temporary one");
            return new_id();
        }
    }
    let id = new_id();
    if let Err(error) = write_atomically(&path, format!("{id}\n").as_bytes()) {
        tracing::warn!(path = %path.display(), %error, "cannot save the engine ID; it will change at the next start");
    }
    id
}

fn has_uuid_format(text: &str) -> bool {
    text.len() == 36 && text.chars().all(|letter| letter == '-' || letter.is_ascii_hexdigit())
}

/// A random UUID, version 4.
fn new_id() -> String {
    let mut bytes = random_bytes();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    [0..4, 4..6, 6..8, 8..10, 10..16]
        .map(|group| hex::encode(&bytes[group]))
        .join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_stable_and_unique() {
        let temp_dir = tempfile::tempdir().expect("a directory");
        let other = tempfile::tempdir().expect("a directory");
        let id = load_or_create_id(temp_dir.path());
        assert!(has_uuid_format(&id) && id.as_bytes()[14] == b'4', "{id}");
        assert_eq!(load_or_create_id(temp_dir.path()), id);
        assert_ne!(load_or_create_id(other.path()), id);
        fs::write(temp_dir.path().join(ENGINE_ID_FILE), "").expect("emptied");
        let new = load_or_create_id(temp_dir.path());
        assert_ne!(new, id);
        assert_eq!(load_or_create_id(temp_dir.path()), new);
    }
}
