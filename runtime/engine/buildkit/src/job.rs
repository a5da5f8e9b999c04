//! A single build job: its request, execution and result.

mod events;
mod failure;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use berth_engine::{BuildRequest, BuildRequirements, Credentials, Reference, RemoveImageOptions, login_key};
use berth_wire::build_context::NAMED_CONTEXTS_DIR;
use berth_wire::text::decode_lossy;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::BuildServerState;
use crate::caller::SessionCaller;
use crate::context::{self, ContextDirectory, FileSelection, IncomingArchive};
use crate::frontend::{self, BuildSpec};
use crate::output::{self, ExportFormat};
use crate::progress::Progress;
use crate::proto::control::{Exporter, SolveRequest};
use crate::proto::session::{CredentialsRequest, CredentialsResponse, GetSecretRequest, GetSecretResponse};
use berth_grpc::{Code, Status};
use events::forward_events;
use failure::DockerfileSource;

/// Name of the client directory that holds the build context.
const CONTEXT_DIR_NAME: &str = "context";

/// File that lists the paths excluded from the build context.
const DOCKERIGNORE: &str = ".dockerignore";

const CREDENTIALS_URL: &str = "http://client/moby.filesync.v1.Auth/Credentials";
const GET_SECRET_URL: &str = "http://client/moby.buildkit.secrets.v1.Secrets/GetSecret";

/// Build events buffered for a slow client. The build blocks when the buffer is full.
const EVENT_QUEUE_CAPACITY: usize = 64;

/// Maximum number of paths to request individually from the client. A build that needs more requests the
/// whole build context.
const MAX_REQUESTED_PATHS: usize = 256;

/// How long an RPC waits for the `Solve` call that starts its build. Clients send both concurrently.
const BUILD_START_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum total size of a build's secrets, the same as for `berth build`.
const MAX_SECRETS_BYTES: usize = 64 << 10;

/// Removes an image but keeps its parent images, which the build does not own.
const KEEP_PARENT_IMAGES: RemoveImageOptions = RemoveImageOptions {
    force: false,
    keep_parents: true,
};

/// Result of a client-driven (gateway) build: the image ID, if an image was built.
type GatewayResult = Result<Option<String>, Status>;

/// State of a build, shared by all its RPCs.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) progress: Progress,
    plan: watch::Sender<Option<SolveOptions>>,
    returned: watch::Sender<Option<GatewayResult>>,
    /// The original build error, kept because the client returns a reworded one.
    failure: OnceLock<Status>,
}

/// Session and export settings from the `Solve` request that starts a build.
#[derive(Debug, Clone, Default)]
pub(crate) struct SolveOptions {
    pub(crate) session: String,
    /// Tags of the image.
    pub(crate) names: Vec<String>,
    /// Set if the client wants files exported instead of an image.
    files: Option<ExportFormat>,
}

impl SolveOptions {
    /// Reads the request's exporters. Files can only be exported by a sole exporter.
    pub(crate) fn new(request: &SolveRequest) -> Result<Self, Status> {
        // The request has a list of exporters, or else the older fields for a single one.
        let legacy = Exporter {
            kind: request.exporter.clone(),
            attributes: request.exporter_attributes.clone(),
        };
        let exporters = match request.exporters.as_slice() {
            [] if legacy.kind.is_empty() => &[],
            [] => std::slice::from_ref(&legacy),
            exporters => exporters,
        };

        let mut names = Vec::new();
        let mut files = None;
        for exporter in exporters {
            match exporter.kind.as_str() {
                "moby" | "image" | "docker" => {
                    let given = exporter.attributes.get("name").map(String::as_str).unwrap_or_default();
                    let given = given.split(',').filter(|name| !name.is_empty());
                    names.extend(given.map(ToOwned::to_owned));
                }
                "tar" if exporters.len() == 1 => files = Some(ExportFormat::Archive),
                "local" if exporters.len() == 1 => files = Some(ExportFormat::Directory),
                kind => {
                    let reason = format!("--output type={kind} is not supported by this engine");
                    return Err(Status::new(Code::Unimplemented, reason));
                }
            }
        }

        Ok(Self {
            session: request.session.clone(),
            names,
            files,
        })
    }

