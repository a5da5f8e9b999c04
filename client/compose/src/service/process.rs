//! Parses a service's process settings: command, environment, labels and health check.

use std::collections::BTreeMap;
use std::path::Path;

use berth_wire::docker::{ContainerConfig, HealthConfig, Words};
use berth_wire::maps::CollectMap as _;

use crate::context::ServiceParseContext;
use crate::dotenv;
use crate::error::{Result, SourceLocation};
use crate::fields::Fields;
use crate::interpolate::VariableLookup;
use crate::schema;
use crate::tree::{Node, Value};

/// Nanoseconds in a second.
const NANOS_PER_SECOND: i64 = 1_000_000_000;

pub(super) fn parse_container_config(
    fields: &mut Fields<'_>,
    context: &ServiceParseContext<'_>,
) -> Result<ContainerConfig> {
    let grace = fields.take_duration_nanos("stop_grace_period")?;
    Ok(ContainerConfig {
        hostname: fields.take_string("hostname")?.unwrap_or_default(),
        domainname: fields.take_string("domainname")?.unwrap_or_default(),
        user: fields.take_string("user")?.unwrap_or_default(),
        working_dir: fields.take_string("working_dir")?.unwrap_or_default(),
        mac_address: fields.take_string("mac_address")?.unwrap_or_default(),
        tty: fields.take_bool_or_false("tty")?,
        open_stdin: fields.take_bool_or_false("stdin_open")?,
        cmd: parse_command_args(fields, "command")?,
        entrypoint: parse_command_args(fields, "entrypoint")?,
        env: parse_environment(fields, context)?,
        labels: parse_labels(fields, context)?,
        healthcheck: parse_healthcheck(fields)?,
        stop_signal: fields.take_string("stop_signal")?.unwrap_or_default(),
        // Round the grace period up to whole seconds.
        stop_timeout: grace.map(|grace| grace.saturating_add(NANOS_PER_SECOND - 1) / NANOS_PER_SECOND),
        ..ContainerConfig::default()
    })
}

/// Splits a string into arguments like a shell; `None` on an unclosed quote.
#[must_use]
pub fn shell_split(text: &str) -> Option<Vec<String>> {
    shlex::split(text)
}

/// Parses a command given as a list of arguments, or as a string to split like a shell.
pub(super) fn parse_command_args(fields: &mut Fields<'_>, key: &str) -> Result<Option<Words>> {
    let Some(node) = fields.take(key) else {
        return Ok(None);
    };
    let arguments = match &node.value {
        Value::Text { text, .. } => shell_split(text),
        Value::List(list) => list.iter().map(|item| item.as_text().map(ToOwned::to_owned)).collect(),
        Value::Null | Value::Map(_) => None,
    };
    match arguments {
        Some(words) => Ok(Some(Words(words))),
        None if node.as_text().is_some() => Err(fields.error(&node, key, "unterminated quote")),
        None => Err(fields.error(&node, key, "expected a string or a list of strings")),
    }
}

