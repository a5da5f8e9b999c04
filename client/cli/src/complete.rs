//! Shell completion for commands and flags, and for names fetched live from the engine and store.

use std::ffi::OsStr;
use std::time::Duration;

use berth_sdk::{GetOptions, ListOptions};
use clap::{Arg, Command, CommandFactory as _, Parser as _};
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter, CompletionCandidate};
use clap_complete::env::Shells;

use crate::args::{self, Cli};
use crate::commands::docker::containers::engine_client;
use crate::commands::keys::kv::StoreSession;
use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::is_plain_word;
use berth_services::announce::services_directory;

/// Environment variable that the shell sets to request completions.
const COMPLETE_ENV_VAR: &str = "COMPLETE";

/// Timeout for fetching candidates; short because the user is waiting at the prompt.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Defines `_berth_complete`, which Bash calls in place of clap's function.
const BASH_WRAPPER: &str = include_str!("complete.bash");

/// If the shell requested completions, prints them and exits.
pub fn handle_request() {
    // A script may use so common a name for something else. A shell sets it to its name or path.
    let value = std::env::var_os(COMPLETE_ENV_VAR).unwrap_or_default();
    let shell = std::path::Path::new(&value).file_stem().unwrap_or_default();
    if Shells::builtins().completer(&shell.to_string_lossy()).is_some() {
        clap_complete::CompleteEnv::with_factory(command_with_completers)
            .var(COMPLETE_ENV_VAR)
            .complete();
    }
}

/// The completion script for the shell to source.
pub(crate) fn completion_script(shell: clap_complete::Shell) -> Vec<u8> {
    let mut script = Vec::new();
    if let Some(completer) = Shells::builtins().completer(&shell.to_string()) {
        // Writing to a `Vec` cannot fail.
        drop(completer.write_registration(COMPLETE_ENV_VAR, "berth", "berth", "berth", &mut script));
    }
    if shell != clap_complete::Shell::Bash {
        return script;
    }

    let registration = String::from_utf8_lossy(&script).replace("-F _clap_complete_berth ", "-F _berth_complete ");
    format!("{BASH_WRAPPER}{registration}").into_bytes()
}

fn command_with_completers() -> Command {
    Cli::command().mut_subcommands(with_completers)
}

fn with_completers(command: Command) -> Command {
    command.mut_args(add_completer).mut_subcommands(with_completers)
}

fn add_completer(argument: Arg) -> Arg {
    let name = argument.get_value_names().and_then(|names| names.first());
    let name = name.map_or_else(|| argument.get_id().as_str().to_uppercase(), ToString::to_string);
    match name.as_str() {
        "CONTAINER" | "CONTAINERS" => argument.add(ArgValueCandidates::new(complete_containers)),
        "IMAGE" | "IMAGES" => argument.add(ArgValueCandidates::new(complete_images)),
        "VOLUME" | "VOLUMES" => argument.add(ArgValueCandidates::new(complete_volumes)),
        "NETWORK" | "NETWORKS" => argument.add(ArgValueCandidates::new(complete_networks)),
        "KEY" | "KEYS" => argument.add(ArgValueCompleter::new(complete_keys)),
        "KEY|CONTAINER" => argument.add(ArgValueCompleter::new(complete_keys_or_containers)),
        "NAME" if argument.get_id() == "service" => argument.add(ArgValueCandidates::new(complete_services)),
        "NAME" if argument.get_id() == "names" => argument.add(ArgValueCandidates::new(complete_containers_and_images)),
        _ => argument,
    }
}

/// Fetches completion candidates; returns none on error or timeout.
fn fetch_candidates(names: impl AsyncFnOnce(Cli) -> Result<Vec<String>, Failure>) -> Vec<CompletionCandidate> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    // Parse a dummy command to pick up the settings from the environment and the config file.
    let cli = crate::config_file::parse(&["berth".into(), "version".into()]);
    let (Ok(runtime), Ok(cli)) = (runtime, cli) else {
        return Vec::new();
    };
    let found = runtime.block_on(async { tokio::time::timeout(FETCH_TIMEOUT, names(cli)).await });
    let mut found = found.ok().and_then(Result::ok).unwrap_or_default();
    // Bash inserts a candidate as it is, perhaps inside an open quote, and any client may have chosen the name.
    found.retain(|name| is_plain_word(name));
    found.into_iter().map(CompletionCandidate::new).collect()
}

