//! A store client that behaves like `berth` or `etcdctl`, depending on the name the binary was invoked by.

use std::io;
use std::time::Duration;

use berth_etcd3::auth::Credentials;
use berth_sdk::{
    ClientTls, Endpoint, EtcdClient, Failures, KeyAnswer, KeysCall, MembersError, Method, TlsFiles, parse_endpoints,
};
use tokio::time::timeout;

use super::{failures, show, users};
use crate::args::{Format, GlobalFlags, StoreClientFlags};
use crate::commands::docker::hints::with_user_hint;
use crate::plumbing::exit::{self, FAILED, Failure, Outcome, STORE_ERROR, STORE_UNREACHABLE};
use crate::plumbing::terminal::{eprint_line, print, print_raw};

/// Port used when an endpoint specifies none.
const DEFAULT_PORT: u16 = 2379;

/// Whether messages, exit codes and endpoint selection follow `berth` or etcdctl conventions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CliStyle {
    /// Berth's own error messages and exit codes.
    Berth,
    /// Byte-for-byte compatible with etcdctl.
    Etcdctl,
}

/// Output format for keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum KeyFormat {
    /// Print only the key's value.
    Simple,
    /// Print the key's value, indexes and TTL.
    Extended,
    /// Print the response as JSON.
    Json,
    /// An unknown output format. As in etcdctl, the error is reported only after the request has been sent.
    Unknown(String),
}

/// Settings for connecting to the store.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionConfig {
    pub(crate) endpoints: String,
    pub(crate) request_timeout: Option<Duration>,
    pub(crate) total_timeout: Option<Duration>,
    pub(crate) debug: bool,
    /// `user:password`. Without the colon, the password is prompted for.
    pub(crate) user: Option<String>,
    /// TLS files for https endpoints.
    pub(crate) tls: TlsFiles,
}

/// A store client with the command's output settings.
#[derive(Debug, Clone)]
pub(crate) struct StoreSession {
    client: EtcdClient,
    credentials: Option<Credentials>,
    key_format: KeyFormat,
    style: CliStyle,
    total_timeout: Option<Duration>,
    debug: bool,
}

impl StoreSession {
    /// Creates a store client from the flags, with `berth` rather than etcdctl error messages and exit codes.
    pub(crate) fn open(global: &GlobalFlags, store: &StoreClientFlags) -> Result<Self, Failure> {
        let key_format = match global.format {
            Format::Text => KeyFormat::Simple,
            Format::Extended => KeyFormat::Extended,
            Format::Json => KeyFormat::Json,
        };
        let mut connection = ConnectionConfig {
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
        let client = crate::remote::store_client(global)?;
        if client.is_some() {
            connection.tls = TlsFiles::default();
        }
        Self::new(client, connection, key_format, CliStyle::Berth)
    }

    /// Creates a store client that behaves like etcdctl. Call [`Self::sync_endpoints`] next to fetch the
    /// members' endpoints.
    pub(crate) fn for_etcdctl(connection: ConnectionConfig, key_format: KeyFormat) -> Result<Self, Failure> {
        Self::new(None, connection, key_format, CliStyle::Etcdctl)
    }

    /// Clones this session with HTTP keep-alive enabled, for commands that send one request per key and would
    /// otherwise exhaust ephemeral ports.
    pub(crate) fn with_keep_alive(&self) -> Self {
        Self {
            client: self.client.clone().keeping_connections(),
            ..self.clone()
        }
    }

    /// Applies the connection settings, and may prompt for a password. A zero timeout counts as unset.
    ///
    /// A given `client` replaces the endpoints of `connection`.
    fn new(
        client: Option<EtcdClient>,
        connection: ConnectionConfig,
        key_format: KeyFormat,
        style: CliStyle,
    ) -> Result<Self, Failure> {
        let mut client = match client {
            Some(client) => client,
            None => EtcdClient::new(parse_endpoints(&connection.endpoints, Some(DEFAULT_PORT))?)?,
        };
        if let Some(timeout) = connection.request_timeout
            && !timeout.is_zero()
        {
            client = client.with_limit(timeout);
        }

        let mut credentials = None;
        if let Some(user) = connection.user {
            let (name, password) = match user.split_once(':') {
                Some((name, password)) => (name.to_owned(), password.to_owned()),
                None => (user, users::prompt_password(style, "Password: ")?),
            };
            client = client.with_user(&name, &password);
            credentials = Some(Credentials { name, password });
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
            credentials,
            key_format,
            style,
            total_timeout: connection.total_timeout.filter(|timeout| !timeout.is_zero()),
            debug: connection.debug,
        })
    }

