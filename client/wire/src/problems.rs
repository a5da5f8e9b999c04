//! The list of what needs a person. `berth status`, `berth why`, the web UI, alerts and metrics render it, and judge
//! nothing themselves.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::message::Remedy;

/// The route of a [`ProblemList`], on the engine's sockets and on the store's client port.
pub const PROBLEMS_PATH: &str = "/berth/problems";

/// How urgently a person is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// It will become serious, or a change did not arrive.
    Warning,
    /// Users or data are affected.
    Serious,
}

/// What is wrong, with the most far-reaching kinds first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProblemKind {
    /// The responding host reaches no majority of the members.
    NoQuorum,
    /// The store has reached its quota or memory budget.
    StoreFull,
    /// A document of the cluster cannot be parsed, so nothing that depends on it changes or heals.
    UnreadableDocument,
    /// A member is unreachable or unhealthy, although its host is not lost.
    MemberFailing,
    /// A host does not renew its lease.
    HostLost,
    /// Berth has been stopped on a host for longer than a restart takes.
    HostStopped,
    /// A host receives changes late.
    HostBehind,
    /// A host's disk is full, or nearly so.
    DiskFull,
    /// A host has not renewed its certificate.
    HostCertificate,
    /// A host's clock is far from the others'.
    HostClock,
    /// Hosts do not reach each other through the cluster network.
    Network,
    /// No replica of a service serves, although one should.
    ServiceDown,
    /// A service lacks some of its replicas.
    ServiceDegraded,
    /// A service's replica, or a container, is [crashing](crate::crashes).
    CrashLoop,
    /// A change of a service or stack has not arrived.
    DeployFailed,
    /// A canary has waited for its promotion for a day.
    CanaryWaiting,
    /// A job's last run or attempt has failed.
    JobFailed,
    /// A job still runs when its next run is due.
    JobOverran,
    /// A job's run has not started.
    JobMissed,
    /// The kernel has killed a process for memory within the last hour.
    OutOfMemory,
    /// A container that is no task has crashed, or fails its health check.
    ContainerFailing,
    /// A container that is no task should run, but cannot be placed or started.
    ContainerWaiting,
    /// An HTTPS route is not served.
    RouteDown,
    /// Most requests to an HTTPS route fail.
    RouteFailing,
    /// A certificate is near its end, or a host's proxy fails.
    HttpsWarning,
    /// Backups are overdue, failing or damaged.
    BackupFailing,
    /// Backups need attention before they fail.
    BackupWarning,
    /// The receiver of alerts has refused a message, or cannot be reached.
    AlertsFailing,
    /// A host runs a release that is too old for the cluster.
    HostOutdated,
    /// Any other kind.
    #[serde(other)]
    Unknown,
}

/// What sort of thing has a problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SubjectKind {
    /// The cluster or its store as a whole, which has no name.
    Cluster,
    /// A host.
    Host,
    /// A stack.
    Stack,
    /// A Docker service or job.
    Service,
    /// A container that is no task.
    Container,
    /// An HTTPS route.
    Route,
    /// A volume.
    Volume,
    /// Any other kind.
    #[serde(other)]
    Unknown,
}

/// The thing that has a problem, or that something has happened to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subject {
    /// What it is.
    pub kind: SubjectKind,
    /// The name by which commands know it, such as `shop_web`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The ID of a host or container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Its stack or Compose project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<String>,
}

/// Something that needs a person. There is at most one of each kind for a subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// With what.
    pub subject: Subject,
    /// How urgent it is.
    pub severity: Severity,
    /// When it began, in Unix seconds; `None` while nobody has recorded that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<i64>,
    /// The state and its cause in one line that follows the subject's name, such as `down: exits with 1, 41 times`.
    /// Anyone may see it, so it quotes no path, error or output.
    pub cause: String,
    /// Lines that may hold secrets: quoted errors, the output of checks, and the end of a log.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub details: Vec<String>,
    /// The commands that help, from the one that loses least. Anyone may see them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remedies: Vec<Remedy>,
    /// What suffers from it and so has no problem of its own, such as the services of a lost host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub affected: Vec<Subject>,
    /// Names for what is worth an alert of its own while the problem lasts: the deploy that has failed, or the
    /// services that a lost host takes down.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub incidents: BTreeSet<String>,
    /// The container whose log may explain it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogSource>,
}

/// Where a log is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSource {
    /// The host's ID; `None` on a host without a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<crate::ids::HostId>,
    /// The container's ID.
    pub container: crate::ids::ContainerId,
}

/// All problems, as one host sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProblemList {
    /// The serious ones first, then by kind and subject.
    pub problems: Vec<Problem>,
    /// Without quorum this is false, and the list has only what the host observes itself.
    pub is_complete: bool,
    /// Choices that are no problem, but that "no problems" must not hide, such as that backups are off.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<crate::message::Message>,
}

impl ProblemList {
    /// Whether a problem has left the list only by getting worse, or by moving under an absent host. Its end would read
    /// as a recovery.
    #[must_use]
    pub fn implies(&self, unlisted: &Problem) -> bool {
        use ProblemKind::{
            ContainerFailing, ContainerWaiting, HostLost, HostStopped, JobMissed, JobOverran, ServiceDegraded,
            ServiceDown,
        };

        self.problems.iter().any(|listed| match (unlisted.kind, listed.kind) {
            (ServiceDegraded, ServiceDown) | (HostStopped, HostLost) => listed.subject == unlisted.subject,
            (
                ServiceDown | ServiceDegraded | ContainerFailing | ContainerWaiting | JobOverran | JobMissed,
                HostLost | HostStopped,
            ) => listed.severity == Severity::Serious && listed.affected.contains(&unlisted.subject),
            _ => false,
        })
    }
}

impl Subject {
    /// The project that it is, or belongs to.
    #[must_use]
    pub fn project(&self) -> Option<&str> {
        let own_name = (self.kind == SubjectKind::Stack).then_some(self.name.as_str());
        self.stack.as_deref().or(own_name)
    }

    /// A subject without an ID or stack.
    #[must_use]
    pub fn new(kind: SubjectKind, name: impl Into<String>) -> Self {
        Self {
            kind,
            name: name.into(),
            id: None,
            stack: None,
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let name = &self.name;
        match self.kind {
            SubjectKind::Cluster => f.write_str("cluster"),
            SubjectKind::Host => write!(f, "host {name}"),
            SubjectKind::Stack => write!(f, "stack {name}"),
            SubjectKind::Volume => write!(f, "volume {name}"),
            SubjectKind::Service | SubjectKind::Container | SubjectKind::Route | SubjectKind::Unknown => {
                f.write_str(name)
            }
        }
    }
}

impl Problem {
    /// A problem without a beginning, details or remedies.
    #[must_use]
    pub fn new(kind: ProblemKind, subject: Subject, severity: Severity, cause: impl Into<String>) -> Self {
        Self {
            kind,
            subject,
            severity,
            since: None,
            cause: cause.into(),
            details: Vec::new(),
            remedies: Vec::new(),
            affected: Vec::new(),
            incidents: BTreeSet::new(),
            log: None,
        }
    }

    /// Whether it is about a subject, or makes that suffer.
    #[must_use]
    pub fn concerns(&self, is_wanted: impl Fn(&Subject) -> bool) -> bool {
        is_wanted(&self.subject) || self.affected.iter().any(is_wanted)
    }

    /// The problem as an anonymous visitor of the web UI may see it.
    #[must_use]
    pub fn without_details(self) -> Self {
        Self {
            details: Vec::new(),
            log: None,
            ..self
        }
    }
}
