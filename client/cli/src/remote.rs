//! Where a command acts: resolves `--host`, `--context` and a grant's variables to an engine and a store.

mod context;
pub(crate) mod dial_stdio;
pub(crate) mod multiplex;
pub(crate) mod ssh;

use std::io;
use std::net::UdpSocket;

use berth_sdk::{ClientTls, Endpoint, EngineClient, EtcdClient};
use berth_wire::grants::{DOCKER_PORT, KEYS_PORT};

use crate::args::{Command, ComposeCommand, DockerCommand, GlobalFlags, LOCAL_SOCKET};
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::terminal::{print_diagnostic, shell_line};
use multiplex::Api;
use ssh::SshUrl;

/// The standard Docker Engine API ports.
const PLAIN_PORT: u16 = 2375;
const TLS_PORT: u16 = 2376;

/// Default socket of the cluster-wide Docker API; `--socket` can change its location.
const CLUSTER_SOCKET: &str = "unix:///run/berth/cluster.sock";

const NO_STORE: &str = "this context leads only to the Docker API. For the store, add --endpoints, or use a context \
    with ssh:// or with the port and files of a grant";

/// The engine that the flags and variables name.
enum Target {
    Direct(Endpoint, Option<ClientTls>),
    Ssh(SshUrl),
}

impl Target {
    fn resolve(global: &GlobalFlags) -> Result<Self, Failure> {
        let context = context_name(global).map(context::read).transpose();
        let (host, files) = match context.map_err(|error| Failure::new(FAILED, error))? {
            Some(context) => (context.host, Some(context.tls)),
            None => (host_url(global), None),
        };
        if host.starts_with(ssh::SCHEME) {
            let url = SshUrl::parse(&host)?;
            let wants_cluster = files.is_none() && global.host == "cluster";
            return Ok(Self::Ssh(if wants_cluster { url.of_cluster() } else { url }));
        }
        let tls = match files {
            Some(files) => (!files.is_empty()).then(|| ClientTls::new(&files)).transpose()?,
            None => global.tls.for_client()?,
        };
        let mut endpoint = Endpoint::parse(&host, Some(if tls.is_some() { TLS_PORT } else { PLAIN_PORT }))?;
        if let Endpoint::Tcp { tls: secure, .. } = &mut endpoint {
            *secure |= tls.is_some();
        }
        Ok(Self::Direct(endpoint, tls))
    }
}

/// As for Docker, the context `default` stands for the other flags and variables.
fn context_name(global: &GlobalFlags) -> Option<&str> {
    global.docker_context.as_deref().filter(|name| *name != "default")
}

/// `--host`, with `cluster` replaced by what it stands for.
fn host_url(global: &GlobalFlags) -> String {
    if global.host != "cluster" {
        return global.host.clone();
    }
    let ssh = std::env::var("BERTH_HOST")
        .ok()
        .filter(|host| host.starts_with(ssh::SCHEME));
    let granted = granted_host().filter(|_| global.tls.tlsverify);
    ssh.or(granted).unwrap_or_else(|| CLUSTER_SOCKET.to_owned())
}

/// The access port that a grant's `env` has named, which serves the cluster.
pub(crate) fn granted_host() -> Option<String> {
    let mut host = std::env::var("BERTH_HOST").ok()?;
    if host == "cluster" {
        host = std::env::var("DOCKER_HOST").ok()?;
    }
    is_access_port(&host).then_some(host)
}

fn is_access_port(url: &str) -> bool {
    url.ends_with(&format!(":{DOCKER_PORT}"))
}

/// Whether ssh or a context is used. Unlike other addresses, these apply to the whole command, not only to its engine.
pub(crate) fn is_redirected(global: &GlobalFlags) -> bool {
    context_name(global).is_some() || host_url(global).starts_with(ssh::SCHEME)
}

fn is_typed(global: &GlobalFlags) -> bool {
    global.host_typed || context_name(global).is_some()
}

/// Whether the store is that of the engine's host. A flag overrides a variable, and otherwise `--endpoints` wins.
fn store_follows_engine(global: &GlobalFlags) -> bool {
    if global.endpoints_typed {
        false
    } else if is_redirected(global) {
        is_typed(global) || global.endpoints_default
    } else {
        global.endpoints_default && global.tls.tlsverify && is_access_port(&host_url(global))
    }
}

