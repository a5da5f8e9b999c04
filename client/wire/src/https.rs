//! The labels of HTTPS routes, and the documents of `/berth/https`. Times are Unix seconds.

use serde::{Deserialize, Serialize};

use crate::message::Remedies;

/// A service's routes, separated by commas: names, each with an optional path prefix.
pub const HTTPS_LABEL: &str = "berth.https";
/// The port in the tasks.
pub const PORT_LABEL: &str = "berth.https.port";
/// `http1` or `h2c`.
pub const PROTOCOL_LABEL: &str = "berth.https.protocol";
/// Names that are redirected to the first route.
pub const REDIRECT_LABEL: &str = "berth.https.redirect";
/// The secret with the user's own PEM chain and key.
pub const CERTIFICATE_LABEL: &str = "berth.https.certificate";
/// The secret with the htpasswd file of those who may visit the routes.
pub const USERS_LABEL: &str = "berth.https.users";

/// The ports that every host opens while a route exists.
pub const PORTS: [u16; 2] = [80, 443];
/// The ACME directory of a cluster that has set none.
pub const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// Whether a label is [`HTTPS_LABEL`] or below it.
#[must_use]
pub fn is_https_label(name: &str) -> bool {
    let rest = name.strip_prefix(HTTPS_LABEL);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// The operator's choices. An empty field has its default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpsSetting {
    /// The URL of the CA's ACME directory.
    pub acme_directory: String,
    /// PEM certificates to trust for that URL, besides the system's.
    pub acme_ca: String,
    /// The contact of the ACME account.
    pub acme_email: String,
    /// The subnets whose `X-Forwarded-*` and PROXY headers count.
    pub trust: Vec<String>,
}

impl HttpsSetting {
    /// The URL of the ACME directory in effect.
    #[must_use]
    pub fn directory(&self) -> &str {
        match self.acme_directory.as_str() {
            "" => LETS_ENCRYPT,
            directory => directory,
        }
    }
}

/// The request of `POST /berth/https`. A missing field stays, and an empty one returns to its default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpsSettingRequest {
    /// See [`HttpsSetting::acme_directory`].
    pub acme_directory: Option<String>,
    /// See [`HttpsSetting::acme_ca`].
    pub acme_ca: Option<String>,
    /// See [`HttpsSetting::acme_email`].
    pub acme_email: Option<String>,
    /// See [`HttpsSetting::trust`].
    pub trust: Option<Vec<String>>,
}

/// The response of `GET /berth/https`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpsReport {
    /// The setting.
    pub setting: HttpsSetting,
    /// The routes, by name and prefix.
    pub routes: Vec<RouteReport>,
    /// One message for each running host that does not serve them in full.
    pub problems: Vec<String>,
    /// Why the proxies have recently made responses themselves. Only the query `reasons=true` asks them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reasons: Vec<ReasonReport>,
    /// The names of the running hosts whose reasons are missing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing_hosts: Vec<String>,
    /// The commands that its texts advise.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}

impl HttpsReport {
    /// Whether every route is served by every running host, and no renewal is failing.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        let is_fine = |route: &RouteReport| route.is_served && route.problem.is_none();
        self.problems.is_empty() && self.routes.iter().all(is_fine)
    }
}

/// The responses that one host's proxy has made for one route, task and reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReasonReport {
    /// The name of the proxy's host.
    pub host: String,
    /// See [`RouteReport::route`]; `None` if the requests had no route, or could not be read.
    pub route: Option<String>,
    /// The name or else the address of the task that was tried last, if any.
    pub task: Option<String>,
    /// Their status.
    pub status: u16,
    /// Their reason, for people.
    pub reason: String,
    /// How many there were since `first`.
    pub count: u64,
    /// The time of the first.
    pub first: i64,
    /// The time of the last.
    pub last: i64,
}

/// The state of one route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RouteReport {
    /// The name and the prefix, such as `shop.example.com/api`.
    pub route: String,
    /// The name of its service.
    pub service: String,
    /// The name to which it redirects, if it does.
    pub redirects_to: Option<String>,
    /// The tasks that get requests.
    pub ready_tasks: u64,
    /// The tasks that the service should have; 0 while it is stopped.
    pub wanted_tasks: u64,
    /// The hosts that accept its connections.
    pub serving_hosts: u64,
    /// All hosts.
    pub hosts: u64,
    /// When its certificate expires, if it has one.
    pub not_after: Option<i64>,
    /// The state of the certificate, such as `valid until 2027-03-30`, or `none: ` and the cause.
    pub certificate: String,
    /// Whether its first certificate is on its way to the hosts, and nothing has failed yet.
    pub is_pending: bool,
    /// Whether a request would reach a task, or be redirected, with a valid certificate.
    pub is_served: bool,
    /// Why it is not served, or why its renewal is failing; `None` while it is pending.
    pub problem: Option<String>,
    /// The commands that its texts advise. Empty within an [`HttpsReport`], which has those of all its parts.
    #[serde(skip_serializing_if = "Remedies::is_empty")]
    pub remedies: Remedies,
}