    /// Replaces the endpoints with the client URLs of all members, as etcdctl does before a command.
    pub(crate) async fn sync_endpoints(&mut self) -> Result<(), Failure> {
        if self.debug {
            eprint_line(&format!(
                "start to sync cluster using endpoints({})",
                self.endpoint_list(",")
            ));
        }

        match self.client.members().await {
            Ok(members) => {
                let urls: Vec<String> = members.into_iter().flat_map(|member| member.client_urls).collect();
                if urls.is_empty() {
                    let given = self.endpoint_list(",");
                    eprint_line("etcd cluster has no published client endpoints.");
                    eprint_line(&format!(
                        "Try '--no-sync' if you want to access non-published client endpoints({given})."
                    ));
                    return Err(failures::etcdctl_error(STORE_ERROR, "client: no endpoints available"));
                }
                self.client = self
                    .client
                    .with_members(parse_endpoints(&urls.join(","), Some(DEFAULT_PORT))?)?;
            }
            Err(MembersError::Unanswered(failures)) if failures::never_connected(&failures) => {
                return Err(failures::etcdctl_request_error(STORE_UNREACHABLE, &failures, false));
            }
            // If the member list is unavailable, keep the configured endpoints; the command's own request
            // will report any error.
            Err(MembersError::Unanswered(_) | MembersError::Refused { .. }) => {}
        }

        if self.debug {
            eprint_line(&format!("got endpoints({}) after sync", self.endpoint_list(",")));
        }
        Ok(())
    }

    /// Prints the endpoints in use, if `--debug` is set.
    pub(crate) fn log_endpoints(&self) {
        if self.debug {
            eprint_line(&format!("Cluster-Endpoints: {}", self.endpoint_list(", ")));
        }
    }

    fn endpoint_list(&self, separator: &str) -> String {
        let endpoints: Vec<String> = self.client.endpoints().map(Endpoint::to_string).collect();
        endpoints.join(separator)
    }

    pub(crate) fn client(&self) -> &EtcdClient {
        &self.client
    }

    pub(crate) fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    /// Runs a command, subject to `--total-timeout`.
    pub(crate) async fn within_total_timeout(&self, command: impl Future<Output = Outcome>) -> Outcome {
        match self.total_timeout {
            None => command.await,
            Some(limit) => timeout(limit, command).await.map_err(|_| self.timeout_error(limit))?,
        }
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

    pub(crate) fn is_simple_format(&self) -> bool {
        self.key_format == KeyFormat::Simple
    }

    /// Sends a v2 keys request, subject to the command's total timeout.
    pub(crate) async fn send(&self, call: &KeysCall) -> Result<KeyAnswer, Failure> {
        self.send_with_timeout(call, false).await
    }

    /// Like `send`, including its retries, but reports errors in the format that etcdctl uses for non-retried requests.
    pub(crate) async fn send_with_brief_errors(&self, call: &KeysCall) -> Result<KeyAnswer, Failure> {
        self.send_with_timeout(call, true).await
    }

    /// Sends a watch request, without a timeout.
    pub(crate) async fn send_watch(&self, call: &KeysCall) -> Result<KeyAnswer, Failures> {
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
        response.map_err(|failures| self.request_failure(failures, once))
    }

    fn timeout_error(&self, total_timeout: Duration) -> Failure {
        match self.style {
            CliStyle::Berth => Failure::new(
                STORE_UNREACHABLE,
                anyhow::anyhow!("the store did not respond within {total_timeout:?}"),
            ),
            CliStyle::Etcdctl => failures::etcdctl_error(STORE_ERROR, "context deadline exceeded"),
        }
    }

    /// Converts a failed request to the command's error and exit code.
    pub(crate) fn request_failure(&self, failures: Failures, once: bool) -> Failure {
        match self.style {
            CliStyle::Berth => exit::store_failure(failures.into_error()),
            CliStyle::Etcdctl => failures::etcdctl_request_error(STORE_ERROR, &failures, once),
        }
    }

    /// Builds a usage error in the style of `berth` or etcdctl, whichever was invoked.
    pub(crate) fn usage_error(&self, text: &str) -> Failure {
        match self.style {
            CliStyle::Berth => Failure::usage(text.to_owned()),
            CliStyle::Etcdctl => failures::etcdctl_error(FAILED, text),
        }
    }

    /// Converts a members API error to the command's error and exit code.
    pub(crate) fn members_api_failure(&self, error: MembersError) -> Failure {
        match (self.style, error) {
            (CliStyle::Berth, MembersError::Refused { message, .. }) => Failure::usage(with_user_hint(&message)),
            (CliStyle::Etcdctl, MembersError::Refused { message, .. }) => Failure::usage(message),
            (CliStyle::Berth, MembersError::Unanswered(failures)) => exit::store_failure(failures.into_error()),
            (CliStyle::Etcdctl, MembersError::Unanswered(failures)) => {
                Failure::usage(failures::cluster_unavailable_message(failures.errors()))
            }
        }
    }

    /// Prints a key in the requested output format.
    pub(crate) fn print_response(&self, response: &KeyAnswer) -> io::Result<()> {
        match &self.key_format {
            KeyFormat::Simple => print_raw(&show::format_simple(&response.event)),
            KeyFormat::Extended => print_raw(&show::format_extended(response)),
            KeyFormat::Json => print(&show::format_json(&response.event)),
            KeyFormat::Unknown(name) => {
                eprint_line(&format!("Unsupported output format: {name}"));
                Ok(())
            }
        }
    }
}

/// Prints a request as an equivalent curl command.
fn show_request(method: &Method, url: &str, form: Option<&str>) {
    let form = form.map(|form| format!(" -d \"{form}\"")).unwrap_or_default();
    eprint_line(&format!("cURL Command: curl -X {method} {url}{form}"));
}