    /// If the build exports files instead of an image, lists the images that already exist, so that cleanup
    /// removes the build's image only if it is new.
    pub(crate) async fn list_preexisting_images(&self, shared: &BuildServerState) -> Result<BTreeSet<String>, Status> {
        if self.files.is_none() {
            return Ok(BTreeSet::new());
        }
        let images = shared.engine.images().list().await;
        let images = images.map_err(|failure| Status::new(Code::Unknown, failure.to_string()))?;
        Ok(images.into_iter().map(|image| image.id).collect())
    }
}

impl Job {
    pub(crate) fn new(reference: &str) -> Self {
        Self {
            progress: Progress::new(reference),
            plan: watch::Sender::new(None),
            returned: watch::Sender::new(None),
            failure: OnceLock::new(),
        }
    }

    /// Lets the client drive the build through the gateway API and waits for its `Return` call.
    pub(crate) async fn wait_for_gateway_result(&self, plan: SolveOptions) -> GatewayResult {
        self.plan.send_replace(Some(plan));
        let mut returned = self.returned.subscribe();
        let returned = returned.wait_for(Option::is_some).await;
        returned
            .ok()
            .and_then(|returned| returned.clone())
            .unwrap_or_else(|| Err(Status::new(Code::Cancelled, "the build was cancelled")))
    }

    pub(crate) fn fail(&self, status: &Status) {
        // Keep only the build's first error.
        let _ = self.failure.set(status.clone());
    }

    pub(crate) fn set_result(&self, returned: GatewayResult) {
        let returned = returned.map_err(|status| self.failure.get().cloned().unwrap_or(status));
        self.returned.send_replace(Some(returned));
    }

    /// Waits for the build to start and returns its options.
    pub(crate) async fn wait_for_solve_options(&self) -> Result<SolveOptions, Status> {
        let mut plan = self.plan.subscribe();
        let begun = timeout(BUILD_START_TIMEOUT, plan.wait_for(Option::is_some)).await;
        let plan = begun.ok().and_then(Result::ok).and_then(|plan| plan.clone());
        plan.ok_or_else(|| Status::new(Code::NotFound, "no such build"))
    }

    /// Builds an image from a Dockerfile and returns its ID.
    pub(crate) async fn build(
        &self,
        shared: &BuildServerState,
        session: &str,
        spec: BuildSpec,
    ) -> Result<String, Status> {
        let caller = shared.sessions.find(session).await?;
        let mut directories = context_directories(shared, &caller, &spec).await?;
        let dockerfile_caller = match spec.sessions.get("dockerfile") {
            Some(session) => shared.sessions.find(session).await?,
            None => caller.clone(),
        };
        let BuildSpec {
            mut request, upload, ..
        } = spec;

        // An uploaded archive contains the Dockerfile. Otherwise it is fetched first, to learn which files, logins and
        // secrets to ask the client for.
        if let [context, ..] = directories.as_mut_slice()
            && upload.is_none()
        {
            context.selection.exclude = self
                .load_dockerfile(&dockerfile_caller, &context.caller, &mut request)
                .await?;
            let needs = request.requirements();
            let source = DockerfileSource::from_request(&request);
            let needs = needs.map_err(|error| source.to_grpc_status(&error.into()))?;
            context.selection.paths = required_files(shared, &request, &needs).await;
            let images = images_to_pull(shared, &request, needs.images).await;
            request.credentials = self.fetch_registry_credentials(&caller, images).await;
            request.secrets = fetch_secrets(&caller, needs.secrets).await?;
        }

        let source = DockerfileSource::from_request(&request);
        let (feed, incoming) = IncomingArchive::new(shared.acquire_transfer_permit().await?);
        let (sender, events) = mpsc::channel(EVENT_QUEUE_CAPACITY);
        let sending = async {
            let mut step = self.progress.start_step("[internal] load build context").await;
            let sent = match &upload {
                Some(path) => context::stream_uploaded_archive(&caller, path, feed, &mut step).await,
                None => context::send_files(&directories, feed, &mut step).await,
            };
            step.finish(sent.as_ref().err().map(Status::message)).await;
            sent
        };
        let building = shared.engine.images().build(request, incoming, sender);
        let (built, sent, final_progress) = tokio::join!(building, sending, forward_events(&self.progress, events));

        // A failed transfer also fails the build, so its error comes first.
        sent?;
        let failure = built.err().map(|error| source.to_grpc_status(&error));
        if let Some(step) = final_progress.open {
            step.finish(failure.as_ref().map(Status::message)).await;
        }
        match (failure, final_progress.image) {
            (None, Some(image)) => Ok(image),
            (Some(failure), _) => Err(failure),
            (None, None) => Err(Status::new(Code::Unknown, "the build produced no image")),
        }
    }

