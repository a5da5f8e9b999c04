//! `berth export` and `berth import --keys`: keys as JSON Lines, from and to any v2 API server. Both stream,
//! buffering at most one directory listing or a few lines. Other JSON input is read into memory in full.

mod batch;
mod documents;
pub(crate) mod etcd3;
mod export_output;
pub(crate) mod v3_file;
mod writes;

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use berth_sdk::{Failures, KeysCall, SdkError};
use berth_wire::etcd::Node;
use berth_wire::message;
use berth_wire::message::Remedy;
use berth_wire::text;
use indicatif::{ProgressBar, ProgressStyle};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::args::{ExportArgs, ImportCommandArgs};
use crate::commands::keys::kv::StoreSession;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::eprint_line;
use batch::Batch;
use berth_services::error_codes::KEY_NOT_FOUND;

/// Maximum input line length. A longer line is skipped and reported as invalid.
const MAX_LINE_BYTES: u64 = 16 * 1024 * 1024;

/// Maximum number of concurrent store writes during an import. At the limit, reading the input pauses.
const MAX_CONCURRENT_WRITES: usize = 32;

/// Number of keys written individually, as they are read, before an import switches to batches.
const KEYS_BEFORE_BATCHING: usize = 1000;

/// Maximum number of failed lines reported individually. The summary counts all of them.
const MAX_REPORTED_ERRORS: usize = 1000;

/// Hint shown when the input format is not recognized.
const INPUT_FORMAT_HINT: &str = "`berth import --keys` reads what `berth export` writes, and responses from /v2/keys";

/// Placeholder line number for keys imported from a whole JSON document rather than JSON Lines.
const NO_LINE_NUMBER: u64 = 0;

/// One line of an export: a key or a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    rename_all = "camelCase",
    deny_unknown_fields,
    expecting = "an object such as {\"key\":\"/a\",\"value\":\"1\"}"
)]
struct ExportLine {
    key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    dir: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ttl: Option<u64>,
    #[serde(default)]
    created_index: u64,
    #[serde(default)]
    modified_index: u64,
}

impl ExportLine {
    fn from_node(node: &Node) -> Self {
        Self {
            key: node.key.clone(),
            value: if node.dir { None } else { node.value.clone() },
            dir: node.dir,
            // Export a TTL of at least one second for a key that is about to expire; without a TTL it would
            // be imported as permanent.
            ttl: node.expires().then(|| node.ttl.unwrap_or(0).max(1).unsigned_abs()),
            created_index: node.created_index,
            modified_index: node.modified_index,
        }
    }

    /// Parses one JSON line of an export file and prepends `prefix` to its key.
    fn parse(text: &str, prefix: &str) -> Result<Self, String> {
        let line: Self = berth_wire::json::from_str(text).map_err(|error| describe_json_error(&error))?;
        line.validate_with_prefix(prefix)
    }

    /// Validates this exported entry and prepends `prefix` to its key.
    fn validate_with_prefix(mut self, prefix: &str) -> Result<Self, String> {
        if !self.key.starts_with('/') || self.key.trim_matches('/').is_empty() {
            return Err(format!("key {:?} is not below /", self.key));
        }
        match (&self.value, self.dir) {
            (None, false) => return Err(format!("key {:?} has neither a value nor dir", self.key)),
            (Some(_), true) => return Err(format!("key {:?} has a value and dir", self.key)),
            (Some(_), false) | (None, true) => {}
        }
        if self.ttl == Some(0) {
            return Err(format!("key {:?} has a ttl of 0", self.key));
        }
        let prefix = prefix.trim_matches('/');
        if !prefix.is_empty() {
            if self.key.split('/').any(|part| part == "..") {
                return Err(format!("key {:?} could leave the prefix", self.key));
            }
            self.key = format!("/{prefix}{}", self.key);
        }
        Ok(self)
    }
}

/// Describes a JSON error, without its line and column.
fn describe_json_error(error: &serde_json::Error) -> String {
    if error.is_eof() {
        return "unexpected end of input".to_owned();
    }
    let text = error.to_string();
    let what = text.rsplit_once(" at line ").map_or(text.as_str(), |(what, _)| what);
    if error.is_syntax() {
        format!("invalid JSON: {what}")
    } else {
        what.to_owned()
    }
}

/// A random positive number.
fn random_id() -> i64 {
    (RandomState::new().hash_one(()) >> 1).max(1).cast_signed()
}

fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn report_incomplete_import(unconfirmed: usize) {
    if unconfirmed > 0 {
        let keys = pluralize(unconfirmed as u64, "more key");
        eprint_line(&format!("berth: up to {keys} may have been written"));
    }
    eprint_line("berth: the import is incomplete and can be repeated");
}

