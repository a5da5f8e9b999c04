//! `RUN`: runs a command in a container of the intermediate image and commits its changes as a layer.

use std::collections::BTreeMap;

use berth_images::{BuiltLayer, HereDocument, Instruction, digest_of};
use berth_wire::docker::{ContainerConfig, CreateRequest, HostConfig, ImageConfig, Words};
use berth_wire::labels::OWNER_LABEL;

use super::caches::CacheGuard;
use super::mounts::Mounts;
use super::stage::StageBuild;
use super::{BuildEvent, EngineHandle};
use crate::host::logs::LogOptions;
use crate::model::build::{BUILD_CONTAINER_LABEL, BuildFailure};
use crate::model::error::Failure;
use crate::model::inputs::LifecycleOperation;
use crate::service::engine_handle::ContainerWaitCondition;

/// Build containers always use this log driver, because their output is read from the log.
const LOG_DRIVER: &str = "json-file";

/// Mount point for a here-document script. Nothing in `/dev` ends up in the image.
const SCRIPT_PATH: &str = "/dev/build-script";

/// A `RUN` instruction that is ready to execute, with its arguments, environment and mounts.
#[derive(Debug)]
pub(super) struct RunCommand {
    args: Vec<String>,
    environment: Vec<String>,
    network: String,
    mounts: Mounts,
    created_by: String,
    key: String,
    /// Contents of the here-document script, if any.
    script: Option<String>,
}

impl RunCommand {
    /// The command as shown in the image history.
    pub(super) fn created_by(&self) -> &str {
        &self.created_by
    }

    /// The command's part of the step's cache key.
    pub(super) fn cache_key(&self) -> &str {
        &self.key
    }

    /// Adds the digests of mounted files to the cache key.
    pub(super) fn add_to_key(&mut self, digests: &[String]) {
        self.key = digest_of([digests, std::slice::from_ref(&self.key)].concat().join(" ").as_bytes());
    }

    pub(super) fn mounts(&self) -> &Mounts {
        &self.mounts
    }
}

/// An intermediate container, removed on drop.
struct StepContainer {
    engine: EngineHandle,
    id: String,
    /// ID of the container's temporary image.
    temp_image: String,
    /// Keeps the cache mounts locked and pinned while the container exists.
    _caches: Vec<CacheGuard>,
    is_removed: bool,
}

const FORCE_REMOVE_WITH_VOLUMES: LifecycleOperation = LifecycleOperation::Remove {
    force: true,
    volumes: true,
};

impl StepContainer {
    async fn remove(mut self) -> Result<(), Failure> {
        self.is_removed = true;
        let removed = self
            .engine
            .containers()
            .apply_lifecycle_operation(&self.id, FORCE_REMOVE_WITH_VOLUMES)
            .await;
        self.engine
            .actions
            .shared
            .images
            .unregister_temporary_image(&self.temp_image);
        removed.map(drop)
    }
}

impl Drop for StepContainer {
    fn drop(&mut self) {
        if self.is_removed {
            return;
        }
        let (engine, id, temp_image) = (self.engine.clone(), self.id.clone(), self.temp_image.clone());
        berth_futures::spawn(async move {
            if let Err(error) = engine
                .containers()
                .apply_lifecycle_operation(&id, FORCE_REMOVE_WITH_VOLUMES)
                .await
            {
                tracing::warn!(container = id, %error, "cannot remove intermediate container");
            }
            engine.actions.shared.images.unregister_temporary_image(&temp_image);
        });
    }
}

