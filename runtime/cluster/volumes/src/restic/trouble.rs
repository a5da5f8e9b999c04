//! What restic's errors mean. It has no codes for them, so this reads their words. Anything else is a plain failure.

/// What an error of a backup or restore is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trouble<'a> {
    /// An entry was renamed or removed after restic had listed it.
    Vanished,
    /// This path exceeds the kernel's limit.
    TooLong(&'a str),
    /// The repository lacks data, or returns other data.
    Damage,
    Other,
}

const NOT_FOUND: &str = ": no such file or directory";
const DAMAGE_PREFIXES: [&str; 4] = ["decrypting blob ", "decompressing blob ", "read blob ", "Unknown blob "];
/// What the backends say about a pack that is missing or cut.
const LOST_PACK_CAUSES: [&str; 6] = [
    NOT_FOUND,
    "does not exist",
    "too short",
    "too-short",
    "(416)",
    "not satisfiable",
];
/// The ends of errors about a blob, an index or a snapshot.
const DAMAGE_SUFFIXES: [&str; 3] = [
    " not found in repository",
    ": invalid data returned",
    "ciphertext verification failed",
];

/// `item` is the entry that restic names with the error, and may put before it.
pub(super) fn classify<'a>(message: &'a str, item: &str) -> Trouble<'a> {
    let text = message.strip_prefix(item).and_then(|rest| rest.strip_prefix(": "));
    let text = text.unwrap_or(message);
    let starts_with_any = |prefixes: &[&str]| prefixes.iter().any(|prefix| text.starts_with(prefix));
    // Without its target, a symlink would be saved as one that cannot be restored.
    let lacks_xattrs = text.starts_with("incomplete metadata for ") && !text.contains(": readlink ");
    let is_lost_pack = text.starts_with("ReadFull(<") && LOST_PACK_CAUSES.iter().any(|cause| text.contains(cause));
    if let Some(call) = text.strip_suffix(": file name too long") {
        Trouble::TooLong(call.split_once(' ').map_or(call, |(_, path)| path))
    } else if text.ends_with(NOT_FOUND) && (lacks_xattrs || starts_with_any(&["open ", "openfile ", "readdirnames "])) {
        Trouble::Vanished
    } else if is_lost_pack
        || starts_with_any(&DAMAGE_PREFIXES)
        || DAMAGE_SUFFIXES.iter().any(|suffix| text.ends_with(suffix))
    {
        Trouble::Damage
    } else {
        Trouble::Other
    }
}

/// The first byte of the ID of the pack that a message of [`Trouble::Damage`] names.
pub(super) fn pack_prefix(message: &str) -> Option<u8> {
    let mut markers = ["ReadFull(<data/", "> from pack ", "> from "].into_iter();
    let (_, id) = markers.find_map(|marker| message.split_once(marker))?;
    u8::from_str_radix(id.get(..2)?, 16).ok()
}

/// Whether a line says that restic has lost its ssh process. It never starts another.
pub(super) fn is_dropped_session(line: &str) -> bool {
    line.contains(" failed: ssh command exited")
}

/// Whether restic has ended since ssh did not connect.
pub(super) fn is_failed_session(exit_error: &str) -> bool {
    exit_error.contains("unable to start the sftp session")
}

/// Whether a line of ssh says that the server is there, and that another try would not help.
pub(super) fn is_rejection(line: &str) -> bool {
    let causes = [
        "Permission denied",
        "Host key verification failed",
        "subsystem request failed",
    ];
    causes.iter().any(|cause| line.contains(cause))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In the words of restic 0.18 and 0.19.
    #[test]
    fn errors_of_the_repository_are_never_taken_for_those_of_a_file() {
        let missing = "ReadFull(<data/e0117ee18a>): open repo/data/e0/e011: no such file or directory";
        let cases = [
            ("/set/v/a: open v/a: no such file or directory", Trouble::Vanished, None),
            (
                "/set/v/a: openfile for readdirnames failed: open v/a: no such file or directory",
                Trouble::Vanished,
                None,
            ),
            (
                "incomplete metadata for v/a: xattr.list v/a : no such file or directory",
                Trouble::Vanished,
                None,
            ),
            (
                "incomplete metadata for v/a: readlink v/a: no such file or directory",
                Trouble::Other,
                None,
            ),
            ("/set/v/a: open v/a: input/output error", Trouble::Other, None),
            (
                "/set/v/a: lstat v/a b: file name too long",
                Trouble::TooLong("v/a b"),
                None,
            ),
            (
                "/set/v/a: tree 4f2a could not be loaded; the repository could be damaged: open x: no such file or directory",
                Trouble::Other,
                None,
            ),
            (missing, Trouble::Damage, Some(0xe0)),
            (
                "ReadFull(<data/e0117ee18a>): file is too short",
                Trouble::Damage,
                Some(0xe0),
            ),
            (
                "decrypting blob <data/0d635cd4> from 1f117ee1 failed: ciphertext verification failed",
                Trouble::Damage,
                Some(0x1f),
            ),
            (
                "read blob <data/0d635cd4> from pack 1f117ee1: wrong data returned, hash is 4f2a",
                Trouble::Damage,
                Some(0x1f),
            ),
            ("LoadRaw(<index/4f2a>): invalid data returned", Trouble::Damage, None),
            ("id 4f2a not found in repository", Trouble::Damage, None),
            (
                "ReadFull(<data/e0117ee18a>): circuit breaker open for file <data/e0117ee18a>",
                Trouble::Other,
                None,
            ),
            ("write /target/v/a: no space left on device", Trouble::Other, None),
        ];
        for (message, trouble, pack) in cases {
            assert_eq!(classify(message, "/set/v/a"), trouble, "{message}");
            if trouble == Trouble::Damage {
                assert_eq!(pack_prefix(message), pack, "{message}");
            }
        }
    }
}
