//! Executes the instructions of one build stage.

use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_images::{
    BuiltLayer, Dockerfile, DockerfileError, HereDocument, Instruction, Keyword, PendingImage, change_config,
    digest_of, shell_command, shell_split,
};
use berth_wire::docker::{ImageConfig, Words};
use berth_wire::message::Fragment;

use super::copy::resolve_image_user;
use super::copy_plan::CopyPlan;
use super::run::RunCommand;
use super::{BuildEvent, Builder, BuiltStage};
use crate::model::build::{BuildFailure, Variables};
use crate::model::error::Failure;

/// A build stage in progress.
pub(super) struct StageBuild<'a> {
    pub(super) builder: &'a Builder,
    pub(super) index: usize,
    pub(super) built: BuiltStage,
    pub(super) variables: Variables,
    /// The build stages already completed, by index.
    pub(super) done: &'a BTreeMap<usize, BuiltStage>,
    cache_entries: &'a mut Vec<(String, PendingImage)>,
    /// Whether this stage has set `CMD`. `ENTRYPOINT` resets only an inherited `CMD`.
    has_command: bool,
}

/// A Dockerfile instruction that is ready to execute: the resulting image configuration and the work to do.
struct Step {
    config: ImageConfig,
    created_by: String,
    work: StepAction,
}

/// The action of a step, executed on a cache miss.
enum StepAction {
    /// The build step changes only the image configuration, not its files.
    ConfigOnly,
    /// The build step creates a directory at the given path, owned by the given user.
    Directory(PathBuf, String),
    Copy(Box<CopyPlan>),
    Run(Box<RunCommand>),
}

impl<'a> StageBuild<'a> {
    pub(super) fn new(
        builder: &'a Builder,
        index: usize,
        mut base: BuiltStage,
        done: &'a BTreeMap<usize, BuiltStage>,
        cache_entries: &'a mut Vec<(String, PendingImage)>,
    ) -> Self {
        base.draft.set_default_path();
        Self {
            variables: builder.stages.variables.for_stage(&base.arguments),
            builder,
            index,
            built: base,
            done,
            cache_entries,
            has_command: false,
        }
    }

    pub(super) fn finish(self) -> BuiltStage {
        BuiltStage {
            arguments: self.variables.stage_args().to_vec(),
            ..self.built
        }
    }

    /// Takes the base image's `ONBUILD` triggers.
    pub(super) fn take_onbuild_triggers(&mut self) -> Result<Vec<Instruction>, Failure> {
        let triggers = self.built.draft.take_onbuild_triggers();
        // `ONBUILD` triggers come from the base image, so attribute them to this Dockerfile's `FROM` line.
        let line = self.builder.stages.all[self.index].from.line;
        let triggers = triggers
            .iter()
            .map(|text| match Dockerfile::parse_single_instruction(text) {
                Ok(trigger) => Ok(Instruction { line, ..trigger }),
                Err(error) => Err(DockerfileError { line, ..error }),
            });
        Ok(triggers
            .collect::<Result<_, _>>()
            .map_err(|error| BuildFailure::Dockerfile(self.builder.dockerfile_name().to_owned(), error))?)
    }

    fn instruction_error(&self, instruction: &Instruction, reason: impl Fragment) -> Failure {
        BuildFailure::at_instruction(self.builder.dockerfile_name(), instruction, reason).into()
    }

    /// The `ARG` and `ENV` variables available for expansion.
    pub(super) fn variables_in_scope(&self) -> Vec<String> {
        [self.variables.stage_args(), self.built.draft.config().env.as_slice()].concat()
    }

    /// Executes an instruction, or reuses its cached result.
    pub(super) async fn execute(&mut self, instruction: &Instruction) -> Result<(), Failure> {
        let step = self.prepare_step(instruction).await?;

        // The key includes that of the previous step, so a change also invalidates all later steps.
        let config = serde_json::to_string(&step.config)?;
        let content = match &step.work {
            StepAction::ConfigOnly | StepAction::Directory(..) => "",
            StepAction::Copy(copy_plan) => copy_plan.digest(),
            StepAction::Run(command) => command.cache_key(),
        };
        let previous = self.builder.request.cache_key(&self.built.key);
        let parts = [previous.as_str(), &step.created_by, &config, content];
        let key = digest_of(&serde_json::to_vec(&parts)?);

        let actions = &self.builder.engine.actions;
        let cached = if self.builder.request.no_cache {
            None
        } else {
            let key = key.clone();
            actions
                .with_image_store(move |images| Ok(images.cached_step(&key)))
                .await?
        };

        if let Some(draft) = cached {
            self.builder.emit(BuildEvent::Cached).await?;
            self.built.draft = draft;
            self.built.key = key;
        } else {
            let layer = self.run_action(instruction, step.work).await?;
            self.built.draft.add_build_step(step.config, &step.created_by, layer);
            self.built.key = key;
            self.cache_entries
                .push((self.built.key.clone(), self.built.draft.clone()));
        }
        self.builder.emit(BuildEvent::StepImage(self.built.draft.id())).await
    }

