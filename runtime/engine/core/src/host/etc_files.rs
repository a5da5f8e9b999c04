//! Updates a running container's `hosts` and `resolv.conf`, and keeps what the container has written there.

use std::fs::{File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use berth_dns_protocol::replace_name_servers;

/// Mode of the generated files: world-readable.
pub(crate) const ETC_FILE_MODE: u32 = 0o644;

/// A copy of the `resolv.conf` that a container without its own resolver has started with, in its directory.
pub(crate) const GENERATED_RESOLV_CONF: &str = "resolv.conf.generated";

/// Enough for a large list of blocked names. A larger file is left as it is, and its update fails.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Two changes of one container's networks can run at once.
static HOSTS_UPDATE: Mutex<()> = Mutex::new(());

/// Reads a file that a container can write.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    let (mut file, mut content) = (File::open(path)?.take(MAX_FILE_BYTES), Vec::new());
    file.read_to_end(&mut content)?;
    if file.limit() == 0 {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    Ok(content)
}

/// Applies the difference between two generated hosts files to the one at `path`.
pub(crate) fn update_hosts(path: &Path, before: &str, after: &str) -> io::Result<()> {
    let _alone = HOSTS_UPDATE.lock().unwrap_or_else(PoisonError::into_inner);
    let current = read(path)?;
    let updated = apply_difference(&current, before, after);

    match updated.strip_prefix(current.as_slice()) {
        // An entrypoint may be appending its own lines right now.
        Some(added) => OpenOptions::new().append(true).open(path)?.write_all(added),
        None => berth_exec::write_file(path, ETC_FILE_MODE, updated).map_err(io::Error::other),
    }
}

/// New lines replace the first that goes, since scripts expect the container's own address at the end.
fn apply_difference(current: &[u8], before: &str, after: &str) -> Vec<u8> {
    let (old, new) = (lines(before.as_bytes()), lines(after.as_bytes()));
    let is_gone = |line: &&[u8]| old.contains(line) && !new.contains(line);

    let mut result = lines(current);
    let position = result.iter().position(is_gone).unwrap_or(result.len());
    let added = new.iter().filter(|line| !old.contains(line) && !result.contains(line));
    let added = Vec::from_iter(added.copied());
    result.retain(|line| !is_gone(line));
    result.splice(position..position, added);

    result
        .iter()
        .flat_map(|line| line.iter().chain(b"\n"))
        .copied()
        .collect()
}

fn lines(text: &[u8]) -> Vec<&[u8]> {
    let ended = text.split_inclusive(|byte| *byte == b'\n');
    ended.map(|line| line.strip_suffix(b"\n").unwrap_or(line)).collect()
}

/// Whether a `resolv.conf` is as Berth has left it: one of the `generated`, perhaps with the servers of another.
pub(crate) fn is_generated(current: &[u8], generated: &[String]) -> bool {
    let is_current = |text: String| text.as_bytes() == current;
    generated.iter().any(|base| {
        let mut variants = generated
            .iter()
            .filter_map(|servers| replace_name_servers(base, base, servers));
        variants.any(is_current)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_lines_of_a_hosts_file_change() {
        // A space stands for the end of a line.
        for (case, current, before, after, expected) in [
            ("connect", "a own ", "a ", "a b ", "a own b "),
            ("disconnect", "a b own ", "a b ", "a ", "a own "),
            ("no final newline", "a own", "a ", "a b ", "a own b "),
            ("a deleted line stays so", "own ", "a ", "a b ", "own b "),
            ("an edited line stays", "a b#own ", "a b ", "a ", "a b#own "),
            ("a link moves", "old a own ", "old a ", "new a ", "new a own "),
            ("already there", "a b ", "a ", "a b ", "a b "),
            ("emptied", "", "a ", "a b ", "b "),
        ] {
            let [current, before, after, expected] =
                [current, before, after, expected].map(|text| text.replace(' ', "\n"));
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), current).unwrap();

            update_hosts(file.path(), &before, &after).unwrap();
            assert_eq!(std::fs::read_to_string(file.path()).unwrap(), expected, "{case}");
        }
    }

    #[test]
    fn edits_of_resolv_conf_are_told_from_berths_own() {
        let generated = [
            "nameserver 192.0.2.1\nsearch old\n",
            "nameserver 192.0.2.2\nsearch new\n",
        ]
        .map(str::to_owned);
        for (current, expected) in [
            ("nameserver 192.0.2.1\nsearch old\n", true),
            ("nameserver 192.0.2.2\nsearch old\n", true),
            ("nameserver 192.0.2.3\nsearch old\n", false),
            ("nameserver 192.0.2.1\nsearch old\noptions rotate\n", false),
            ("", false),
        ] {
            assert_eq!(is_generated(current.as_bytes(), &generated), expected, "{current}");
        }
    }
}
