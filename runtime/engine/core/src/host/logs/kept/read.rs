//! Merges the kept logs of a service's tasks by time. Only those of tasks that ran at the same time are open at once.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use berth_wire::logs::{KeptFilter, KeptLine};

use super::chunks::{self, Chunk};
use crate::host::logs::files::modified_at;
use crate::host::logs::{MAX_LINE_BYTES, Record};
use crate::model::clock::{self, NANOS_PER_SECOND};

/// A part of a file that others read too.
#[derive(Debug)]
struct Section(Arc<File>, Range<u64>);

impl Read for Section {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(file, rest) = self;
        let size = usize::try_from(rest.end - rest.start).map_or(buffer.len(), |left| left.min(buffer.len()));
        let count = file.read_at(&mut buffer[..size], rest.start)?;
        rest.start += count as u64;
        Ok(count)
    }
}

/// The log of one task.
#[derive(Debug)]
struct TaskLog {
    chunks: VecDeque<(Chunk, Arc<File>)>,
    /// Reads the first chunk.
    reader: Option<BufReader<Section>>,
    /// The lines before those that `tail` asks for.
    lines_to_skip: u64,
    /// A record that did not continue the last line.
    next: Option<KeptLine>,
}

impl TaskLog {
    /// `None` if no chunk has lines that `filter` asks for.
    fn new(mut chunks: VecDeque<(Chunk, Arc<File>)>, filter: &KeptFilter) -> Option<Self> {
        let lines: u64 = chunks.iter().map(|(chunk, _)| chunk.header.lines).sum();
        let mut lines_to_skip = filter.tail.map_or(0, |tail| lines.saturating_sub(tail));
        loop {
            let (first, _) = chunks.front()?;
            if first.span().overlaps(filter) && lines_to_skip < first.header.lines.max(1) {
                break;
            }
            lines_to_skip = lines_to_skip.saturating_sub(first.header.lines);
            chunks.pop_front();
        }

        Some(Self {
            chunks,
            reader: None,
            lines_to_skip,
            next: None,
        })
    }

    fn begins_at(&self) -> Option<i64> {
        self.chunks.front().map(|(chunk, _)| chunk.span().first)
    }

    fn next_line(&mut self, filter: &KeptFilter) -> io::Result<Option<KeptLine>> {
        let Some(mut line) = self.next_record(filter)? else {
            return Ok(None);
        };
        while !line.text.ends_with('\n') && line.text.len() < MAX_LINE_BYTES {
            self.next = self.next_record(filter)?;
            let Some(rest) = self.next.take_if(|next| next.is_stderr == line.is_stderr) else {
                break;
            };
            line.text += &rest.text;
        }
        Ok(Some(line))
    }

    /// Skips records that a crash has damaged, as the reader of a container's log does.
    fn next_record(&mut self, filter: &KeptFilter) -> io::Result<Option<KeptLine>> {
        if self.next.is_some() {
            return Ok(self.next.take());
        }

        let mut bytes = Vec::new();
        while let Some((chunk, file)) = self.chunks.front() {
            let open = || BufReader::new(Section(Arc::clone(file), chunk.start..chunk.end()));
            bytes.clear();
            if self.reader.get_or_insert_with(open).read_until(b'\n', &mut bytes)? == 0 {
                self.chunks.pop_front();
                self.reader = None;
                continue;
            }
            if self.lines_to_skip > 0 {
                self.lines_to_skip -= 1;
                continue;
            }

            let Ok(record) = serde_json::from_slice::<Record<'_>>(&bytes) else {
                continue;
            };
            let time = clock::parse_rfc3339(&record.time).unwrap_or_default();
            if filter.until.is_some_and(|until| time > until) {
                self.chunks.clear();
            } else if time >= filter.since {
                let label = chunk.header.label.clone();
                return Ok(Some(KeptLine {
                    host: String::new(),
                    task: label.task,
                    slot: label.slot,
                    replica: label.replica,
                    time,
                    is_stderr: record.stream == "stderr",
                    details: label.details,
                    text: record.log.into_owned(),
                }));
            }
        }
        Ok(None)
    }
}

#[derive(Debug)]
pub(super) struct MergedLines {
    filter: KeptFilter,
    /// The logs that are yet to begin, the earliest last.
    waiting: Vec<TaskLog>,
    /// The others with their next line, by its time and a number that tells them apart.
    open: BTreeMap<(i64, usize), (KeptLine, TaskLog)>,
}

impl MergedLines {
    /// Reads the headers in `segments`, which are in the order of their writing.
    pub(super) fn open(segments: Vec<File>, filter: KeptFilter) -> io::Result<Self> {
        let mut found = Vec::new();
        for file in segments.into_iter().map(Arc::new) {
            // The time of a file may be rounded down to a second.
            if modified_at(&file.metadata()?).saturating_add(NANOS_PER_SECOND) < filter.since {
                continue;
            }
            let mut chunks = chunks::list(&file)?;
            chunks.retain(|chunk| filter.task.as_ref().is_none_or(|task| *task == chunk.header.label.task));
            found.extend(chunks.into_iter().map(|chunk| (chunk, Arc::clone(&file))));
        }

        // Of a chunk that was written twice the later counts, since a power loss may have damaged the earlier.
        found.reverse();
        found.sort_by(|(left, _), (right, _)| identity(left).cmp(&identity(right)));
        found.dedup_by(|(left, _), (right, _)| identity(left) == identity(right));

        let (mut found, mut waiting) = (VecDeque::from(found), Vec::new());
        while let Some((first, _)) = found.front() {
            let is_same_task = |(chunk, _): &&(Chunk, _)| chunk.header.label.task == first.header.label.task;
            let count = found.iter().take_while(is_same_task).count();
            waiting.extend(TaskLog::new(found.drain(..count).collect(), &filter));
        }
        waiting.sort_by_key(|log| std::cmp::Reverse(log.begins_at()));

        let open = BTreeMap::new();
        Ok(Self { filter, waiting, open })
    }

    fn next_line(&mut self) -> io::Result<Option<KeptLine>> {
        loop {
            let earliest = self.open.first_key_value().map(|((time, _), _)| *time);
            let is_due = |log: &mut TaskLog| earliest.is_none() || log.begins_at() <= earliest;
            let Some(log) = self.waiting.pop_if(is_due) else { break };
            self.advance(self.waiting.len(), log)?;
        }

        let Some(((_, number), (line, log))) = self.open.pop_first() else {
            return Ok(None);
        };
        self.advance(number, log)?;
        Ok(Some(line))
    }

    fn advance(&mut self, number: usize, mut log: TaskLog) -> io::Result<()> {
        if let Some(line) = log.next_line(&self.filter)? {
            self.open.insert((line.time, number), (line, log));
        }
        Ok(())
    }
}

impl Iterator for MergedLines {
    type Item = io::Result<KeptLine>;

    fn next(&mut self) -> Option<Self::Item> {
        self.next_line().transpose()
    }
}

fn identity(chunk: &Chunk) -> (&str, u64) {
    (&chunk.header.label.task, chunk.header.offset)
}
