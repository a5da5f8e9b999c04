//! Merges the logs of several containers by time, holding only a few lines of each.
//!
//! A line can be passed on once every other log has a later one or has ended. A followed log does not mark the end of
//! its backlog, and that of a dead host never begins. So a log leaves the merge when it falls silent or reaches the
//! present, and its further lines follow the merged ones as they arrive.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_futures::boxed;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

/// Reading a log pauses when this many of its lines wait.
const MAX_QUEUED_LINES: usize = 8;
/// How long the others wait for a log that has yet to open, or that should continue to its end.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// An open log that may still grow has sent its backlog when it is silent for this long.
const BACKLOG_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct Entry<T> {
    queued: Instant,
    /// With its time in Unix nanoseconds; `None` marks that the log is open.
    line: Option<(i64, T)>,
}

/// Takes the lines of one log, which ends when this is dropped. Once the merge is dropped, it discards them.
#[derive(Debug)]
pub struct LogSink<T>(mpsc::Sender<Entry<T>>);

impl<T> LogSink<T> {
    /// Reports that the engine has responded, so that silence now means an empty log.
    pub async fn mark_open(&self) {
        self.queue(None).await;
    }

    /// Queues a line with its time in Unix nanoseconds.
    pub async fn send(&self, time: i64, line: T) {
        self.queue(Some((time, line))).await;
    }

    async fn queue(&self, line: Option<(i64, T)>) {
        if let Ok(permit) = self.0.reserve().await {
            let queued = Instant::now();
            permit.send(Entry { queued, line });
        }
    }
}

#[derive(Debug)]
struct Source<T> {
    entries: mpsc::Receiver<Entry<T>>,
    /// When the log was requested, if it may still grow.
    followed_since: Option<i64>,
    /// Since when its reader could have queued an entry, but has not.
    silent_since: Instant,
    is_open: bool,
}

impl<T> Source<T> {
    /// The next line; `None` if the log has ended or is silent.
    async fn next_line(&mut self) -> Option<(i64, T)> {
        loop {
            if self.entries.capacity() == 0 {
                self.silent_since = Instant::now();
            }
            let deadline = match (self.is_open, self.followed_since) {
                (false, _) => self.silent_since + STALL_TIMEOUT,
                (true, None) => Instant::now() + STALL_TIMEOUT,
                (true, Some(_)) => self.silent_since + BACKLOG_TIMEOUT,
            };
            let entry = timeout_at(deadline, self.entries.recv()).await.ok()??;
            (self.is_open, self.silent_since) = (true, self.silent_since.max(entry.queued));
            if entry.line.is_some() {
                return entry.line;
            }
        }
    }

    async fn forward(mut self, output: mpsc::Sender<T>) {
        while let Some(entry) = self.entries.recv().await {
            if let Some((_, line)) = entry.line
                && output.send(line).await.is_err()
            {
                return;
            }
        }
    }
}

/// A merge of logs that are read concurrently.
#[derive(Debug)]
pub struct LogMerge<T> {
    sources: Vec<Source<T>>,
    output: mpsc::Sender<T>,
}

impl<T: Send + 'static> LogMerge<T> {
    /// Begins a merge without logs.
    #[must_use]
    pub fn new(output: mpsc::Sender<T>) -> Self {
        let sources = Vec::new();
        Self { sources, output }
    }

    /// Adds a log. If it is followed and its container runs, `followed_since` is now, in Unix nanoseconds.
    pub fn add(&mut self, followed_since: Option<i64>) -> LogSink<T> {
        let (sender, entries) = mpsc::channel(MAX_QUEUED_LINES);
        self.sources.push(Source {
            entries,
            followed_since,
            silent_since: Instant::now(),
            is_open: false,
        });
        LogSink(sender)
    }

    /// Passes on all lines, until the logs end or the output closes.
    pub async fn run(mut self) {
        let mut heads = BTreeMap::new();
        for (index, source) in self.sources.iter_mut().enumerate() {
            heads.extend(source.next_line().await.map(|(time, line)| ((time, index), line)));
        }
        while let Some(((time, index), line)) = heads.pop_first() {
            if self.output.send(line).await.is_err() {
                return;
            }
            let source = &mut self.sources[index];
            if source.followed_since.is_none_or(|since| time < since) {
                heads.extend(source.next_line().await.map(|(time, line)| ((time, index), line)));
            }
        }
        let mut rest = JoinSet::new();
        for source in self.sources {
            rest.spawn(boxed(source.forward(self.output.clone())));
        }
        rest.join_all().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn logs_that_exceed_their_queues_are_merged() {
        let (output, mut lines) = mpsc::channel(1);
        let mut merge = LogMerge::new(output);
        for first in [2, 0, 1] {
            let sink = merge.add(None);
            tokio::spawn(async move {
                for time in (first..3_000).step_by(3) {
                    sink.send(time, time).await;
                }
            });
        }
        tokio::spawn(merge.run());
        for expected in (0..3_000).map(Some).chain([None]) {
            assert_eq!(lines.recv().await, expected);
        }
    }

    #[tokio::test]
    async fn silent_logs_neither_block_the_others_nor_lose_lines() {
        let (output, mut lines) = mpsc::channel(1);
        let mut merge = LogMerge::new(output);
        let [unreachable, running, ended] = [None, Some(10), None].map(|since| merge.add(since));
        for (sink, time) in [(&running, 2), (&ended, 1), (&ended, 3)] {
            sink.send(time, time).await;
        }
        drop(ended);
        tokio::spawn(merge.run());
        for expected in 1..=3 {
            assert_eq!(lines.recv().await, Some(expected));
        }
        for (sink, time) in [(running, 11), (unreachable, 0)] {
            sink.send(time, time).await;
            assert_eq!(lines.recv().await, Some(time));
        }
        assert_eq!(lines.recv().await, None);
    }
}
