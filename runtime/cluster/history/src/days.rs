//! The files of a history, and their limits.
//!
//! ```text
//!   v1/              the format; another one gets another directory
//!     20823/         a day, counted from 1970
//!       sled/        its database
//!       count        how many records that has at least, since sled drops a damaged end in silence
//!       damaged      the time that was lost with a database
//!       dropped      the time in which entries were dropped
//!     set-aside/     the last damaged database, for whoever wants to examine it
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::child::{Contents, Failure, MAX_DATABASE_BYTES, Request};
use crate::files;
use crate::process::{CallError, Launch, Session};
use crate::record::{DAY_SECONDS, LossCause, Page, Query, RETENTION_SECONDS, Record, Span};

/// The most that a history takes on disk. Each day has an equal share, so a flood of entries erases no other day.
pub const MAX_BYTES: u64 = 64 << 20;
/// Today, and the 30 days before. A further day replaces one of them.
const MAX_DAYS: usize = 31;
/// Enough for a day's directory and its small files.
const DAY_OVERHEAD_BYTES: u64 = 64 << 10;
const _: () = assert!((MAX_DAYS as u64 + 1) * (MAX_DATABASE_BYTES + DAY_OVERHEAD_BYTES) <= MAX_BYTES);

/// A database of this size is full. The rest is for the last append, which sled writes several times over.
const FULL_BYTES: u64 = MAX_DATABASE_BYTES - (384 << 10);
/// From this size on, a database takes no more frequent records. It has space for the runs of a job every minute.
const CROWDED_BYTES: u64 = FULL_BYTES - (192 << 10);
/// A database is measured after this many records.
const MAX_APPENDED_RECORDS: usize = 16;

const FORMAT_DIR: &str = "v1";
const SET_ASIDE_DIR: &str = "set-aside";
const DATABASE_DIR: &str = "sled";
const COUNT_FILE: &str = "count";
const DAMAGED_FILE: &str = "damaged";
const DROPPED_FILE: &str = "dropped";

/// A history on disk. Its methods block, and only one may run at a time.
pub struct Days {
    root: PathBuf,
    scratch: PathBuf,
    launch: Launch,
    has_space: Box<dyn Fn() -> bool + Send + Sync>,
}

impl std::fmt::Debug for Days {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Days").field("root", &self.root).finish_non_exhaustive()
    }
}

