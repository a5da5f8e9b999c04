//! Builds images from a Dockerfile.
//!
//! ```text
//!   Dockerfile ──► stages that the target needs ──► steps ──► draft of an image
//!                                                     │
//!                        key of a step = key of the one before + its text + the contents of its files
//!                                                     │
//!                         known key: the kept draft    └── else: run it in a container, and keep the result
//! ```
//!
//! Completed steps are cached even if the build fails, so the next build resumes from there. Cache keys
//! depend on file contents, not mtimes, so a fresh clone of a repository hits the cache.

mod caches;
mod contexts;
mod copy;
mod copy_plan;
mod download;
mod mounts;
mod run;
mod sources;
mod stage;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use berth_exec::RootfsMount;
use berth_images::{
    BuildTempDir, Dockerfile, ExtractOptions, IgnoreRules, Image, ImageStore, Instruction, Keyword, PendingImage,
};
use berth_wire::build_context::{MAX_DOCKERFILE_BYTES, NamedContext};
use berth_wire::text::decode_lossy;
use tokio::sync::mpsc;

use crate::model::build::{BuildFailure, BuildRequest, SharedImage, StageBase, Stages};
use crate::model::error::Failure;
use crate::service::engine_handle::{EngineHandle, Images, PullEvent, PullRequest, send_progress};
use stage::StageBuild;

/// Pull events buffered for a slow client.
const PULL_EVENT_CAPACITY: usize = 64;

/// Size limit of `.dockerignore`.
const MAX_IGNORE_FILE_BYTES: u64 = 1 << 20;

/// Name prefix that clients give to a Dockerfile from outside the build context. The file is removed from the context.
const EXTERNAL_DOCKERFILE_PREFIX: &[u8] = b".dockerfile.";

/// A build progress event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BuildEvent {
    /// A step starts.
    Step {
        /// The step number, starting at 1.
        number: usize,
        /// The total number of steps.
        total: usize,
        /// The instruction as written.
        text: String,
    },
    /// The step was a cache hit.
    Cached,
    /// The step's command is running in this container.
    Running(String),
    /// Output of a `RUN` command.
    Output(Vec<u8>),
    /// The intermediate container was removed.
    Removed(String),
    /// The ID of the intermediate image after the step.
    StepImage(String),
    /// Progress of an image pull.
    Pull(PullEvent),
    /// A notice for the user.
    Note(String),
    /// The build finished with this image ID.
    Built(String),
    /// The image was tagged with this name.
    Tagged(String),
}

/// State shared by all stages of a build.
struct Builder {
    engine: EngineHandle,
    request: BuildRequest,
    stages: Stages,
    events: mpsc::Sender<BuildEvent>,
    /// Directory of the build context.
    context: PathBuf,
    workspace: BuildTempDir,
    /// The total number of steps, as shown in progress messages.
    step_count: usize,
}

/// The image built by a stage, and the cache key of its last step.
#[derive(Clone)]
struct BuiltStage {
    draft: PendingImage,
    key: String,
    /// The stage's `ARG` values, inherited by stages based on it.
    arguments: Vec<String>,
}

impl Images<'_> {
    /// Builds an image from a build context archive, using the build cache.
    ///
    /// # Errors
    /// Fails if the Dockerfile is invalid, a step fails or disk I/O fails. Earlier steps stay cached.
    pub async fn build(
        self,
        mut request: BuildRequest,
        context: impl Read + Send + 'static,
        events: mpsc::Sender<BuildEvent>,
    ) -> Result<(), Failure> {
        let unpacking = self
            .0
            .actions
            .with_image_store(move |images| unpack_context(images, context));
        let (workspace, files) = unpacking.await?;
        let named_contexts = contexts::extract_named_contexts(&files, workspace.path())?;
        request.contexts.extend(named_contexts);

        let dockerfile_name = request.dockerfile.clone();
        let inline_text = request.text.clone();
        let context_dir = files.clone();
        let parsing = self.0.actions.run_blocking(move || match inline_text {
            Some(text) => parse_dockerfile(text.as_bytes(), &dockerfile_name),
            None => read_dockerfile(&context_dir, &dockerfile_name),
        });
        let dockerfile = parsing.await??;

        let stages = Stages::new(&dockerfile, &request)?;
        let unused_args = stages.unused_build_args(&dockerfile, &request);
        let note =
            (!unused_args.is_empty()).then(|| BuildFailure::UnusedArguments(format!("[{}]", unused_args.join(" "))));

        // The request's labels are applied in one extra step.
        let builder = Builder {
            engine: self.0.clone(),
            step_count: stages.step_count() + usize::from(!request.labels.is_empty()),
            stages,
            events,
            context: files,
            workspace,
            request,
        };

        let mut cache_entries = Vec::new();
        let built = builder.build_stages(&mut cache_entries).await;
        self.cache_steps(cache_entries).await;
        let image = builder.save_final_image(&built?).await?;
        if let Some(deployer) = &builder.request.deployer {
            self.note_delivery(&deployer.projects, &image.id);
        }

        if let Some(note) = note {
            send_progress(&builder.events, BuildEvent::Note(note.to_string())).await?;
        }

        send_progress(&builder.events, BuildEvent::Built(image.id.clone())).await?;
        for name in &builder.request.names {
            self.emit("tag", &image.id, name);
            send_progress(&builder.events, BuildEvent::Tagged(name.clone())).await?;
        }
        Ok(())
    }
}

