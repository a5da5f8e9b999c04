//! The output of services, with their names in front of the lines.

use std::collections::VecDeque;
use std::io::IsTerminal as _;

use berth_compose::{Found, number_of, service_of};
use berth_sdk::{EngineClient, LogsOptions};
use berth_wire::docker::{ContainerSummary, Stream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Scene;
use crate::args::ComposeLogsArgs;
use crate::docker::containers::operations::{tail, time};
use crate::exit::{Failure, Outcome};
use crate::progress::Look;
use crate::terminal::{note, print};

/// Lines that wait to be shown; whoever reads them waits then.
const WAITING: usize = 256;

/// A longer line is shown in pieces.
const LONGEST_LINE: usize = 64 << 10;

/// Colours of names on a terminal.
const COLOURS: [u8; 6] = [36, 33, 32, 35, 34, 96];

/// How lines are shown.
#[derive(Debug, Clone, Copy)]
pub(super) struct Style {
    pub(super) timestamps: bool,
    pub(super) prefix: bool,
}

/// A container that has ended.
#[derive(Debug)]
pub(super) struct Ended {
    pub(super) service: String,
    pub(super) code: i64,
}

/// What a reader of one container tells.
enum Said {
    Line(String),
    Ended(Ended, String),
}

/// The output of several containers as it comes.
pub(super) struct Follow {
    said: mpsc::Receiver<Said>,
    readers: JoinSet<Result<(), Failure>>,
}

/// One container and what stands before its lines.
#[derive(Clone)]
struct Speaker {
    client: EngineClient,
    id: String,
    service: String,
    prefix: String,
}

/// `logs`.
pub(super) async fn logs(scene: &Scene, args: &ComposeLogsArgs) -> Outcome {
    let found = scene.found().await?;
    scene.check(&args.services, &found)?;
    let options = LogsOptions {
        follow: args.follow,
        timestamps: args.timestamps,
        tail: tail(&args.tail)?,
        since: time("--since", args.since.as_deref())?,
        until: time("--until", args.until.as_deref())?,
        ..LogsOptions::default()
    };
    let speakers = speakers(&scene.client, &found, &args.services, !args.no_log_prefix);
    let (sender, mut said) = mpsc::channel(WAITING);
    let mut readers: JoinSet<Result<(), Failure>> = JoinSet::new();
    let mut left: VecDeque<Speaker> = speakers.into();
    loop {
        // Those that go on are read at once, the others one after the other.
        while args.follow || readers.is_empty() {
            let Some(speaker) = left.pop_front() else { break };
            let (options, sender) = (options.clone(), sender.clone());
            readers.spawn(async move { speaker.read(&options, &sender).await });
        }
        tokio::select! {
            biased;
            Some(said) = said.recv() => drop(show(said)?),
            read = readers.join_next() => match read {
                None => return Ok(0),
                Some(read) => read??,
            },
        }
    }
}

/// Containers by their names, and prefixes of one width.
fn speakers(client: &EngineClient, found: &Found, services: &[String], prefix: bool) -> Vec<Speaker> {
    let is_meant = |container: &&ContainerSummary| {
        services.is_empty() || services.iter().any(|name| name == service_of(container))
    };
    let mut containers: Vec<&ContainerSummary> = found.containers.iter().filter(is_meant).collect();
    containers.sort_by_key(|container| (service_of(container), number_of(container)));
    let name = |container: &ContainerSummary| format!("{}-{}", service_of(container), number_of(container));
    let width = containers
        .iter()
        .map(|container| name(container).len())
        .max()
        .unwrap_or_default();
    let coloured = std::io::stdout().is_terminal()
        && std::env::var_os("NO_COLOR").is_none()
        && Look::chosen() == Look::Usual;
    let speaker = |(at, container): (usize, &&ContainerSummary)| {
        let name = format!("{:width$}  | ", name(container));
        let prefix = match (prefix, coloured) {
            (false, _) => String::new(),
            (true, false) => name,
            (true, true) => format!("\x1b[{}m{name}\x1b[0m", COLOURS[at % COLOURS.len()]),
        };
        Speaker {
            client: client.clone(),
            id: container.id.clone(),
            service: service_of(container).to_owned(),
            prefix,
        }
    };
    containers.iter().enumerate().map(speaker).collect()
}

fn show(said: Said) -> std::io::Result<Option<Ended>> {
    match said {
        Said::Line(line) => print(&line).map(|()| None),
        Said::Ended(ended, name) => {
            note(&format!("{name} ended with exit code {}", ended.code));
            Ok(Some(ended))
        }
    }
}

impl Speaker {
    /// Reads its log to the end.
    async fn read(&self, options: &LogsOptions, lines: &mpsc::Sender<Said>) -> Result<(), Failure> {
        let found = self.client.inspect(&self.id).await?;
        let frames = match self.client.logs(&self.id, options).await {
            Ok(frames) => frames,
            // Some drivers keep nothing that could be read.
            Err(error) if error.engine_status().is_some() => {
                note(&format!("{}{error}", self.prefix));
                return Ok(());
            }
            Err(error) => return Err(error.into()),
        };
        let mut frames = frames.raw(found.config.tty);
        let mut begun = [Vec::new(), Vec::new()];
        while let Some(frame) = frames.next().await? {
            let line = &mut begun[usize::from(frame.stream == Stream::Stderr)];
            for piece in frame.payload.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(piece);
                if piece.ends_with(b"\n") || line.len() > LONGEST_LINE {
                    self.say(line, lines).await;
                }
            }
        }
        for line in begun.iter_mut().filter(|line| !line.is_empty()) {
            self.say(line, lines).await;
        }
        Ok(())
    }

    async fn say(&self, line: &mut Vec<u8>, lines: &mpsc::Sender<Said>) {
        let text = String::from_utf8_lossy(line);
        let text = format!("{}{}\n", self.prefix, text.trim_end_matches(['\r', '\n']));
        line.clear();
        // Nobody listens any more when this process ends.
        drop(lines.send(Said::Line(text)).await);
    }

    /// Reads its log as long as it runs, also when it is started again.
    async fn stay(self, timestamps: bool, since: i64, lines: mpsc::Sender<Said>) -> Result<(), Failure> {
        let mut since = since.to_string();
        loop {
            let options = LogsOptions {
                follow: true,
                timestamps,
                since: Some(since),
                ..LogsOptions::default()
            };
            self.read(&options, &lines).await?;
            let state = match self.client.inspect(&self.id).await {
                Ok(found) => found.state,
                Err(error) if error.engine_status() == Some(404) => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            if !state.running && !state.restarting {
                let ended = Ended {
                    service: self.service.clone(),
                    code: state.exit_code,
                };
                let name = self.prefix.trim_end_matches(['|', ' ']).to_owned();
                let name = if name.is_empty() {
                    self.service.clone()
                } else {
                    name
                };
                drop(lines.send(Said::Ended(ended, name)).await);
                return Ok(());
            }
            let moment = time("--since", Some(&state.finished_at)).ok().flatten();
            since = moment.unwrap_or_else(|| crate::docker::containers::now().to_string());
            if state.restarting {
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
    }
}

impl Follow {
    /// Follows the containers of these services from a time on, in Unix seconds.
    pub(super) fn new(
        client: &EngineClient,
        found: &Found,
        services: &[String],
        style: Style,
        since: i64,
    ) -> Self {
        let (sender, said) = mpsc::channel(WAITING);
        let mut readers = JoinSet::new();
        if !services.is_empty() {
            for speaker in speakers(client, found, services, style.prefix) {
                readers.spawn(speaker.stay(style.timestamps, since, sender.clone()));
            }
        }
        Self { said, readers }
    }

    /// Shows lines until a container has ended; nothing when all have.
    pub(super) async fn next(&mut self) -> Result<Option<Ended>, Failure> {
        loop {
            tokio::select! {
                biased;
                Some(said) = self.said.recv() => {
                    if let Some(ended) = show(said)? {
                        return Ok(Some(ended));
                    }
                }
                read = self.readers.join_next() => match read {
                    None => return Ok(None),
                    Some(read) => read??,
                },
            }
        }
    }
}