    /// Does a step's work on the image's files, and returns the resulting layer. `None` means that no file changed.
    async fn run_action(&self, instruction: &Instruction, work: StepAction) -> Result<Option<BuiltLayer>, Failure> {
        let actions = self.builder.engine.actions.clone();
        let draft = self.built.draft.clone();
        let done = match work {
            StepAction::ConfigOnly => return Ok(None),
            StepAction::Run(command) => return self.run(instruction, *command).await,
            StepAction::Directory(path, user) => {
                let create = move || {
                    actions.modify_build_rootfs(&draft, |root| {
                        root.create_dir_all(&path, resolve_image_user(root, &user)?)?;
                        Ok(None)
                    })
                };
                self.builder.engine.actions.run_blocking(create).await?
            }
            StepAction::Copy(copy_plan) => {
                let copy = move || actions.modify_build_rootfs(&draft, |root| copy_plan.copy(root));
                self.builder.engine.actions.run_blocking(copy).await?
            }
        };

        let (unknown_owner, layer) = done.map_err(|error| self.instruction_error(instruction, error))?;
        if let Some(unknown_owner) = unknown_owner {
            let file = self.builder.dockerfile_name();
            let line = instruction.line;
            let note = format!("[Warning] {file}:{line}: {instruction}: {unknown_owner}; using root instead");
            self.builder.emit(BuildEvent::Note(note)).await?;
        }
        Ok(layer)
    }

    /// Works out an instruction's image configuration and action, without changing the image's files. It runs on a
    /// cache hit too, so it also records what later steps need, such as variables.
    async fn prepare_step(&mut self, instruction: &Instruction) -> Result<Step, Failure> {
        let mut config = self.built.draft.config().clone();
        let text = instruction.to_string();
        let mut created_by = format!("/bin/sh -c #(nop)  {text}");
        self.warn_if_empty(instruction).await?;

        let work = match instruction.keyword {
            Keyword::Arg => {
                let args = self.split_args(instruction)?;
                args.iter().for_each(|arg| self.variables.define(arg));
                StepAction::ConfigOnly
            }
            Keyword::Run => {
                let mut command = self.resolve_run_command(instruction)?;
                let digests = self.mounted_digests(instruction, command.mounts()).await;
                command.add_to_key(&digests.map_err(|error| self.instruction_error(instruction, error))?);
                created_by = command.created_by().to_owned();
                StepAction::Run(Box::new(command))
            }
            Keyword::Copy | Keyword::Add => StepAction::Copy(Box::new(self.resolve_copy(instruction).await?)),
            Keyword::Maintainer => {
                self.built.draft.set_author(&instruction.arguments);
                StepAction::ConfigOnly
            }
            Keyword::Shell => {
                let shell = instruction.json_arguments().filter(|shell| !shell.is_empty());
                let reason = "requires the arguments to be in JSON form";
                config.shell = Some(shell.ok_or_else(|| self.instruction_error(instruction, reason))?);
                StepAction::ConfigOnly
            }
            Keyword::Workdir => {
                self.apply_config_instruction(&mut config, &text, instruction)?;
                StepAction::Directory(PathBuf::from(&config.working_dir), config.user.clone())
            }
            Keyword::Cmd | Keyword::Entrypoint => {
                self.set_command(&mut config, &text, instruction)?;
                StepAction::ConfigOnly
            }
            Keyword::OnBuild => {
                let documents = instruction.heredocs.iter().map(HereDocument::to_string);
                let text = text + &documents.collect::<String>();
                self.apply_config_instruction(&mut config, &text, instruction)?;
                StepAction::ConfigOnly
            }
            Keyword::Env => {
                let args = self.split_args(instruction)?;
                self.apply_config_instruction(&mut config, &text, instruction)?;
                self.variables.shadow_by_env(&args);
                StepAction::ConfigOnly
            }
            Keyword::Expose
            | Keyword::Healthcheck
            | Keyword::Label
            | Keyword::StopSignal
            | Keyword::User
            | Keyword::Volume => {
                self.apply_config_instruction(&mut config, &text, instruction)?;
                StepAction::ConfigOnly
            }
            Keyword::From => {
                return Err(self.instruction_error(instruction, "FROM is not allowed as an ONBUILD trigger"));
            }
        };

        Ok(Step {
            config,
            created_by,
            work,
        })
    }

    fn split_args(&self, instruction: &Instruction) -> Result<Vec<String>, Failure> {
        let args = shell_split(
            &instruction.arguments,
            &self.variables_in_scope(),
            self.builder.stages.escape,
        );
        args.map_err(|reason| self.instruction_error(instruction, reason))
    }

    /// Warns if an instruction's arguments expand to nothing.
    async fn warn_if_empty(&self, instruction: &Instruction) -> Result<(), Failure> {
        let applies = [Keyword::Expose, Keyword::User, Keyword::Workdir].contains(&instruction.keyword);
        if applies && self.split_args(instruction)?.iter().all(|arg| arg.trim().is_empty()) {
            let file = self.builder.dockerfile_name();
            let line = instruction.line;
            let note = format!("[Warning] {file}:{line}: {instruction}: the variable is empty");
            self.builder.emit(BuildEvent::Note(note)).await?;
        }
        Ok(())
    }

    fn set_command(&mut self, config: &mut ImageConfig, text: &str, instruction: &Instruction) -> Result<(), Failure> {
        if instruction.arguments.is_empty() {
            // A `CMD` or `ENTRYPOINT` without arguments runs the shell with no command string.
            let mut shell = self.wrap_in_shell("");
            shell.pop();
            config.cmd = Some(Words(shell));
        } else {
            self.apply_config_instruction(config, text, instruction)?;
        }

        if instruction.keyword == Keyword::Cmd {
            self.has_command = true;
        } else if !self.has_command {
            config.cmd = None;
        }
        Ok(())
    }

    fn apply_config_instruction(
        &self,
        config: &mut ImageConfig,
        text: &str,
        instruction: &Instruction,
    ) -> Result<(), Failure> {
        let changed = change_config(config, text, self.variables.stage_args(), self.builder.stages.escape);
        changed.map_err(|error| self.instruction_error(instruction, error.to_string()))
    }

    /// Wraps a command line in the image's `SHELL`.
    pub(super) fn wrap_in_shell(&self, text: &str) -> Vec<String> {
        shell_command(text, self.built.draft.config().shell.as_deref())
    }
}
