//! Routing and handlers for all supported BuildKit RPCs.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use berth_engine::{BuildCacheEntry, PruneLimits, clock};
use berth_wire::maps::CollectMap as _;
use berth_wire::oci::host_architecture;
use http::{Request, Response};
use hyper::body::Incoming;
use prost::Message;
use tokio::sync::mpsc;

use crate::frontend::{self, DOCKERFILE_FRONTEND};
use crate::job::{Job, SolveOptions};
use crate::proto::Empty;
use crate::proto::control::{
    BuildkitVersion, Definition, DiskUsageResponse, InfoResponse, ListWorkersResponse, Platform, PruneRequest,
    SolveRequest, SolveResponse, StatusRequest, StatusResponse, UsageRecord, WorkerRecord,
};
use crate::proto::gateway::{self, BuildResult, BuildResultRef, Capability, PongResponse, Reference, ReturnRequest};
use crate::proto::health::{HealthResponse, SERVING};
use crate::{BuildServerState, SESSION_ID_HEADER, tunnel};
use berth_grpc::{Code, MessageReader, OutgoingBody, Status, streaming_response, unary_response};

/// Header that identifies the build in a gateway RPC.
const BUILD_ID_HEADER: &str = "buildkit-controlapi-buildid";

/// Gateway API capabilities advertised to clients.
const CAPABILITIES: [&str; 6] = [
    "solve.base",
    "return",
    "returnmap",
    "proto.refarray",
    "reference.output",
    "gateway.evaluate",
];

/// Worker label that tells clients the IP address of `host-gateway`.
const HOST_GATEWAY_LABEL: &str = "org.mobyproject.buildkit.worker.moby.host-gateway-ip";

/// ID of the single record that represents the whole build cache.
const CACHE_RECORD_ID: &str = "steps";

/// Maximum unfinished builds per connection. Further builds are rejected.
const MAX_JOBS: usize = 1024;

/// A client's gRPC control connection and the builds started on it.
#[derive(Debug)]
pub(crate) struct Connection {
    shared: Arc<BuildServerState>,
    jobs: Mutex<BTreeMap<String, Arc<Job>>>,
    image_source: Option<Arc<dyn berth_engine::ImageSource>>,
}

/// Dispatches one RPC.
pub(crate) async fn handle_rpc(
    connection: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<OutgoingBody>, Infallible> {
    let path = request.uri().path().to_owned();
    let header = |name| {
        let value = request.headers().get(name);
        let value = value.and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_owned()
    };
    let build = header(BUILD_ID_HEADER);
    let session = header(SESSION_ID_HEADER);

    let mut call = RequestStream(MessageReader::new(request.into_body()));
    let (service, method) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
    Ok(match (service, method) {
        ("grpc.health.v1.Health", "Check") => unary_response(Ok(HealthResponse { status: SERVING })),

        ("moby.buildkit.v1.Control", "ListWorkers") => unary_response(Ok(connection.list_workers().await)),
        ("moby.buildkit.v1.Control", "Info") => unary_response(Ok(InfoResponse {
            version: Some(connection.version()),
        })),
        ("moby.buildkit.v1.Control", "Solve") => unary_response(connection.solve(call.read().await).await),
        ("moby.buildkit.v1.Control", "Status") => match connection.status(call.read().await) {
            Ok(updates) => streaming_response(updates),
            Err(status) => unary_response::<StatusResponse>(Err(status)),
        },

        ("moby.buildkit.v1.Control", "Session") => {
            streaming_response(tunnel::open(Arc::clone(&connection.shared), session, call.0))
        }

        ("moby.buildkit.v1.frontend.LLBBridge", "Ping") => unary_response(connection.ping(&build).await),
        ("moby.buildkit.v1.frontend.LLBBridge", "Solve") => {
            unary_response(connection.build(&build, call.read().await).await)
        }
        // `Solve` builds eagerly, so there is nothing left to evaluate.
        ("moby.buildkit.v1.frontend.LLBBridge", "Evaluate") => unary_response(Ok(Empty {})),
        ("moby.buildkit.v1.frontend.LLBBridge", "Return") => {
            unary_response(connection.handle_return(&build, call.read().await))
        }
        ("moby.buildkit.v1.Control", "DiskUsage") => unary_response(connection.disk_usage().await),
        ("moby.buildkit.v1.Control", "Prune") => match connection.prune(call.read().await).await {
            Ok(records) => streaming_response(records),
            Err(status) => unary_response::<UsageRecord>(Err(status)),
        },
        _ => {
            let reason = format!("{path} is not supported by this engine");
            unary_response::<Empty>(Err(Status::new(Code::Unimplemented, reason)))
        }
    })
}

/// The request messages of an RPC.
struct RequestStream(MessageReader<Incoming>);

impl RequestStream {
    async fn read<M: Message + Default>(&mut self) -> Result<M, Status> {
        let message = self.0.next().await?;
        message.ok_or_else(|| Status::new(Code::InvalidArgument, "missing request message"))
    }
}

/// Rejects LLB definitions and non-Dockerfile frontends.
fn check_supported(definition: Option<&Definition>, frontend: &str) -> Result<(), Status> {
    let unsupported = |feature: &str| {
        let reason = format!("{feature} is not supported by this engine: it builds Dockerfiles only");
        Err(Status::new(Code::Unimplemented, reason))
    };
    if definition.is_some_and(|definition| !definition.operations.is_empty()) {
        return unsupported("a build by LLB");
    }
    match frontend {
        "" | DOCKERFILE_FRONTEND => Ok(()),
        other => unsupported(&format!("the frontend {other}")),
    }
}

/// Maps each named input of a build, which is the LLB result of another build, to its image ID.
fn input_images(inputs: &BTreeMap<String, Definition>) -> Result<BTreeMap<String, String>, Status> {
    let images = inputs.iter().map(|(name, definition)| {
        let image = definition.image().ok_or_else(|| {
            let reason = format!("the context {name} by LLB is not supported by this engine");
            Status::new(Code::Unimplemented, reason)
        });
        Ok((name.clone(), image?))
    });
    images.collect()
}

fn failure_to_grpc_status(failure: berth_engine::Failure) -> Status {
    Status::new(Code::Unknown, failure.to_string())
}

/// Closes a build's progress stream when its `Solve` call ends.
struct JobGuard<'a> {
    connection: &'a Connection,
    reference: &'a str,
    job: Arc<Job>,
}