fn progress_spinner(unit: &str) -> ProgressBar {
    // No terminal check is needed: indicatif draws on stderr, and only when that is a terminal.
    let bar = ProgressBar::new_spinner();
    if let Ok(style) = ProgressStyle::with_template(&format!("{{spinner}} {{pos}} {unit} {{elapsed}} {{msg}}")) {
        bar.set_style(style);
    }
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

/// Exports v2 keys with everything below them. Exits with 1 if a directory had to be left out.
pub(crate) async fn export(session: &StoreSession, args: ExportArgs) -> Outcome {
    if let Some(name) = args.keys.iter().find(|key| !key.starts_with('/')) {
        return Err(Failure::usage(format!("{name:?}: a key begins with a slash")));
    }
    let mut output = export_output::ExportOutput::open(args.file.as_deref(), 0o666)?;
    let session = session.with_keep_alive();
    let mut export = KeyExporter {
        session: &session,
        out: &mut output,
        bar: progress_spinner("lines"),
        count: 0,
        removed_directories: 0,
        lossy_lines: 0,
        is_incomplete: false,
    };
    for key in &args.keys {
        export.export_subtree(key).await?;
    }

    export.bar.finish_and_clear();
    if export.removed_directories > 0 {
        eprint_line(&format!(
            "berth: {} directories were removed while they were exported",
            export.removed_directories
        ));
    }
    if export.lossy_lines > 0 {
        eprint_line(&format!(
            "berth: {} lines contain U+FFFD, which may replace bytes that are not UTF-8",
            export.lossy_lines
        ));
    }
    let code = if export.is_incomplete { FAILED } else { 0 };
    output.finish()?;
    Ok(code)
}

fn file_error(path: &Path, error: io::Error) -> Failure {
    Failure::usage(format!("{}: {error}", path.display()))
}

struct KeyExporter<'a> {
    session: &'a StoreSession,
    out: &'a mut export_output::ExportOutput,
    bar: ProgressBar,
    count: u64,
    removed_directories: u64,
    /// Lines with U+FFFD, which the v2 API returns for bytes that are not UTF-8.
    lossy_lines: u64,
    /// Whether a directory could not be listed.
    is_incomplete: bool,
}

impl KeyExporter<'_> {
    /// Exports a key recursively, parents before children.
    async fn export_subtree(&mut self, key: &str) -> Result<(), Failure> {
        let root = self
            .list(key)
            .await
            .map_err(|failures| self.session.request_failure(failures, false))?;
        if !root.key.trim_matches('/').is_empty() {
            self.write(&root)?;
        }

        // Stack of directories still to be listed.
        let mut unlisted = self.write_listing(root.nodes)?;
        while let Some(key) = unlisted.pop() {
            match self.list(&key).await {
                Ok(node) => {
                    let mut subdirectories = self.write_listing(node.nodes)?;
                    unlisted.append(&mut subdirectories);
                }
                Err(failures) if error_code(&failures) == Some(KEY_NOT_FOUND) => {
                    // The v2 API has replaced bytes of this name, so no request can name the directory.
                    if key.contains(char::REPLACEMENT_CHARACTER) {
                        let warning = format!("berth: directory {key:?}: its name is not UTF-8; its keys are left out");
                        self.bar.suspend(|| eprint_line(&warning));
                        self.is_incomplete = true;
                    } else {
                        self.removed_directories += 1;
                    }
                }
                Err(failures) => return Err(self.session.request_failure(failures, false)),
            }
        }
        Ok(())
    }

    async fn list(&self, key: &str) -> Result<Node, Failures> {
        let call = KeysCall::get(key, false, true, true);
        Ok(self.session.client().send(&call).await?.event.node)
    }

    /// Exports the entries of one directory. Returns its subdirectories in reverse order, ready to be pushed
    /// onto a stack.
    fn write_listing(&mut self, nodes: Vec<Node>) -> Result<Vec<String>, Failure> {
        let mut directories = Vec::new();
        for node in nodes {
            self.write(&node)?;
            if node.dir {
                directories.push(node.key);
            }
        }
        directories.reverse();
        Ok(directories)
    }

    fn write(&mut self, node: &Node) -> Result<(), Failure> {
        let line = serde_json::to_string(&ExportLine::from_node(node))?;
        self.out.write_line(&line)?;
        self.lossy_lines += u64::from(line.contains(char::REPLACEMENT_CHARACTER));
        self.count += 1;
        self.bar.set_position(self.count);
        Ok(())
    }
}

fn error_code(failures: &Failures) -> Option<u16> {
    failures.refusal()?.store_code()
}

/// Opens a file, or standard input for `-`, as UTF-8.
fn open_input(path: &Path) -> Result<Box<dyn BufRead>, Failure> {
    let input: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(io::stdin().lock())
    } else {
        Box::new(File::open(path).map_err(|error| file_error(path, error))?)
    };
    text::stream(Box::new(BufReader::new(input))).map_err(|error| file_error(path, error))
}

