//! The allowlist of the Docker port: the lowest role for each route, and how to find the project of its object. Any
//! other route is an admin's. `tests/cluster/people/routes.rs` fails for one without a decision.

use berth_wire::access::{Person, Role};

use self::Owner::{
    Cluster, Container, Entered, Exec, File, Filtered, Image, List, Missing, Network, New, Open, Project, Service,
    Task, Volume,
};
use Role::{Deployer, ReadOnly};

/// How the cluster socket keeps a request within a grant's projects. A number is the position in the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The route shows no project.
    Open,
    /// Its handler leaves out the others.
    Filtered,
    /// It lists objects of the engines, of which the socket leaves out the others'.
    List,
    /// The path has the project's name.
    Project(usize),
    /// It has a container, which the request only observes.
    Container(usize),
    /// It has a container that the request enters or changes.
    Entered,
    /// It has a process in a container.
    Exec,
    /// It has a service.
    Service(usize),
    /// It has a task.
    Task,
    /// It has a secret or config.
    File,
    /// It has a network.
    Network,
    /// It has a volume.
    Volume,
    /// It has an image.
    Image,
    /// The request makes an object, and names the project itself.
    New,
    /// No such object is a project's, so none is found.
    Missing,
    /// It shows all projects, and so is not for a grant of some.
    Cluster,
}

/// Each has a method, a path, a role and an owner. `*` is one segment, and `**` several. The first match counts.
///
/// `read-only` lacks the GETs that return files or tokens, attach, or call a registry.
pub const ROUTES: &[(&str, &str, Role, Owner)] = &[
    // Says nothing of any project.
    ("GET", "/_ping", ReadOnly, Open),
    ("HEAD", "/_ping", ReadOnly, Open),
    ("GET", "/version", ReadOnly, Open),
    ("GET", "/info", ReadOnly, Open),
    ("GET", "/plugins", ReadOnly, Open),
    ("GET", "/nodes", ReadOnly, Open),
    ("GET", "/nodes/*", ReadOnly, Open),
    ("GET", "/berth/hosts", ReadOnly, Open),
    ("GET", "/berth/client", ReadOnly, Open),
    ("GET", "/berth/network", ReadOnly, Open),
    ("GET", "/berth/access/containers", ReadOnly, Open),
    // The handler leaves out other projects.
    ("GET", "/services", ReadOnly, Filtered),
    ("GET", "/tasks", ReadOnly, Filtered),
    ("GET", "/secrets", ReadOnly, Filtered),
    ("GET", "/configs", ReadOnly, Filtered),
    ("GET", "/berth/stacks", ReadOnly, Filtered),
    ("GET", "/berth/problems", ReadOnly, Filtered),
    ("GET", "/berth/history", ReadOnly, Filtered),
    ("GET", "/berth/usage", ReadOnly, Filtered),
    ("GET", "/berth/logs", ReadOnly, Filtered),
    ("GET", "/berth/https", ReadOnly, Filtered),
    ("GET", "/berth/registrations", ReadOnly, Filtered),
    ("POST", "/berth/surveys", Deployer, Filtered),
    ("GET", "/events", ReadOnly, Filtered),
    ("GET", "/containers/json", ReadOnly, List),
    ("GET", "/images/json", ReadOnly, List),
    ("GET", "/networks", ReadOnly, List),
    ("GET", "/volumes", ReadOnly, List),
    // The path names the project.
    ("GET", "/berth/stacks/*", ReadOnly, Project(2)),
    ("GET", "/berth/releases/*", ReadOnly, Project(2)),
    ("GET", "/berth/deploys/*", ReadOnly, Project(2)),
    ("GET", "/berth/deploys/*/*", ReadOnly, Project(2)),
    ("POST", "/berth/deploys/*", Deployer, Project(2)),
    ("POST", "/berth/deploys/*/*/cancel", Deployer, Project(2)),
    ("POST", "/berth/deploys/*/*/promote", Deployer, Project(2)),
    ("POST", "/berth/order/numbers/*", Deployer, Project(3)),
    ("POST", "/berth/stacks/*/forecast", Deployer, Project(2)),
    ("POST", "/berth/binds/*", Deployer, Project(2)),
    ("GET", "/berth/binds/*/local", Deployer, Project(2)),
    ("GET", "/berth/images/*", Deployer, Project(2)),
    ("POST", "/berth/images/*/remove", Deployer, Project(2)),
    ("GET", "/berth/projects/*/keys", Deployer, Project(2)),
    ("DELETE", "/berth/projects/*/keys", Deployer, Project(2)),
    ("GET", "/berth/projects/*/names", Deployer, Project(2)),
    ("POST", "/berth/projects/*/names", Deployer, Project(2)),
    ("DELETE", "/berth/projects/*/names", Deployer, Project(2)),
    // The object records its project.
    ("GET", "/containers/*/json", ReadOnly, Container(1)),
    ("GET", "/containers/*/logs", ReadOnly, Container(1)),
    ("GET", "/containers/*/stats", ReadOnly, Container(1)),
    ("GET", "/containers/*/top", ReadOnly, Container(1)),
    ("GET", "/containers/*/changes", ReadOnly, Container(1)),
    ("GET", "/berth/listeners/*", Deployer, Container(2)),
    ("POST", "/berth/listeners/*", Deployer, Container(2)),
    ("POST", "/containers/*/wait", Deployer, Container(1)),
    ("POST", "/containers/*/start", Deployer, Entered),
    ("POST", "/containers/*/stop", Deployer, Entered),
    ("POST", "/containers/*/restart", Deployer, Entered),
    ("POST", "/containers/*/kill", Deployer, Entered),
    ("POST", "/containers/*/pause", Deployer, Entered),
    ("POST", "/containers/*/unpause", Deployer, Entered),
    ("POST", "/containers/*/attach", Deployer, Entered),
    ("POST", "/containers/*/resize", Deployer, Entered),
    ("POST", "/containers/*/exec", Deployer, Entered),
    ("POST", "/containers/*/tunnel/*", Deployer, Entered),
    ("HEAD", "/containers/*/archive", Deployer, Entered),
    ("GET", "/containers/*/archive", Deployer, Entered),
    ("PUT", "/containers/*/archive", Deployer, Entered),
    ("GET", "/containers/*/export", Deployer, Entered),
    ("DELETE", "/containers/*", Deployer, Entered),
    ("GET", "/exec/*/json", ReadOnly, Exec),
    ("POST", "/exec/*/start", Deployer, Exec),
    ("POST", "/exec/*/resize", Deployer, Exec),
    ("GET", "/services/*", ReadOnly, Service(1)),
    ("GET", "/services/*/logs", ReadOnly, Service(1)),
    ("GET", "/berth/logs/*", ReadOnly, Service(2)),
    ("POST", "/berth/services/*/start", Deployer, Service(2)),
    ("POST", "/berth/services/*/stop", Deployer, Service(2)),
    ("POST", "/berth/services/*/run", Deployer, Service(2)),
    ("GET", "/tasks/*", ReadOnly, Task),
    ("GET", "/tasks/*/logs", ReadOnly, Task),
    ("GET", "/secrets/*", ReadOnly, File),
    ("GET", "/configs/*", ReadOnly, File),
    ("GET", "/networks/*", ReadOnly, Network),
    ("DELETE", "/networks/*", Deployer, Network),
    ("GET", "/volumes/*", ReadOnly, Volume),
    ("DELETE", "/volumes/*", Deployer, Volume),
    ("GET", "/images/**/json", ReadOnly, Image),
    ("GET", "/images/**/history", ReadOnly, Image),
    ("POST", "/images/**/tag", Deployer, Image),
    ("DELETE", "/images/**", Deployer, Image),
    // The request says for which project it makes something.
    ("POST", "/containers/create", Deployer, New),
    ("POST", "/networks/create", Deployer, New),
    ("POST", "/volumes/create", Deployer, New),
    ("POST", "/images/create", Deployer, New),
    ("POST", "/images/load", Deployer, New),
    ("POST", "/build", Deployer, New),
    ("POST", "/auth", Deployer, New),
    // `docker inspect` and `berth why` try a name as each kind of object, and give up at a 403.
    ("GET", "/containers/**/json", ReadOnly, Missing),
    ("GET", "/plugins/**/json", ReadOnly, Missing),
    ("GET", "/berth/placements/*", ReadOnly, Missing),
    // Shows all projects.
    ("GET", "/metrics", ReadOnly, Cluster),
    ("GET", "/system/df", ReadOnly, Cluster),
    ("GET", "/berth/crashed", ReadOnly, Cluster),
    ("GET", "/berth/placements", ReadOnly, Cluster),
    ("GET", "/berth/moves", ReadOnly, Cluster),
    ("GET", "/berth/authority", ReadOnly, Cluster),
    ("GET", "/berth/drains/*", ReadOnly, Cluster),
    ("GET", "/berth/history/local", ReadOnly, Cluster),
    ("GET", "/berth/https/local", ReadOnly, Cluster),
    ("GET", "/berth/usage/local", ReadOnly, Cluster),
    ("GET", "/berth/network/local", ReadOnly, Cluster),
    ("GET", "/berth/network/path", ReadOnly, Cluster),
    ("GET", "/berth/backups/policies/*", ReadOnly, Cluster),
    ("GET", "/berth/backups/restores", ReadOnly, Cluster),
    ("GET", "/berth/backups/status", ReadOnly, Cluster),
    ("GET", "/berth/backups/snapshots", ReadOnly, Cluster),
];

