//! One stage of a build: what each instruction makes of the image.

use std::collections::BTreeMap;
use std::path::PathBuf;

use berth_images::{
    Dockerfile, DockerfileError, Draft, HereDocument, Instruction, Keyword, MadeLayer, change_config,
    digest_of, in_shell, split_words,
};
use berth_wire::docker::{ImageConfig, Words};

use super::copying::Copying;
use super::placing::user_of;
use super::running::Command;
use super::{BuildEvent, Builder, Made};
use crate::model::build::{BuildFailure, Variables};
use crate::model::error::Failure;

/// A stage that is being made.
pub(super) struct StageBuild<'a> {
    pub(super) builder: &'a Builder,
    pub(super) index: usize,
    pub(super) made: Made,
    pub(super) variables: Variables,
    /// The stages before it.
    pub(super) done: &'a BTreeMap<usize, Made>,
    kept: &'a mut Vec<(String, Draft)>,
    /// `CMD` was in this stage: only another one's goes with a new `ENTRYPOINT`.
    has_command: bool,
}

/// What an instruction comes to.
struct Step {
    config: ImageConfig,
    created_by: String,
    work: Work,
}

/// What has to be done for it, unless it was before.
enum Work {
    /// Only the configuration changes.
    Nothing,
    /// A directory, and whose it is.
    Directory(PathBuf, String),
    Copy(Box<Copying>),
    Run(Box<Command>),
}

impl<'a> StageBuild<'a> {
    pub(super) fn new(
        builder: &'a Builder,
        index: usize,
        mut base: Made,
        done: &'a BTreeMap<usize, Made>,
        kept: &'a mut Vec<(String, Draft)>,
    ) -> Self {
        base.draft.set_usual_path();
        Self {
            variables: builder.stages.variables.of_stage(&base.arguments),
            builder,
            index,
            made: base,
            done,
            kept,
            has_command: false,
        }
    }

    pub(super) fn made(self) -> Made {
        Made {
            arguments: self.variables.own().to_vec(),
            ..self.made
        }
    }

    /// What the image that it begins with has left to be done.
    pub(super) fn triggers(&mut self) -> Result<Vec<Instruction>, Failure> {
        let triggers = self.made.draft.take_triggers();
        // They have no line of their own here: that of the image has brought them.
        let line = self.builder.stages.all[self.index].from.line;
        let triggers = triggers.iter().map(|text| match Dockerfile::parse_one(text) {
            Ok(trigger) => Ok(Instruction { line, ..trigger }),
            Err(error) => Err(DockerfileError { line, ..error }),
        });
        Ok(triggers
            .collect::<Result<_, _>>()
            .map_err(|error| BuildFailure::Dockerfile(self.builder.file().to_owned(), error))?)
    }

    fn failed(&self, instruction: &Instruction, reason: impl ToString) -> Failure {
        BuildFailure::of(self.builder.file(), instruction, reason).into()
    }

    /// What texts of this stage may name.
    pub(super) fn scope(&self) -> Vec<String> {
        [self.variables.own(), self.made.draft.config().env.as_slice()].concat()
    }

    /// Carries out an instruction, or finds what it came to the last time.
    pub(super) async fn carry_out(&mut self, instruction: &Instruction) -> Result<(), Failure> {
        let step = self.plan(instruction).await?;
        let config = serde_json::to_string(&step.config)?;
        let content = match &step.work {
            Work::Nothing | Work::Directory(..) => "",
            Work::Copy(copying) => copying.digest(),
            Work::Run(command) => command.key(),
        };
        let parts = [self.made.key.as_str(), &step.created_by, &config, content];
        let key = digest_of(&serde_json::to_vec(&parts)?);
        let actions = &self.builder.engine.actions;
        let known = if self.builder.request.no_cache {
            None
        } else {
            let key = key.clone();
            actions
                .with_images(move |images| Ok(images.known_step(&key)))
                .await?
        };
        if let Some(draft) = known {
            self.builder.tell(BuildEvent::Cached).await?;
            (self.made.draft, self.made.key) = (draft, key);
        } else {
            let layer = self.work(instruction, step.work).await?;
            self.made.draft.add(step.config, &step.created_by, layer);
            self.made.key = key;
            self.kept.push((self.made.key.clone(), self.made.draft.clone()));
        }
        self.builder.tell(BuildEvent::Became(self.made.draft.id())).await
    }