impl StageBuild<'_> {
    /// Resolves a `RUN` instruction. The cache key does not cover mounted files yet: see [`RunCommand::add_to_key`].
    pub(super) fn resolve_run_command(&self, instruction: &Instruction) -> Result<RunCommand, Failure> {
        let failed = |reason: String| -> Failure {
            BuildFailure::at_instruction(self.builder.dockerfile_name(), instruction, reason).into()
        };
        check_run_flags(instruction).map_err(failed)?;
        if self.builder.request.deployer.is_some() && instruction.flag("network") == Some("host") {
            return Err(failed(
                "a deployer may not use --network=host. An admin can build this image".to_owned(),
            ));
        }
        let (args, script) = self.run_arguments(instruction);

        // As in Docker, the history shows the declared build arguments, and no undeclared proxy arguments.
        let image_config = self.built.draft.config();
        let (declared, proxies) = self.variables.run_environment(&image_config.env);
        let mut created_by = args.join(" ");
        if !declared.is_empty() {
            created_by = format!("|{} {} {created_by}", declared.len(), declared.join(" "));
        }

        let mounts = Mounts::parse(
            instruction,
            &self.variables_in_scope(),
            self.builder.stages.escape,
            &image_config.working_dir,
        )
        .map_err(failed)?;
        let network = match instruction.flag("network") {
            None | Some("default") => "",
            Some(network) => network,
        };

        let key_parts = [
            &format!("{:?}", instruction.flags),
            &format!("{script:?}"),
            &args.join("\0"),
        ];
        Ok(RunCommand {
            key: digest_of(&serde_json::to_vec(&key_parts)?),
            args,
            environment: [declared, proxies].concat(),
            network: network.to_owned(),
            mounts,
            created_by,
            script,
        })
    }

    /// The arguments of a `RUN` command, and the script that they expect at [`SCRIPT_PATH`], if any.
    fn run_arguments(&self, instruction: &Instruction) -> (Vec<String>, Option<String>) {
        if let Some(args) = instruction.json_arguments() {
            return (args, None);
        }

        if let [document] = instruction.heredocs.as_slice()
            && is_bare_heredoc(&instruction.arguments)
        {
            if document.content.starts_with("#!") {
                return (vec![SCRIPT_PATH.to_owned()], Some(document.content.clone()));
            }
            return (self.wrap_in_shell(&document.content), None);
        }

        let command = append_heredocs(&instruction.arguments, &instruction.heredocs);
        (self.wrap_in_shell(&command), None)
    }

    /// Runs a command and commits its changes as a layer. Returns `None` if it changed no file.
    pub(super) async fn run(
        &self,
        instruction: &Instruction,
        command: RunCommand,
    ) -> Result<Option<BuiltLayer>, Failure> {
        let failed = |error: Failure| -> Failure {
            BuildFailure::at_instruction(self.builder.dockerfile_name(), instruction, error).into()
        };
        let engine = &self.builder.engine;
        let container = self
            .create_step_container(instruction, &command)
            .await
            .map_err(failed)?;
        let id = container.id.clone();
        self.builder.emit(BuildEvent::Running(id.clone())).await?;

        let containers = engine.containers();
        let volumes: Vec<String> = self.built.draft.config().volumes.keys().cloned().collect();
        if !volumes.is_empty() {
            // Create the `VOLUME` directories, which a regular container would have.
            containers
                .files(&id)
                .await?
                .create_directories(volumes)
                .await
                .map_err(failed)?;
        }

        // Subscribe to the exit before the start, so that the exit of a short command is not missed.
        let exit = containers.wait(&id, ContainerWaitCondition::NextExit).await?;
        containers.start(&id).await.map_err(failed)?;
        self.forward_output(&id).await?;

        let code = exit.wait_for_exit_code().await.ok_or(Failure::Stopping)?;
        if code != 0 {
            let failure = BuildFailure::Command {
                file: self.builder.dockerfile_name().to_owned(),
                line: instruction.line,
                command: first_line(&command.args.join(" ")),
                code,
            };
            container.remove().await?;
            return Err(failure.into());
        }

        // While `files` is held, the build container cannot be started or removed.
        let files = containers.files(&id).await?;
        let upper = engine.actions.container_dir(&id).join("upper");
        let ids = engine.actions.id_mapping_of(files.container());
        let targets = command.mounts.targets();
        let committed = engine.actions.with_image_store(move |images| {
            let dropped = berth_images::drop_mount_points(&upper, &targets);
            dropped.map_err(berth_images::ImageError::io("removing mount points"))?;
            images.commit_upper_dir(&upper, ids)
        });
        let layer = committed.await?;
        drop(files);

        container.remove().await?;
        self.builder.emit(BuildEvent::Removed(id)).await?;
        Ok(layer)
    }

    /// Passes the output of a step's container on to the client, until the container exits.
    async fn forward_output(&self, id: &str) -> Result<(), Failure> {
        let options = LogOptions {
            stdout: true,
            stderr: true,
            since: None,
            until: None,
            tail: None,
            timestamps: false,
            details: None,
            follow: true,
            raw: true,
        };

        let containers = self.builder.engine.containers();
        let mut output = containers.logs(&containers.find(id).await?, options);
        while let Some(chunk) = output.recv().await {
            self.builder.emit(BuildEvent::Output(chunk?.to_vec())).await?;
        }
        Ok(())
    }

    /// Creates the container for a command, from a temporary image of the stage so far. Does not start it.
    async fn create_step_container(
        &self,
        instruction: &Instruction,
        command: &RunCommand,
    ) -> Result<StepContainer, Failure> {
        let engine = &self.builder.engine;
        let image_config = self.built.draft.config();
        // Omit exposed ports, so that the container is not registered for service discovery.
        let config = ImageConfig {
            user: image_config.user.clone(),
            env: image_config.env.clone(),
            working_dir: image_config.working_dir.clone(),
            ..ImageConfig::default()
        };

        let (mounts, caches) = self.prepare_run_mounts(instruction, &command.mounts).await?;
        let mut host_config = HostConfig {
            mounts: Some(mounts),
            ..self.builder.request.host_config.clone()
        };
        host_config.log_config.driver = LOG_DRIVER.to_owned();
        // No default may rotate the output away before the client has it.
        host_config.log_config.config = [("max-size".to_owned(), "-1".to_owned())].into();

        host_config.tmpfs.extend(command.mounts.tmpfs());
        if !command.network.is_empty() {
            host_config.network_mode.clone_from(&command.network);
        }
        if self.builder.request.deployer.is_some() && host_config.network_mode != "none" {
            engine.build_network().await?.clone_into(&mut host_config.network_mode);
        }
        if let Some(script) = &command.script {
            let mount = self.create_script_mount(script)?;
            host_config.mounts.get_or_insert_default().push(mount);
        }

        // A missing secret must fail the step before there is a temporary image to clean up.
        let environment = [command.environment.clone(), self.secret_variables(&command.mounts)?].concat();

        let draft = self.built.draft.clone();
        let temp_image = engine
            .actions
            .with_image_store(move |images| Ok(images.register_temporary_image(&draft, config)))
            .await?;
        let mut labels = BTreeMap::from([(BUILD_CONTAINER_LABEL.to_owned(), String::new())]);
        if let Some(deployer) = &self.builder.request.deployer {
            labels.insert(OWNER_LABEL.to_owned(), deployer.project.clone());
        }
        let request = CreateRequest {
            config: ContainerConfig {
                image: temp_image.clone(),
                cmd: Some(Words(command.args.clone())),
                env: environment,
                labels,
                ..ContainerConfig::default()
            },
            host_config,
            ..CreateRequest::default()
        };

        match engine.containers().create(None, request).await {
            Ok(created) => Ok(StepContainer {
                engine: engine.clone(),
                id: created.id,
                temp_image,
                _caches: caches,
                is_removed: false,
            }),
            Err(error) => {
                engine.actions.shared.images.unregister_temporary_image(&temp_image);
                Err(error)
            }
        }
    }

    /// Writes a script to a file and returns its bind mount.
    fn create_script_mount(&self, text: &str) -> Result<berth_wire::docker::Mount, Failure> {
        use std::os::unix::fs::PermissionsExt;
        let path = self.builder.create_temp_dir("script")?.join("run");
        std::fs::write(&path, text)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
        Ok(super::mounts::bind_mount(&path, SCRIPT_PATH, true))
    }
}

