//! ps, stop, restart, kill, rm, inspect, and code shared by all container commands; messages and exit codes
//! match docker's.

pub(crate) mod attach;
pub(crate) mod files;
pub(crate) mod operations;
pub(crate) mod run;
mod session;
pub(crate) mod time_args;

use berth_sdk::{Endpoint, EngineClient, ListOptions, SdkError};
use berth_wire::message;
use berth_wire::message::Remedy;
use serde::Deserialize;
use serde_json::json;

use crate::args::{GlobalFlags, InspectArgs, KillArgs, Output, PsArgs, RestartArgs, RmArgs, StopArgs};
use crate::commands::docker::output::{self, ColumnWidth};
use crate::commands::documents;
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{self, Failure, Outcome};
use crate::plumbing::format::OutputTemplate;
use crate::plumbing::terminal::{print, print_diagnostic, print_line, print_raw};
pub(crate) use crate::remote::engine_client;

/// Berth's addition to the `/info` of a cluster.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SkippedHosts {
    #[serde(rename = "BerthSkipped")]
    warnings: Vec<String>,
}

/// Names the hosts that a list from the cluster socket lacks. Most of Docker's lists have no field for that.
pub(super) async fn warn_about_skipped_hosts(global: &GlobalFlags) -> Result<(), Failure> {
    let engine = engine_client(global)?;
    if matches!(engine.endpoint(), Endpoint::Unix(path) if !path.ends_with(berth_wire::cluster::SOCKET)) {
        return Ok(());
    }
    let skipped: SkippedHosts = documents::get(&engine, "/info").await.unwrap_or_default();
    for warning in &skipped.warnings {
        crate::plumbing::terminal::eprint_line(warning);
    }
    Ok(())
}

pub(crate) async fn ps(global: &GlobalFlags, args: PsArgs) -> Outcome {
    let options = ListOptions {
        all: args.all,
        limit: args.last.or(args.latest.then_some(1)),
        filters: parse_filters(&args.filter)?,
    };
    let rows = engine_client(global)?.list(&options).await?;
    let width = column_width_mode(args.no_trunc);
    if let Some(format) = &args.template {
        let shown = rows
            .iter()
            .map(|row| output::container_row(row, width, now_unix_seconds()));
        OutputTemplate::new(format)?.print(&output::CONTAINER_COLUMN_HEADERS, shown.collect())?;
        return Ok(0);
    }
    let table = || output::container_table(&rows, width, now_unix_seconds());
    print_list(
        global,
        args.quiet,
        &rows,
        |row| output::format_id(&row.id, width),
        table,
    )
}

/// Prints a listing as JSON, as one ID per line if `is_quiet`, or as a table.
pub(super) fn print_list<T: serde::Serialize>(
    global: &GlobalFlags,
    is_quiet: bool,
    rows: &[T],
    id: impl Fn(&T) -> String,
    table: impl FnOnce() -> String,
) -> Outcome {
    match global.output {
        Output::Json => print_line(&serde_json::to_string(rows)?)?,
        Output::Text if is_quiet => rows.iter().try_for_each(|row| print_line(&id(row)))?,
        Output::Text => print(&table())?,
    }
    Ok(0)
}

/// Parses `KEY=VALUE` filter arguments.
pub(crate) fn parse_filters(args: &[String]) -> Result<Vec<(String, String)>, Failure> {
    let pair = |arg: &String| {
        arg.split_once('=')
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .ok_or_else(|| Failure::usage(format!("--filter {arg:?}: it must be KEY=VALUE")))
    };
    args.iter().map(pair).collect()
}

pub(crate) fn column_width_mode(full: bool) -> ColumnWidth {
    if full { ColumnWidth::Full } else { ColumnWidth::Short }
}