fn complete_containers() -> Vec<CompletionCandidate> {
    fetch_candidates(async |cli| {
        let all = ListOptions {
            all: true,
            ..ListOptions::default()
        };
        let rows = engine_client(&cli.global)?.list(&all).await?;
        let names = rows.into_iter().flat_map(|row| row.names);
        Ok(names.map(|name| name.trim_start_matches('/').to_owned()).collect())
    })
}

fn complete_containers_and_images() -> Vec<CompletionCandidate> {
    complete_containers().into_iter().chain(complete_images()).collect()
}

/// Completes store keys if the typed text starts with a slash, otherwise container names.
fn complete_keys_or_containers(typed: &OsStr) -> Vec<CompletionCandidate> {
    if typed.to_string_lossy().starts_with('/') {
        return complete_keys(typed);
    }
    let begins = |name: &CompletionCandidate| {
        name.get_value()
            .as_encoded_bytes()
            .starts_with(typed.as_encoded_bytes())
    };
    complete_containers().into_iter().filter(begins).collect()
}

fn complete_images() -> Vec<CompletionCandidate> {
    fetch_candidates(async |cli| {
        let rows = engine_client(&cli.global)?.images(&[]).await?;
        Ok(rows.into_iter().flat_map(|row| row.repo_tags).collect())
    })
}

fn complete_volumes() -> Vec<CompletionCandidate> {
    fetch_candidates(async |cli| {
        let list = engine_client(&cli.global)?.volumes(&[]).await?;
        Ok(list.into_iter().map(|volume| volume.name).collect())
    })
}

fn complete_networks() -> Vec<CompletionCandidate> {
    fetch_candidates(async |cli| {
        let list = engine_client(&cli.global)?.networks(&[]).await?;
        Ok(list.into_iter().map(|network| network.name).collect())
    })
}

/// Completes the names of registered services, using the key prefix set in the environment.
fn complete_services() -> Vec<CompletionCandidate> {
    let lookup = Cli::try_parse_from(["berth", "lookup", "x"]).map(|cli| cli.command);
    let Ok(args::Command::Lookup(lookup)) = lookup else {
        return Vec::new();
    };
    let directory = services_directory(&lookup.prefix);
    fetch_candidates(async |cli| {
        let session = StoreSession::open(&cli.global, &cli.store)?;
        let found = session.client().get(&directory, GetOptions::default()).await?;
        let services = found.event.node.nodes.into_iter().filter(|node| node.dir);
        let name = |node: berth_wire::etcd::Node| Some(node.key.rsplit_once('/')?.1.to_owned());
        Ok(services.filter_map(name).collect())
    })
}

/// Completes keys in the directory typed so far.
fn complete_keys(typed: &OsStr) -> Vec<CompletionCandidate> {
    let typed = typed.to_string_lossy().into_owned();
    let directory = typed
        .rsplit_once('/')
        .map_or("/", |(directory, _)| directory)
        .to_owned();
    fetch_candidates(async |cli| {
        let session = StoreSession::open(&cli.global, &cli.store)?;
        let found = session.client().get(&directory, GetOptions::default()).await?;
        let name = |node: &berth_wire::etcd::Node| {
            let end = if node.dir { "/" } else { "" };
            let key = format!("{}{end}", node.key);
            // Keep or omit the leading slash to match the typed prefix.
            if typed.starts_with('/') || typed.is_empty() {
                key
            } else {
                key.trim_start_matches('/').to_owned()
            }
        };
        let names = found.event.node.nodes.iter().map(name);
        Ok(names.filter(|name| name.starts_with(&typed)).collect())
    })
}
