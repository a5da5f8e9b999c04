//! All calls that are answered, on one screen.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use http::{Request, Response};
use hyper::body::Incoming;
use prost::Message;
use tokio::sync::mpsc;

use crate::frontend::{self, FRONTEND, architecture};
use crate::job::{Job, Plan};
use crate::proto::Empty;
use crate::proto::control::{
    BuildkitVersion, Definition, DiskUsageResponse, InfoResponse, ListWorkersResponse, Platform,
    PruneRequest, SolveRequest, SolveResponse, StatusRequest, StatusResponse, UsageRecord, WorkerRecord,
};
use crate::proto::gateway::{self, BuildResult, Capability, Made, PongResponse, Reference, ReturnRequest};
use crate::proto::health::{HealthResponse, SERVING};
use crate::{SESSION, Shared, tunnel};
use berth_grpc::{Code, Messages, OutBody, Status, many, one};

/// Which build a call of the gateway is about.
const BUILD: &str = "buildkit-controlapi-buildid";

/// What the gateway does for clients that steer their build.
const CAPABILITIES: [&str; 6] = [
    "solve.base",
    "return",
    "returnmap",
    "proto.refarray",
    "reference.output",
    "gateway.evaluate",
];

/// Under which label clients find what `host-gateway` means.
const HOST: &str = "org.mobyproject.buildkit.worker.moby.host-gateway-ip";

/// What clients call all that builds keep.
const CACHE: &str = "steps";

/// Builds of one connection that nobody has ended; further ones are refused.
const MAX_JOBS: usize = 1024;

/// One connection with its builds.
#[derive(Debug)]
pub(crate) struct Connection {
    shared: Arc<Shared>,
    jobs: Mutex<BTreeMap<String, Arc<Job>>>,
    image_source: Option<Arc<dyn berth_engine::ImageSource>>,
}

/// Answers one call.
pub(crate) async fn answer(
    own: Arc<Connection>,
    request: Request<Incoming>,
) -> Result<Response<OutBody>, Infallible> {
    let path = request.uri().path().to_owned();
    let said = |name| {
        let value = request.headers().get(name);
        let value = value.and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_owned()
    };
    let (build, session) = (said(BUILD), said(SESSION));
    let mut call = Call(Messages::new(request.into_body()));
    let (service, method) = path.trim_start_matches('/').split_once('/').unwrap_or_default();
    Ok(match (service, method) {
        ("grpc.health.v1.Health", "Check") => one(Ok(HealthResponse { status: SERVING })),

        ("moby.buildkit.v1.Control", "ListWorkers") => one(Ok(own.workers().await)),
        ("moby.buildkit.v1.Control", "Info") => one(Ok(InfoResponse {
            version: Some(own.version()),
        })),
        ("moby.buildkit.v1.Control", "Solve") => one(own.solve(call.read().await).await),
        ("moby.buildkit.v1.Control", "Status") => match own.status(call.read().await) {
            Ok(news) => many(news),
            Err(status) => one::<StatusResponse>(Err(status)),
        },

        ("moby.buildkit.v1.Control", "Session") => {
            many(tunnel::open(Arc::clone(&own.shared), session, call.0))
        }

        ("moby.buildkit.v1.frontend.LLBBridge", "Ping") => one(own.ping(&build).await),
        ("moby.buildkit.v1.frontend.LLBBridge", "Solve") => one(own.build(&build, call.read().await).await),
        // What was solved is made already.
        ("moby.buildkit.v1.frontend.LLBBridge", "Evaluate") => one(Ok(Empty {})),
        ("moby.buildkit.v1.frontend.LLBBridge", "Return") => one(own.give_back(&build, call.read().await)),
        ("moby.buildkit.v1.Control", "DiskUsage") => one(own.disk_usage().await),
        ("moby.buildkit.v1.Control", "Prune") => match own.prune(call.read().await).await {
            Ok(records) => many(records),
            Err(status) => one::<UsageRecord>(Err(status)),
        },
        _ => {
            let reason = format!("{path} is not supported by this engine");
            one::<Empty>(Err(Status::new(Code::Unimplemented, reason)))
        }
    })
}

/// What a client sends with a call.
struct Call(Messages<Incoming>);