pub(crate) async fn stop(global: &GlobalFlags, args: StopArgs) -> Outcome {
    let client = engine_client(global)?;
    let signal = args.signal.as_deref();
    let stop = async |name: &str| client.stop_by(name, signal, args.timeout).await;
    for_each_name(global, &args.containers, "stopped", stop).await
}

pub(crate) async fn restart(global: &GlobalFlags, args: RestartArgs) -> Outcome {
    let client = engine_client(global)?;
    let signal = args.signal.as_deref();
    let restart = async |name: &str| client.restart_by(name, signal, args.timeout).await;
    for_each_name(global, &args.containers, "restarted", restart).await
}

pub(crate) async fn kill(global: &GlobalFlags, args: KillArgs) -> Outcome {
    let client = engine_client(global)?;
    let kill = async |name: &str| client.kill(name, args.signal.as_deref()).await;
    for_each_name(global, &args.containers, "killed", kill).await
}

pub(crate) async fn remove(global: &GlobalFlags, args: RmArgs) -> Outcome {
    if args.keyspace.v3 {
        return Err(Failure::usage(message!(
            "--v3 is for keys: {}",
            Remedy::new("berth rm --v3 KEY")
        )));
    }
    if args.recursive || args.dir || args.with_value.is_some() || args.with_index.is_some() {
        return Err(Failure::usage(
            "--recursive, --dir, --with-value and --with-index are for keys, which begin with a slash".to_owned(),
        ));
    }
    let client = engine_client(global)?;
    let remove = async |name: &str| client.remove(name, args.force, args.volumes).await;
    for_each_name(global, &args.names, "removed", remove).await
}

/// Applies `action` to each name in order, printing the names that succeed and reporting the failures.
pub(crate) async fn for_each_name(
    global: &GlobalFlags,
    names: &[String],
    action_name: &str,
    action: impl AsyncFn(&str) -> Result<(), SdkError>,
) -> Outcome {
    let mut code = 0;
    for name in names {
        match action(name).await {
            Ok(()) => match global.output {
                Output::Json => print_line(&json!({ "Name": name, "Action": action_name }).to_string())?,
                Output::Text => print_line(name)?,
            },
            // Stop on a connection error: the remaining names would fail too.
            Err(error) if error.is_connection() => return Err(error.into()),
            Err(error) => {
                print_diagnostic(&error);
                code = exit::FAILED;
            }
        }
    }
    Ok(code)
}

pub(crate) async fn inspect(global: &GlobalFlags, args: InspectArgs) -> Outcome {
    let client = engine_client(global)?;
    let mut found = Vec::new();
    let mut code = 0;
    for name in &args.names {
        match inspect_object(&client, name, args.kind.as_deref()).await {
            Ok(document) => found.push(document),
            Err(Some(error)) => return Err(error),
            Err(None) => {
                print_diagnostic(format!("no such container or image: {name}"));
                code = exit::FAILED;
            }
        }
    }
    match &args.template {
        Some(format) => {
            let format = OutputTemplate::new(format)?;
            for document in &found {
                print_raw(&format.render_object(document)?)?;
            }
        }
        None => print_line(&serde_json::to_string_pretty(&found)?)?,
    }
    Ok(code)
}

/// Inspects the named container, or else image, unless `kind` selects one; returns `Err(None)` if not found.
async fn inspect_object(
    client: &EngineClient,
    name: &str,
    kind: Option<&str>,
) -> Result<serde_json::Value, Option<Failure>> {
    let absent = |error: SdkError| match error.engine_status() {
        Some(404) => None,
        _ => Some(Failure::from(error)),
    };
    if kind != Some("image") {
        match client.inspect(name).await {
            Ok(container) => return serde_json::to_value(container).map_err(|error| Some(error.into())),
            Err(error) => match absent(error) {
                None if kind.is_none() => {}
                other => return Err(other),
            },
        }
    }
    let found = serde_json::to_value(client.inspect_image(name).await.map_err(absent)?);
    found.map_err(|error| Some(error.into()))
}