    /// Exports the image's files if the client asked for that, then removes the image unless it existed
    /// before the build.
    pub(crate) async fn export_files(
        &self,
        shared: &BuildServerState,
        plan: &SolveOptions,
        id: &str,
        preexisting_images: &BTreeSet<String>,
    ) -> Result<(), Status> {
        let Some(files) = plan.files else {
            return Ok(());
        };

        let caller = shared.sessions.find(&plan.session).await?;
        let permit = shared.acquire_transfer_permit().await?;
        let mut step = self.progress.start_step("exporting to client").await;
        let sent = output::export_image_files(&shared.engine, id, files, &caller, permit, &mut step).await;
        step.finish(sent.as_ref().err().map(Status::message)).await;

        if !preexisting_images.contains(id) {
            let removed = shared.engine.images().remove(id, KEEP_PARENT_IMAGES).await;
            if let Err(error) = removed {
                tracing::debug!(%error, id, "cannot remove the temporary image of a file export");
            }
        }
        sent
    }

    /// Asks the client for credentials for the registries of `images`. If that fails, e.g. because its
    /// credential helper is missing, the build continues anonymously: most images are public.
    async fn fetch_registry_credentials(
        &self,
        caller: &SessionCaller,
        images: BTreeSet<String>,
    ) -> BTreeMap<String, Credentials> {
        let images = images.iter().filter_map(|image| Reference::parse(image).ok());
        let hosts: BTreeSet<String> = images.map(|image| login_key(image.registry()).to_owned()).collect();

        let mut logins = BTreeMap::new();
        for host in hosts {
            let request = CredentialsRequest { host: host.clone() };
            match caller.unary::<CredentialsResponse>(CREDENTIALS_URL, &request).await {
                Ok(response) if !response.secret.is_empty() => {
                    let credentials = Credentials {
                        username: response.username,
                        password: response.secret,
                        ..Credentials::default()
                    };
                    logins.insert(host, credentials);
                }
                // The client has no login for this registry, or provides no logins at all.
                Ok(_) => {}
                Err(status) if status.has_code(Code::Unimplemented) => {}
                Err(status) => {
                    let step = self.progress.start_step(format!("[auth] login to {host}")).await;
                    let reason = status.message();
                    step.log(format!("continuing without a login: {reason}\n").into_bytes())
                        .await;
                    step.finish(None).await;
                }
            }
        }
        logins
    }

    /// Fetches the Dockerfile into `request`, and returns the `.dockerignore` patterns. The two directories may come
    /// from different sessions.
    async fn load_dockerfile(
        &self,
        dockerfile_caller: &SessionCaller,
        context_caller: &SessionCaller,
        request: &mut BuildRequest,
    ) -> Result<Vec<String>, Status> {
        let name = request.dockerfile.clone();
        let step = self
            .progress
            .start_step(format!("[internal] load build definition from {name}"))
            .await;

        let ignore_file = format!("{name}.dockerignore");
        let loaded = async {
            let definition = FileSelection {
                directory: "dockerfile".to_owned(),
                paths: Some(vec![name.clone(), ignore_file.clone()]),
                ..FileSelection::default()
            };
            let mut texts = context::read_small_files(dockerfile_caller, &definition).await?;
            let text = texts.remove(&name).ok_or_else(|| {
                let reason = format!("failed to read dockerfile: open {name}: no such file or directory");
                Status::new(Code::Unknown, reason)
            })?;

            // `<Dockerfile>.dockerignore` takes precedence over the context's `.dockerignore`.
            let ignored = match texts.remove(&ignore_file) {
                Some(text) => frontend::parse_dockerignore(&ignore_file, &text)?,
                None => fetch_ignore_patterns(context_caller, CONTEXT_DIR_NAME).await?,
            };
            Ok((text, ignored))
        };
        let loaded: Result<_, Status> = loaded.await;
        step.finish(loaded.as_ref().err().map(Status::message)).await;

        let (text, ignored) = loaded?;
        request.text = Some(decode_lossy(&text));
        Ok(ignored)
    }
}