impl Call {
    async fn read<M: Message + Default>(&mut self) -> Result<M, Status> {
        let message = self.0.next().await?;
        message.ok_or_else(|| Status::new(Code::InvalidArgument, "a call without a message"))
    }
}

/// Graphs of operations are another builder's.
fn check(definition: Option<&Definition>, frontend: &str) -> Result<(), Status> {
    let refused = |what: &str| {
        let reason = format!("{what} is not supported by this engine: it builds Dockerfiles only");
        Err(Status::new(Code::Unimplemented, reason))
    };
    if definition.is_some_and(|definition| !definition.operations.is_empty()) {
        return refused("a build by LLB");
    }
    match frontend {
        "" | FRONTEND => Ok(()),
        other => refused(&format!("the frontend {other}")),
    }
}

/// What other builds have made for this one.
fn images_of(inputs: &BTreeMap<String, Definition>) -> Result<BTreeMap<String, String>, Status> {
    let images = inputs.iter().map(|(name, definition)| {
        let image = definition.image().ok_or_else(|| {
            let reason = format!("the context {name} by LLB is not supported by this engine");
            Status::new(Code::Unimplemented, reason)
        });
        Ok((name.clone(), image?))
    });
    images.collect()
}

fn failed(failure: berth_engine::Failure) -> Status {
    Status::new(Code::Unknown, failure.to_string())
}

/// Ends what is told of a build with the call that began it.
struct Begun<'a> {
    connection: &'a Connection,
    reference: &'a str,
    job: Arc<Job>,
}

impl Drop for Begun<'_> {
    fn drop(&mut self) {
        self.job.progress.end();
        // Else it stays for a client that has yet to ask.
        if self.job.progress.is_heard() {
            self.connection.forget(self.reference);
        }
    }
}

impl Connection {
    fn with_source(&self, mut wish: crate::frontend::Wish) -> crate::frontend::Wish {
        wish.request.image_source.clone_from(&self.image_source);
        wish
    }

    pub(crate) fn new(shared: Arc<Shared>, image_source: Option<Arc<dyn berth_engine::ImageSource>>) -> Self {
        Self {
            image_source,
            shared,
            jobs: Mutex::new(BTreeMap::new()),
        }
    }

    /// A build by its name; the calls of one build may come in any order.
    fn job(&self, reference: &str) -> Result<Arc<Job>, Status> {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(job) = jobs.get(reference) {
            return Ok(Arc::clone(job));
        }
        if reference.is_empty() || jobs.len() >= MAX_JOBS {
            let reason = "a build without a name, or too many at once";
            return Err(Status::new(Code::ResourceExhausted, reason));
        }
        let job = Arc::new(Job::new(reference));
        jobs.insert(reference.to_owned(), Arc::clone(&job));
        Ok(job)
    }

    fn forget(&self, reference: &str) {
        let mut jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.remove(reference);
    }

    fn version(&self) -> BuildkitVersion {
        BuildkitVersion {
            package: "berth".to_owned(),
            version: self.shared.version.clone(),
        }
    }

    async fn workers(&self) -> ListWorkersResponse {
        let bridge = self.shared.engine.networks().find("bridge").await;
        let host = bridge.map(|bridge| (HOST.to_owned(), bridge.network.gateway.to_string()));
        let platform = Platform {
            architecture: architecture().to_owned(),
            os: "linux".to_owned(),
        };
        ListWorkersResponse {
            workers: vec![WorkerRecord {
                id: "berth".to_owned(),
                labels: host.into_iter().collect(),
                platforms: vec![platform],
                version: Some(self.version()),
            }],
        }
    }

    async fn solve(&self, request: Result<SolveRequest, Status>) -> Result<SolveResponse, Status> {
        let request = request?;
        let begun = Begun {
            connection: self,
            reference: &request.reference,
            job: self.job(&request.reference)?,
        };
        check(request.definition.as_ref(), &request.frontend)?;
        let plan = Plan::new(&request)?;
        let before = plan.images_before(&self.shared).await?;
        let image = if request.frontend.is_empty() {
            begun.job.steered(plan.clone()).await?
        } else {
            let wish = frontend::read(&request.options, &plan.names, &BTreeMap::new())?;
            Some(
                begun
                    .job
                    .build(&self.shared, &plan.session, self.with_source(wish))
                    .await?,
            )
        };
        if let Some(id) = &image {
            begun.job.put_out(&self.shared, &plan, (id, &before)).await?;
        }
        let exported = image.into_iter().flat_map(|id| {
            // Such an image has no manifest yet, so its id stands for both.
            ["containerimage.digest", "containerimage.config.digest"]
                .map(|name| (name.to_owned(), id.clone()))
        });
        Ok(SolveResponse {
            exported: exported.collect(),
        })
    }

