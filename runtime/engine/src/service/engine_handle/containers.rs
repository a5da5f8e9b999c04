//! What is asked about containers.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use berth_exec::{AttachStreams, ExecError, Usage};
use berth_wire::docker::{CreateRequest, HostConfig};
use bytes::Bytes;
use tokio::sync::mpsc;

use super::EngineHandle;
use crate::host::actions::{NO_IO_WEIGHT, NO_KERNEL_MEMORY};
use crate::host::attached::Attached;
use crate::host::directories::Paths;
use crate::host::logs::{self, LogOptions};
use crate::host::proc;
use crate::host::stats::Sample;
use crate::model::build::STEP_LABEL;
use crate::model::clock;
use crate::model::container::{Container, Status};
use crate::model::error::Failure;
use crate::model::inputs::{Change, ContainerSnapshot, CreateSpec, Created, Identity};
use crate::model::lifecycle::Outcome;
use crate::model::processes::PsFormat;

/// How long the answer to a kill waits for the end; Docker's. A process that the kernel holds ends when it is let go.
const KILL_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

const SIGKILL: i32 = 9;

/// The containers of an engine.
#[derive(Debug, Clone, Copy)]
pub struct Containers<'a>(pub(super) &'a EngineHandle);

/// Processes as `ps` shows them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessTable {
    /// The titles of the columns.
    pub titles: Vec<String>,
    /// A row for each process.
    pub rows: Vec<Vec<String>>,
}

