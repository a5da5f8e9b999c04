//! `berth template`: renders files from keys and services, replaces them atomically and runs reload commands.

mod atomic_file;
mod commands;
mod fields;
mod instrument;
mod jobs;
mod keys;
mod migration_hints;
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
use crate::commands::keys::kv::StoreSession;
use crate::config_file;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::shell;
use crate::plumbing::terminal::{StopSignals, log_store_problem, print_diagnostic, print_raw};
use atomic_file::{TempFile, is_up_to_date};
use berth_services::announce::services_directory;
use berth_services::follow::{RELIST_INTERVAL, StoreBackoff, Watches};
use jobs::{RenderJob, collect_render_jobs};
use reader::StoreReader;
use source::ParsedTemplate;

/// Timeout of the user's commands that validate a rendered file or reload its application.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a template could not be rendered.
enum RenderError {
    /// The template or the data it reads is invalid.
    Invalid(String),
    /// The store is unreachable.
    StoreUnavailable(SdkError),
}

/// A template to render, with the failures remembered from earlier attempts.
struct JobState {
    job: RenderJob,
    /// The last rendered text that the user's validation command rejected.
    rejected_output: Option<String>,
    /// The last error reported, to suppress repeats.
    last_error: Option<String>,
}

struct TemplateRunner {
    store: EtcdClient,
    directory: String,
    args: TemplateArgs,
    job_states: Vec<JobState>,
    /// Pending reload commands for changed files, retried until they succeed.
    reloads: Vec<String>,
    retry: StoreBackoff,
}

pub(crate) async fn run(session: &StoreSession, args: TemplateArgs) -> Outcome {
    let jobs = collect_render_jobs(&args).map_err(Failure::usage)?;
    let printed = jobs.iter().filter(|job| job.target.is_none()).count();
    let once = args.once || printed == jobs.len();
    if printed > 0 && !once {
        let text = "a template without :TARGET is printed once: it requires --once";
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
        retry: StoreBackoff::with_logger(log_store_problem),
        args,
    };
    let mut stop_signals = StopSignals::new()?;
    tokio::select! {
        outcome = async { if once { templates.run_once().await } else { templates.watch_and_render().await } } => outcome,
        _ = stop_signals.next() => Ok(if once { exit::INTERRUPTED } else { 0 }),
    }
}

