//! `berth cluster set --backup-…`, and the files with a repository's key and credentials. They are on this machine.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use berth_sdk::{EngineClient, SdkError};
use berth_wire::backups::repository::{Access, FILE_VARIABLES};
use berth_wire::backups::{SettingChange, SettingOutcome};
use berth_wire::message;
use berth_wire::message::MessageError;
use berth_wire::text;
use serde_json::json;

use crate::args::{BackupSettingFlags, Output};
use crate::commands::documents;
use crate::commands::remedies;
use crate::plumbing::exit::{Failure, INTERRUPTED, new_route_failure};
use crate::plumbing::terminal::{eprint_message, laid_out, print_line};

/// What [`Access::validate`] accepts, in UTF-16. A longer file is refused.
const MAX_FILE_BYTES: u64 = 128 << 10;

/// Applies the `--backup-…` flags, if any are given. With `--backup-to`, a missing key file is created.
pub(super) async fn set(engine: &EngineClient, flags: &BackupSettingFlags, output: Output) -> Result<(), Failure> {
    let key_file = flags.backup_key.as_deref();
    let changes_access = key_file.is_some() || flags.backup_env.is_some() || flags.backup_to.is_some();
    if !changes_access && flags.backup_keep.is_none() {
        return Ok(());
    }

    let env = flags.backup_env.as_deref().map(read_env).transpose()?;
    let new_key = key_file.filter(|path| flags.backup_to.is_some() && path.symlink_metadata().is_err());
    if let Some(path) = new_key {
        create_key(path).map_err(|error| file_failure(path, &error))?;
    }
    let key = key_file.map(read_key).transpose()?;

    let change = SettingChange {
        to: flags.backup_to.clone(),
        key,
        env,
        keep: flags.backup_keep,
    };
    if changes_access && flags.backup_to.as_deref() != Some(SettingChange::OFF) {
        eprint_message("opening the repository on every host");
    }
    let request = documents::post::<SettingOutcome>(engine, "/berth/backups/setting", &change);
    // `None` means that the user pressed Ctrl-C, which does not cancel the change.
    let response = tokio::select! {
        response = request => Some(response),
        _ = tokio::signal::ctrl_c() => None,
    };

    if let Some(path) = new_key {
        // After any other outcome, the repository may be encrypted with the new key.
        let failure = response.as_ref().and_then(|response| response.as_ref().err());
        let is_key_unused = matches!(
            failure.and_then(Failure::sdk_error),
            Some(SdkError::Engine { status: 400..500, .. } | SdkError::Connect { .. })
        );
        if is_key_unused {
            drop(fs::remove_file(path));
        } else {
            let env = match &flags.backup_env {
                Some(env) => format!(" and {}", env.display()),
                None => String::new(),
            };
            eprint_message(format!("wrote {}; keep it{env} outside the cluster", path.display()));
        }
    }

    match response {
        None => Err(Failure::new(
            INTERRUPTED,
            MessageError(message!(
                "the change continues. See its result: {}",
                remedies::list_snapshots()
            )),
        )),
        Some(response) => show(&response.map_err(new_route_failure)?, output),
    }
}

fn show(outcome: &SettingOutcome, output: Output) -> Result<(), Failure> {
    let SettingOutcome {
        location,
        is_on,
        keep,
        warnings,
    } = outcome;
    for warning in warnings {
        eprint_message(warning);
    }
    print_line(&match output {
        Output::Json => json!(outcome).to_string(),
        Output::Text if *is_on => laid_out(message!(
            "backups go to {location} and stay for {keep}. See them: {}",
            remedies::list_snapshots()
        )),
        Output::Text if location.is_empty() => "backups are off".to_owned(),
        Output::Text => format!("backups are off; the snapshots in {location} can still be restored"),
    })?;
    Ok(())
}

/// Reads the files of `--backup-env` and `--backup-key` for an existing repository.
pub(crate) fn read_access(location: &str, env: Option<&Path>, key: &Path) -> Result<Access, Failure> {
    let access = Access {
        location: location.to_owned(),
        key: read_key(key)?,
        env: env.map(read_env).transpose()?.unwrap_or_default(),
    };
    access.validate()?;
    Ok(access)
}

