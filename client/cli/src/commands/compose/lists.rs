//! The read-only Compose commands: `ps`, `images`, `volumes`, `port`, `top`, `ls` and `config`.

use std::collections::{BTreeMap, BTreeSet};

use berth_compose::stack::{PENDING_STATE, StackStatus, is_task};
use berth_compose::{Project, has_unknown_state, names, replica_number, service_name_of};
use berth_sdk::{EngineClient, ListOptions};
use berth_wire::docker::ContainerSummary;
use berth_wire::maps::CollectMap as _;
use berth_wire::message::{Message, printable};
use berth_wire::size;
use clap::ValueEnum as _;

use super::causes::{self, parse_health_and_exit_code};
use super::operations::{container_display_name, service_containers};
use super::sessions::running_container;
use super::state::ProjectState;
use super::{ProjectContext, calls};
use crate::args::{
    ComposeImagesArgs, ComposePortArgs, ComposePsArgs, ComposeVolumesArgs, ConfigArgs, Format, GlobalFlags, Output,
    ProjectsArgs,
};
use crate::commands::docker::containers::column_width_mode;
use crate::commands::docker::output::{self, ColumnWidth};
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::format::{OutputTemplate, Row};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{escape_as_single_line, print, print_diagnostic, print_line, print_raw};