impl Drop for JobGuard<'_> {
    fn drop(&mut self) {
        self.job.progress.close();
        // If the client has not called the `Status` RPC yet, keep the finished job so that it can still read
        // the progress updates.
        if self.job.progress.has_subscriber() {
            self.connection.remove_job(self.reference);
        }
    }
}

impl Connection {
    fn with_image_source(&self, mut spec: crate::frontend::BuildSpec) -> crate::frontend::BuildSpec {
        spec.request.image_source.clone_from(&self.image_source);
        spec
    }

    pub(crate) fn new(shared: Arc<BuildServerState>, image_source: Option<Arc<dyn berth_engine::ImageSource>>) -> Self {
        Self {
            image_source,
            shared,
            jobs: Mutex::new(BTreeMap::new()),
        }
    }

    /// Gets or creates the job for `reference`, because a build's RPCs may arrive in any order.
    fn get_or_create_job(&self, reference: &str) -> Result<Arc<Job>, Status> {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(job) = jobs.get(reference) {
            return Ok(Arc::clone(job));
        }
        if reference.is_empty() || jobs.len() >= MAX_JOBS {
            let reason = "missing build reference, or too many concurrent builds";
            return Err(Status::new(Code::ResourceExhausted, reason));
        }
        let job = Arc::new(Job::new(reference));
        jobs.insert(reference.to_owned(), Arc::clone(&job));
        Ok(job)
    }

    fn remove_job(&self, reference: &str) {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.remove(reference);
    }

    fn version(&self) -> BuildkitVersion {
        BuildkitVersion {
            package: "berth".to_owned(),
            version: self.shared.version.clone(),
        }
    }

    async fn list_workers(&self) -> ListWorkersResponse {
        let bridge = self.shared.engine.networks().find("bridge").await;
        let host = bridge.map(|bridge| (HOST_GATEWAY_LABEL.to_owned(), bridge.network.gateway.to_string()));
        let platform = Platform {
            architecture: host_architecture().to_owned(),
            os: "linux".to_owned(),
        };
        ListWorkersResponse {
            workers: vec![WorkerRecord {
                id: "berth".to_owned(),
                labels: host.into_iter().collect_map(),
                platforms: vec![platform],
                version: Some(self.version()),
            }],
        }
    }

    /// Handles `Control.Solve`, which lasts for the whole build and exports its result.
    async fn solve(&self, request: Result<SolveRequest, Status>) -> Result<SolveResponse, Status> {
        let request = request?;
        let close_progress_on_drop = JobGuard {
            connection: self,
            reference: &request.reference,
            job: self.get_or_create_job(&request.reference)?,
        };

        check_supported(request.definition.as_ref(), &request.frontend)?;
        let plan = SolveOptions::new(&request)?;
        let preexisting_images = plan.list_preexisting_images(&self.shared).await?;

        // Without a frontend, the client drives the build through the gateway API.
        let job = &close_progress_on_drop.job;
        let image = if request.frontend.is_empty() {
            job.wait_for_gateway_result(plan.clone()).await?
        } else {
            let spec = frontend::parse_options(&request.options, &plan.names, &BTreeMap::new())?;
            let spec = self.with_image_source(spec);
            Some(job.build(&self.shared, &plan.session, spec).await?)
        };
        if let Some(id) = &image {
            job.export_files(&self.shared, &plan, id, &preexisting_images).await?;
        }

        let exported = image.into_iter().flat_map(|id| {
            // A newly built image has no manifest yet, so report its ID as both the manifest digest and the
            // config digest.
            ["containerimage.digest", "containerimage.config.digest"].map(|name| (name.to_owned(), id.clone()))
        });
        Ok(SolveResponse {
            exported: exported.collect_map(),
        })
    }

