//! Progress display for image transfers: one bar per layer on a terminal, otherwise one line per status change.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, stderr};
use std::sync::OnceLock;

use berth_sdk::LineStream;
use berth_wire::docker::ProgressMessage;
use berth_wire::message::printable;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::eprint_line;

/// The process-wide progress display mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgressMode {
    /// Progress bars on a terminal, plain lines otherwise.
    Auto,
    /// Plain lines without colours.
    Plain,
    /// Print errors only.
    Quiet,
}

/// The progress mode, set once from the command line.
static PROGRESS_MODE: OnceLock<ProgressMode> = OnceLock::new();

impl ProgressMode {
    /// Sets the process-wide progress mode. Only the first call takes effect.
    pub(crate) fn set_global(self) {
        let _ = PROGRESS_MODE.set(self);
    }

    pub(crate) fn current() -> Self {
        PROGRESS_MODE.get().copied().unwrap_or(Self::Auto)
    }
}

/// Renders progress messages.
pub(crate) struct Progress {
    quiet: bool,
    /// The progress bar renderer, if stderr is a terminal.
    multi_progress: Option<MultiProgress>,
    bars: BTreeMap<String, ProgressBar>,
    /// The last status printed for each layer.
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

    /// Displays the engine's JSON progress stream until it ends, and fails if it reports an error. Returns
    /// the messages with a `stream` or `aux` field.
    pub(crate) async fn follow(&mut self, mut messages: LineStream) -> Result<Vec<ProgressMessage>, Failure> {
        let mut kept = Vec::new();
        while let Some(message) = messages.next::<ProgressMessage>().await? {
            if let Some(error) = message.failure() {
                self.finish();
                return Err(Failure::usage(error));
            }
            self.show(&message);
            if message.stream.is_some() || message.aux.is_some() {
                kept.push(message);
            }
        }
        self.finish();
        Ok(kept)
    }

    /// Shows an item's in-progress status if stderr is a terminal; other output gets only the final status.
    pub(crate) fn show_pending(&mut self, id: &str, status: &str) {
        if self.multi_progress.is_some() {
            self.set_status(id, status);
        }
    }

    /// Updates the status text shown for `id`.
    pub(crate) fn set_status(&mut self, id: &str, status: &str) {
        self.show(&ProgressMessage {
            id: Some(id.to_owned()),
            status: Some(status.to_owned()),
            ..ProgressMessage::default()
        });
    }

    /// Like [`Self::set_status`], but a plain line is `ID STATE` without a colon, as Docker Compose prints it.
    pub(crate) fn set_state(&mut self, id: &str, state: &str) {
        if self.quiet || self.has_progress_bars() {
            self.set_status(id, state);
        } else if self.last_status.insert(id.to_owned(), state.to_owned()).as_deref() != Some(state) {
            eprint_line(&format!("{id} {state}"));
        }
    }

    /// Whether progress bars are drawn on a terminal.
    pub(crate) fn has_progress_bars(&self) -> bool {
        self.multi_progress.is_some()
    }

    /// Shows a message's status. A status with an ID updates that ID's bar, or without bars is printed if it is new.
    pub(crate) fn show(&mut self, message: &ProgressMessage) {
        let Some(status) = message.status.as_deref().filter(|_| !self.quiet) else {
            return;
        };
        let Some(id) = &message.id else {
            return self.print_message(status);
        };

        let Some(multi_progress) = &self.multi_progress else {
            let previous = self.last_status.insert(id.clone(), status.to_owned());
            if previous.as_deref() != Some(status) {
                eprint_line(&format!("{id}: {status}"));
            }
            return;
        };

        let bar = self
            .bars
            .entry(id.clone())
            .or_insert_with(|| multi_progress.add(ProgressBar::no_length()));
        let detail = message.progress_detail.clone().unwrap_or_default();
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
        bar.set_prefix(printable(id));
        bar.set_message(printable(status));
        bar.tick();
    }

    fn print_message(&self, text: &str) {
        match &self.multi_progress {
            // Print above the progress bars.
            Some(multi_progress) => drop(multi_progress.println(printable(text))),
            None => eprint_line(text),
        }
    }

    /// Stops updating the bars and leaves them on screen.
    pub(crate) fn finish(&mut self) {
        for bar in std::mem::take(&mut self.bars).into_values() {
            bar.abandon();
        }
    }
}
