//! `berth template`: files made of keys and services, put in their places whole, and told to whoever reads them.

mod commands;
mod fields;
mod foreign;
mod jobs;
mod keys;
mod marker;
mod pattern;
mod reader;
mod scope;
mod services;
mod source;
mod swap;
mod values;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_sdk::{EtcdClient, SdkError};
use gotmpl::FuncMap;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::args::TemplateArgs;
use crate::exit::{self, Failure, Outcome};
use crate::keys::kv::Session;
use crate::terminal::{StopSignals, print, report};
use crate::{config_file, shell};
use berth_discovery::announce::services_directory;
use berth_discovery::follow::{LONGEST_WATCH, Patience, Watches};
use jobs::{Job, jobs};
use reader::Reader;
use source::Source;
use swap::{Staged, is_same};

/// Longest time of a command that checks or reloads.
const LONGEST_COMMAND: Duration = Duration::from_secs(60);

/// Why a text was not made.
enum Unmade {
    /// The template, or what it reads.
    Wrong(String),
    /// The store did not answer.
    Away(SdkError),
}

/// One template and what became of it.
struct Work {
    job: Job,
    /// The text that the check refused last.
    refused: Option<String>,
    /// What was said last, so that it is said once.
    said: Option<String>,
}

struct Templates {
    store: EtcdClient,
    directory: String,
    args: TemplateArgs,
    works: Vec<Work>,
    /// Commands for files that have changed, until they work.
    reloads: Vec<String>,
    patience: Patience,
}

pub(crate) async fn run(session: &Session, args: TemplateArgs) -> Outcome {
    let jobs = jobs(&args).map_err(Failure::usage)?;
    let printed = jobs.iter().filter(|job| job.target.is_none()).count();
    let once = args.once || printed == jobs.len();
    if printed > 0 && !once {
        let text = "a template without :TARGET is printed once: it goes with --once only";
        return Err(Failure::usage(text.to_owned()));
    }
    let works = jobs.into_iter().map(|job| Work {
        job,
        refused: None,
        said: None,
    });
    let mut templates = Templates {
        store: session.client().clone(),
        directory: services_directory(&args.prefix),
        works: works.collect(),
        reloads: Vec::new(),
        patience: Patience::saying(report),
        args,
    };
    let mut end = StopSignals::new()?;
    tokio::select! {
        outcome = async { if once { templates.once().await } else { templates.follow().await } } => outcome,
        _ = end.next() => Ok(if once { exit::INTERRUPTED } else { 0 }),
    }
}

impl Templates {
    /// One round for all; the first failure is the command's.
    async fn once(&mut self) -> Outcome {
        for at in 0..self.works.len() {
            let job = self.works[at].job.clone();
            let (text, _) = self.make(&job).await;
            let text = match text {
                Ok(text) => text,
                Err(Unmade::Away(error)) => return Err(exit::keys(error)),
                Err(Unmade::Wrong(why)) => return Err(Failure::usage(why)),
            };
            match &job.target {
                None => print(&text)?,
                Some(target) => drop(self.put(at, target, &text).await.map_err(Failure::usage)?),
            }
        }
        self.reload().await.map_err(Failure::usage)?;
        Ok(0)
    }

    /// Keeps the files like the store, until a signal.
    async fn follow(&mut self) -> Outcome {
        self.read_templates()?;
        let mut anew = signal(SignalKind::hangup())?;
        let mut by_change = true;
        loop {
            let read = match self.round(by_change).await {
                Ok(read) => read,
                Err(error) => {
                    self.patience.wait("the files stay as they are", &error).await;
                    continue;
                }
            };
            self.patience.answered();
            let watches = Watches::new(&self.store, read);
            by_change = tokio::select! {
                () = watches.changed(self.args.wait) => true,
                _ = anew.recv() => true,
                () = sleep(LONGEST_WATCH) => false,
            };
        }
    }

    /// A template that cannot be read at the start is the user's mistake, not one to wait for.
    fn read_templates(&self) -> Result<(), Failure> {
        for work in &self.works {
            read(&work.job, &self.reader(), &self.directory).map_err(Failure::usage)?;
        }
        Ok(())
    }