impl Containers<'_> {
    /// All of them, the newest first.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn list(self) -> Result<Vec<Arc<Container>>, Failure> {
        self.0.handle.list().await
    }

    /// One by its id, its name or the beginning of its id.
    ///
    /// # Errors
    /// When it means none, or several.
    pub async fn find(self, reference: &str) -> Result<ContainerSnapshot, Failure> {
        self.0.handle.find(reference).await
    }

    /// Makes one. Without a name one is chosen.
    ///
    /// # Errors
    /// When its image is missing, or what is asked for cannot be.
    pub async fn create(self, name: Option<String>, request: CreateRequest) -> Result<Created, Failure> {
        self.create_as(Identity::default(), name, request).await
    }

    /// The same for a container that has its id already.
    ///
    /// # Errors
    /// Also when another one has that id.
    pub async fn create_as(
        self,
        identity: Identity,
        name: Option<String>,
        request: CreateRequest,
    ) -> Result<Created, Failure> {
        check_sources(&request).await?;
        // A link may be to a service that runs elsewhere.
        if has_links(&request) {
            self.0.actions.shared.service_links.wait_until_loaded().await;
        }
        let _in_progress = self.0.actions.shared.starts.begin();
        let _guard = self.0.removal_lock.read().await;
        let image = identity.image.as_ref().unwrap_or(&request.config.image);
        let image = self.0.actions.image(image).await?;
        let working_dir = &request.config.working_dir;
        let has_custom_working_dir = !["", "/", &image.config.working_dir].contains(&working_dir.as_str())
            && !request.config.labels.contains_key(STEP_LABEL);
        let spec = CreateSpec {
            request,
            name,
            id: identity.id,
            image_id: image.id,
            image: image.config,
        };
        let created = self.0.handle.create(spec).await?;
        if has_custom_working_dir {
            let container = self.find(&created.id).await?.container;
            match self.0.actions.create_working_dir(container).await {
                Err(refusal @ Failure::Launch(_)) => {
                    let removal = Change::Remove {
                        force: false,
                        volumes: true,
                    };
                    drop(self.change(&created.id, removal).await);
                    return Err(refusal);
                }
                // The start makes it, or says why not.
                Err(error) => tracing::debug!(container = created.id, %error, "no working directory yet"),
                Ok(()) => {}
            }
        }
        Ok(created)
    }

    /// Starts one; false when it ran already.
    ///
    /// # Errors
    /// When it cannot run, or is paused.
    pub async fn start(self, reference: &str) -> Result<bool, Failure> {
        let _in_progress = self.0.actions.shared.starts.begin();
        if self.find(reference).await?.container.run.paused {
            return Err(Failure::StartPaused);
        }
        self.change(reference, Change::Start).await
    }

    /// Changes its life; false when it was so already.
    ///
    /// # Errors
    /// When its state does not allow that.
    pub async fn change(self, reference: &str, change: Change) -> Result<bool, Failure> {
        Ok(self.0.handle.change(reference, change).await? != Outcome::NotModified)
    }

    /// Sends a signal. Waits for the end if it is one that nobody survives.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn kill(self, reference: &str, signal: i32) -> Result<(), Failure> {
        let as_kill_error = |failure| {
            if matches!(failure, Failure::NoSuchContainer(_)) {
                Failure::KillNoSuchContainer(reference.to_owned())
            } else {
                failure
            }
        };
        let mut run = self.find(reference).await.map_err(as_kill_error)?.run;
        let exits = run.borrow_and_update().exits;
        self.change(reference, Change::Kill { signal })
            .await
            .map_err(as_kill_error)?;
        if signal == SIGKILL {
            // Whoever removes it next must not find it running.
            let exited = run.wait_for(|run| !run.running || run.exits > exits);
            drop(tokio::time::timeout(KILL_WAIT_TIMEOUT, exited).await);
        }
        Ok(())
    }

    /// Gives it another name.
    ///
    /// # Errors
    /// When the name is none, or somebody else's.
    pub async fn rename(self, reference: &str, name: &str) -> Result<(), Failure> {
        self.0.handle.rename(reference, name).await
    }

    /// Gives it other limits or another restart policy; returns what was left out, in Docker's words.
    ///
    /// # Errors
    /// When that cannot be changed.
    pub async fn update(
        self,
        reference: &str,
        mut changes: HostConfig,
    ) -> Result<Vec<&'static str>, Failure> {
        let is_weight_unsupported = changes.blkio_weight != 0 && self.0.host_info().io_weight.is_none();
        if is_weight_unsupported {
            changes.blkio_weight = 0;
        }
        let kernel = changes.kernel_memory != 0;
        self.0.handle.update(reference, changes).await?;
        let warnings = [(kernel, NO_KERNEL_MEMORY), (is_weight_unsupported, NO_IO_WEIGHT)];
        let due = warnings.into_iter().filter(|(due, _)| *due);
        Ok(due.map(|(_, text)| text).collect())
    }

    /// Takes another host's part of the configuration before a start. `moves`: it says which networks and links.
    ///
    /// # Errors
    /// When it runs, or what is asked for cannot be.
    pub async fn configure(
        self,
        reference: &str,
        request: CreateRequest,
        sets_networks: bool,
    ) -> Result<(), Failure> {
        self.0.handle.configure(reference, request, sets_networks).await
    }

    /// Removes those that do not run and for which `goes` is true. Returns their ids, and the bytes that they had.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn prune(
        self,
        should_prune: impl Fn(&Container) -> bool + Send,
    ) -> Result<(Vec<String>, u64), Failure> {
        let idle = |container: &Container| {
            matches!(
                container.run.status,
                Status::Created | Status::Exited | Status::Dead
            )
        };
        let mut candidates = self.list().await?;
        candidates.retain(|container| idle(container) && should_prune(container));
        let mut deleted = Vec::new();
        let mut reclaimed = 0;
        for container in candidates {
            let size = self.0.actions.writable_layer_size(&container.id).await?;
            let gate = self.0.actions.shared.gate.as_ref();
            if gate.is_some_and(|gate| gate.is_needed(&container.id)) {
                continue;
            }
            // One that was started or removed meanwhile is left alone.
            let removal = Change::Remove {
                force: false,
                volumes: false,
            };
            if self.change(&container.id, removal).await.is_ok() {
                deleted.push(container.id.clone());
                reclaimed += size;
            }
        }
        self.0.emit_pruned("container", reclaimed);
        Ok((deleted, reclaimed))
    }

    /// Bytes of the files that each has changed or made.
    ///
    /// # Errors
    /// When the engine ends.
    pub async fn writable_layer_sizes(self, ids: Vec<String>) -> Result<Vec<u64>, Failure> {
        self.0.actions.writable_layer_sizes(ids).await
    }

    /// Where its files are.
    #[must_use]
    pub fn paths(self, container: &Container) -> Paths {
        self.0.actions.paths(&container.id)
    }

    /// The AppArmor profile that it runs with, or would.
    #[must_use]
    pub fn profile(self, container: &Container) -> String {
        let facts = self.0.actions.shared.current_host_info();
        berth_plan::reported_profile(&container.spec, &facts).to_owned()
    }

    /// Reads its log; the receiver gives batches of frames and ends when there is no more to come.
    #[must_use]
    pub fn logs(self, found: &ContainerSnapshot, options: LogOptions) -> mpsc::Receiver<io::Result<Bytes>> {
        let path = self.paths(&found.container).log;
        logs::read(path.into(), options, found.run.clone())
    }

    /// A live connection to its input and output, or to those of an exec.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn attach(self, id: &str, attach: AttachStreams) -> Result<Attached, Failure> {
        self.0.actions.attach(id, attach).await
    }

    /// Tells that a client has attached itself.
    pub fn emit_attached(self, container: &Container) {
        self.emit(container, "attach", BTreeMap::new());
    }

    /// Sets the size of its terminal.
    ///
    /// # Errors
    /// When it does not run.
    pub async fn resize(self, reference: &str, rows: u16, columns: u16) -> Result<(), Failure> {
        let container = self.find(reference).await?.container;
        if container.run.status != Status::Running {
            let id = container.id.clone();
            return Err(Failure::ContainerNotRunning { id });
        }
        match self.0.actions.resize(&container.id, rows, columns).await {
            // dockerd too takes the size of a terminal that is not there: clients ask without a look whether there is one.
            Ok(()) | Err(Failure::Exec(ExecError::NoTerminal { .. })) => {}
            Err(failure) => return Err(failure),
        }
        let size = [("height", rows), ("width", columns)];
        let size = size.map(|(key, value)| (key.to_owned(), value.to_string()));
        self.emit(&container, "resize", size.into());
        Ok(())
    }

    /// What runs in it, in the columns that these arguments of `ps` ask for.
    ///
    /// # Errors
    /// When it does not run, or the arguments are not understood.
    pub async fn processes(self, reference: &str, arguments: &str) -> Result<ProcessTable, Failure> {
        let view = PsFormat::parse(arguments)?;
        let container = self.find(reference).await?.container;
        if container.run.pid == 0 {
            let id = container.id.clone();
            return Err(Failure::ContainerNotRunning { id });
        }
        let found = self.0.actions.processes(&container).await?;
        let host = proc::host(self.0.host_info().memory_total, clock::now()).await;
        let rows = found.iter().map(|process| view.row(process, &host)).collect();
        self.emit(&container, "top", BTreeMap::new());
        Ok(ProcessTable {
            titles: view.titles(),
            rows,
        })
    }

    /// One look at what a running one uses, its interfaces included.
    ///
    /// # Errors
    /// When it does not run any more.
    pub async fn sample(self, container: &Arc<Container>) -> Result<Sample, Failure> {
        self.0.actions.sample(container).await
    }

    /// What the control groups of a running one say.
    ///
    /// # Errors
    /// When it does not run any more.
    pub async fn usage(self, container: &Container) -> Result<Usage, Failure> {
        self.0.actions.usage(container).await
    }

    /// Tells of it with all its attributes, and these.
    pub(super) fn emit(self, container: &Container, action: &str, more: BTreeMap<String, String>) {
        let mut attributes = container.attributes();
        attributes.extend(more);
        self.0
            .events
            .publish("container", action, &container.id, attributes);
    }
}

fn has_links(request: &CreateRequest) -> bool {
    let endpoints = request.networking_config.endpoints_config.values().flatten();
    let named = endpoints.flat_map(|endpoint| endpoint.links.iter().flatten());
    request
        .host_config
        .links
        .iter()
        .flatten()
        .chain(named)
        .next()
        .is_some()
}

/// What `--mount` binds has to be there; what `-v` binds is made.
async fn check_sources(request: &CreateRequest) -> Result<(), Failure> {
    let mounts = request.host_config.mounts.iter().flatten();
    let sources = mounts.filter(|mount| {
        let creates = mount
            .bind_options
            .as_ref()
            .is_some_and(|options| options.create_mountpoint);
        mount.kind == "bind" && mount.source.starts_with('/') && !creates
    });
    for mount in sources {
        if !tokio::fs::try_exists(&mount.source).await.unwrap_or(false) {
            return Err(Failure::NoBindSource(mount.source.clone()));
        }
    }
    Ok(())
}
