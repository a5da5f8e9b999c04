//! etcdctl v2 emulation: existing scripts get the same arguments, output and exit codes.

mod commands;
mod flags;
mod users;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use berth_sdk::TlsFiles;
use tokio::runtime::Builder;

use self::commands::{CommandSpec, GLOBAL_FLAGS, UNSUPPORTED_COMMANDS, command_help, command_spec, top_level_help};
use self::flags::{FlagValues, move_flags_to_front, parse};
use crate::args::{
    DirArgs, GetArgs, HealthArgs, KeyspaceFlags, LsArgs, MemberCommand, MkArgs, RmArgs, SetArgs, UpdateArgs, WatchArgs,
};
use crate::commands::keys::kv::{self, ConnectionConfig, DirWriteMode, KeyFormat, StoreSession};
use crate::discover;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{eprint_line, print, print_diagnostic};

/// The emulated etcdctl version. Scripts check it to choose flags.
const EMULATED_ETCDCTL_VERSION: &str = "3.4.23";

/// Exit code for an unknown command.
const EXIT_UNKNOWN_COMMAND: u8 = 3;

/// Default timeout per member, as in etcdctl.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// Default timeout for a command other than a watch, as in etcdctl.
const DEFAULT_TOTAL_TIMEOUT: Duration = Duration::from_secs(5);

const DEFAULT_ENDPOINTS: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";

/// Runs an etcdctl command line and returns the exit code.
pub fn run(args: &[OsString]) -> u8 {
    execute(args).unwrap_or_else(|Failure { code, error }| {
        if let Some(error) = error {
            // Print the error without a program name prefix, as etcdctl does.
            eprint_line(&format!("{error:#}"));
        }
        code
    })
}

fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Parses the global flags and runs the command after them. `args` includes the program name.
fn execute(args: &[OsString]) -> Outcome {
    if let Some(api) = env_var("ETCDCTL_API").filter(|api| api != "2") {
        return Err(Failure::usage(format!(
            "ETCDCTL_API={api} is not supported: berth is etcdctl for the v2 API, ETCDCTL_API=2"
        )));
    }

    let mut texts = Vec::new();
    for arg in args.iter().skip(1) {
        let text = arg
            .to_str()
            .ok_or_else(|| Failure::usage(format!("{arg:?} is not UTF-8")))?;
        texts.push(text.to_owned());
    }
    let (global, rest) = match parse(GLOBAL_FLAGS, &texts) {
        Ok(parsed) => parsed,
        Err(reason) => {
            print(&format!("Incorrect Usage. {reason}\n\n{}", top_level_help()))?;
            return Err(Failure::usage(reason));
        }
    };

    if global.is_set("version") {
        print(&format!(
            "etcdctl version: {EMULATED_ETCDCTL_VERSION}\nAPI version: 2\n"
        ))?;
        return Ok(0);
    }
    match rest.split_first() {
        Some((name, rest)) if !global.is_set("help") => run_command(&global, name, rest),
        Some(_) | None => {
            print(&top_level_help())?;
            Ok(0)
        }
    }
}

fn unknown_command(name: &str) -> Failure {
    let text = if UNSUPPORTED_COMMANDS.contains(&name) {
        format!("etcdctl {name} is not supported by berth")
    } else {
        format!("No help topic for '{name}'")
    };
    Failure::new(EXIT_UNKNOWN_COMMAND, anyhow::Error::msg(text))
}

fn run_command(global: &FlagValues, name: &str, rest: &[String]) -> Outcome {
    if matches!(name, "help" | "h") {
        let text = match rest.first() {
            None => top_level_help(),
            Some(name) => command_help(command_spec(name).ok_or_else(|| unknown_command(name))?),
        };
        print(&text)?;
        return Ok(0);
    }

    let spec = command_spec(name).ok_or_else(|| unknown_command(name))?;
    let (flags, args) = match parse(spec.flags, &move_flags_to_front(spec.flags, rest)) {
        Ok(parsed) => parsed,
        Err(reason) => {
            print(&format!("Incorrect Usage: {reason}\n\n{}", command_help(spec)))?;
            return Err(Failure::usage(reason));
        }
    };
    if flags.is_set("help") {
        print(&command_help(spec))?;
        return Ok(0);
    }

    let invocation = Invocation { spec, flags, args };
    let session = session_from_flags(global)?;
    let sync = !global.is_set("no-sync");
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(invocation.execute(session, sync))
}