    fn status(&self, request: Result<StatusRequest, Status>) -> Result<mpsc::Receiver<StatusResponse>, Status> {
        let reference = request?.reference;
        let job = self.get_or_create_job(&reference)?;
        let updates = job.progress.subscribe();
        if job.progress.is_closed() {
            self.remove_job(&reference);
        }
        updates.ok_or_else(|| {
            Status::new(
                Code::FailedPrecondition,
                "another client is already subscribed to this build",
            )
        })
    }

    /// Reports the build cache as a single record, because its entries depend on each other.
    async fn disk_usage(&self) -> Result<DiskUsageResponse, Status> {
        let entries = self
            .shared
            .engine
            .images()
            .build_cache()
            .await
            .map_err(failure_to_grpc_status)?;
        let record = UsageRecord {
            id: CACHE_RECORD_ID.to_owned(),
            size: entries.iter().map(|entry| entry.size).sum(),
            description: format!("{} steps and caches of builds", entries.len()),
            kind: "regular".to_owned(),
        };
        Ok(DiskUsageResponse {
            records: Some(record).filter(|_| !entries.is_empty()).into_iter().collect(),
        })
    }

    async fn prune(&self, request: Result<PruneRequest, Status>) -> Result<mpsc::Receiver<UsageRecord>, Status> {
        let request = request?;
        let is_filtered = request.filter.iter().any(|filter| !filter.is_empty());
        if is_filtered {
            let reason = "this engine supports only the filter until for pruning the build cache";
            return Err(Status::new(Code::Unimplemented, reason));
        }

        let bytes = |limit: i64| u64::try_from(limit).unwrap_or(0);
        let limits = PruneLimits {
            reserved: bytes(request.keep_bytes),
            max_used: bytes(request.max_used_bytes),
            min_free: bytes(request.min_free_bytes),
        };
        let until = (request.keep_duration > 0).then(|| clock::now() - request.keep_duration);
        let is_old =
            move |entry: &BuildCacheEntry| until.is_none_or(|until| clock::unix_nanos(entry.last_used) < until);
        let (steps, size) = self
            .shared
            .engine
            .images()
            .prune_build_cache(limits, is_old)
            .await
            .map_err(failure_to_grpc_status)?;
        let (sender, records) = mpsc::channel(1);
        if !steps.is_empty() || size > 0 {
            // Sending cannot fail, because the new channel has capacity for this one record.
            let _ = sender.try_send(UsageRecord {
                id: CACHE_RECORD_ID.to_owned(),
                size: i64::try_from(size).unwrap_or(i64::MAX),
                description: format!("{} steps of builds", steps.len()),
                kind: "regular".to_owned(),
            });
        }
        Ok(records)
    }

    async fn ping(&self, build: &str) -> Result<PongResponse, Status> {
        self.get_or_create_job(build)?.wait_for_solve_options().await?;
        let capabilities = CAPABILITIES.map(|id| Capability {
            id: id.to_owned(),
            enabled: true,
        });
        Ok(PongResponse {
            frontend: capabilities.into(),
            operations: Vec::new(),
            workers: self.list_workers().await.workers,
        })
    }

    async fn build(
        &self,
        build: &str,
        request: Result<gateway::SolveRequest, Status>,
    ) -> Result<gateway::SolveResponse, Status> {
        let request = request?;
        let job = self.get_or_create_job(build)?;
        if let Err(error) = check_supported(request.definition.as_ref(), &request.frontend) {
            // The request is unsupported, so also fail the client's outer `Solve` RPC, which is waiting for
            // this build's result.
            job.set_result(Err(error.clone()));
            return Err(error);
        }
        let plan = job.wait_for_solve_options().await?;
        let built = async {
            let spec = frontend::parse_options(&request.options, &plan.names, &input_images(&request.inputs)?)?;
            job.build(&self.shared, &plan.session, self.with_image_source(spec))
                .await
        };
        let id = built.await.inspect_err(|status| job.fail(status))?;
        Ok(gateway::SolveResponse {
            result: Some(BuildResult {
                made: Some(BuildResultRef::Reference(Reference {
                    definition: Some(Definition::from_image(&id)),
                    id,
                })),
            }),
        })
    }

    fn handle_return(&self, build: &str, request: Result<ReturnRequest, Status>) -> Result<Empty, Status> {
        let request = request?;
        let made = request.result.and_then(|result| result.made);
        let id = made.map(|made| match made {
            BuildResultRef::Name(id) | BuildResultRef::Reference(Reference { id, .. }) => id,
        });
        let returned = match request.error {
            Some(error) => Err(error.into()),
            None => Ok(id.filter(|id| !id.is_empty())),
        };
        self.get_or_create_job(build)?.set_result(returned);
        Ok(Empty {})
    }
}
