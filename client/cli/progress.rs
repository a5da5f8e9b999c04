//! How far transfers of images are: a line for each layer on a terminal, a line for each change elsewhere.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, stderr};
use std::sync::OnceLock;

use berth_sdk::LineStream;
use berth_wire::docker::ProgressMessage;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::exit::{FAILED, Failure};
use crate::terminal::note;

/// How all of a process is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgressMode {
    /// Drawn on a terminal, in lines elsewhere.
    Auto,
    /// In lines without colours.
    Plain,
    /// Only failures.
    Quiet,
}

/// What the command line says once.
static PROGRESS_MODE: OnceLock<ProgressMode> = OnceLock::new();

impl ProgressMode {
    /// Decides for all that is shown from here on; the first one counts.
    pub(crate) fn set_global(self) {
        let _ = PROGRESS_MODE.set(self);
    }

    pub(crate) fn current() -> Self {
        PROGRESS_MODE.get().copied().unwrap_or(Self::Auto)
    }
}

/// Messages as they are shown.
pub(crate) struct Progress {
    quiet: bool,
    /// Where they are drawn, if standard error is a terminal.
    multi_progress: Option<MultiProgress>,
    bars: BTreeMap<String, ProgressBar>,
    /// The last words about each layer.
    last_status: BTreeMap<String, String>,
}

impl Progress {
    pub(crate) fn new(quiet: bool) -> Self {
        let mode = ProgressMode::current();
        let use_bars = stderr().is_terminal() && mode == ProgressMode::Auto;
        Self {
            quiet: quiet || mode == ProgressMode::Quiet,
            multi_progress: use_bars.then(MultiProgress::new),
            bars: BTreeMap::new(),
            last_status: BTreeMap::new(),
        }
    }

    /// Shows all messages to the end; a failure among them is one of the command. Gives what was said to nobody but programs
    /// and readers of names.
    pub(crate) async fn follow(&mut self, mut messages: LineStream) -> Result<Vec<ProgressMessage>, Failure> {
        let mut kept = Vec::new();
        while let Some(message) = messages.next::<ProgressMessage>().await? {
            if let Some(error) = message.error {
                self.finish();
                return Err(Failure::new(FAILED, anyhow::Error::msg(error)));
            }
            self.show(&message);
            if message.stream.is_some() || message.aux.is_some() {
                kept.push(message);
            }
        }
        self.finish();
        Ok(kept)
    }

    /// Shows what goes on with one thing: on a terminal only, elsewhere its end is enough.
    pub(crate) fn show_pending(&mut self, id: &str, status: &str) {
        if self.multi_progress.is_some() {
            self.set_status(id, status);
        }
    }

    /// Shows what has become of one thing.
    pub(crate) fn set_status(&mut self, id: &str, status: &str) {
        self.show(&ProgressMessage {
            id: Some(id.to_owned()),
            status: Some(status.to_owned()),
            ..ProgressMessage::default()
        });
    }

    /// Whether it is drawn on a terminal.
    pub(crate) fn is_drawn(&self) -> bool {
        self.multi_progress.is_some()
    }

    pub(crate) fn show(&mut self, message: &ProgressMessage) {
        let Some(status) = message.status.as_deref().filter(|_| !self.quiet) else {
            return;
        };
        let Some(id) = &message.id else {
            return self.line(status);
        };
        let detail = message.progress_detail.clone().unwrap_or_default();
        if let Some(multi_progress) = &self.multi_progress {
            let bar = self
                .bars
                .entry(id.clone())
                .or_insert_with(|| multi_progress.add(ProgressBar::no_length()));
            let template = match detail.total {
                Some(total) => {
                    bar.set_length(total);
                    bar.set_position(detail.current.unwrap_or_default());
                    "{prefix}: {msg} {wide_bar} {bytes}/{total_bytes}"
                }
                None => "{prefix}: {msg}",
            };
            if let Ok(style) = ProgressStyle::with_template(template) {
                bar.set_style(style);
            }
            bar.set_prefix(id.clone());
            bar.set_message(status.to_owned());
            bar.tick();
        } else if self.last_status.insert(id.clone(), status.to_owned()).as_deref() != Some(status) {
            note(&format!("{id}: {status}"));
        }
    }

    fn line(&self, text: &str) {
        match &self.multi_progress {
            // Above the lines that change.
            Some(multi_progress) => drop(multi_progress.println(text)),
            None => note(text),
        }
    }

    /// What is drawn stays as it is.
    pub(crate) fn finish(&mut self) {
        for bar in std::mem::take(&mut self.bars).into_values() {
            bar.abandon();
        }
    }
}
