//! A client of the store with the manners of the name that berth was called by.

use std::io;
use std::time::Duration;

use berth_sdk::{
    ClientTls, Endpoint, EtcdClient, Failures, KeyAnswer, KeysCall, MembersError, Method, TlsFiles,
    parse_endpoints,
};
use tokio::time::timeout;

use super::{failures, show, users};
use crate::args::{Format, GlobalFlags, StoreClientFlags};
use crate::exit::{self, FAILED, Failure, STORE_ERROR, STORE_UNREACHABLE};
use crate::terminal::{note, print};

/// The port of an endpoint that names none.
const DEFAULT_PORT: u16 = 2379;

/// Whose manners: words, exit codes, which members are asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CliStyle {
    /// berth's own.
    Berth,
    /// Those of etcdctl, to the byte.
    Etcdctl,
}

/// How a key is printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeyFormat {
    /// Its value.
    Simple,
    /// Its value and its numbers.
    Extended,
    /// A JSON document.
    Json,
    /// A name that etcdctl does not know and complains about only after the request.
    Unknown(String),
}

/// What it takes to reach the store.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionConfig {
    pub(crate) endpoints: String,
    pub(crate) request_timeout: Option<Duration>,
    pub(crate) total_timeout: Option<Duration>,
    pub(crate) debug: bool,
    /// A name and a password with a colon between them; the password is asked for without.
    pub(crate) user: Option<String>,
    /// For members whose URLs are https.
    pub(crate) tls: TlsFiles,
}

/// A client of the store.
#[derive(Debug, Clone)]
pub(crate) struct Session {
    client: EtcdClient,
    key_format: KeyFormat,
    style: CliStyle,
    total_timeout: Option<Duration>,
    debug: bool,
}

impl Session {
    /// A session of `berth`.
    pub(crate) fn open(global: &GlobalFlags, store: &StoreClientFlags) -> Result<Self, Failure> {
        let key_format = match global.format {
            Format::Text => KeyFormat::Simple,
            Format::Extended => KeyFormat::Extended,
            Format::Json => KeyFormat::Json,
        };
        let connection = ConnectionConfig {
            endpoints: store.peers.clone().unwrap_or_else(|| global.endpoints.clone()),
            request_timeout: store.timeout,
            total_timeout: store.total_timeout,
            debug: store.debug,
            user: store.username.clone(),
            tls: TlsFiles {
                ca: store.ca_file.clone(),
                cert: store.cert_file.clone(),
                key: store.key_file.clone(),
                insecure: store.insecure_skip_tls_verify,
            },
        };
        Self::new(connection, key_format, CliStyle::Berth)
    }

    /// A session of etcdctl; [`Session::sync`] comes next.
    pub(crate) fn for_etcdctl(connection: ConnectionConfig, key_format: KeyFormat) -> Result<Self, Failure> {
        Self::new(connection, key_format, CliStyle::Etcdctl)
    }

    /// The same for a command that sends a request for each key: a new connection for each would use up the host's ports.
    pub(crate) fn with_keep_alive(&self) -> Self {
        Self {
            client: self.client.clone().keeping_connections(),
            ..self.clone()
        }
    }

    fn new(connection: ConnectionConfig, key_format: KeyFormat, style: CliStyle) -> Result<Self, Failure> {
        let endpoints = parse_endpoints(&connection.endpoints, Some(DEFAULT_PORT))?;
        let mut client = EtcdClient::new(endpoints)?;
        if let Some(request_timeout) = connection
            .request_timeout
            .filter(|request_timeout| !request_timeout.is_zero())
        {
            client = client.with_limit(request_timeout);
        }
        if let Some(user) = &connection.user {
            let prompted;
            let (name, password) = match user.split_once(':') {
                Some(split) => split,
                None => {
                    prompted = users::prompt_password(style, "Password: ")?;
                    (user.as_str(), prompted.as_str())
                }
            };
            client = client.with_user(name, password);
        }
        if !connection.tls.is_empty() {
            let tls = ClientTls::new(&connection.tls).map_err(|error| {
                let error = anyhow::Error::new(error);
                Failure::usage(format!("--ca-file, --cert-file, --key-file: {error:#}"))
            })?;
            client = client.with_tls(Some(tls));
        }
        if connection.debug {
            client = client.with_observer(show_request);
        }
        Ok(Self {
            client,
            key_format,
            style,
            total_timeout: connection
                .total_timeout
                .filter(|total_timeout| !total_timeout.is_zero()),
            debug: connection.debug,
        })
    }

