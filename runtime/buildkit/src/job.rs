//! One build of a client: what it wants, the work, and what comes of it.

mod failure;
mod showing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use berth_engine::{
    BuildNeeds, BuildRequest, CONTEXTS, Credentials, Reference, Removal, decode_text, login_key,
};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::Shared;
use crate::caller::Caller;
use crate::context::{self, Directory, Incoming, Wanted};
use crate::frontend::{self, Wish};
use crate::output::{self, Files};
use crate::progress::Progress;
use crate::proto::control::{Exporter, SolveRequest};
use crate::proto::session::{CredentialsRequest, CredentialsResponse, GetSecretRequest, GetSecretResponse};
use berth_grpc::{Code, Status};
use failure::Source;
use showing::show;

/// The directory with the files of a build.
const CONTEXT: &str = "context";

/// What is left out of one.
const IGNORE: &str = ".dockerignore";

const CREDENTIALS: &str = "http://client/moby.filesync.v1.Auth/Credentials";
const SECRET: &str = "http://client/moby.buildkit.secrets.v1.Secrets/GetSecret";

/// Events of the builder that wait for a slow client; then the build waits.
const EVENTS: usize = 64;

/// Files that are asked for by their names; with more of them the client is asked for all.
const MOST_FILES: usize = 256;

/// How long a call may come before the one that begins its build: clients send both at the same time.
const ARRIVAL: Duration = Duration::from_secs(10);

/// All secrets of a build together, in bytes, as for `berth build`.
const MOST_SECRETS: usize = 64 << 10;

/// What an image was made of is somebody else's.
const KEEPING_PARENTS: Removal = Removal {
    force: false,
    keep_parents: true,
};

/// What has come of the steering by the client: the id of an image, if it made one.
type Returned = Result<Option<String>, Status>;

/// A build from its first call to its last.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) progress: Progress,
    plan: watch::Sender<Option<Plan>>,
    returned: watch::Sender<Option<Returned>>,
    /// Why there is no image. The client returns it in words of its own.
    failure: OnceLock<Status>,
}

/// What is known when a build begins.
#[derive(Debug, Clone, Default)]
pub(crate) struct Plan {
    pub(crate) session: String,
    /// Name of the image.
    pub(crate) names: Vec<String>,
    /// What the client wants instead of an image.
    files: Option<Files>,
}

