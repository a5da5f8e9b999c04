//! `berth template`: files made of keys and services, put in their places whole, and told to whoever reads them.

mod atomic_file;
mod commands;
mod fields;
mod instrument;
mod jobs;
mod keys;
mod migration_hints;
mod pattern;
mod reader;
mod scope;
mod services;
mod source;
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
use atomic_file::{StagedFile, is_up_to_date};
use berth_discovery::announce::services_directory;
use berth_discovery::follow::{RELIST_INTERVAL, StoreBackoff, Watches};
use jobs::{Job, jobs};
use reader::StoreReader;
use source::ParsedTemplate;

/// Longest time of a command that checks or reloads.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a text was not made.
enum RenderError {
    /// The template, or what it reads.
    Invalid(String),
    /// The store did not answer.
    StoreUnavailable(SdkError),
}

/// One template and what became of it.
struct JobState {
    job: Job,
    /// The text that the check refused last.
    rejected_output: Option<String>,
    /// What was said last, so that it is said once.
    last_error: Option<String>,
}

struct TemplateRunner {
    store: EtcdClient,
    directory: String,
    args: TemplateArgs,
    job_states: Vec<JobState>,
    /// Commands for files that have changed, until they work.
    reloads: Vec<String>,
    retry: StoreBackoff,
}

pub(crate) async fn run(session: &Session, args: TemplateArgs) -> Outcome {
    let jobs = jobs(&args).map_err(Failure::usage)?;
    let printed = jobs.iter().filter(|job| job.target.is_none()).count();
    let once = args.once || printed == jobs.len();
    if printed > 0 && !once {
        let text = "a template without :TARGET is printed once: it goes with --once only";
        return Err(Failure::usage(text.to_owned()));
    }
    let job_states = jobs.into_iter().map(|job| JobState {
        job,
        rejected_output: None,
        last_error: None,
    });
    let mut templates = TemplateRunner {
        store: session.client().clone(),
        directory: services_directory(&args.prefix),
        job_states: job_states.collect(),
        reloads: Vec::new(),
        retry: StoreBackoff::with_logger(report),
        args,
    };
    let mut stop_signals = StopSignals::new()?;
    tokio::select! {
        outcome = async { if once { templates.run_once().await } else { templates.follow().await } } => outcome,
        _ = stop_signals.next() => Ok(if once { exit::INTERRUPTED } else { 0 }),
    }
}

impl TemplateRunner {
    /// One round for all; the first failure is the command's.
    async fn run_once(&mut self) -> Outcome {
        for at in 0..self.job_states.len() {
            let job = self.job_states[at].job.clone();
            let (text, _) = self.render(&job).await;
            let text = match text {
                Ok(text) => text,
                Err(RenderError::StoreUnavailable(error)) => return Err(exit::store_failure(error)),
                Err(RenderError::Invalid(why)) => return Err(Failure::usage(why)),
            };
            match &job.target {
                None => print(&text)?,
                Some(target) => drop(self.install(at, target, &text).await.map_err(Failure::usage)?),
            }
        }
        self.reload().await.map_err(Failure::usage)?;
        Ok(0)
    }

    /// Keeps the files like the store, until a signal.
    async fn follow(&mut self) -> Outcome {
        self.read_templates()?;
        let mut sighup = signal(SignalKind::hangup())?;
        let mut by_change = true;
        loop {
            let read = match self.render_all(by_change).await {
                Ok(read) => read,
                Err(error) => {
                    self.retry.wait("the files stay as they are", &error).await;
                    continue;
                }
            };
            self.retry.reset();
            let watches = Watches::new(&self.store, read);
            by_change = tokio::select! {
                () = watches.changed(self.args.wait) => true,
                _ = sighup.recv() => true,
                () = sleep(RELIST_INTERVAL) => false,
            };
        }
    }

    /// A template that cannot be read at the start is the user's mistake, not one to wait for.
    fn read_templates(&self) -> Result<(), Failure> {
        for state in &self.job_states {
            read(&state.job, &self.reader(), &self.directory).map_err(Failure::usage)?;
        }
        Ok(())
    }