    async fn work(&self, instruction: &Instruction, work: Work) -> Result<Option<MadeLayer>, Failure> {
        let actions = self.builder.engine.actions.clone();
        let draft = self.made.draft.clone();
        let done = match work {
            Work::Nothing => return Ok(None),
            Work::Run(command) => return self.run(instruction, *command).await,
            Work::Directory(path, user) => {
                let make = move || {
                    actions.change_draft(&draft, |root| {
                        root.make_directory(&path, user_of(root, &user)?)?;
                        Ok(None)
                    })
                };
                self.builder.engine.actions.blocking(make).await?
            }
            Work::Copy(copying) => {
                let copy = move || actions.change_draft(&draft, |root| copying.copy(root));
                self.builder.engine.actions.blocking(copy).await?
            }
        };
        let (unknown, layer) = done.map_err(|error| self.failed(instruction, error))?;
        if let Some(unknown) = unknown {
            let (file, line) = (self.builder.file(), instruction.line);
            let note = format!("[Warning] {file}:{line}: {instruction}: {unknown}; root takes their place");
            self.builder.tell(BuildEvent::Note(note)).await?;
        }
        Ok(layer)
    }

    async fn plan(&mut self, instruction: &Instruction) -> Result<Step, Failure> {
        let mut config = self.made.draft.config().clone();
        let text = instruction.to_string();
        let mut created_by = format!("/bin/sh -c #(nop)  {text}");
        self.warn_of_nothing(instruction).await?;
        let work = match instruction.keyword {
            Keyword::Arg => {
                let words = self.words_of(instruction)?;
                words.iter().for_each(|word| self.variables.define(word));
                Work::Nothing
            }
            Keyword::Run => {
                let mut command = self.command(instruction)?;
                let seen = self.mounted_digests(instruction, command.mounts()).await;
                command.count_in(&seen.map_err(|error| self.failed(instruction, error))?);
                created_by = command.created_by().to_owned();
                Work::Run(Box::new(command))
            }
            Keyword::Copy | Keyword::Add => Work::Copy(Box::new(self.copying(instruction).await?)),
            Keyword::Maintainer => {
                self.made.draft.set_author(&instruction.arguments);
                Work::Nothing
            }
            Keyword::Shell => {
                let shell = instruction.list().filter(|shell| !shell.is_empty());
                let reason = "requires the arguments to be in JSON form";
                config.shell = Some(shell.ok_or_else(|| self.failed(instruction, reason))?);
                Work::Nothing
            }
            Keyword::Workdir => {
                self.change(&mut config, &text, instruction)?;
                Work::Directory(PathBuf::from(&config.working_dir), config.user.clone())
            }
            Keyword::Cmd | Keyword::Entrypoint => {
                self.set_command(&mut config, &text, instruction)?;
                Work::Nothing
            }
            Keyword::OnBuild => {
                let documents = instruction.documents.iter().map(HereDocument::to_string);
                let text = text + &documents.collect::<String>();
                self.change(&mut config, &text, instruction)?;
                Work::Nothing
            }
            Keyword::Env => {
                let words = self.words_of(instruction)?;
                self.change(&mut config, &text, instruction)?;
                self.variables.give_way(&words);
                Work::Nothing
            }
            Keyword::Expose
            | Keyword::Healthcheck
            | Keyword::Label
            | Keyword::StopSignal
            | Keyword::User
            | Keyword::Volume => {
                self.change(&mut config, &text, instruction)?;
                Work::Nothing
            }
            Keyword::From => return Err(self.failed(instruction, "FROM is no trigger")),
        };
        Ok(Step {
            config,
            created_by,
            work,
        })
    }

    fn words_of(&self, instruction: &Instruction) -> Result<Vec<String>, Failure> {
        let words = split_words(&instruction.arguments, &self.scope(), self.builder.stages.escape);
        words.map_err(|reason| self.failed(instruction, reason))
    }

    /// Says that an instruction has nothing but variables that are empty.
    async fn warn_of_nothing(&self, instruction: &Instruction) -> Result<(), Failure> {
        let may_be = [Keyword::Expose, Keyword::User, Keyword::Workdir].contains(&instruction.keyword);
        if may_be
            && self
                .words_of(instruction)?
                .iter()
                .all(|word| word.trim().is_empty())
        {
            let (file, line) = (self.builder.file(), instruction.line);
            let note = format!("[Warning] {file}:{line}: {instruction}: the variable is empty");
            self.builder.tell(BuildEvent::Note(note)).await?;
        }
        Ok(())
    }

    fn set_command(
        &mut self,
        config: &mut ImageConfig,
        text: &str,
        instruction: &Instruction,
    ) -> Result<(), Failure> {
        if instruction.arguments.is_empty() {
            // A shell that waits for what it is to do.
            let mut shell = self.shell("");
            shell.pop();
            config.cmd = Some(Words(shell));
        } else {
            self.change(config, text, instruction)?;
        }
        if instruction.keyword == Keyword::Cmd {
            self.has_command = true;
        } else if !self.has_command {
            config.cmd = None;
        }
        Ok(())
    }

    fn change(&self, config: &mut ImageConfig, text: &str, instruction: &Instruction) -> Result<(), Failure> {
        let changed = change_config(config, text, self.variables.own(), self.builder.stages.escape);
        changed.map_err(|error| self.failed(instruction, error))
    }

    /// What runs a text.
    pub(super) fn shell(&self, text: &str) -> Vec<String> {
        in_shell(text, self.made.draft.config().shell.as_deref())
    }
}