/// Fetches the `.dockerignore` patterns of a client directory.
async fn fetch_ignore_patterns(caller: &SessionCaller, directory: &str) -> Result<Vec<String>, Status> {
    let ignored = FileSelection {
        directory: directory.to_owned(),
        paths: Some(vec![DOCKERIGNORE.to_owned()]),
        ..FileSelection::default()
    };
    let text = context::read_small_files(caller, &ignored).await?.remove(DOCKERIGNORE);
    frontend::parse_dockerignore(DOCKERIGNORE, &text.unwrap_or_default())
}

/// The build's directories: the main context first, then the named contexts.
async fn context_directories(
    shared: &BuildServerState,
    caller: &SessionCaller,
    spec: &BuildSpec,
) -> Result<Vec<ContextDirectory>, Status> {
    let main = [(String::new(), CONTEXT_DIR_NAME.to_owned())];
    let named = spec.context_dirs.iter();
    let named = named.map(|(number, directory)| (format!("{NAMED_CONTEXTS_DIR}/{number}"), directory.clone()));

    let mut directories = Vec::new();
    for (prefix, directory) in main.into_iter().chain(named) {
        let caller = match spec.sessions.get(&directory) {
            Some(session) => shared.sessions.find(session).await?,
            None => caller.clone(),
        };

        let mut selection = FileSelection {
            directory,
            ..FileSelection::default()
        };
        // The main context's patterns depend on the Dockerfile's name, and are loaded with it.
        if !prefix.is_empty() {
            selection.exclude = fetch_ignore_patterns(&caller, &selection.directory).await?;
        }
        directories.push(ContextDirectory {
            caller,
            selection,
            prefix,
        });
    }
    Ok(directories)
}

/// The context files that the build needs, or `None` if unknown, e.g. because a base image may have `ONBUILD` triggers.
async fn required_files(
    shared: &BuildServerState,
    request: &BuildRequest,
    needs: &BuildRequirements,
) -> Option<Vec<String>> {
    let files = needs
        .files
        .as_ref()
        .filter(|files| files.len() <= MAX_REQUESTED_PATHS)?;
    for name in &needs.images {
        let image = shared.engine.images().find(name).await.ok();
        let image = image.filter(|_| !request.pull)?;
        if image.config.on_build.is_some_and(|triggers| !triggers.is_empty()) {
            return None;
        }
    }
    Some(files.iter().cloned().collect())
}

/// The images that must be pulled from a registry.
async fn images_to_pull(
    shared: &BuildServerState,
    request: &BuildRequest,
    images: BTreeSet<String>,
) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for image in images {
        match shared.engine.images().find(&image).await {
            Ok(local) if !request.pull || local.id == image => {}
            _ => {
                missing.insert(image);
            }
        }
    }
    missing
}

/// Fetches from the client the secrets that `RUN` instructions mount.
async fn fetch_secrets(
    caller: &SessionCaller,
    ids: impl IntoIterator<Item = String>,
) -> Result<BTreeMap<String, Vec<u8>>, Status> {
    let mut secrets = BTreeMap::new();
    let mut length = 0;
    for id in ids {
        let request = GetSecretRequest { id: id.clone() };
        match caller.unary::<GetSecretResponse>(GET_SECRET_URL, &request).await {
            Ok(response) => {
                length += response.data.len();
                if length > MAX_SECRETS_BYTES {
                    let reason = format!("build secrets exceed the total limit of {MAX_SECRETS_BYTES} bytes");
                    return Err(Status::new(Code::ResourceExhausted, reason));
                }
                secrets.insert(id, response.data);
            }
            // Skip a secret that the client does not have. The build fails later only if the Dockerfile marks
            // it as required.
            Err(status) if status.has_code(Code::NotFound) || status.has_code(Code::Unimplemented) => {}
            Err(status) => return Err(status),
        }
    }
    Ok(secrets)
}