/// Merges `env_file` and `environment`; the latter wins. A bare name takes its value from the caller's
/// environment, or else unsets the image's variable.
fn parse_environment(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<Vec<String>> {
    let files = fields.take_list("env_file")?;
    let project_variable = |name: &str| context.file_vars.get(context.environment, name);
    let mut declared = fields.take_nullable_string_map("environment")?;
    context.fill_in(&mut declared, &fields.location)?;

    let mut values = declared
        .iter()
        .filter_map(|(name, value)| Some((name.clone(), value.clone()?)))
        .collect_map();
    let lookup = |name: &str| project_variable(name).or_else(|| declared.get(name)?.clone());
    for item in files {
        load_env_file(fields, item, context, &lookup, &mut values)?;
    }

    let mut merged: BTreeMap<String, Option<String>> = values
        .into_iter()
        .map(|(name, value)| (name, Some(value)))
        .collect_map();
    merged.extend(declared);
    let line = |(name, value): (String, Option<String>)| match value {
        Some(value) => format!("{name}={value}"),
        None => name,
    };
    Ok(merged.into_iter().map(line).collect())
}

/// Adds the variables of one `env_file` entry to `values`.
fn load_env_file(
    fields: &Fields<'_>,
    item: Node,
    context: &ServiceParseContext<'_>,
    variables: VariableLookup<'_>,
    values: &mut BTreeMap<String, String>,
) -> Result<()> {
    let location = item.location.clone();
    let path = format!("{}.env_file", fields.path);
    let mut file = fields.nested(item, &path)?;
    let name = file.take_string("path")?.unwrap_or_default();
    let required = file.take_bool("required")?.unwrap_or(true);
    let raw = match file.take_string("format")?.as_deref() {
        None => false,
        Some("raw") => true,
        Some(other) => return Err(location.error(format!("{path}: not supported: the format {other:?}"))),
    };

    match context.budget.spend_file(context.environment.read(Path::new(&name))) {
        Ok(text) if raw => {
            for (name, value) in dotenv::parse_raw(&text) {
                if let Some(value) = value.or_else(|| variables(&name)) {
                    let spent = context.budget.spend_variable(value.len());
                    spent.map_err(|exceeded| exceeded.at(&location))?;
                    values.insert(name, value);
                }
            }
            Ok(())
        }
        Ok(text) => dotenv::parse(&name.into(), &text, variables, values, context.warnings, context.budget),
        Err(error) if !required && error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(location.error(format!("{path}: {name}: {error}"))),
    }
}

fn parse_labels(fields: &mut Fields<'_>, context: &ServiceParseContext<'_>) -> Result<BTreeMap<String, String>> {
    let path = format!("{}.label_file", fields.path);
    let files_location = fields.location_of("label_file");
    let mut labels = BTreeMap::new();
    for (name, location) in fields.take_located_strings("label_file")? {
        let text = context.budget.spend_file(context.environment.read(Path::new(&name)));
        let text = text.map_err(|error| location.error(format!("{path}: {name}: {error}")))?;
        dotenv::parse(
            &name.into(),
            &text,
            &|_| None,
            &mut labels,
            context.warnings,
            context.budget,
        )?;
    }
    for name in labels.keys() {
        schema::check_label(name, &files_location, &path, context.warnings)?;
    }

    let location = fields.location_of("labels");
    labels.extend(fields.take_string_map("labels")?);
    reject_reserved_labels(&labels, &location, &fields.path)?;
    Ok(labels)
}

/// Rejects `com.docker.compose.*` labels, which are used to identify projects.
fn reject_reserved_labels(labels: &BTreeMap<String, String>, location: &SourceLocation, path: &str) -> Result<()> {
    match labels.keys().find(|name| name.starts_with("com.docker.compose.")) {
        Some(name) => Err(location.error(format!("{path}.labels: {name}: these labels are reserved for Compose"))),
        None => Ok(()),
    }
}

/// Parses a service's `healthcheck`; `None` if it has none, so that the image's applies.
fn parse_healthcheck(fields: &mut Fields<'_>) -> Result<Option<HealthConfig>> {
    let Some(mut fields) = fields.take_mapping("healthcheck")? else {
        return Ok(None);
    };

    let disabled = fields.take_bool_or_false("disable")?;
    let test = match fields.take("test") {
        _ if disabled => vec!["NONE".to_owned()],
        None => Vec::new(),
        Some(node) => match &node.value {
            Value::Text { text, .. } => vec!["CMD-SHELL".to_owned(), text.clone()],
            Value::List(list) => list
                .iter()
                .filter_map(|item| item.as_text().map(ToOwned::to_owned))
                .collect(),
            Value::Null | Value::Map(_) => {
                return Err(fields.error(&node, "test", "expected a string or a list of strings"));
            }
        },
    };

    Ok(Some(HealthConfig {
        test,
        interval: fields.take_duration_nanos("interval")?.unwrap_or_default(),
        timeout: fields.take_duration_nanos("timeout")?.unwrap_or_default(),
        start_period: fields.take_duration_nanos("start_period")?.unwrap_or_default(),
        start_interval: fields.take_duration_nanos("start_interval")?.unwrap_or_default(),
        retries: fields.take_number("retries")?.unwrap_or_default(),
    }))
}