    fn status(
        &self,
        request: Result<StatusRequest, Status>,
    ) -> Result<mpsc::Receiver<StatusResponse>, Status> {
        let reference = request?.reference;
        let job = self.job(&reference)?;
        let news = job.progress.listen();
        if job.progress.is_ended() {
            self.forget(&reference);
        }
        news.ok_or_else(|| Status::new(Code::FailedPrecondition, "somebody else listens to this build"))
    }

    /// What builds keep, as one thing: its parts depend on each other.
    async fn disk_usage(&self) -> Result<DiskUsageResponse, Status> {
        let kept = self.shared.engine.images().build_cache().await.map_err(failed)?;
        let record = UsageRecord {
            id: CACHE.to_owned(),
            size: kept.iter().map(|one| one.size).sum(),
            description: format!("{} steps and caches of builds", kept.len()),
            kind: "regular".to_owned(),
        };
        Ok(DiskUsageResponse {
            records: Some(record).filter(|_| !kept.is_empty()).into_iter().collect(),
        })
    }

    async fn prune(
        &self,
        request: Result<PruneRequest, Status>,
    ) -> Result<mpsc::Receiver<UsageRecord>, Status> {
        let request = request?;
        let is_filtered = request.filter.iter().any(|filter| !filter.is_empty());
        if is_filtered || request.keep_duration != 0 || request.keep_bytes != 0 {
            let reason = "pruning a part of what builds keep is not supported by this engine";
            return Err(Status::new(Code::Unimplemented, reason));
        }
        let (steps, size) = self.shared.engine.images().prune_steps().await.map_err(failed)?;
        let (sender, records) = mpsc::channel(1);
        if !steps.is_empty() || size > 0 {
            // There is room for one.
            let _ = sender.try_send(UsageRecord {
                id: CACHE.to_owned(),
                size: i64::try_from(size).unwrap_or(i64::MAX),
                description: format!("{} steps of builds", steps.len()),
                kind: "regular".to_owned(),
            });
        }
        Ok(records)
    }

    async fn ping(&self, build: &str) -> Result<PongResponse, Status> {
        self.job(build)?.plan().await?;
        let capabilities = CAPABILITIES.map(|id| Capability {
            id: id.to_owned(),
            enabled: true,
        });
        Ok(PongResponse {
            frontend: capabilities.into(),
            operations: Vec::new(),
            workers: self.workers().await.workers,
        })
    }

    async fn build(
        &self,
        build: &str,
        request: Result<gateway::SolveRequest, Status>,
    ) -> Result<gateway::SolveResponse, Status> {
        let request = request?;
        let job = self.job(build)?;
        if let Err(refusal) = check(request.definition.as_ref(), &request.frontend) {
            // Nothing can come of it: also the call that has begun the build ends.
            job.give_back(Err(refusal.clone()));
            return Err(refusal);
        }
        let plan = job.plan().await?;
        let built = async {
            let wish = frontend::read(&request.options, &plan.names, &images_of(&request.inputs)?)?;
            job.build(&self.shared, &plan.session, self.with_source(wish))
                .await
        };
        let id = built.await.inspect_err(|status| job.fail(status))?;
        Ok(gateway::SolveResponse {
            result: Some(BuildResult {
                made: Some(Made::Reference(Reference {
                    definition: Some(Definition::of_image(&id)),
                    id,
                })),
            }),
        })
    }

    fn give_back(&self, build: &str, request: Result<ReturnRequest, Status>) -> Result<Empty, Status> {
        let request = request?;
        let made = request.result.and_then(|result| result.made);
        let id = made.map(|made| match made {
            Made::Name(id) | Made::Reference(Reference { id, .. }) => id,
        });
        let returned = match request.error {
            Some(error) => Err(error.into()),
            None => Ok(id.filter(|id| !id.is_empty())),
        };
        self.job(build)?.give_back(returned);
        Ok(Empty {})
    }
}