impl TemplateRunner {
    /// Renders all templates once. The first error fails the command.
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
                None => print_raw(&text)?,
                Some(target) => drop(
                    self.update_target_file(at, target, &text)
                        .await
                        .map_err(Failure::usage)?,
                ),
            }
        }
        self.reload().await.map_err(Failure::usage)?;
        Ok(0)
    }

    /// Keeps the files in sync with the store until a signal arrives.
    async fn watch_and_render(&mut self) -> Outcome {
        self.read_templates()?;
        let mut sighup = signal(SignalKind::hangup())?;
        let mut by_change = true;
        loop {
            let read = match self.render_all(by_change).await {
                Ok(read) => read,
                Err(error) => {
                    self.retry.wait("keeping the current files", &error).await;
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

    /// Fails fast if a template cannot be parsed at startup; that is a user error, not a transient one.
    fn read_templates(&self) -> Result<(), Failure> {
        for state in &self.job_states {
            load_template(&state.job, &self.reader(), &self.directory).map_err(Failure::usage)?;
        }
        Ok(())
    }

    /// Re-renders all templates. Returns the store keys that they read, each with the store index of the
    /// read. Fails only if the store is unreachable.
    async fn render_all(&mut self, by_change: bool) -> Result<BTreeMap<String, u64>, SdkError> {
        let mut all = BTreeMap::new();
        for job_index in 0..self.job_states.len() {
            let job = self.job_states[job_index].job.clone();
            let (text, read) = self.render(&job).await;
            for (key, index) in read {
                let known = all.entry(key).or_insert(index);
                *known = index.min(*known);
            }
            let put = match (text, job.target) {
                (Ok(text), Some(target)) => {
                    let was_rejected = self.job_states[job_index].rejected_output.as_ref() == Some(&text);
                    if was_rejected && !by_change {
                        continue;
                    }
                    self.update_target_file(job_index, &target, &text).await
                }
                (Ok(_), None) => Ok(()),
                (Err(RenderError::Invalid(why)), _) => Err(why),
                (Err(RenderError::StoreUnavailable(error)), _) => return Err(error),
            };
            self.job_states[job_index].report_if_new(put.err());
        }
        if let Err(why) = self.reload().await {
            print_diagnostic(&why);
        }
        Ok(all)
    }

    fn reader(&self) -> Arc<StoreReader> {
        Arc::new(StoreReader::new(self.store.clone(), Handle::current()))
    }

    /// Renders a template. Returns the output and the keys it read.
    async fn render(&self, job: &RenderJob) -> (Result<String, RenderError>, BTreeMap<String, u64>) {
        let reader = self.reader();
        let job = job.clone();
        let directory = self.directory.clone();
        let keys = Arc::clone(&reader);
        let rendered = berth_futures::spawn_blocking(move || load_template(&job, &keys, &directory)?.render()).await;
        let mut read_state = reader.cache();
        let text = match (read_state.failure.take(), rendered) {
            (Some(error), _) => Err(RenderError::StoreUnavailable(error)),
            (None, Ok(rendered)) => rendered.map(with_final_newline).map_err(RenderError::Invalid),
            (None, Err(error)) => Err(RenderError::Invalid(error.to_string())),
        };
        (text, std::mem::take(&mut read_state.read_indexes))
    }

    /// Replaces `target` with the rendered `text`, if it has changed and passes the user's validation command, and
    /// queues its reload command. `job_index` is the job's index in `job_states`.
    async fn update_target_file(&mut self, job_index: usize, target: &Path, text: &str) -> Result<(), String> {
        let RenderJob {
            ownership,
            check,
            reload,
            ..
        } = self.job_states[job_index].job.clone();
        self.job_states[job_index].rejected_output = None;
        if is_up_to_date(target, text, ownership) {
            return Ok(());
        }

        let path = target.display();
        let staged = TempFile::write(target, text, ownership).map_err(|error| format!("{path}: {error}"))?;
        if let Some(check) = check {
            let line = commands::expand_placeholders(&check, staged.path(), target)?;
            if let Err(why) = shell::run_captured(&line, Vec::new(), COMMAND_TIMEOUT).await {
                self.job_states[job_index].rejected_output = Some(text.to_owned());
                return Err(format!("{path} is left unchanged: {why}"));
            }
        }

        staged.commit().map_err(|error| format!("{path}: {error}"))?;
        print_diagnostic(format!("{path} is written"));
        if let Some(reload) = reload {
            let line = commands::expand_placeholders(&reload, target, target)?;
            // If several output files share a reload command, run it only once.
            if !self.reloads.contains(&line) {
                self.reloads.push(line);
            }
        }
        Ok(())
    }

    /// Runs the pending reload commands. Failed ones are retried after the next render.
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
            print_diagnostic(error);
        }
        self.last_error = error;
    }
}

/// Reads and parses a template file.
fn load_template(job: &RenderJob, reader: &Arc<StoreReader>, directory: &str) -> Result<ParsedTemplate, String> {
    let RenderJob { file, scope, .. } = job;
    let text = config_file::read(file)?;
    // An empty template file is probably half-saved or damaged, so fail and keep the previous output.
    if text.trim().is_empty() {
        return Err(format!("{}: it is empty", file.display()));
    }
    let mut functions = FuncMap::new();
    values::register_functions(&mut functions);
    keys::register_functions(&mut functions, reader, scope);
    services::register_functions(&mut functions, reader, directory);
    ParsedTemplate::parse(file, &text, functions)
}

/// Adds a missing final newline to rendered output, since some programs require one. Single-line output is
/// left unchanged.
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