impl Images<'_> {
    /// Caches completed steps, even after a failure, so that a retry resumes from there.
    async fn cache_steps(self, steps: Vec<(String, PendingImage)>) {
        if steps.is_empty() {
            return;
        }
        let save = self
            .0
            .actions
            .with_image_store(move |images| images.cache_steps(&steps));
        if let Err(error) = save.await {
            tracing::warn!(%error, "cannot cache build steps; the next build will repeat them");
        }

        // Trim the cache in the background.
        let actions = self.0.actions.clone();
        berth_futures::spawn(async move {
            if let Err(error) = actions.with_image_store(ImageStore::trim_build_cache).await {
                tracing::warn!(%error, "cannot trim the build cache; the next build will retry");
            }
        });
    }
}

/// Unpacks a build context archive into a new temporary directory. Returns that directory and the context's path in it.
fn unpack_context(
    images: &ImageStore,
    archive: impl Read + Send,
) -> Result<(BuildTempDir, PathBuf), berth_images::ImageError> {
    let workspace = images.create_build_dir()?;
    let files = workspace.path().join("context");

    let failed = || berth_images::ImageError::io("unpacking the build context");
    fs::create_dir(&files).map_err(failed())?;
    let directory = File::open(&files).map_err(failed())?;
    berth_images::extract(archive, directory.into(), ExtractOptions::default())?;
    Ok((workspace, files))
}

/// Reads the Dockerfile and deletes files excluded by `.dockerignore`, since some clients send everything.
fn read_dockerfile(files: &Path, name: &str) -> Result<Dockerfile, Failure> {
    let root = RootfsMount::from_host_path(files)?;
    let path = Path::new("/").join(name.trim_start_matches('/'));
    let limit = u64::try_from(MAX_DOCKERFILE_BYTES).unwrap_or(u64::MAX);
    if root.open_directory(&path)?.is_some() {
        return Err(BuildFailure::DirectoryForDockerfile(name.to_owned()).into());
    }

    let bytes = root.read_if_exists(&path, limit)?;
    let bytes = bytes.ok_or_else(|| BuildFailure::NoDockerfile(name.to_owned()))?;
    let dockerfile = parse_dockerfile(&bytes, name)?;

    if path
        .file_name()
        .is_some_and(|name| name.as_bytes().starts_with(EXTERNAL_DOCKERFILE_PREFIX))
    {
        fs::remove_file(files.join(path.strip_prefix("/").unwrap_or(&path)))?;
    }

    // `<Dockerfile>.dockerignore` takes precedence over the context's `.dockerignore`.
    let specific = format!("{name}.dockerignore");
    for name in [specific.as_str(), ".dockerignore"] {
        let path = Path::new("/").join(name.trim_start_matches('/'));
        if let Some(bytes) = root.read_if_exists(&path, MAX_IGNORE_FILE_BYTES)? {
            let ignored = IgnoreRules::parse(&decode_lossy(&bytes));
            let ignored = ignored.map_err(|error| BuildFailure::Ignore(name.to_owned(), error))?;
            remove_ignored(files, "", &ignored)?;
            break;
        }
    }
    Ok(dockerfile)
}

/// Parses a Dockerfile; `name` is for error messages.
fn parse_dockerfile(bytes: &[u8], name: &str) -> Result<Dockerfile, Failure> {
    let dockerfile = Dockerfile::parse_bytes(bytes);
    let dockerfile = dockerfile.map_err(|error| BuildFailure::Dockerfile(name.to_owned(), error))?;
    match dockerfile.syntax.as_ref().filter(|name| !is_supported_frontend(name)) {
        Some(frontend) => Err(BuildFailure::Frontend(frontend.clone()).into()),
        None => Ok(dockerfile),
    }
}

/// Whether a `# syntax=` frontend is the standard Dockerfile frontend.
fn is_supported_frontend(frontend: &str) -> bool {
    let name = frontend.strip_prefix("docker.io/").unwrap_or(frontend);
    let name = name.split([':', '@']).next().unwrap_or_default();
    ["docker/dockerfile", "docker/dockerfile-upstream"].contains(&name)
}