/// Rejects the flags of `RUN` that are unknown or have an unsupported value.
fn check_run_flags(instruction: &Instruction) -> Result<(), String> {
    for (name, value) in &instruction.flags {
        match (name.as_str(), value.as_deref()) {
            ("mount", _) | ("network", Some("default" | "none" | "host")) | ("security", Some("sandbox")) => {}
            ("network" | "security", value) => {
                let value = value.unwrap_or_default();
                return Err(format!("--{name}={value} is not supported"));
            }
            _ => return Err(format!("unknown flag: --{name}")),
        }
    }
    Ok(())
}

/// Whether a command is nothing but a here-document.
fn is_bare_heredoc(arguments: &str) -> bool {
    arguments.starts_with("<<")
        && !arguments.trim_end().contains(char::is_whitespace)
        && !arguments.contains([';', '&', '|', '>'])
}

/// Shortens a multi-line command to its first line, for error messages.
fn first_line(command: &str) -> String {
    match command.trim_end().split_once('\n') {
        Some((first, _)) => format!("{first} …"),
        None => command.trim_end().to_owned(),
    }
}

/// A command with its here-documents, as a shell reads them.
fn append_heredocs(arguments: &str, documents: &[HereDocument]) -> String {
    let end = if documents.is_empty() { "" } else { "\n" };
    let documents: String = documents.iter().map(HereDocument::to_string).collect();
    format!("{arguments}{documents}{end}")
}
