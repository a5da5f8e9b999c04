//! Whether a data directory rotates logs by default. Its first start with that default decides, since an upgrade must
//! delete no output that somebody relies on.

use std::fs;
use std::path::Path;

use super::engine_id::ENGINE_ID_FILE;
use crate::host::atomic_write::write_atomically;

/// Holds `on` or `off`.
const FILE: &str = "log-rotation";

/// The decision for a data directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rotation {
    pub(crate) is_on: bool,
    /// Whether this start has made it.
    pub(crate) is_new: bool,
}

/// Reads the decision, or makes it. That must happen before the engine saves its ID.
pub(crate) fn load_or_decide(data_dir: &Path, containers_dir: &Path) -> Rotation {
    let path = data_dir.join(FILE);
    if let Ok(stored) = fs::read_to_string(&path) {
        let is_on = stored.trim() == "on";
        return Rotation { is_on, is_new: false };
    }
    let has_containers = fs::read_dir(containers_dir).is_ok_and(|mut entries| entries.next().is_some());
    let is_on = !has_containers && !data_dir.join(ENGINE_ID_FILE).exists();
    let text = if is_on { "on\n" } else { "off\n" };
    if let Err(error) = write_atomically(&path, text.as_bytes()) {
        tracing::warn!(path = %path.display(), %error, "cannot save whether logs are rotated by default");
    }
    Rotation { is_on, is_new: true }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::engine_id::load_or_create_id;

    #[test]
    fn only_a_new_directory_rotates_and_the_decision_lasts() {
        for is_on in [true, false] {
            let scratch = tempfile::tempdir().unwrap();
            let (data, containers) = (scratch.path(), scratch.path().join("containers"));
            if !is_on {
                load_or_create_id(data);
            }
            for is_new in [true, false] {
                assert_eq!(load_or_decide(data, &containers), Rotation { is_on, is_new });
                load_or_create_id(data);
            }
        }
    }
}