    /// Makes all files anew. Returns what they were made of; the error is that the store is away.
    async fn round(&mut self, by_change: bool) -> Result<BTreeMap<String, u64>, SdkError> {
        let mut all = BTreeMap::new();
        for at in 0..self.works.len() {
            let job = self.works[at].job.clone();
            let (text, read) = self.make(&job).await;
            for (key, index) in read {
                let known = all.entry(key).or_insert(index);
                *known = index.min(*known);
            }
            let put = match (text, job.target) {
                (Ok(text), Some(target)) => {
                    let is_old = self.works[at].refused.as_ref() == Some(&text);
                    if is_old && !by_change {
                        continue;
                    }
                    self.put(at, &target, &text).await
                }
                (Ok(_), None) => Ok(()),
                (Err(Unmade::Wrong(why)), _) => Err(why),
                (Err(Unmade::Away(error)), _) => return Err(error),
            };
            self.works[at].say(put.err());
        }
        if let Err(why) = self.reload().await {
            report(&why);
        }
        Ok(all)
    }

    fn reader(&self) -> Arc<Reader> {
        Arc::new(Reader::new(self.store.clone(), Handle::current()))
    }

    /// The text of a template now, and what was read for it.
    async fn make(&self, job: &Job) -> (Result<String, Unmade>, BTreeMap<String, u64>) {
        let reader = self.reader();
        let (job, directory, keys) = (job.clone(), self.directory.clone(), Arc::clone(&reader));
        let rendered = tokio::task::spawn_blocking(move || read(&job, &keys, &directory)?.render()).await;
        let mut seen = reader.seen();
        let text = match (seen.failure.take(), rendered) {
            (Some(error), _) => Err(Unmade::Away(error)),
            (None, Ok(rendered)) => rendered.map(with_end).map_err(Unmade::Wrong),
            (None, Err(error)) => Err(Unmade::Wrong(error.to_string())),
        };
        (text, std::mem::take(&mut seen.asked))
    }

    /// Puts a new text in its place if it is another one and the check likes it.
    async fn put(&mut self, at: usize, target: &Path, text: &str) -> Result<(), String> {
        let Job {
            wanted,
            check,
            reload,
            ..
        } = self.works[at].job.clone();
        self.works[at].refused = None;
        if is_same(target, text, wanted) {
            return Ok(());
        }
        let place = target.display();
        let staged = Staged::write(target, text, wanted).map_err(|error| format!("{place}: {error}"))?;
        if let Some(check) = check {
            let line = commands::line(&check, staged.path(), target)?;
            if let Err(why) = shell::ask(&line, Vec::new(), LONGEST_COMMAND).await {
                self.works[at].refused = Some(text.to_owned());
                return Err(format!("{place} stays as it is: {why}"));
            }
        }
        staged.put().map_err(|error| format!("{place}: {error}"))?;
        report(&format!("{place} is written"));
        if let Some(reload) = reload {
            let line = commands::line(&reload, target, target)?;
            // Once for all files that it says the same of.
            if !self.reloads.contains(&line) {
                self.reloads.push(line);
            }
        }
        Ok(())
    }

    /// Tells whoever reads the files. What fails is tried again in the next round.
    async fn reload(&mut self) -> Result<(), String> {
        let mut failed = Vec::new();
        let mut first = Ok(());
        for line in std::mem::take(&mut self.reloads) {
            if let Err(why) = shell::act(&line, LONGEST_COMMAND).await {
                failed.push(line);
                first = first.and(Err(why));
            }
        }
        self.reloads = failed;
        first
    }
}

impl Work {
    fn say(&mut self, what: Option<String>) {
        if let Some(what) = what.as_ref().filter(|_| self.said != what) {
            report(what);
        }
        self.said = what;
    }
}

/// Reads a template as people save it.
fn read(job: &Job, reader: &Arc<Reader>, directory: &str) -> Result<Source, String> {
    let Job { file, scope, .. } = job;
    let text = config_file::read(file)?;
    // Somebody is saving it, or has lost it: what was made of it before is better than nothing.
    if text.trim().is_empty() {
        return Err(format!("{}: it is empty", file.display()));
    }
    // With the ends of lines of another system, programs here take no file.
    let text = text.replace("\r\n", "\n");
    let mut functions = FuncMap::new();
    values::add(&mut functions);
    keys::add(&mut functions, reader, scope);
    services::add(&mut functions, reader, directory);
    Source::parse(file, &text, functions)
}

/// Some programs refuse a file whose last line has no end. A value alone stays as it is.
fn with_end(mut text: String) -> String {
    if text.contains('\n') && !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_has_an_end() {
        for (text, wanted) in [("a\nb", "a\nb\n"), ("a\n", "a\n"), ("secret", "secret"), ("", "")] {
            assert_eq!(with_end(text.to_owned()), wanted);
        }
    }
}
