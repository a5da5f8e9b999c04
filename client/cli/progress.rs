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
pub(crate) enum Look {
    /// Drawn on a terminal, in lines elsewhere.
    Usual,
    /// In lines without colours.
    Plain,
    /// Only failures.
    Quiet,
}

/// What the command line says once.
static LOOK: OnceLock<Look> = OnceLock::new();

impl Look {
    /// Decides for all that is shown from here on; the first one counts.
    pub(crate) fn choose(self) {
        let _ = LOOK.set(self);
    }

    pub(crate) fn chosen() -> Self {
        LOOK.get().copied().unwrap_or(Self::Usual)
    }
}

/// Messages as they are shown.
pub(crate) struct Progress {
    quiet: bool,
    /// Where they are drawn, if standard error is a terminal.
    drawn: Option<MultiProgress>,
    bars: BTreeMap<String, ProgressBar>,
    /// The last words about each layer.
    said: BTreeMap<String, String>,
}

impl Progress {
    pub(crate) fn new(quiet: bool) -> Self {
        let look = Look::chosen();
        let drawn = stderr().is_terminal() && look == Look::Usual;
        Self {
            quiet: quiet || look == Look::Quiet,
            drawn: drawn.then(MultiProgress::new),
            bars: BTreeMap::new(),
            said: BTreeMap::new(),
        }
    }

    /// Shows all messages to the end; a failure among them is one of the command. Gives what was said to nobody but programs
    /// and readers of names.
    pub(crate) async fn follow(&mut self, mut messages: LineStream) -> Result<Vec<ProgressMessage>, Failure> {
        let mut kept = Vec::new();
        while let Some(message) = messages.next::<ProgressMessage>().await? {
            if let Some(error) = message.error {
                self.end();
                return Err(Failure::new(FAILED, anyhow::Error::msg(error)));
            }
            self.show(&message);
            if message.stream.is_some() || message.aux.is_some() {
                kept.push(message);
            }
        }
        self.end();
        Ok(kept)
    }

    /// Shows what goes on with one thing: on a terminal only, elsewhere its end is enough.
    pub(crate) fn begin(&mut self, about: &str, words: &str) {
        if self.drawn.is_some() {
            self.change(about, words);
        }
    }

    /// Shows what has become of one thing.
    pub(crate) fn change(&mut self, about: &str, words: &str) {
        self.show(&ProgressMessage {
            id: Some(about.to_owned()),
            status: Some(words.to_owned()),
            ..ProgressMessage::default()
        });
    }

    /// Whether it is drawn on a terminal.
    pub(crate) fn is_drawn(&self) -> bool {
        self.drawn.is_some()
    }

    pub(crate) fn show(&mut self, message: &ProgressMessage) {
        let Some(status) = message.status.as_deref().filter(|_| !self.quiet) else {
            return;
        };
        let Some(id) = &message.id else {
            return self.line(status);
        };
        let detail = message.progress_detail.clone().unwrap_or_default();
        if let Some(drawn) = &self.drawn {
            let bar = self
                .bars
                .entry(id.clone())
                .or_insert_with(|| drawn.add(ProgressBar::no_length()));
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
        } else if self.said.insert(id.clone(), status.to_owned()).as_deref() != Some(status) {
            note(&format!("{id}: {status}"));
        }
    }

    fn line(&self, text: &str) {
        match &self.drawn {
            // Above the lines that change.
            Some(drawn) => drop(drawn.println(text)),
            None => note(text),
        }
    }

    /// What is drawn stays as it is.
    pub(crate) fn end(&mut self) {
        for bar in std::mem::take(&mut self.bars).into_values() {
            bar.abandon();
        }
    }
}
