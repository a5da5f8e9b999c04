//! Refuses the process settings that every engine would refuse, so that the deploy fails instead of its tasks.

use std::net::IpAddr;

use berth_wire::signal;
use serde_json::Value;

use super::field::{invalid, invalid_value};
use super::json::{number, text, texts};
use crate::services::ServiceError;

/// The kernel's limit. A longer hostname is refused.
const MAX_HOSTNAME_BYTES: usize = 64;
/// The engine's minimum for each time of a health check.
const MIN_HEALTH_NANOS: u64 = 1_000_000;
/// The engine's minimum for each resource limit, and its description.
const MIN_LIMITS: [(&str, u64, &str); 2] = [("MemoryBytes", 6 << 20, "6 MiB"), ("NanoCPUs", 10_000_000, "0.01 CPUs")];

/// The full path of a field of the `ContainerSpec`.
pub(super) fn container_path(field: &str) -> String {
    format!("TaskTemplate.ContainerSpec.{field}")
}

pub(super) fn parse_image(container: &Value) -> Result<String, ServiceError> {
    let image = text(&container["Image"]);
    if image.is_empty() {
        return Err(invalid(&container_path("Image"), "image reference must be provided"));
    }
    check_each(
        "Image",
        [image],
        is_image_reference,
        "a repository with a tag or digest",
    )?;
    Ok(image.to_owned())
}

/// Checks a `ContainerSpec` without empty fields, whose templates are expanded.
pub(super) fn check_container(container: &Value) -> Result<(), ServiceError> {
    let field = |name: &str| container[name].as_str();
    let is_variable = |variable: &str| !variable.is_empty() && !variable.starts_with('=');
    let is_signal = |name: &str| signal::number(name).is_some();
    check_each("Hostname", field("Hostname"), is_hostname, "a name of at most 64 bytes")?;
    check_each("Dir", field("Dir"), |path| path.starts_with('/'), "an absolute path")?;
    check_each("StopSignal", field("StopSignal"), is_signal, "a signal")?;
    check_each("Env", texts(&container["Env"]), is_variable, "NAME=VALUE")?;
    check_each("Hosts", texts(&container["Hosts"]), is_hosts_line, "ADDRESS NAME...")?;
    let dns = |name: &str| texts(&container["DNSConfig"][name]);
    check_each("DNSConfig.Nameservers", dns("Nameservers"), is_address, "an IP address")?;
    check_each("DNSConfig.Search", dns("Search"), is_token, "one domain")?;
    check_each("DNSConfig.Options", dns("Options"), is_token, "one option")?;
    check_health_check(&container["Healthcheck"])
}

fn check_health_check(health: &Value) -> Result<(), ServiceError> {
    for name in ["Interval", "Timeout", "StartPeriod", "StartInterval"] {
        if (1..MIN_HEALTH_NANOS).contains(&number(&health[name])) {
            let path = container_path(&format!("Healthcheck.{name}"));
            return Err(invalid(&path, "cannot be less than 1ms"));
        }
    }
    let kind = texts(&health["Test"]).next();
    let is_known = |kind: &str| ["NONE", "CMD", "CMD-SHELL"].contains(&kind);
    check_each("Healthcheck.Test", kind, is_known, "NONE, CMD or CMD-SHELL first")
}

pub(super) fn check_resource_limits(limits: &Value) -> Result<(), ServiceError> {
    for (name, min, description) in MIN_LIMITS {
        if (1..min).contains(&number(&limits[name])) {
            let path = format!("TaskTemplate.Resources.Limits.{name}");
            return Err(invalid(&path, &format!("must be at least {description}")));
        }
    }
    Ok(())
}

fn check_each<'a>(
    field: &str,
    values: impl IntoIterator<Item = &'a str>,
    is_valid: fn(&str) -> bool,
    expected: &str,
) -> Result<(), ServiceError> {
    match values.into_iter().find(|value| !is_valid(value)) {
        Some(value) => Err(invalid_value(
            &container_path(field),
            value,
            &format!("expected {expected}"),
        )),
        None => Ok(()),
    }
}

/// Whether `name` has only ASCII letters, digits and characters of `punctuation`.
pub(super) fn is_alphanumeric_or(name: &str, punctuation: &str) -> bool {
    name.chars()
        .all(|letter| letter.is_ascii_alphanumeric() || punctuation.contains(letter))
}

fn is_image_reference(image: &str) -> bool {
    is_alphanumeric_or(image, "-._/:@+[]") && image.split('/').all(|part| !part.is_empty() && !part.starts_with('.'))
}

fn is_hostname(name: &str) -> bool {
    name.len() <= MAX_HOSTNAME_BYTES && is_alphanumeric_or(name, "-._")
}

fn is_address(address: &str) -> bool {
    address.parse::<IpAddr>().is_ok()
}

fn is_token(token: &str) -> bool {
    !token.is_empty() && !token.contains(|letter: char| letter.is_whitespace() || letter.is_control())
}

fn is_hosts_line(line: &str) -> bool {
    let Some((address, names)) = line.trim().split_once(char::is_whitespace) else {
        return false;
    };
    let bare = address.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_name = |name: &str| is_token(name) && !name.contains(['#', ':', '=']);
    (address == "host-gateway" || is_address(bare.unwrap_or(address))) && names.split_whitespace().all(is_name)
}