impl Plan {
    pub(crate) fn new(request: &SolveRequest) -> Result<Self, Status> {
        let older = Exporter {
            kind: request.exporter.clone(),
            attributes: request.exporter_attributes.clone(),
        };
        let exporters = match request.exporters.as_slice() {
            [] if older.kind.is_empty() => &[],
            [] => std::slice::from_ref(&older),
            exporters => exporters,
        };
        let (mut names, mut files) = (Vec::new(), None);
        for exporter in exporters {
            match exporter.kind.as_str() {
                "moby" | "image" | "docker" => {
                    let given = exporter
                        .attributes
                        .get("name")
                        .map(String::as_str)
                        .unwrap_or_default();
                    let given = given.split(',').filter(|name| !name.is_empty());
                    names.extend(given.map(ToOwned::to_owned));
                }
                "tar" if exporters.len() == 1 => files = Some(Files::Archive),
                "local" if exporters.len() == 1 => files = Some(Files::Folder),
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

    /// What of the image's store has to be known before a build whose image does not stay.
    pub(crate) async fn images_before(&self, shared: &Shared) -> Result<BTreeSet<String>, Status> {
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

    /// Lets the client steer, and waits for what it returns.
    pub(crate) async fn steered(&self, plan: Plan) -> Returned {
        self.plan.send_replace(Some(plan));
        let mut returned = self.returned.subscribe();
        let returned = returned.wait_for(Option::is_some).await;
        returned
            .ok()
            .and_then(|returned| returned.clone())
            .unwrap_or_else(|| Err(Status::new(Code::Cancelled, "the build was given up")))
    }

    pub(crate) fn fail(&self, status: &Status) {
        // The first one counts.
        let _ = self.failure.set(status.clone());
    }

    pub(crate) fn give_back(&self, returned: Returned) {
        let returned = returned.map_err(|status| self.failure.get().cloned().unwrap_or(status));
        self.returned.send_replace(Some(returned));
    }

    /// What was wanted when the build began.
    pub(crate) async fn plan(&self) -> Result<Plan, Status> {
        let mut plan = self.plan.subscribe();
        let begun = timeout(ARRIVAL, plan.wait_for(Option::is_some)).await;
        let plan = begun.ok().and_then(Result::ok).and_then(|plan| plan.clone());
        plan.ok_or_else(|| Status::new(Code::NotFound, "no such build"))
    }

    /// Makes an image of a Dockerfile, and returns its id.
    pub(crate) async fn build(&self, shared: &Shared, session: &str, wish: Wish) -> Result<String, Status> {
        let caller = shared.sessions.find(session).await?;
        let mut directories = directories(shared, &caller, &wish).await?;
        let definition = match wish.sessions.get("dockerfile") {
            Some(session) => shared.sessions.find(session).await?,
            None => caller.clone(),
        };
        let Wish {
            mut request, upload, ..
        } = wish;
        if let [context, ..] = directories.as_mut_slice()
            && upload.is_none()
        {
            context.wanted.exclude = self
                .load_definition(&definition, &context.caller, &mut request)
                .await?;
            let needs = request.needs();
            let source = Source::of(&request);
            let needs = needs.map_err(|error| source.status(&error.into()))?;
            context.wanted.paths = named_files(shared, &request, &needs).await;
            let images = missing(shared, &request, needs.images).await;
            request.credentials = self.credentials(&caller, images).await;
            request.secrets = secrets(&caller, needs.secrets).await?;
        }
        let source = Source::of(&request);
        let (feed, incoming) = Incoming::new(shared.place().await?);
        let (sender, events) = mpsc::channel(EVENTS);
        let feeding = async {
            let mut step = self.progress.begin("[internal] load build context").await;
            let fed = match &upload {
                Some(path) => context::send_upload(&caller, path, feed, &mut step).await,
                None => context::send_files(&directories, feed, &mut step).await,
            };
            step.end(fed.as_ref().err().map(Status::message)).await;
            fed
        };
        let building = shared.engine.images().build(request, incoming, sender);
        let (built, fed, shown) = tokio::join!(building, feeding, show(&self.progress, events));
        fed?;
        let failure = built.err().map(|error| source.status(&error));
        if let Some(step) = shown.open {
            step.end(failure.as_ref().map(Status::message)).await;
        }
        match (failure, shown.image) {
            (None, Some(image)) => Ok(image),
            (Some(failure), _) => Err(failure),
            (None, None) => Err(Status::new(Code::Unknown, "the build made no image")),
        }
    }

    /// Sends the files of the image if the client wants them instead. An image that was not there before goes again.
    pub(crate) async fn put_out(
        &self,
        shared: &Shared,
        plan: &Plan,
        (id, before): (&str, &BTreeSet<String>),
    ) -> Result<(), Status> {
        let Some(files) = plan.files else {
            return Ok(());
        };
        let caller = shared.sessions.find(&plan.session).await?;
        let place = shared.place().await?;
        let mut step = self.progress.begin("exporting to client").await;
        let sent = output::send(&shared.engine, id, files, (&caller, place), &mut step).await;
        step.end(sent.as_ref().err().map(Status::message)).await;
        if !before.contains(id) {
            let removed = shared.engine.images().remove(id, KEEPING_PARENTS).await;
            if let Err(error) = removed {
                tracing::debug!(%error, id, "the image of a build for files stays");
            }
        }
        sent
    }

    /// Who asks the registries of some images, as far as the client says it. One that cannot, since the program with its passwords
    /// is gone, has not logged in: most images are there for all.
    async fn credentials(&self, caller: &Caller, images: BTreeSet<String>) -> BTreeMap<String, Credentials> {
        let images = images.iter().filter_map(|image| Reference::parse(image).ok());
        let hosts: BTreeSet<String> = images
            .map(|image| login_key(image.registry()).to_owned())
            .collect();
        let mut found = BTreeMap::new();
        for host in hosts {
            let question = CredentialsRequest { host: host.clone() };
            match caller.ask::<CredentialsResponse>(CREDENTIALS, &question).await {
                Ok(answer) if !answer.secret.is_empty() => {
                    let credentials = Credentials {
                        username: answer.username,
                        password: answer.secret,
                        ..Credentials::default()
                    };
                    found.insert(host, credentials);
                }
                Ok(_) => {}
                Err(status) if status.is(Code::Unimplemented) => {}
                Err(status) => {
                    let step = self.progress.begin(format!("[auth] login to {host}")).await;
                    let reason = status.message();
                    step.say(format!("going on without a login: {reason}\n").into_bytes())
                        .await;
                    step.end(None).await;
                }
            }
        }
        found
    }

    /// Gets the Dockerfile, and the patterns of what is left out of the files.
    async fn load_definition(
        &self,
        caller: &Caller,
        files: &Caller,
        request: &mut BuildRequest,
    ) -> Result<Vec<String>, Status> {
        let name = request.dockerfile.clone();
        let step = self
            .progress
            .begin(format!("[internal] load build definition from {name}"))
            .await;
        let own = format!("{name}.dockerignore");
        let loaded = async {
            let definition = Wanted {
                directory: "dockerfile".to_owned(),
                paths: Some(vec![name.clone(), own.clone()]),
                ..Wanted::default()
            };
            let mut texts = context::texts(caller, &definition).await?;
            let text = texts.remove(&name).ok_or_else(|| {
                let reason = format!("failed to read dockerfile: open {name}: no such file or directory");
                Status::new(Code::Unknown, reason)
            })?;
            // One beside the Dockerfile goes before that of the whole.
            let ignored = match texts.remove(&own) {
                Some(text) => frontend::ignored(&own, &text)?,
                None => left_out(files, CONTEXT).await?,
            };
            Ok((text, ignored))
        };
        let loaded: Result<_, Status> = loaded.await;
        step.end(loaded.as_ref().err().map(Status::message)).await;
        let (text, ignored) = loaded?;
        request.text = Some(decode_text(&text));
        Ok(ignored)
    }
}

/// The patterns of what a directory of the client says is to be left out of it.
async fn left_out(caller: &Caller, directory: &str) -> Result<Vec<String>, Status> {
    let ignored = Wanted {
        directory: directory.to_owned(),
        paths: Some(vec![IGNORE.to_owned()]),
        ..Wanted::default()
    };
    let text = context::texts(caller, &ignored).await?.remove(IGNORE);
    frontend::ignored(IGNORE, &text.unwrap_or_default())
}

/// The directories of a build: its own first, then those of further contexts.
async fn directories(shared: &Shared, caller: &Caller, wish: &Wish) -> Result<Vec<Directory>, Status> {
    let own = [(String::new(), CONTEXT.to_owned())];
    let further = wish.folders.iter();
    let further = further.map(|(number, directory)| (format!("{CONTEXTS}/{number}"), directory.clone()));
    let mut found = Vec::new();
    for (below, directory) in own.into_iter().chain(further) {
        let caller = match wish.sessions.get(&directory) {
            Some(session) => shared.sessions.find(session).await?,
            None => caller.clone(),
        };
        let mut wanted = Wanted {
            directory,
            ..Wanted::default()
        };
        if !below.is_empty() {
            wanted.exclude = left_out(&caller, &wanted.directory).await?;
        }
        found.push(Directory {
            caller,
            wanted,
            below,
        });
    }
    Ok(found)
}

/// The files that are needed, if that is known: images may have instructions for those who build on them.
async fn named_files(shared: &Shared, request: &BuildRequest, needs: &BuildNeeds) -> Option<Vec<String>> {
    let files = needs.files.as_ref().filter(|files| files.len() <= MOST_FILES)?;
    for name in &needs.images {
        let image = shared.engine.images().find(name).await.ok();
        let image = image.filter(|_| !request.pull)?;
        if image.config.on_build.is_some_and(|triggers| !triggers.is_empty()) {
            return None;
        }
    }
    Some(files.iter().cloned().collect())
}

/// Images that a registry is asked for.
async fn missing(shared: &Shared, request: &BuildRequest, images: BTreeSet<String>) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for image in images {
        match shared.engine.images().find(&image).await {
            Ok(found) if !request.pull || found.id == image => {}
            _ => {
                missing.insert(image);
            }
        }
    }
    missing
}

/// What the client has of the secrets that commands see.
async fn secrets(
    caller: &Caller,
    ids: impl IntoIterator<Item = String>,
) -> Result<BTreeMap<String, Vec<u8>>, Status> {
    let mut found = BTreeMap::new();
    let mut length = 0;
    for id in ids {
        let question = GetSecretRequest { id: id.clone() };
        match caller.ask::<GetSecretResponse>(SECRET, &question).await {
            Ok(answer) => {
                length += answer.data.len();
                if length > MOST_SECRETS {
                    let reason = format!("the secrets of a build may have {MOST_SECRETS} bytes together");
                    return Err(Status::new(Code::ResourceExhausted, reason));
                }
                found.insert(id, answer.data);
            }
            // Whether one is needed is said by the Dockerfile.
            Err(status) if status.is(Code::NotFound) || status.is(Code::Unimplemented) => {}
            Err(status) => return Err(status),
        }
    }
    Ok(found)
}