fn remove_ignored(directory: &Path, prefix: &str, ignored: &IgnoreRules) -> Result<(), Failure> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let is_directory = entry.file_type()?.is_dir();

        // A negated rule may bring back a file inside an excluded directory.
        let may_keep_contents = is_directory && ignored.has_negations();
        if ignored.excludes(&path) && !may_keep_contents {
            berth_images::erase(&entry.path())?;
        } else if is_directory {
            remove_ignored(&entry.path(), &format!("{path}/"), ignored)?;
            if ignored.excludes(&path) && fs::read_dir(entry.path())?.next().is_none() {
                fs::remove_dir(entry.path())?;
            }
        }
    }
    Ok(())
}

impl Builder {
    /// Builds every required stage and returns the last. `cache_entries` receives the cache key and image of each
    /// completed step, also if a later one fails.
    async fn build_stages(&self, cache_entries: &mut Vec<(String, PendingImage)>) -> Result<BuiltStage, Failure> {
        let mut done = BTreeMap::new();
        let mut step_number = 0;
        let mut last_stage = None;

        // The `ARG`s before the first `FROM` are evaluated already, and are only reported as steps here.
        for argument in &self.stages.arguments {
            self.begin_step(&mut step_number, argument).await?;
        }

        for index in &self.stages.needed {
            let stage = &self.stages.all[*index];
            self.begin_step(&mut step_number, &stage.from).await?;
            let base = self.resolve_base(&stage.base, &done, &stage.from).await?;
            self.emit(BuildEvent::StepImage(base.draft.id())).await?;

            let mut build = StageBuild::new(self, *index, base, &done, cache_entries);
            for trigger in build.take_onbuild_triggers()? {
                build.execute(&trigger).await?;
            }
            for instruction in &stage.instructions {
                self.begin_step(&mut step_number, instruction).await?;
                build.execute(instruction).await?;
            }

            if self.stages.needed.last() == Some(index)
                && let Some(labels) = self.label_instruction(&stage.from)
            {
                self.begin_step(&mut step_number, &labels).await?;
                build.execute(&labels).await?;
            }

            let built = build.finish();
            done.insert(*index, built.clone());
            last_stage = Some(built);
        }

        // `needed` ends with the target, so there is always a last stage. The error only avoids a panic.
        last_stage.ok_or(Failure::Stopping)
    }

    /// The request's labels as a final `LABEL` instruction.
    fn label_instruction(&self, from: &Instruction) -> Option<Instruction> {
        let quoted = |text: &str| {
            let chars = text.chars().flat_map(|ch| {
                let escaped = ['"', '$', self.stages.escape].contains(&ch);
                escaped.then_some(self.stages.escape).into_iter().chain([ch])
            });
            format!("\"{}\"", chars.collect::<String>())
        };
        let labels = self.request.labels.iter();
        let labels: Vec<String> = labels
            .map(|(name, value)| format!("{}={}", quoted(name), quoted(value)))
            .collect();
        (!labels.is_empty()).then(|| Instruction {
            keyword: Keyword::Label,
            flags: Vec::new(),
            arguments: labels.join(" "),
            heredocs: Vec::new(),
            line: from.line,
        })
    }

    async fn begin_step(&self, number: &mut usize, instruction: &Instruction) -> Result<(), Failure> {
        *number += 1;
        let step = BuildEvent::Step {
            number: *number,
            total: self.step_count,
            text: instruction.to_string(),
        };
        self.emit(step).await
    }

    async fn emit(&self, event: BuildEvent) -> Result<(), Failure> {
        send_progress(&self.events, event).await
    }

    async fn resolve_base(
        &self,
        base: &StageBase,
        done: &BTreeMap<usize, BuiltStage>,
        from: &Instruction,
    ) -> Result<BuiltStage, Failure> {
        match base {
            StageBase::Stage(index) => done.get(index).cloned().ok_or(Failure::Stopping),
            StageBase::Scratch => {
                let draft = self
                    .engine
                    .actions
                    .with_image_store(|images| images.start_image(None))
                    .await?;
                Ok(BuiltStage {
                    draft,
                    key: "scratch".to_owned(),
                    arguments: Vec::new(),
                })
            }
            StageBase::Image(name) => self.resolve_image(name, from).await,
        }
    }

    /// Resolves a base or source image, pulling it if it is missing.
    async fn resolve_image(&self, name: &str, instruction: &Instruction) -> Result<BuiltStage, Failure> {
        let name = match self.request.find_named_context(name) {
            Some(NamedContext::Image(image)) => image,
            Some(NamedContext::Folder(folder)) => return self.context_as_image(folder).await,
            None => name,
        };

        let name = &self.own_name(name)?;
        let id = match self.fetch_shared(name).await? {
            Some(SharedImage::Here { id }) => {
                let id = self.find_or_pull(&id, name, instruction).await?;
                self.warn_if_foreign(name, &id, "").await?;
                id
            }
            Some(SharedImage::Foreign { id }) => self.pull_or_fetch(name, &id).await?,
            None => self.find_or_pull(name, name, instruction).await?,
        };

        let image_id = id.clone();
        let draft = self
            .engine
            .actions
            .with_image_store(move |images| images.start_image(Some(&image_id)));
        Ok(BuiltStage {
            draft: draft.await?,
            key: id,
            arguments: Vec::new(),
        })
    }