/// Columns of `ps`: template field name and header.
const PS_COLUMNS: [(&str, &str); 7] = [
    ("Names", "NAME"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("Service", "SERVICE"),
    ("RunningFor", "CREATED"),
    ("Status", "STATUS"),
    ("Ports", "PORTS"),
];

/// `berth compose config`.
pub(super) fn config(global: &GlobalFlags, mut project: Project, args: &ConfigArgs) -> Outcome {
    let no_deps = false;
    let selected = project.with_dependencies(&args.selected, no_deps)?;
    project.services.retain(|name, _| selected.contains(name));

    let mut lines: Vec<String> = Vec::new();
    if args.services {
        lines.extend(project.services.keys().cloned());
    }
    for (section, is_wanted) in [("volumes", args.volumes), ("networks", args.networks)] {
        if is_wanted && let Some(definitions) = project.to_json()[section].as_object() {
            lines.extend(definitions.keys().cloned());
        }
    }
    if args.images {
        let images: BTreeSet<String> = project.services.values().map(|service| service.image.clone()).collect();
        lines.extend(images);
    }
    if args.profiles {
        lines.extend(project.profiles());
    }
    let names_only = args.services || args.volumes || args.networks || args.images || args.profiles;
    if args.quiet {
        return Ok(0);
    }

    // `-o` takes a file, as in Docker Compose, unless its value names one of Berth's output formats.
    let ignore_case = false;
    let format = args
        .file
        .as_ref()
        .and_then(|file| Format::from_str(file.to_str()?, ignore_case).ok());
    let output = format.map_or(global.output, Format::text_or_json);
    let text = if names_only {
        lines.into_iter().map(|line| line + "\n").collect()
    } else if wants_json(args.shape.as_deref(), output) {
        serde_json::to_string_pretty(&project.to_json())? + "\n"
    } else {
        project.to_yaml()
    };

    match args.file.as_ref().filter(|_| format.is_none()) {
        Some(file) => {
            let failed = |error| Failure::usage(format!("cannot write {}: {error}", file.display()));
            std::fs::write(file, text).map_err(failed)?;
        }
        None => print_raw(&text)?,
    }
    Ok(0)
}

/// Whether to print JSON. The command's `--format` overrides the global `output`.
fn wants_json(format: Option<&str>, output: Output) -> bool {
    match format {
        Some(format) => format == "json",
        None => output == Output::Json,
    }
}

/// The container states to filter by; empty if there is no filter.
fn state_filters(args: &ComposePsArgs) -> Result<Vec<String>, Failure> {
    let mut states = args.status.clone();
    if let Some(filter) = &args.filter {
        let state = filter.strip_prefix("status=");
        let state = state.ok_or_else(|| Failure::usage(format!("--filter {filter:?}: it must be status=STATE")))?;
        states.push(state.to_owned());
    }
    Ok(states)
}

/// What `ps` chooses from. A stack also has slots that wait for a container, and the containers of replaced tasks.
fn ps_candidates(state: &ProjectState, args: &ComposePsArgs) -> Vec<ContainerSummary> {
    let mut rows = state.containers();
    if args.all {
        let current: BTreeSet<String> = rows.iter().map(|row| row.id.clone()).collect();
        rows.extend(state.tasks.iter().filter(|task| !current.contains(&task.id)).cloned());
    }
    if !args.quiet {
        rows.extend(state.stack.pending_slots(&state.tasks));
    }
    rows
}

/// Whether `ps` lists a container. `states` are those of [`state_filters`].
fn is_listed_by_ps(
    container: &ContainerSummary,
    context: &ProjectContext,
    args: &ComposePsArgs,
    states: &[String],
) -> bool {
    let service = service_name_of(container);
    if !args.services.is_empty() && !args.services.iter().any(|name| name == service) {
        return false;
    }

    let is_orphan = context.project.as_ref().is_some_and(|files| !files.defines(service));
    if is_orphan && args.orphans == Some(false) {
        return false;
    }

    if !states.is_empty() {
        return states.contains(&container.state);
    }
    let is_active = ["running", "paused", "restarting", PENDING_STATE].contains(&container.state.as_str());
    args.all || is_active || has_unknown_state(container)
}

/// `berth compose ps`.
pub(super) async fn ps(global: &GlobalFlags, context: &ProjectContext, args: &ComposePsArgs) -> Outcome {
    let state = context.state(&args.services).await?;
    let containers = ps_candidates(&state, args);
    let states = state_filters(args)?;

    let is_selected = |container: &&ContainerSummary| is_listed_by_ps(container, context, args, &states);
    let mut rows: Vec<&ContainerSummary> = containers.iter().filter(is_selected).collect();
    rows.sort_by_key(|row| (service_name_of(row), replica_number(row)));

    if args.quiet {
        let ids: String = rows.iter().map(|row| format!("{}\n", row.id)).collect();
        print(&ids)?;
        return Ok(0);
    }
    if args.names {
        let services: BTreeSet<&str> = rows.iter().map(|row| service_name_of(row)).collect();
        let lines: String = services.into_iter().map(escape_as_single_line).collect();
        print(&lines)?;
        return Ok(0);
    }

    let now = now_unix_seconds();
    let width = column_width_mode(args.no_trunc);
    let columns_of = |row: &&ContainerSummary| {
        let mut columns = output::container_row(row, width, now);
        let (health, code) = parse_health_and_exit_code(&row.status);
        columns.extend([
            ("Name", container_display_name(row).to_owned()),
            ("Project", context.name.clone()),
            ("Service", service_name_of(row).to_owned()),
            ("Health", health.to_owned()),
            ("ExitCode", code.to_string()),
        ]);
        columns
    };

    match args.template.as_deref() {
        Some("json") => {
            for row in &rows {
                print_line(&container_json(row, columns_of(row)).to_string())?;
            }
        }
        None if global.output == Output::Json => print_line(&serde_json::to_string(&rows)?)?,
        Some(format) if format != "table" => {
            OutputTemplate::new(format)?.print(&PS_COLUMNS, rows.iter().map(columns_of).collect())?;
        }
        Some(_) | None => {
            let (causes, kills) = tokio::join!(
                causes::find(&context.client, &state.stack, &rows),
                causes::memory_kills(&context.client, &state.stack, &args.services)
            );
            let lines = rows
                .iter()
                .map(|row| ps_line(columns_of(row), causes.get(&row.id).map(Message::text)));
            print(&format_table(&PS_COLUMNS.map(|(_, title)| title), lines))?;
            causes::report_services(&state.stack, &args.services);
            kills.into_iter().for_each(print_diagnostic);
        }
    }
    Ok(0)
}

/// The cells of the default table. Only that has the cause of a failure, since scripts parse the status.
fn ps_line(columns: Row, cause: Option<&str>) -> Vec<String> {
    let mut columns: BTreeMap<&str, String> = columns.into_iter().collect_map();
    if let Some((status, cause)) = columns.get_mut("Status").zip(cause) {
        *status = format!("{status}: {cause}");
    }
    PS_COLUMNS
        .map(|(name, _)| columns.remove(name).unwrap_or_default())
        .into()
}

/// A container in docker-compose's JSON format.
fn container_json(row: &ContainerSummary, columns: Row) -> serde_json::Value {
    let mut fields: serde_json::Map<String, serde_json::Value> = columns
        .into_iter()
        .map(|(name, text)| (name.to_owned(), text.into()))
        .collect();
    let publishers = row.ports.iter().map(|port| {
        serde_json::json!({
            "URL": port.ip,
            "TargetPort": port.private_port,
            "PublishedPort": port.public_port.unwrap_or_default(),
            "Protocol": port.protocol,
        })
    });
    fields.insert("ExitCode".to_owned(), parse_health_and_exit_code(&row.status).1.into());
    fields.insert("Publishers".to_owned(), publishers.collect());
    fields.into()
}

/// `berth compose images`.
pub(super) async fn images(global: &GlobalFlags, context: &ProjectContext, args: &ComposeImagesArgs) -> Outcome {
    let containers = context.state(&args.services).await?.containers();
    let is_selected = |row: &&ContainerSummary| {
        args.services.is_empty() || args.services.iter().any(|name| name == service_name_of(row))
    };
    let mut rows: Vec<&ContainerSummary> = containers.iter().filter(is_selected).collect();
    rows.sort_by_key(|row| container_display_name(row).to_owned());

    if args.quiet {
        let ids: BTreeSet<&str> = rows
            .iter()
            .map(|row| row.image_id.trim_start_matches("sha256:"))
            .collect();
        print(&ids.into_iter().map(|id| format!("{id}\n")).collect::<String>())?;
        return Ok(0);
    }

    let mut lines = Vec::new();
    let mut documents = Vec::new();
    for row in rows {
        let image = context.client.inspect_image(&row.image_id).await?;
        let name = berth_wire::reference::normalize_with_tag(&row.image);
        let (repository, tag) = name.rsplit_once(':').unwrap_or((&name, "latest"));
        let platform = format!("{}/{}", image.os, image.architecture);

        documents.push(serde_json::json!({
            "ID": image.id,
            "ContainerName": container_display_name(row),
            "Repository": repository,
            "Tag": tag,
            "Platform": platform,
            "Size": image.size,
        }));
        lines.push(vec![
            container_display_name(row).to_owned(),
            repository.to_owned(),
            tag.to_owned(),
            platform,
            output::format_id(&image.id, ColumnWidth::Short),
            size::decimal(image.size),
        ]);
    }

    if wants_json(args.shape.as_deref(), global.output) {
        print_line(&serde_json::Value::Array(documents).to_string())?;
    } else {
        let titles = ["CONTAINER", "REPOSITORY", "TAG", "PLATFORM", "IMAGE ID", "SIZE"];
        print(&format_table(&titles, lines.into_iter()))?;
    }
    Ok(0)
}

/// `berth compose volumes`.
pub(super) async fn volumes(global: &GlobalFlags, context: &ProjectContext, args: &ComposeVolumesArgs) -> Outcome {
    let state = context.state(&args.services).await?;
    let containers = [state.plain.containers, state.tasks].concat();
    let users = service_containers(&containers, &args.services);
    let mounted = BTreeSet::from_iter(users.iter().flat_map(|user| &user.mounts).map(|mount| &mount.name));

    let mut volumes = state.plain.volumes;
    volumes.retain(|volume| {
        let owner = volume
            .labels
            .as_ref()
            .and_then(|labels| labels.get(names::PROJECT_LABEL));
        owner == Some(&context.name) && (args.services.is_empty() || mounted.contains(&volume.name))
    });
    volumes.sort_by(|a, b| a.name.cmp(&b.name));

    let columns = [("Driver", "DRIVER"), ("Name", "VOLUME NAME")];
    let cells = volumes
        .iter()
        .map(|volume| [volume.driver.clone(), volume.name.clone()]);
    match args.template.as_deref() {
        _ if args.quiet => {
            let names: String = volumes.iter().map(|volume| volume.name.clone() + "\n").collect();
            print(&names)?;
        }
        Some("json") => volumes
            .iter()
            .try_for_each(|volume| print_line(&serde_json::json!(volume).to_string()))?,
        None if global.output == Output::Json => print_line(&serde_json::to_string(&volumes)?)?,
        Some(format) if format != "table" => {
            let rows = cells.map(|[driver, name]| vec![("Driver", driver), ("Name", name)]);
            OutputTemplate::new(format)?.print(&columns, rows.collect())?;
        }
        Some(_) | None => print(&format_table(&columns.map(|(_, title)| title), cells.map(Vec::from)))?,
    }
    Ok(0)
}

/// `berth compose top`.
pub(super) async fn top(context: &ProjectContext, services: &[String]) -> Outcome {
    let containers = context.state(services).await?.containers();
    let mut rows: Vec<&ContainerSummary> = containers
        .iter()
        .filter(|row| row.state == "running" || has_unknown_state(row))
        .filter(|row| services.is_empty() || services.iter().any(|name| name == service_name_of(row)))
        .collect();
    rows.sort_by_key(|row| (service_name_of(row), replica_number(row)));
    let mut titles = vec!["SERVICE".to_owned(), "#".to_owned()];
    let mut lines = Vec::new();
    for row in rows {
        let top = context.client.top(&row.id, "").await?;
        if titles.len() == 2 {
            titles.extend(top.titles);
        }
        for process in top.processes {
            let mut line = vec![service_name_of(row).to_owned(), replica_number(row).to_string()];
            line.extend(process);
            lines.push(line);
        }
    }
    let titles: Vec<&str> = titles.iter().map(String::as_str).collect();
    print(&format_table(&titles, lines.into_iter()))?;
    Ok(0)
}

/// `berth compose port`.
pub(super) async fn print_published_port(context: &ProjectContext, args: &ComposePortArgs) -> Outcome {
    let containers = context.state(std::slice::from_ref(&args.service)).await?.containers();
    let container = running_container(&containers, &args.service, args.index)?;
    let mut ports = container.ports.iter();
    let published = ports.find_map(|port| {
        let is_selected = port.private_port == args.port && port.protocol == args.protocol;
        port.public_port
            .filter(|_| is_selected)
            .map(|public| (&port.ip, public))
    });
    match published {
        Some((ip, public)) if ip.contains(':') => print_line(&format!("[{ip}]:{public}"))?,
        Some((ip, public)) => print_line(&format!("{ip}:{public}"))?,
        None => {
            return Err(Failure::usage(format!(
                "{}: port {}/{} is not published",
                args.service, args.port, args.protocol
            )));
        }
    }
    Ok(0)
}

/// A row of `ls`.
#[derive(Default)]
struct ListedProject {
    /// How many containers have each state.
    count_by_state: BTreeMap<String, usize>,
    files: String,
    is_protected: bool,
    /// The last result and the next run of each scheduled job, by its name.
    schedules: BTreeMap<String, String>,
}

impl ListedProject {
    fn counts(&self) -> Vec<String> {
        let counts = self.count_by_state.iter();
        counts.map(|(state, number)| format!("{state}({number})")).collect()
    }
}

type Projects = BTreeMap<String, ListedProject>;

/// `berth compose ls`.
pub(super) async fn list_projects(global: &GlobalFlags, client: &EngineClient, args: &ProjectsArgs) -> Outcome {
    let mut projects = find_projects(client, args.all).await?;
    for filter in &args.filter {
        let Some(pattern) = filter.strip_prefix("name=") else {
            return Err(Failure::usage(format!("--filter {filter:?}: it must be name=TEXT")));
        };
        projects.retain(|name, _| matches_name_filter(name, pattern));
    }

    // Only the table can say why a project without containers is listed.
    let is_table = !args.quiet && !wants_json(args.shape.as_deref(), global.output);
    projects.retain(|_, listed| args.all || is_table || !listed.count_by_state.is_empty());
    print_projects(global, args, &projects)
}

/// The projects that have containers. With `all`, stopped containers count too, and so do stacks and protected
/// projects without any.
async fn find_projects(client: &EngineClient, all: bool) -> Result<Projects, Failure> {
    let options = ListOptions {
        all,
        filters: vec![("label".to_owned(), names::PROJECT_LABEL.to_owned())],
        ..ListOptions::default()
    };
    let (tasks, mut rows): (Vec<_>, Vec<_>) = client.list(&options).await?.into_iter().partition(is_task);
    // Plain projects can be listed without the cluster.
    let stacks: Option<StackStatus> = calls::get_unless(client, "/berth/stacks", |_| tasks.is_empty()).await?;
    let stacks = stacks.unwrap_or_default();
    rows.extend(stacks.current_containers(&tasks));
    if stacks.is_cluster_socket {
        rows.extend(stacks.pending_slots(&tasks));
    }

    let mut projects = Projects::new();
    for row in rows {
        let label = |name: &str| row.labels.get(name).cloned().unwrap_or_default();
        let listed = projects.entry(label(names::PROJECT_LABEL)).or_default();
        let is_stopped = row.state == "exited" && stacks.is_stopped_task(&row.id);
        let state = if is_stopped { "stopped" } else { row.state.as_str() };
        *listed.count_by_state.entry(state.to_owned()).or_default() += 1;
        listed.files = label(names::CONFIG_FILES_LABEL);
    }

    for service in stacks.services() {
        let project = service.label(names::PROJECT_LABEL);
        // A schedule is at work also between its runs.
        let is_scheduled = service.schedule.is_some() && !service.is_stopped;
        if projects.contains_key(project) || ((all || is_scheduled) && stacks.is_cluster_socket) {
            let listed = projects.entry(project.to_owned()).or_default();
            if listed.files.is_empty() {
                service.label(names::CONFIG_FILES_LABEL).clone_into(&mut listed.files);
            }
            if let Some(schedule) = service.schedule.as_ref().filter(|_| is_scheduled) {
                listed
                    .schedules
                    .insert(service.compose_name().to_owned(), schedule.summary.clone());
            }
        }
    }

    for project in &stacks.protected {
        if projects.contains_key(project) || (all && stacks.is_cluster_socket) {
            projects.entry(project.clone()).or_default().is_protected = true;
        }
    }

    Ok(projects)
}

/// Whether `name` contains `pattern`. Docker Compose takes a regular expression, which scripts use to anchor the name.
fn matches_name_filter(name: &str, pattern: &str) -> bool {
    let wanted = pattern.trim_start_matches('^').trim_end_matches('$');
    let anchors = pattern.len() - wanted.len();
    if anchors >= 2 {
        name == wanted
    } else if pattern.starts_with('^') {
        name.starts_with(wanted)
    } else if pattern.ends_with('$') {
        name.ends_with(wanted)
    } else {
        name.contains(wanted)
    }
}

fn print_projects(global: &GlobalFlags, args: &ProjectsArgs, projects: &Projects) -> Outcome {
    if args.quiet {
        let names: String = projects.keys().map(|name| escape_as_single_line(name)).collect();
        print(&names)?;
    } else if wants_json(args.shape.as_deref(), global.output) {
        let rows = projects.iter().map(|(name, listed)| {
            let status = listed.counts().join(", ");
            let mut row = serde_json::json!({ "Name": name, "Status": status, "ConfigFiles": listed.files });
            if listed.is_protected {
                row["Protected"] = true.into();
            }
            row
        });
        print_line(&serde_json::Value::Array(rows.collect()).to_string())?;
    } else {
        let lines = projects.iter().map(|(name, listed)| {
            let mut status = listed.counts();
            let jobs = listed.schedules.len();
            status.extend((jobs > 0).then(|| format!("scheduled({jobs})")));
            status.extend(listed.is_protected.then(|| "protected".to_owned()));
            vec![name.clone(), status.join(", "), listed.files.clone()]
        });
        print(&format_table(&["NAME", "STATUS", "CONFIG FILES"], lines))?;

        for (name, listed) in projects {
            for (job, summary) in &listed.schedules {
                print_diagnostic(printable(&format!("{name}: job {job}: {summary}")));
            }
        }
    }
    Ok(0)
}