    /// Goes on with the client URLs of all members, as etcdctl does in front of its commands.
    pub(crate) async fn sync(&mut self) -> Result<(), Failure> {
        if self.debug {
            note(&format!(
                "start to sync cluster using endpoints({})",
                self.endpoint_list(",")
            ));
        }
        match self.client.members().await {
            Ok(members) => {
                let urls: Vec<String> = members
                    .into_iter()
                    .flat_map(|member| member.client_urls)
                    .collect();
                if urls.is_empty() {
                    let given = self.endpoint_list(",");
                    note("etcd cluster has no published client endpoints.");
                    note(&format!(
                        "Try '--no-sync' if you want to access non-published client endpoints({given})."
                    ));
                    return Err(failures::error(STORE_ERROR, "client: no endpoints available"));
                }
                self.client = self
                    .client
                    .with_members(parse_endpoints(&urls.join(","), Some(DEFAULT_PORT))?)?;
            }
            Err(MembersError::Unanswered(failures)) if failures::never_connected(&failures) => {
                return Err(failures::failure(STORE_UNREACHABLE, &failures, false));
            }
            // The command itself will find out with the members that were given.
            Err(MembersError::Unanswered(_) | MembersError::Refused { .. }) => {}
        }
        if self.debug {
            note(&format!("got endpoints({}) after sync", self.endpoint_list(",")));
        }
        Ok(())
    }

    /// Says which members will be asked.
    pub(crate) fn log_endpoints(&self) {
        if self.debug {
            note(&format!("Cluster-Endpoints: {}", self.endpoint_list(", ")));
        }
    }

    fn endpoint_list(&self, separator: &str) -> String {
        let endpoints: Vec<String> = self.client.endpoints().map(Endpoint::to_string).collect();
        endpoints.join(separator)
    }

    pub(crate) fn client(&self) -> &EtcdClient {
        &self.client
    }

    pub(crate) fn style(&self) -> CliStyle {
        self.style
    }

    pub(crate) fn key_format(&self) -> &KeyFormat {
        &self.key_format
    }

    pub(crate) fn is_json(&self) -> bool {
        self.key_format == KeyFormat::Json && self.style == CliStyle::Berth
    }

    pub(crate) fn is_simple(&self) -> bool {
        self.key_format == KeyFormat::Simple
    }

    /// Sends a request.
    pub(crate) async fn send(&self, call: &KeysCall) -> Result<KeyAnswer, Failure> {
        self.send_with_timeout(call, false).await
    }

    /// Sends a request that etcd's client tries only once; berth's own client decides by what happened.
    pub(crate) async fn send_once(&self, call: &KeysCall) -> Result<KeyAnswer, Failure> {
        self.send_with_timeout(call, true).await
    }

    /// Waits for a change, without a limit.
    pub(crate) async fn wait(&self, call: &KeysCall) -> Result<KeyAnswer, Failures> {
        self.client.send(call).await
    }

    async fn send_with_timeout(&self, call: &KeysCall, once: bool) -> Result<KeyAnswer, Failure> {
        let sent = self.client.send(call);
        let response = match self.total_timeout {
            None => sent.await,
            Some(total_timeout) => match timeout(total_timeout, sent).await {
                Ok(response) => response,
                Err(_) => return Err(self.timeout_error(total_timeout)),
            },
        };
        response.map_err(|failures| self.failed(failures, once))
    }

    fn timeout_error(&self, total_timeout: Duration) -> Failure {
        match self.style {
            CliStyle::Berth => Failure::new(
                STORE_UNREACHABLE,
                anyhow::anyhow!("the store did not answer within {total_timeout:?}"),
            ),
            CliStyle::Etcdctl => failures::error(STORE_ERROR, "context deadline exceeded"),
        }
    }

    /// The end of a command that a request failed.
    pub(crate) fn failed(&self, failures: Failures, once: bool) -> Failure {
        match self.style {
            CliStyle::Berth => exit::store_failure(failures.into_error()),
            CliStyle::Etcdctl => failures::failure(STORE_ERROR, &failures, once),
        }
    }

    /// The end of a command that makes no sense.
    pub(crate) fn usage(&self, text: &str) -> Failure {
        match self.style {
            CliStyle::Berth => Failure::usage(text.to_owned()),
            CliStyle::Etcdctl => failures::error(FAILED, text),
        }
    }

    /// The end of a command on members.
    pub(crate) fn members_failed(&self, error: MembersError) -> Failure {
        match (self.style, error) {
            (_, MembersError::Refused { message, .. }) => Failure::usage(message),
            (CliStyle::Berth, MembersError::Unanswered(failures)) => {
                exit::store_failure(failures.into_error())
            }
            (CliStyle::Etcdctl, MembersError::Unanswered(failures)) => {
                Failure::usage(failures::unavailable(failures.errors()))
            }
        }
    }

    /// Prints a key in the shape that was asked for.
    pub(crate) fn show(&self, response: &KeyAnswer) -> io::Result<()> {
        match &self.key_format {
            KeyFormat::Simple => print(&show::simple(&response.event)),
            KeyFormat::Extended => print(&show::extended(response)),
            KeyFormat::Json => print(&show::json(&response.event)),
            KeyFormat::Unknown(name) => {
                note(&format!("Unsupported output format: {name}"));
                Ok(())
            }
        }
    }
}

/// A request as a command line that can be pasted.
fn show_request(method: &Method, url: &str, form: Option<&str>) {
    let form = form.map(|form| format!(" -d \"{form}\"")).unwrap_or_default();
    note(&format!("cURL Command: curl -X {method} {url}{form}"));
}
