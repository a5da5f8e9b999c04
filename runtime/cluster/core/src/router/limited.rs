//! Keeps the requests of a grant for some projects within those ([why](../../../../../docs/adr/0058-a-deployer-is-not-root.md)).
//!
//! Another project's object is reported like one that does not exist. A request that passes names its object by ID, and
//! has a body that was written here, so no later parser finds anything else in it.

mod creation;
mod images;
mod lists;
mod objects;

use std::io;
use std::sync::Arc;

use berth_access_port::CLIENT_HEADER;
use berth_access_port::routes::{self, Owner};
use berth_cluster_model::deployers::{Deployer, conceal};
use berth_futures::boxed;
use berth_wire::access::Person;
use berth_wire::grants::{PROJECTS_PARAMETER, Projects};
use berth_wire::message;
use berth_wire::message::Fragment as _;
use berth_wire::reasons::Reason;
use bytes::Bytes;
use serde_json::json;
use tokio::net::UnixStream;

pub(super) use self::lists::is_visible_event;
use super::request_head::RequestHead;
use super::{Route, Router};
use crate::caller::{Limit, client_in};
use crate::error::ClusterError;
use crate::state::view::View;

pub(super) fn limit_of(head: &RequestHead) -> Limit {
    Limit::of(client_in(head.header(CLIENT_HEADER)))
}

/// One request of such a grant.
struct Gate<'a> {
    router: &'a Arc<Router>,
    person: &'a Person,
    view: Arc<View>,
    segments: &'a [&'a str],
    /// Empty unless the request makes an object.
    body: Bytes,
}

/// What becomes of a request that is not refused.
enum Verdict {
    /// It is served like anyone's, in its present form.
    Pass,
    Respond(Route),
}

type GateResult = Result<Verdict, ClusterError>;

impl Router {
    /// Serves one request of such a grant. Returns whether the connection can be reused.
    pub(super) async fn serve_limited_request(
        self: &Arc<Self>,
        mut head: RequestHead,
        client: &mut UnixStream,
        person: &Person,
    ) -> io::Result<bool> {
        let segments = head.segments();
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let projects = &person.scope.projects;
        head.target = head.with_parameter(PROJECTS_PARAMETER, &projects.to_string());

        // An old client may give `start` a new configuration.
        let body = match (head.method.as_str(), &segments[..]) {
            ("POST", ["containers" | "networks" | "volumes", "create"] | ["containers", _, "exec" | "start"]) => {
                let body = head.read_body(client).await?;
                head.replace_body(b"");
                body
            }
            _ => Bytes::new(),
        };

        let verdict = async {
            let owner = routes::permit(person, &head.method, &segments);
            let owner = owner.ok_or_else(|| forbidden(person, "this route is an admin's"))?;
            let works_without_quorum = matches!(owner, Owner::Open | Owner::Filtered | Owner::Project(_));
            let view = if works_without_quorum {
                self.store.snapshot()
            } else {
                self.store.services_view().await?
            };
            let gate = Gate {
                router: self,
                person,
                view,
                segments: &segments,
                body,
            };
            gate.admit(owner, &mut head).await
        };

        match verdict.await {
            Ok(Verdict::Pass) => boxed(self.serve_request(head, client)).await,
            Ok(Verdict::Respond(route)) => self.dispatch(&head, client, Ok(route)).await,
            Err(error) => self.dispatch(&head, client, Err(error)).await,
        }
    }

    /// The error for the client of `head`, which names nothing of a project that its grant does not have.
    pub(super) fn error_body(&self, head: &RequestHead, error: &ClusterError) -> serde_json::Value {
        let mut body = json!(error.to_message());
        if let Some(projects) = limit_of(head).projects() {
            conceal(&self.store.snapshot(), projects, &mut body);
        }
        body
    }
}

fn forbidden(person: &Person, cause: &str) -> ClusterError {
    let (name, projects) = (&person.name, &person.scope.projects);
    let message = message!(
        "person {name:?}: {cause}, and the grant is for {projects}. That needs another grant: {}",
        berth_access::grant_remedy("ROLE")
    );
    ClusterError::Forbidden(message.with_reason(Reason::RoleTooLow))
}

impl Gate<'_> {
    async fn admit(&self, owner: Owner, head: &mut RequestHead) -> GateResult {
        match owner {
            Owner::Open | Owner::Filtered => Ok(Verdict::Pass),
            Owner::Project(at) => self.require_project(self.segments[at]).map(|()| Verdict::Pass),
            Owner::List => self.list(head).await,
            Owner::Container(at) => self.observe_container(head, at).await,
            Owner::Entered => self.enter_container(head).await,
            Owner::Exec => self.use_process(head).await,
            Owner::Service(at) => self.use_service(head, at),
            Owner::Task => self.read_task(head),
            Owner::File => self.read_file(head),
            Owner::Network => self.use_network(head).await,
            Owner::Volume => self.use_volume(head).await,
            Owner::Image => self.use_image(head).await,
            Owner::New => self.create(head).await,
            Owner::Missing | Owner::Cluster => Err(ClusterError::not_found("no such object")),
        }
    }

    fn projects(&self) -> &Projects {
        &self.person.scope.projects
    }

    /// Its error is the same whether or not the project exists.
    fn require_project(&self, project: &str) -> Result<(), ClusterError> {
        if self.projects().contains(project) {
            return Ok(());
        }
        Err(forbidden(self.person, &format!("this is for project {project:?}")))
    }

    fn deployer<'a>(&'a self, project: &'a str) -> Deployer<'a> {
        Deployer {
            state: &self.view,
            scope: &self.person.scope,
            project,
            volumes: &[],
        }
    }
}