/// Returns once the key is on the disk: without it, the repository would be useless.
fn create_key(path: &Path) -> io::Result<()> {
    let random = crate::plumbing::random::bytes::<32>()?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let written = writeln!(file, "{}", URL_SAFE_NO_PAD.encode(random))
        .and_then(|()| file.sync_all())
        .and_then(|()| File::open(path.with_file_name("."))?.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

/// Reads the file as restic's `--password-file` does.
fn read_key(path: &Path) -> Result<String, Failure> {
    let key = File::open(path).and_then(|file| text::read_password(file, MAX_FILE_BYTES));
    let key = key.map_err(|error| file_failure(path, &error))?.trim().to_owned();
    if key.is_empty() {
        return Err(file_failure(path, &"the key file is empty"));
    }
    Ok(key)
}

/// Reads the variables, and the files that they name, relative to this one.
fn read_env(path: &Path) -> Result<BTreeMap<String, String>, Failure> {
    let invalid = |line: usize| file_failure(path, &format!("line {line} is not NAME=VALUE with a literal value"));
    let mut env = parse_env(&read(path)?).map_err(invalid)?;
    for name in FILE_VARIABLES {
        if let Some(value) = env.get_mut(name) {
            *value = read(&path.with_file_name(value.as_str()))?;
        }
    }
    Ok(env)
}

/// Expands nothing, since a secret may contain `$` or `#`. The error is only a line number, for the same reason.
fn parse_env(text: &str) -> Result<BTreeMap<String, String>, usize> {
    let mut env = BTreeMap::new();
    for (index, line) in text.lines().map(str::trim).enumerate() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.trim_start_matches("export ").split_once('=').ok_or(index + 1)?;
        let name = name.trim();
        let value = value.trim();
        let is_name_byte = |byte: u8| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_');
        if name.is_empty() || !name.bytes().all(is_name_byte) {
            return Err(index + 1);
        }
        env.insert(name.to_owned(), parse_value(value).ok_or(index + 1)?.to_owned());
    }
    Ok(env)
}

/// Removes quotes and a comment. `None` for a substitution, which only a shell could make.
fn parse_value(text: &str) -> Option<&str> {
    let (value, rest) = if let Some(quote) = text.chars().next().filter(|first| matches!(first, '"' | '\'')) {
        text.strip_prefix(quote)?.split_once(quote)?
    } else {
        let comment = [" #", "\t#"].into_iter().filter_map(|start| text.find(start)).min();
        (text.get(..comment.unwrap_or(text.len()))?.trim_end(), "")
    };
    let is_literal = text.starts_with('\'') || !(value.contains("$(") || value.contains("${"));
    (is_literal && (rest.is_empty() || rest.trim_start().starts_with('#'))).then_some(value)
}

fn read(path: &Path) -> Result<String, Failure> {
    let text = File::open(path).and_then(|file| text::read(file, MAX_FILE_BYTES));
    text.map_err(|error| file_failure(path, &error))
}

fn file_failure(path: &Path, cause: &dyn std::fmt::Display) -> Failure {
    Failure::usage(format!("{}: {cause}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Any other result would lock a user out of a repository that was made with the file.
    #[test]
    fn a_key_file_gives_the_password_that_restic_reads() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (saved, expected) in [
            (&b"key"[..], "key"),
            (b" key\r\n\r\n", "key"),
            (b"\xef\xbb\xbfkey\r\n", "key"),
            (b"\xff\xfek\0e\0y\0\r\0\n\0", "key"),
            (b"one\r\ntwo\r\n", "one\r\ntwo"),
            (b"one\rtwo", "one\rtwo"),
        ] {
            fs::write(&file, saved).unwrap();
            assert_eq!(read_key(file.path()).ok().as_deref(), Some(expected), "{saved:?}");
        }
    }

    #[test]
    fn values_are_taken_literally() {
        let env = parse_env("# keys\r\nexport A='x y'\r\n\nB=$a#b=\n").unwrap();
        assert_eq!(json!(env), json!({ "A": "x y", "B": "$a#b=" }));
        assert_eq!(parse_env("A=1\nc2VjcmV0=="), Err(2));
        let env = parse_env("A=x  # checked\nB=\"y #\" # too\nC='$(z)'").unwrap();
        assert_eq!(json!(env), json!({ "A": "x", "B": "y #", "C": "$(z)" }));
        for line in ["A=\"$(cat secret)\"", "A=${B}", "A='x"] {
            assert_eq!(parse_env(line), Err(1), "{line}");
        }
    }
}