    /// The name under which the build finds an image. A deployer's has only those of its project, and none by ID.
    fn own_name(&self, name: &str) -> Result<String, Failure> {
        let Some(deployer) = &self.request.deployer else {
            return Ok(name.to_owned());
        };
        let own = berth_images::Reference::parse(name).and_then(|name| name.in_project(&deployer.project));
        Ok(own.map_err(berth_images::ImageError::from)?.familiar_string())
    }

    async fn fetch_shared(&self, name: &str) -> Result<Option<SharedImage>, Failure> {
        match &self.request.image_source {
            Some(source) if !self.request.pull => Ok(source.fetch_image(name).await.map_err(BuildFailure::Fetch)?),
            Some(_) | None => Ok(None),
        }
    }

    /// The ID of this engine's image `reference`, or else that of `name` after a pull.
    async fn find_or_pull(&self, reference: &str, name: &str, instruction: &Instruction) -> Result<String, Failure> {
        let images = self.engine.images();
        match images.find(reference).await {
            // An image given by ID cannot be pulled.
            Ok(image) if !self.request.pull || image.id == name => Ok(image.id),
            _ => {
                let pulled = self.pull(name).await;
                pulled.map_err(|error| BuildFailure::at_instruction(&self.request.dockerfile, instruction, error))?;
                Ok(images.find(name).await?.id)
            }
        }
    }

    /// The ID of `name` after a pull. If that fails, another architecture's image still serves for its files.
    async fn pull_or_fetch(&self, name: &str, foreign_id: &str) -> Result<String, Failure> {
        let (id, detail) = match self.pull(name).await {
            Ok(()) => {
                let pulled = self.engine.images().find(name).await?;
                (pulled.id, ", nor does its registry".to_owned())
            }
            Err(error) => {
                self.fetch_shared(foreign_id).await?;
                (foreign_id.to_owned(), format!(", and its pull has failed: {error}"))
            }
        };
        self.warn_if_foreign(name, &id, &detail).await?;
        Ok(id)
    }

    /// `detail` continues the warning's sentence.
    async fn warn_if_foreign(&self, name: &str, id: &str, detail: &str) -> Result<(), Failure> {
        let own = berth_images::host_architecture();
        let architecture = self.engine.images().find(id).await?.architecture;
        if architecture.is_empty() || architecture == own {
            return Ok(());
        }
        let warning = format!(
            "[Warning] Using {name} for {architecture}, whose programs may not run here: no host has it for {own}{detail}"
        );
        self.emit(BuildEvent::Note(warning)).await
    }

    async fn pull(&self, name: &str) -> Result<(), Failure> {
        let reference = berth_images::Reference::parse(name).map_err(berth_images::ImageError::from)?;
        let reference = reference.source();
        let credentials = self.request.credentials.iter();
        let credentials = credentials
            .filter(|(host, _)| berth_registry::login_key(host) == berth_registry::login_key(reference.registry()))
            .map(|(_, credentials)| credentials.clone())
            .next();

        let request = PullRequest {
            reference: name.to_owned(),
            credentials,
            ..PullRequest::default()
        };

        let (sender, mut progress) = mpsc::channel(PULL_EVENT_CAPACITY);
        let images = self.engine.images();
        let pulling = images.pull(request, sender);
        let forwarding = async {
            while let Some(event) = progress.recv().await {
                self.emit(BuildEvent::Pull(event)).await?;
            }
            Ok(())
        };
        let (pulled, progress) = tokio::join!(pulling, forwarding);
        pulled.and(progress)
    }

    async fn save_final_image(&self, built: &BuiltStage) -> Result<Image, Failure> {
        let draft = built.draft.clone();
        let names = self.request.names.clone();
        let finished = self
            .engine
            .actions
            .with_image_store(move |images| images.finish_image(&draft, &names));
        finished.await
    }

    /// Creates a temporary directory that lasts until the end of the build.
    fn create_temp_dir(&self, kind: &str) -> Result<PathBuf, Failure> {
        let path = self
            .workspace
            .path()
            .join(format!("{kind}-{}", crate::host::random::new_id()));
        fs::create_dir(&path)?;
        Ok(path)
    }

    fn dockerfile_name(&self) -> &str {
        &self.request.dockerfile
    }
}
