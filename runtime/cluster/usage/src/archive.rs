//! The files: one for each day since 1970, named `DAY.usage`, to which frames are appended without a sync.
//!
//! Files expire by their number, and not by their age. So a clock that is far ahead for a while costs no more than
//! the oldest day, which is beyond what is read.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufWriter, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::format::{FrameReader, StoredFrame};
use crate::frame::{COARSE_SECONDS, DAY_SECONDS, FINE_DAYS, Frame, KEPT_DAYS, round_down};
use crate::part::Part;
use crate::reading::{Host, Reading};
use crate::selection::Selection;

/// Beyond this sum of lengths, the oldest days go. A month of 100 services has about 57 MB.
pub const MAX_BYTES: u64 = 128 << 20;
/// Today is only a part of a day.
const FINE_FILES: usize = FINE_DAYS as usize + 1;
/// One more is spare, for the file that a wrong clock makes.
const KEPT_FILES: usize = KEPT_DAYS as usize + 2;
const SUFFIX: &str = ".usage";
/// A day while it is rewritten.
const UNFINISHED_FILE: &str = "new";
const DIRECTORY_MODE: u32 = 0o700;

/// A host's recorded usage. One thread may write while others read.
#[derive(Debug, Clone)]
pub struct Archive {
    directory: PathBuf,
    max_bytes: u64,
}

impl Archive {
    /// Touches no file. The directory is created with the first frame.
    #[must_use]
    pub fn new(directory: &Path, max_bytes: u64) -> Self {
        Self {
            directory: directory.to_owned(),
            max_bytes,
        }
    }

    /// Appends a frame, after it has deleted the days for which that leaves no space.
    ///
    /// # Errors
    /// On I/O errors. Readers skip what was written in part.
    pub fn append(&self, frame: &Frame) -> io::Result<()> {
        let bytes = StoredFrame::of(frame).to_bytes()?;
        DirBuilder::new()
            .recursive(true)
            .mode(DIRECTORY_MODE)
            .create(&self.directory)?;

        let mut total = bytes.len() as u64;
        for day in self.days().into_iter().rev() {
            let length = fs::metadata(self.path_of(day)).map_or(0, |file| file.len());
            if total.saturating_add(length) > self.max_bytes {
                fs::remove_file(self.path_of(day))?;
            } else {
                total += length;
            }
        }

        let path = self.path_of(day_of(frame.time));
        OpenOptions::new()
            .append(true)
            .create(true)
            .open(path)?
            .write_all(&bytes)
    }

    /// Deletes the days that have expired at `now`, in Unix seconds, and sums the minutes of older ones.
    ///
    /// # Errors
    /// The first I/O error, after all days were tried.
    pub fn expire(&self, now: i64) -> io::Result<()> {
        let past = self.days().into_iter().rev().filter(|day| *day <= day_of(now));
        let mut result = Ok(());
        for (newer_files, day) in past.enumerate() {
            if newer_files >= KEPT_FILES {
                result = result.and(fs::remove_file(self.path_of(day)));
            } else if newer_files >= FINE_FILES {
                result = result.and(self.coarsen(day));
            }
        }
        result
    }

    /// Reads what `selection` asks for. `unsaved` is the frame that is being filled, and `now` is in Unix seconds. What
    /// cannot be read becomes a gap.
    #[must_use]
    pub fn read(&self, selection: &Selection, host: &Host, unsaved: Option<&Frame>, now: i64) -> Part {
        let (first, last) = (day_of(selection.since), day_of(selection.until));
        let days = self.days();
        let has_earlier_days = days.first().is_some_and(|day| *day < first);
        let mut reading = Reading::new(selection, host, has_earlier_days);

        // The unsaved frame may be appended during the read.
        let unsaved_key = unsaved.map(|frame| (frame.time, frame.id));
        for day in days.iter().filter(|day| (first..=last).contains(day)) {
            if self.read_day(*day, unsaved_key, &mut reading).is_err() {
                reading.note_damage();
            }
        }
        if let Some(frame) = unsaved {
            reading.add(&StoredFrame::of(frame));
        }
        reading.finish(now)
    }

    fn read_day(&self, day: i64, skipped: Option<(i64, u64)>, reading: &mut Reading<'_>) -> io::Result<()> {
        let mut frames = FrameReader::new(File::open(self.path_of(day))?)?;
        loop {
            let key = frames.next()?.map(|frame| (frame.time, frame.id));
            if frames.has_skipped_damage() {
                reading.note_damage();
            }
            match key {
                None => return Ok(()),
                Some(_) if key == skipped => {}
                Some(_) => reading.add(frames.frame()),
            }
        }
    }

    /// Replaces a day's minutes with their sums, unless that is done already.
    fn coarsen(&self, day: i64) -> io::Result<()> {
        let mut frames = FrameReader::new(File::open(self.path_of(day))?)?;
        let Some(first) = frames.next()?.filter(|first| first.period < COARSE_SECONDS) else {
            return Ok(());
        };
        let sum_for = |frame: &StoredFrame| Frame {
            membership: frame.membership.clone(),
            ..Frame::around(frame.time, COARSE_SECONDS)
        };
        let mut sum = sum_for(first);
        sum.add(first.millis, first.decode_all());

        let unfinished = self.directory.join(UNFINISHED_FILE);
        let mut output = BufWriter::new(File::create(&unfinished)?);
        while let Some(frame) = frames.next()? {
            if round_down(frame.time, COARSE_SECONDS) != sum.time || frame.membership != sum.membership {
                output.write_all(&StoredFrame::of(&sum).to_bytes()?)?;
                sum = sum_for(frame);
            }
            sum.add(frame.millis, frame.decode_all());
        }
        output.write_all(&StoredFrame::of(&sum).to_bytes()?)?;

        output.into_inner()?.sync_all()?;
        fs::rename(unfinished, self.path_of(day))
    }

    /// Oldest first.
    fn days(&self) -> Vec<i64> {
        let entries = fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let day_in = |entry: fs::DirEntry| entry.file_name().to_str()?.strip_suffix(SUFFIX)?.parse().ok();
        let mut days: Vec<i64> = entries.filter_map(day_in).collect();
        days.sort_unstable();
        days
    }

    fn path_of(&self, day: i64) -> PathBuf {
        self.directory.join(format!("{day}{SUFFIX}"))
    }
}

fn day_of(time: i64) -> i64 {
    time.div_euclid(DAY_SECONDS)
}