/// Builds the store session from the flags and environment variables.
fn session_from_flags(global: &FlagValues) -> Result<StoreSession, Failure> {
    let file = |flag, variable| flag_or_env(global, flag, variable).map(PathBuf::from);
    let connection = ConnectionConfig {
        endpoints: select_endpoints(global)?,
        request_timeout: Some(global.duration_value("timeout").unwrap_or(DEFAULT_TIMEOUT)),
        total_timeout: Some(global.duration_value("total-timeout").unwrap_or(DEFAULT_TOTAL_TIMEOUT)),
        debug: global.is_set("debug"),
        user: flag_or_env(global, "username", "ETCDCTL_USERNAME"),
        tls: TlsFiles {
            ca: file("ca-file", "ETCDCTL_CA_FILE"),
            cert: file("cert-file", "ETCDCTL_CERT_FILE"),
            key: file("key-file", "ETCDCTL_KEY_FILE"),
            insecure: false,
        },
    };

    let output_format = match global.string_value("output").as_deref() {
        None | Some("simple") => KeyFormat::Simple,
        Some("extended") => KeyFormat::Extended,
        Some("json") => KeyFormat::Json,
        Some(name) => KeyFormat::Unknown(name.to_owned()),
    };
    StoreSession::for_etcdctl(connection, output_format)
}

/// The value of a flag, or else of its environment variable.
fn flag_or_env(global: &FlagValues, flag: &str, variable: &str) -> Option<String> {
    global.string_value(flag).or_else(|| env_var(variable))
}

/// The comma-separated endpoints. Usable ones from SRV records take precedence over those that the user lists.
fn select_endpoints(global: &FlagValues) -> Result<String, Failure> {
    if let Some(domain) = flag_or_env(global, "discovery-srv", "ETCDCTL_DISCOVERY_SRV") {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let dns_server = env_var("BERTH_DNS_SERVER").and_then(|server| server.parse().ok());
        let discovered = discover::resolve_srv_endpoints(&runtime, domain, dns_server)?;
        let usable = filter_insecure_endpoints(&discovered, global.is_set("insecure-discovery"));
        if !usable.is_empty() {
            return Ok(usable);
        }
    }

    let listed = flag_or_env(global, "endpoints", "ETCDCTL_ENDPOINTS")
        .or_else(|| flag_or_env(global, "endpoint", "ETCDCTL_ENDPOINT"))
        .or_else(|| flag_or_env(global, "peers", "ETCDCTL_PEERS"));
    Ok(listed.unwrap_or_else(|| DEFAULT_ENDPOINTS.to_owned()))
}

/// Drops SRV-discovered endpoints without TLS unless `insecure` is set, because DNS records can be forged.
fn filter_insecure_endpoints(discovered: &str, insecure: bool) -> String {
    let is_allowed = |url: &&str| {
        let is_allowed = insecure || url.starts_with("https://");
        if !is_allowed {
            print_diagnostic(format!("ignoring discovered insecure endpoint {url:?}"));
        }
        is_allowed
    };
    discovered.split(',').filter(is_allowed).collect::<Vec<_>>().join(",")
}

/// A command with its flags and positional arguments.
struct Invocation {
    spec: &'static CommandSpec,
    flags: FlagValues,
    args: Vec<String>,
}

impl Invocation {
    async fn execute(self, mut session: StoreSession, sync: bool) -> Outcome {
        if matches!(self.spec.name, "user" | "role" | "auth") {
            return users::execute(self, session, sync).await;
        }
        if self.spec.name == "member" {
            return self.run_member_command(session, sync).await;
        }

        // Skip the endpoint sync for `cluster-health`, which fetches the member list itself.
        if sync && self.spec.name != "cluster-health" {
            session.sync_endpoints().await?;
        }
        session.log_endpoints();
        match self.spec.name {
            "cluster-health" => {
                let forever = self.flags.is_set("forever");
                kv::members::run_cluster_health(&session, HealthArgs { forever }).await
            }
            "watch" | "exec-watch" => self.watch(&session).await,
            "get" | "ls" => self.run_read_command(&session).await,
            _ => self.run_write_command(&session).await,
        }
    }

    fn key(&self, session: &StoreSession) -> Result<String, Failure> {
        let key = self.args.first().cloned();
        key.ok_or_else(|| session.usage_error("key required"))
    }

    fn ttl(&self) -> Option<u64> {
        self.flags.positive_number("ttl")
    }

    /// The index for a compare-and-swap or compare-and-delete. As in etcdctl, 0 means unset and a negative
    /// value wraps around.
    fn prev_index_flag(&self, flag: &str) -> Option<u64> {
        let index = self.flags.number(flag).cast_unsigned();
        (index != 0).then_some(index)
    }