/// Imports v2 keys and prints a summary, even after a failure. Exits with 1 if any line has failed.
pub(crate) async fn import(session: &StoreSession, args: ImportCommandArgs) -> Outcome {
    let mut input = open_input(&args.image.archive)?;
    let first_bytes = String::from_utf8_lossy(input.fill_buf()?);
    if first_bytes.lines().next().is_some_and(v3_file::is_header) {
        return Err(Failure::usage("this is an export of v3 keys: add --v3".to_owned()));
    }

    let session = session.with_keep_alive();
    let mut import = KeyImporter {
        session: &session,
        path: &args.image.archive,
        has_valid_line: false,
        directory_ttls: BTreeMap::new(),
        skip_existing: args.skip_existing,
        bar: progress_spinner("lines"),
        writes: JoinSet::new(),
        batch: Batch::default(),
        singles_left: KEYS_BEFORE_BATCHING,
        pending_keys: HashSet::new(),
        summary: ImportSummary::default(),
    };

    let started = Instant::now();
    let ended = import.import_all(input, args.prefix.as_deref().unwrap_or("")).await;
    // After a failure, the writes in flight still have to be counted.
    while import.wait_for_writes(0).await.is_err() {}
    import.bar.finish_and_clear();
    let ended = ended.and(writes::restore_directory_ttls(&session, &import.directory_ttls, started).await);

    eprint_line(&import.summary.summary_line());
    if import.has_valid_line && ended.is_err() {
        report_incomplete_import(import.summary.unconfirmed);
    } else if !import.has_valid_line && import.summary.failed > 0 {
        eprint_line(&format!("berth: {INPUT_FORMAT_HINT}"));
    }
    ended?;
    Ok(if import.summary.failed > 0 { FAILED } else { 0 })
}

/// How many keys and directories an import wrote, skipped or failed to write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ImportSummary {
    keys: u64,
    directories: u64,
    skipped: u64,
    failed: usize,
    /// Sent to the store, which has not confirmed them.
    unconfirmed: usize,
}

impl ImportSummary {
    fn summary_line(&self) -> String {
        format!(
            "berth: {} keys and {} directories written, {} left alone, {} lines failed",
            self.keys, self.directories, self.skipped, self.failed
        )
    }
}

/// The result of importing one line.
#[derive(Debug)]
enum LineImportResult {
    Written,
    Skipped,
    Rejected(String),
    /// The store did not confirm this many lines, from this one on.
    Indeterminate(Failures, usize),
}

struct KeyImporter<'a> {
    session: &'a StoreSession,
    path: &'a Path,
    has_valid_line: bool,
    /// The imported directories that expire, with their TTLs in seconds.
    directory_ttls: BTreeMap<String, u64>,
    skip_existing: bool,
    bar: ProgressBar,
    /// The running writes. Each returns the line number, key and result of its input lines.
    writes: JoinSet<Vec<(u64, String, LineImportResult)>>,
    /// Imported keys collected for the next transaction.
    batch: Batch,
    /// How many more keys are written one by one before batching begins.
    singles_left: usize,
    /// Imported keys that are batched or being written, tracked so that writes to the same key stay in order.
    pending_keys: HashSet<String>,
    summary: ImportSummary,
}