impl Days {
    /// Touches no file. `scratch` is a directory of its own for the copy of one day, best in memory. While `has_space`
    /// is false, nothing in `directory` changes.
    pub fn new(
        directory: &Path,
        scratch: PathBuf,
        launch: Launch,
        has_space: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> Self {
        Self {
            root: directory.join(FORMAT_DIR),
            scratch,
            launch,
            has_space,
        }
    }

    /// Reads the newest matching records, and sets aside the damaged days among them. `now` is in Unix seconds.
    #[must_use]
    pub fn read(&self, query: &Query, now: i64) -> Page {
        let (mut session, mut page) = (Session::new(&self.launch), Page::default());
        for day in self.list().into_iter().rev() {
            let limit = query.limit.saturating_sub(page.records.len());
            if limit > 0 && Span::of_day(day).overlap(query.span).is_some() {
                match self.read_day(&mut session, day, &Query { limit, ..query.clone() }, now) {
                    Ok(contents) => page.records.extend(contents.records),
                    Err(Failure::Damaged(_)) => page.add_loss(elapsed_part(day, now), LossCause::Damaged, query),
                    Err(Failure::Unavailable(reason)) => {
                        tracing::debug!(day, reason, "cannot read a day of the history");
                        page.add_loss(elapsed_part(day, now), LossCause::Unreadable, query);
                    }
                }
            }

            for (name, cause) in [(DAMAGED_FILE, LossCause::Damaged), (DROPPED_FILE, LossCause::Dropped)] {
                if let Some(span) = self.read_loss(day, name, now) {
                    page.add_loss(span, cause, query);
                }
            }
        }
        page
    }

    /// Stores the records that are not stored yet, and notes a time in which others were `dropped`. Those that find
    /// their day full are dropped too.
    ///
    /// # Errors
    /// If the disk is nearly full, or a step fails. The call can be repeated.
    pub fn write(&self, records: &[Record], dropped: Option<Span>, now: i64) -> io::Result<()> {
        self.require_space()?;
        let mut by_day: BTreeMap<i64, Vec<&Record>> = BTreeMap::new();
        let oldest = now.saturating_sub(RETENTION_SECONDS).max(0);
        for record in records.iter().filter(|record| record.entry.time >= oldest) {
            by_day.entry(record.entry.time / DAY_SECONDS).or_default().push(record);
        }

        // One day that keeps failing does not hold up the others.
        let (mut session, mut outcome) = (Session::new(&self.launch), Ok(()));
        for (day, records) in by_day {
            outcome = outcome.and(self.write_day(&mut session, day, &records, now));
        }
        if let Some(span) = dropped.filter(|span| span.until >= oldest) {
            self.note_loss(span.until / DAY_SECONDS, DROPPED_FILE, span, now)?;
        }
        outcome
    }

    fn require_space(&self) -> io::Result<()> {
        if (self.has_space)() {
            return Ok(());
        }
        Err(io::Error::other("the disk is nearly full"))
    }

    fn list(&self) -> BTreeSet<i64> {
        let children = fs::read_dir(&self.root).into_iter().flatten().flatten();
        children
            .filter_map(|child| child.file_name().to_str()?.parse().ok())
            .collect()
    }

    fn day_dir(&self, day: i64) -> PathBuf {
        self.root.join(day.to_string())
    }

    /// A damaged day is set aside if the disk has space, and is then empty.
    fn read_day(&self, session: &mut Session<'_>, day: i64, query: &Query, now: i64) -> Result<Contents, Failure> {
        let mut outcome = self.read_copy(session, day, query);
        // The first child may have been killed from outside.
        if matches!(outcome, Err(CallError::ChildLost(_))) {
            outcome = self.read_copy(session, day, query);
        }
        drop(files::remove(&self.scratch));

        let reason = match outcome {
            Ok(contents) => return Ok(contents),
            Err(CallError::Failed(Failure::Unavailable(reason))) => return Err(Failure::Unavailable(reason)),
            Err(error) => error.to_string(),
        };
        match self.set_aside(day, &reason, now) {
            Ok(()) => Ok(Contents::default()),
            Err(_) => Err(Failure::Damaged(reason)),
        }
    }

    /// sled writes whenever it opens a database. So it gets a copy, and no read can damage a day or needs disk space.
    fn read_copy(&self, session: &mut Session<'_>, day: i64, query: &Query) -> Result<Contents, CallError> {
        let damaged = |reason: &str| CallError::Failed(Failure::Damaged(reason.to_owned()));
        let (original, count_file) = (self.day_dir(day).join(DATABASE_DIR), self.day_dir(day).join(COUNT_FILE));
        if !original.exists() && !count_file.exists() {
            return Ok(Contents::default());
        }

        let count = match fs::read(count_file) {
            Ok(text) => serde_json::from_slice::<u64>(&text).map_err(|_| damaged("its count is no number"))?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged("its count is missing")),
            Err(error) => return Err(error.into()),
        };
        if !original.is_dir() {
            return Err(damaged("its database is missing"));
        }
        if files::tree_bytes(&original) > MAX_DATABASE_BYTES {
            return Err(damaged("its database is too large"));
        }

        let database = self.scratch.join(day.to_string());
        files::remove(&self.scratch)?;
        create_private_dir(&self.scratch)?;
        files::copy_tree(&original, &database)?;
        remove_unfinished_snapshots(&database)?;

        let query = query.clone();
        let contents = session.call(&Request::Read { database, query })?;
        if contents.count < count {
            return Err(damaged("its database has lost entries"));
        }
        Ok(contents)
    }

    fn write_day(&self, session: &mut Session<'_>, day: i64, records: &[&Record], now: i64) -> io::Result<()> {
        let mut outcome = self.add_missing(session, day, records, now);
        if outcome.as_ref().is_err_and(may_be_damage) {
            outcome = self.add_missing(session, day, records, now);
        }

        let Err(error) = outcome else { return Ok(()) };
        // A database that can be read but not written would hold up the queue for good.
        if may_be_damage(&error) {
            self.set_aside(day, &error.to_string(), now)?;
        }
        Err(io::Error::other(error.to_string()))
    }

    fn add_missing(&self, session: &mut Session<'_>, day: i64, records: &[&Record], now: i64) -> Result<(), CallError> {
        let Some(span) = Span::around(records.iter().copied()) else {
            return Ok(());
        };
        let query = Query {
            is_sparse: false,
            projects: None,
            span,
            membership: None,
            limit: usize::MAX,
        };
        let stored = self.read_day(session, day, &query, now).map_err(CallError::Failed)?;
        let mut known = BTreeSet::from_iter(stored.records.iter().map(Record::identity));
        let mut missing = records.to_vec();
        missing.retain(|record| known.insert(record.identity()));
        if missing.is_empty() {
            return Ok(());
        }

        self.create_day(day, now)?;
        let (count, dropped) = self.append(session, day, stored.count, &missing)?;
        session.close();

        let (directory, database) = (self.day_dir(day), self.day_dir(day).join(DATABASE_DIR));
        if files::tree_bytes(&database) > MAX_DATABASE_BYTES {
            return Ok(self.set_aside(day, "its database is too large", now)?);
        }
        if count > stored.count {
            // sled's flush does not sync.
            files::sync_tree(&database)?;
            files::replace(&directory, COUNT_FILE, count.to_string().as_bytes())?;
        }
        if let Some(span) = dropped {
            self.note_loss(day, DROPPED_FILE, span, now)?;
        }
        Ok(())
    }