    /// Makes all files anew. Returns what they were made of; the error is that the store is away.
    async fn render_all(&mut self, by_change: bool) -> Result<BTreeMap<String, u64>, SdkError> {
        let mut all = BTreeMap::new();
        for at in 0..self.job_states.len() {
            let job = self.job_states[at].job.clone();
            let (text, read) = self.render(&job).await;
            for (key, index) in read {
                let known = all.entry(key).or_insert(index);
                *known = index.min(*known);
            }
            let put = match (text, job.target) {
                (Ok(text), Some(target)) => {
                    let was_rejected = self.job_states[at].rejected_output.as_ref() == Some(&text);
                    if was_rejected && !by_change {
                        continue;
                    }
                    self.install(at, &target, &text).await
                }
                (Ok(_), None) => Ok(()),
                (Err(RenderError::Invalid(why)), _) => Err(why),
                (Err(RenderError::StoreUnavailable(error)), _) => return Err(error),
            };
            self.job_states[at].report_if_new(put.err());
        }
        if let Err(why) = self.reload().await {
            report(&why);
        }
        Ok(all)
    }

    fn reader(&self) -> Arc<StoreReader> {
        Arc::new(StoreReader::new(self.store.clone(), Handle::current()))
    }

    /// The text of a template now, and what was read for it.
    async fn render(&self, job: &Job) -> (Result<String, RenderError>, BTreeMap<String, u64>) {
        let reader = self.reader();
        let (job, directory, keys) = (job.clone(), self.directory.clone(), Arc::clone(&reader));
        let rendered = tokio::task::spawn_blocking(move || read(&job, &keys, &directory)?.render()).await;
        let mut read_state = reader.cache();
        let text = match (read_state.failure.take(), rendered) {
            (Some(error), _) => Err(RenderError::StoreUnavailable(error)),
            (None, Ok(rendered)) => rendered.map(with_final_newline).map_err(RenderError::Invalid),
            (None, Err(error)) => Err(RenderError::Invalid(error.to_string())),
        };
        (text, std::mem::take(&mut read_state.read_indexes))
    }

    /// Puts a new text in its place if it is another one and the check likes it.
    async fn install(&mut self, at: usize, target: &Path, text: &str) -> Result<(), String> {
        let Job {
            ownership,
            check,
            reload,
            ..
        } = self.job_states[at].job.clone();
        self.job_states[at].rejected_output = None;
        if is_up_to_date(target, text, ownership) {
            return Ok(());
        }
        let path = target.display();
        let staged =
            StagedFile::write(target, text, ownership).map_err(|error| format!("{path}: {error}"))?;
        if let Some(check) = check {
            let line = commands::line(&check, staged.path(), target)?;
            if let Err(why) = shell::run_captured(&line, Vec::new(), COMMAND_TIMEOUT).await {
                self.job_states[at].rejected_output = Some(text.to_owned());
                return Err(format!("{path} stays as it is: {why}"));
            }
        }
        staged.commit().map_err(|error| format!("{path}: {error}"))?;
        report(&format!("{path} is written"));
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
            if let Err(why) = shell::run_uncaptured(&line, COMMAND_TIMEOUT).await {
                failed.push(line);
                first = first.and(Err(why));
            }
        }
        self.reloads = failed;
        first
    }
}

impl JobState {
    fn report_if_new(&mut self, error: Option<String>) {
        if let Some(error) = error.as_ref().filter(|_| self.last_error != error) {
            report(error);
        }
        self.last_error = error;
    }
}

/// Reads a template as people save it.
fn read(job: &Job, reader: &Arc<StoreReader>, directory: &str) -> Result<ParsedTemplate, String> {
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
    ParsedTemplate::parse(file, &text, functions)
}

/// Some programs refuse a file whose last line has no end. A value alone stays as it is.
fn with_final_newline(mut text: String) -> String {
    if text.contains('\n') && !text.ends_with('\n') {
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiline_output_gets_final_newline() {
        for (text, expected) in [("a\nb", "a\nb\n"), ("a\n", "a\n"), ("secret", "secret"), ("", "")] {
            assert_eq!(with_final_newline(text.to_owned()), expected);
        }
    }
}