/// Whether a person who is no admin may make a request, and whose its object is then. `segments` are decoded.
#[must_use]
pub fn permit(person: &Person, method: &str, segments: &[&str]) -> Option<Owner> {
    // No later parser must be able to read the path otherwise.
    let is_plain = |segment: &&str| !matches!(*segment, "" | "." | "..") && !segment.contains(['?', '#', '%', '/']);
    if !segments.iter().all(is_plain) {
        return None;
    }

    let (_, _, role, owner) = *find(method, segments)?;
    let has_role = role == ReadOnly || person.role == Deployer;
    (has_role && (owner != Cluster || person.projects().is_none())).then_some(owner)
}

/// The entry of [`ROUTES`] for a request.
#[must_use]
pub fn find(method: &str, segments: &[&str]) -> Option<&'static (&'static str, &'static str, Role, Owner)> {
    let mut routes = ROUTES.iter().filter(|route| route.0 == method);
    routes.find(|route| matches(&Vec::from_iter(route.1.split('/').skip(1)), segments))
}

fn matches(pattern: &[&str], segments: &[&str]) -> bool {
    match (pattern, segments) {
        ([], []) => true,
        (["**", end @ ..], [_, ..]) => segments.len() > end.len() && segments.ends_with(end),
        ([first, pattern @ ..], [segment, segments @ ..]) => {
            (*first == "*" || first == segment) && matches(pattern, segments)
        }
        ([], [_, ..]) | ([_, ..], []) => false,
    }
}