/// The client of the engine named on the command line.
pub(crate) fn engine_client(global: &GlobalFlags) -> Result<EngineClient, Failure> {
    let client = match Target::resolve(global)? {
        Target::Direct(endpoint, tls) => EngineClient::new(endpoint).with_tls(tls),
        Target::Ssh(url) => EngineClient::new(url.endpoint()).with_connector(|| ssh::connect(Api::Engine)),
    };
    Ok(client.with_release_check())
}

/// The client of the store at the engine's host; `None` if `--endpoints` applies.
pub(crate) fn store_client(global: &GlobalFlags) -> Result<Option<EtcdClient>, Failure> {
    if !store_follows_engine(global) {
        return Ok(None);
    }
    Ok(Some(match Target::resolve(global)? {
        Target::Ssh(url) => EtcdClient::new(vec![url.endpoint()])?.with_connector(|| ssh::connect(Api::Store)),
        Target::Direct(Endpoint::Unix(_), _) => return Ok(None),
        Target::Direct(
            Endpoint::Tcp {
                host,
                port: DOCKER_PORT,
                ..
            },
            tls,
        ) => EtcdClient::from_list(&format!("https://{host}:{KEYS_PORT}"))?.with_tls(tls),
        // `version` and `why` still print what the engine knows.
        Target::Direct(endpoint, _) => {
            EtcdClient::new(vec![endpoint])?.with_connector(|| async { Err(io::Error::other(NO_STORE)) })
        }
    }))
}

/// The engine that the same ssh login or grant reaches as `store`; `None` if the store is reached in another way.
pub(crate) fn engine_beside(global: &GlobalFlags, store: &EtcdClient) -> Option<EngineClient> {
    let engine = engine_client(global).ok()?;
    let is_beside = store.endpoints().any(|member| match (engine.endpoint(), member) {
        (
            Endpoint::Tcp {
                host,
                port: DOCKER_PORT,
                ..
            },
            Endpoint::Tcp {
                host: other,
                port: KEYS_PORT,
                ..
            },
        ) => host == other,
        _ => member.is_behind_ssh(),
    });
    is_beside.then_some(engine)
}

/// Whether the engine is behind ssh, or at an address that this machine does not have.
pub(crate) fn is_remote(client: &EngineClient) -> bool {
    let Endpoint::Tcp { host, .. } = client.endpoint() else {
        return false;
    };
    client.endpoint().is_behind_ssh() || UdpSocket::bind((host.trim_matches(['[', ']']), 0)).is_err()
}

/// Whether the engine's ssh address names a socket. One that does not leads to the cluster, if its host has one.
pub(crate) fn names_socket(client: &EngineClient) -> bool {
    let Endpoint::Tcp { host, .. } = client.endpoint() else {
        return false;
    };
    client.endpoint().is_behind_ssh() && SshUrl::parse(host).is_ok_and(|url| url.has_socket())
}

/// What a command acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The user's own files.
    Files,
    /// A server on this machine, which ignores the variables of clients.
    Server,
    /// A data directory on this machine.
    DataDirectory,
    Store,
    /// The engine or the cluster, and maybe the store too.
    Engine,
}

impl Subject {
    /// What `command` acts on, which decides whether `-H` and `--context` apply to it.
    pub(crate) fn of(command: &Command) -> Self {
        use Command as C;
        match command {
            C::Compose(args) if matches!(args.command, ComposeCommand::Config(_) | ComposeCommand::Version(_)) => {
                Self::Files
            }
            C::Cert(_) | C::Completion { .. } | C::More(DockerCommand::Logout(_)) => Self::Files,
            C::Demo(_) | C::Serve(_) | C::Store(_) | C::Engine(_) | C::Proxy(_) => Self::Server,
            C::Restore(_) => Self::DataDirectory,

            C::Ambassador(_)
            | C::Ui
            | C::Set(_)
            | C::Get(_)
            | C::Ls(_)
            | C::Watch(_)
            | C::Mk(_)
            | C::Mkdir(_)
            | C::Setdir(_)
            | C::Updatedir(_)
            | C::Update(_)
            | C::Rmdir(_)
            | C::Tree(_)
            | C::Lookup(_)
            | C::Register(_)
            | C::Template(_)
            | C::ExecWatch(_)
            | C::Notify(_)
            | C::Lock(_)
            | C::Elect(_)
            | C::Export(_)
            | C::Backup(_)
            | C::Member(_)
            | C::User(_)
            | C::Role(_)
            | C::Auth(_)
            | C::ClusterHealth(_) => Self::Store,

            C::Cluster(_)
            | C::Run(_)
            | C::Compose(_)
            | C::Ps(_)
            | C::Logs(_)
            | C::Start(_)
            | C::Stop(_)
            | C::Restart(_)
            | C::Kill(_)
            | C::Rm(_)
            | C::Inspect(_)
            | C::Images(_)
            | C::Import(_)
            | C::Rmi(_)
            | C::More(_)
            | C::Why(_)
            | C::Status(_)
            | C::Version(_)
            | C::Info(_) => Self::Engine,
        }
    }
}