    async fn run_read_command(&self, session: &StoreSession) -> Outcome {
        let sort = self.flags.is_set("sort");
        let quorum = self.flags.is_set("quorum");
        if self.spec.name == "get" {
            let key = self.key(session)?;
            let keyspace = KeyspaceFlags::default();
            return kv::get(
                session,
                GetArgs {
                    key,
                    sort,
                    quorum,
                    keyspace,
                },
            )
            .await;
        }
        let args = LsArgs {
            keyspace: KeyspaceFlags::default(),
            key: self.args.first().cloned().unwrap_or_else(|| "/".to_owned()),
            sort,
            recursive: self.flags.is_set("recursive"),
            slash: self.flags.is_set("p"),
            quorum,
        };
        kv::ls(session, args).await
    }

    /// Runs a command that sets or removes a key or directory.
    async fn run_write_command(&self, session: &StoreSession) -> Outcome {
        let key = self.key(session)?;
        let value = self.args.get(1).cloned();
        let ttl = self.ttl();

        match self.spec.name {
            "set" => {
                let args = SetArgs {
                    keyspace: KeyspaceFlags::default(),
                    key,
                    value,
                    ttl,
                    create: false,
                    update: false,
                    dir: false,
                    refresh: false,
                    swap_with_value: self.flags.string_value("swap-with-value"),
                    swap_with_index: self.prev_index_flag("swap-with-index"),
                };
                kv::set(session, args).await
            }
            "mk" => {
                let in_order = self.flags.is_set("in-order");
                let args = MkArgs {
                    key,
                    value,
                    in_order,
                    ttl,
                };
                kv::mk(session, args).await
            }
            "update" => kv::update(session, UpdateArgs { key, value, ttl }).await,
            "mkdir" => kv::write_directory(session, DirArgs { key, ttl }, DirWriteMode::Create).await,
            "setdir" => kv::write_directory(session, DirArgs { key, ttl }, DirWriteMode::Set).await,
            "updatedir" => kv::write_directory(session, DirArgs { key, ttl }, DirWriteMode::Update).await,
            "rmdir" => kv::rmdir(session, &key).await,
            // `rm` is the only command that is left.
            _ => self.remove(session, key).await,
        }
    }

    async fn remove(&self, session: &StoreSession, key: String) -> Outcome {
        let args = RmArgs {
            keyspace: KeyspaceFlags::default(),
            names: vec![key],
            force: false,
            volumes: false,
            recursive: self.flags.is_set("recursive"),
            dir: self.flags.is_set("dir"),
            with_value: self.flags.string_value("with-value"),
            with_index: self.prev_index_flag("with-index"),
        };
        kv::remove(session, args).await
    }

    async fn watch(&self, session: &StoreSession) -> Outcome {
        let recursive = self.flags.is_set("recursive");
        let after_index = self.flags.positive_number("after-index");
        if self.spec.name == "watch" {
            let args = WatchArgs {
                keyspace: KeyspaceFlags::default(),
                key: self.key(session)?,
                recursive,
                forever: self.flags.is_set("forever"),
                after_index,
            };
            return kv::watch::watch(session, args).await;
        }
        let mut positional = self.args.iter().filter(|arg| *arg != "--").cloned();
        let (Some(key), true) = (positional.next(), self.args.len() > 1) else {
            return Err(session.usage_error("key and command to exec required"));
        };
        let command: Vec<OsString> = positional.map(OsString::from).collect();
        let changes = kv::watch::ChangeStream::new(session, &key, recursive, after_index);
        kv::watch::exec_watch(session, changes, &command).await
    }

    /// Runs `etcdctl member`. With `sync`, first replaces the endpoints with the members' client URLs.
    async fn run_member_command(&self, mut session: StoreSession, sync: bool) -> Outcome {
        let args: Vec<&str> = self.args.iter().map(String::as_str).collect();
        let usage_error = |text: &str| Err(Failure::usage(text.to_owned()));
        let command = match args.as_slice() {
            [] => {
                print(&command_help(self.spec))?;
                return Ok(0);
            }
            ["list"] => MemberCommand::List,
            ["list", ..] => return usage_error("No arguments accepted"),
            ["add", name, peer_url] => MemberCommand::Add {
                name: (*name).to_owned(),
                peer_url: (*peer_url).to_owned(),
            },
            ["add", ..] => return usage_error("Provide a name and a single member peerURL"),
            ["remove", id] => MemberCommand::Remove { id: (*id).to_owned() },
            ["remove", ..] => return usage_error("Provide a single member ID"),
            ["update", id, peer_urls] => MemberCommand::Update {
                id: (*id).to_owned(),
                peer_urls: (*peer_urls).to_owned(),
            },
            ["update", ..] => {
                return usage_error(
                    "Provide an ID and a list of comma separated peerURL (0xabcd http://example.com,http://example1.com)",
                );
            }
            [name, ..] => return Err(unknown_command(name)),
        };

        if sync {
            session.sync_endpoints().await?;
        }
        session.log_endpoints();
        kv::members::run_member_command(&session, command).await
    }
}