impl KeyImporter<'_> {
    async fn import_all(&mut self, mut input: impl BufRead, prefix: &str) -> Result<(), Failure> {
        if documents::is_whole_json_document(input.fill_buf()?) {
            return self.import_document(input, prefix).await;
        }
        let mut number = 0;
        while let Some(text) = next_line(&mut input).map_err(|error| file_error(self.path, error))? {
            number += 1;
            self.bar.set_position(number);
            let line = match text {
                Ok(text) if text.trim().is_empty() => continue,
                Ok(text) => ExportLine::parse(&text, prefix),
                Err(reason) => Err(reason.to_owned()),
            };
            match line {
                Ok(line) => self.import_entry(number, line).await?,
                Err(reason) => self.record_failure(number, &reason),
            }
        }
        self.flush().await
    }

    /// Imports keys from a whole JSON document, such as a saved v2 API response. Writes nothing unless all of
    /// the input parses.
    async fn import_document(&mut self, input: impl BufRead, prefix: &str) -> Result<(), Failure> {
        let mut text = Vec::new();
        input
            .take(documents::MAX_DOCUMENT_BYTES + 1)
            .read_to_end(&mut text)
            .map_err(|error| file_error(self.path, error))?;
        if u64::try_from(text.len()).is_ok_and(|length| length > documents::MAX_DOCUMENT_BYTES) {
            let limit = documents::MAX_DOCUMENT_BYTES >> 20;
            return Err(Failure::usage(message!(
                "JSON that is not in lines is read up to {limit} MiB: {} writes lines",
                Remedy::new("berth --endpoints URL export")
            )));
        }
        let nodes = documents::parse_nodes(&text).map_err(Failure::usage)?;
        for mut node in nodes {
            self.bar.inc(1);
            // Users delete `ttl` from a saved response to keep a key.
            node.expiration = None;
            match ExportLine::from_node(&node).validate_with_prefix(prefix) {
                Ok(line) => self.import_entry(NO_LINE_NUMBER, line).await?,
                Err(reason) => self.record_failure(NO_LINE_NUMBER, &reason),
            }
        }
        self.flush().await
    }

    fn record_failure(&mut self, number: u64, reason: &str) {
        self.summary.failed += 1;
        if self.summary.failed <= MAX_REPORTED_ERRORS {
            let location = if number == NO_LINE_NUMBER {
                String::new()
            } else {
                format!("line {number}: ")
            };
            self.bar.suspend(|| eprint_line(&format!("berth: {location}{reason}")));
        }
    }

    async fn import_entry(&mut self, number: u64, mut line: ExportLine) -> Result<(), Failure> {
        self.has_valid_line = true;
        if line.dir {
            // Flush pending writes and create the directory synchronously, so that it exists with its TTL
            // before its children are written.
            self.flush().await?;
            let written = writes::write_directory(self.session, &mut line, self.skip_existing).await;
            if matches!(written, LineImportResult::Written | LineImportResult::Skipped) {
                self.directory_ttls.remove(&line.key);
                self.directory_ttls.extend(line.ttl.map(|ttl| (line.key.clone(), ttl)));
            }
            if matches!(written, LineImportResult::Written) {
                self.summary.directories += 1;
            }
            return self.record_result(number, &line.key, written);
        }
        if self.pending_keys.contains(&line.key) {
            self.flush().await?;
        }
        self.pending_keys.insert(line.key.clone());
        self.batch.push(number, line);
        self.singles_left = self.singles_left.saturating_sub(1);
        if self.singles_left > 0 || self.batch.is_full() {
            self.send_batch().await?;
        }
        Ok(())
    }

    /// Sends the current batch of imported keys to the store in a background task.
    async fn send_batch(&mut self) -> Result<(), Failure> {
        if !self.batch.is_empty() {
            self.wait_for_writes(MAX_CONCURRENT_WRITES - 1).await?;
            let batch = std::mem::take(&mut self.batch);
            self.writes.spawn(batch.write(self.session.clone(), self.skip_existing));
        }
        Ok(())
    }

    /// Waits until all imported keys read so far have been written to the store.
    async fn flush(&mut self) -> Result<(), Failure> {
        self.send_batch().await?;
        self.wait_for_writes(0).await
    }

    /// Waits until at most `left` writes are in flight.
    async fn wait_for_writes(&mut self, left: usize) -> Result<(), Failure> {
        while self.writes.len() > left {
            let Some(ended) = self.writes.join_next().await else {
                break;
            };
            for (number, key, written) in ended? {
                self.pending_keys.remove(&key);
                if matches!(written, LineImportResult::Written) {
                    self.summary.keys += 1;
                }
                self.record_result(number, &key, written)?;
            }
        }
        Ok(())
    }

    fn record_result(&mut self, number: u64, key: &str, written: LineImportResult) -> Result<(), Failure> {
        match written {
            LineImportResult::Written => {}
            LineImportResult::Skipped => self.summary.skipped += 1,
            LineImportResult::Rejected(reason) => self.record_failure(number, &format!("key {key:?}: {reason}")),
            LineImportResult::Indeterminate(failures, lines) => {
                let is_unsent = |error: &SdkError| {
                    matches!(
                        error,
                        SdkError::Connect { .. } | SdkError::Tls { .. } | SdkError::NoEndpoint(_)
                    )
                };
                if !failures.errors().iter().all(is_unsent) {
                    if self.summary.unconfirmed == 0 {
                        self.record_failure(number, &format!("key {key:?} may or may not be written"));
                    }
                    self.summary.unconfirmed += lines;
                }
                return Err(self.session.request_failure(failures, false));
            }
        }
        Ok(())
    }
}

/// The next line without its newline, or the reason it is invalid; `None` at EOF.
fn next_line(input: &mut impl BufRead) -> io::Result<Option<Result<String, &'static str>>> {
    let mut bytes = Vec::new();
    if input.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut bytes)? == 0 {
        return Ok(None);
    }
    if bytes.last() == Some(&b'\n') {
        bytes.pop();
    } else if u64::try_from(bytes.len()).is_ok_and(|length| length >= MAX_LINE_BYTES) {
        input.skip_until(b'\n')?;
        return Ok(Some(Err("it is longer than 16 MiB")));
    }
    Ok(Some(String::from_utf8(bytes).map_err(|_| "it is not UTF-8")))
}

#[cfg(test)]
mod tests;