/// What a command does when its ssh connection breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLoss {
    Fail,
    /// It goes on, and its requests fail until a new login has succeeded.
    Reconnect,
}

impl OnLoss {
    pub(crate) fn of(command: &Command) -> Self {
        if matches!(command, Command::Notify(_)) {
            Self::Reconnect
        } else {
            Self::Fail
        }
    }
}

/// Runs a command with the connection that it needs, unless it would act on another machine than the named one.
pub(crate) async fn run(
    global: &GlobalFlags,
    subject: Subject,
    on_loss: OnLoss,
    command: impl Future<Output = Outcome>,
) -> Outcome {
    let Some(url) = prepare(global, subject)? else {
        return command.await;
    };
    let link = ssh::open(url).await.map_err(|error| Failure::new(FAILED, error))?;
    tokio::select! {
        // The end of the link also ends each stream, which a command may take for success.
        biased;
        error = link.serve(on_loss) => Err(Failure::new(FAILED, error)),
        outcome = command => outcome,
    }
}

/// Checks that the command can act on its target. Returns where to log in, if it needs ssh.
fn prepare(global: &GlobalFlags, subject: Subject) -> Result<Option<SshUrl>, Failure> {
    if global.host_typed && global.docker_context.is_some() {
        return Err(Failure::usage(
            "--host and --context both name an engine: omit one".to_owned(),
        ));
    }

    let (flag, value) = match context_name(global) {
        Some(name) => ("--context", name),
        None => ("-H", global.host.as_str()),
    };
    let target_flag = shell_line(&[flag, value]);
    let is_default_socket = ["unix:///run/docker.sock", "unix:///var/run/docker.sock", LOCAL_SOCKET].contains(&value);
    if !is_default_socket {
        let command = [vec!["berth", flag, value], tls_arguments(global)].concat();
        crate::advice::remember_engine(shell_line(&command));
    }

    if subject == Subject::Store && !store_follows_engine(global) {
        let names_only_engine = global.host_typed && global.endpoints_default;
        if names_only_engine && engine_client(global).is_ok_and(|client| is_remote(&client)) {
            print_diagnostic(format!(
                "warning: {target_flag} names only an engine, so this uses this machine's store: --endpoints names another"
            ));
        }
        return Ok(None);
    }
    if !is_redirected(global) {
        return Ok(None);
    }

    match subject {
        Subject::Files => return Ok(None),
        // `BERTH_HOST` is meant for clients, so only a flag can be a mistake here.
        Subject::Server if !is_typed(global) => return Ok(None),
        Subject::Server | Subject::DataDirectory => {
            let target_flag = if is_typed(global) {
                target_flag
            } else {
                format!("BERTH_HOST={value}")
            };
            return Err(Failure::usage(format!(
                "this command acts only on the machine where it runs: run it on the host, without {target_flag}"
            )));
        }
        Subject::Store | Subject::Engine => {}
    }

    match Target::resolve(global)? {
        Target::Ssh(url) => Ok(Some(url)),
        Target::Direct(Endpoint::Tcp { port, .. }, _) if subject == Subject::Store && port != DOCKER_PORT => {
            Err(Failure::usage(format!("{target_flag}: {NO_STORE}")))
        }
        Target::Direct(..) => Ok(None),
    }
}

/// The flags that belong to a typed `tcp://` address.
fn tls_arguments(global: &GlobalFlags) -> Vec<&str> {
    let tls = &global.tls;
    if !(global.host_typed && global.host.starts_with("tcp://") && tls.tlsverify) {
        return Vec::new();
    }
    let files = [
        ("--tlscertpath", &tls.tlscertpath),
        ("--tlscacert", &tls.tlscacert),
        ("--tlscert", &tls.tlscert),
        ("--tlskey", &tls.tlskey),
    ];
    let flags = files
        .into_iter()
        .filter_map(|(flag, path)| Some([flag, path.as_deref()?.to_str()?]));
    std::iter::once("--tlsverify").chain(flags.flatten()).collect()
}