    /// Appends to a database with `count` records. Returns its new count, and the time of those that did not fit.
    fn append(
        &self,
        session: &mut Session<'_>,
        day: i64,
        mut count: u64,
        records: &[&Record],
    ) -> Result<(u64, Option<Span>), CallError> {
        let (directory, database) = (self.day_dir(day), self.day_dir(day).join(DATABASE_DIR));
        if !database.exists() {
            fs::create_dir(&database)?;
            files::replace(&directory, COUNT_FILE, b"0")?;
        }
        remove_unfinished_snapshots(&database)?;

        let mut dropped = Vec::new();
        for batch in records.chunks(MAX_APPENDED_RECORDS) {
            let bytes = files::tree_bytes(&database);
            let fits = |record: &&Record| {
                bytes
                    < if record.is_frequent() {
                        CROWDED_BYTES
                    } else {
                        FULL_BYTES
                    }
            };
            let (fitting, others): (Vec<&Record>, Vec<&Record>) = batch.iter().copied().partition(fits);
            dropped.extend(others);
            if fitting.is_empty() {
                continue;
            }

            let request = Request::Append {
                database: database.clone(),
                count,
                records: fitting.into_iter().cloned().collect(),
            };
            count = session.call(&request)?.count;
        }
        Ok((count, Span::around(dropped)))
    }

    /// Only a new day deletes an old one, so a clock that jumps by years costs at most a day.
    fn create_day(&self, day: i64, now: i64) -> io::Result<()> {
        let directory = self.day_dir(day);
        if directory.is_dir() {
            return Ok(());
        }

        files::remove(&directory)?;
        let mut days = self.list();
        while days.len() >= MAX_DAYS
            && let Some(surplus) = least_useful_day(&days, now)
        {
            files::remove(&self.day_dir(surplus))?;
            days.remove(&surplus);
        }
        create_private_dir(&directory)
    }

    fn set_aside(&self, day: i64, reason: &str, now: i64) -> io::Result<()> {
        self.require_space()?;
        self.note_loss(day, DAMAGED_FILE, elapsed_part(day, now), now)?;
        tracing::warn!(day, reason, "a day of the history is damaged, and is set aside");

        let (database, target) = (self.day_dir(day).join(DATABASE_DIR), self.root.join(SET_ASIDE_DIR));
        if database.exists() && files::tree_bytes(&database) <= MAX_DATABASE_BYTES {
            files::remove(&target)?;
            fs::rename(&database, target)?;
        }
        files::remove(&database)?;
        files::remove(&self.day_dir(day).join(COUNT_FILE))
    }

    /// A file that is damaged itself stands for its whole day.
    fn read_loss(&self, day: i64, name: &str, now: i64) -> Option<Span> {
        let text = fs::read(self.day_dir(day).join(name)).ok()?;
        Some(serde_json::from_slice(&text).unwrap_or_else(|_| elapsed_part(day, now)))
    }

    fn note_loss(&self, day: i64, name: &str, span: Span, now: i64) -> io::Result<()> {
        let noted = self.read_loss(day, name, now);
        let span = noted.map_or(span, |noted| noted.union(span));
        if noted == Some(span) {
            return Ok(());
        }

        self.create_day(day, now)?;
        files::replace(&self.day_dir(day), name, &serde_json::to_vec(&span)?)
    }
}

/// An expired day, or else one that a wrong clock has put into the future, or else the oldest.
fn least_useful_day(days: &BTreeSet<i64>, now: i64) -> Option<i64> {
    let oldest = *days.first()?;
    let has_expired = Span::of_day(oldest).until < now.saturating_sub(RETENTION_SECONDS);
    let future = days.range(now / DAY_SECONDS + 1..).next();
    Some(future.filter(|_| !has_expired).map_or(oldest, |day| *day))
}

/// The day up to now, or its first second if it has not begun.
fn elapsed_part(day: i64, now: i64) -> Span {
    let Span { from, until } = Span::of_day(day);
    let until = now.clamp(from, until);
    Span { from, until }
}

/// Details may quote secrets.
fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// A crash leaves one behind, and sled would take it for its latest state.
fn remove_unfinished_snapshots(database: &Path) -> io::Result<()> {
    for child in fs::read_dir(database)? {
        let path = child?.path();
        if path.extension().is_some_and(|extension| extension == "generating") {
            files::remove(&path)?;
        }
    }
    Ok(())
}

/// Whether the database may be to blame for a failed write. One that times out may only wait for a slow disk.
fn may_be_damage(error: &CallError) -> bool {
    match error {
        CallError::Failed(failure) => matches!(failure, Failure::Damaged(_)),
        CallError::ChildLost(error) => error.kind() != io::ErrorKind::WouldBlock,
    }
}
