//! Refuses the settings that every engine would refuse, so that the deploy fails instead of its tasks.

use std::net::IpAddr;

use berth_plan::checks::{self, LogOptionError, is_printable_token};
use berth_wire::docker::HealthConfig;
use berth_wire::docker::service::{ContainerSpec, Limits, LogDriver};
use berth_wire::signal;

use super::field::{invalid, invalid_value, unsupported};
use crate::CommandError;

/// The full path of a field of the `ContainerSpec`.
pub(super) fn container_path(field: &str) -> String {
    format!("TaskTemplate.ContainerSpec.{field}")
}

pub(super) fn check_image(image: &str) -> Result<(), CommandError> {
    if image.is_empty() {
        return Err(invalid(&container_path("Image"), "image reference must be provided"));
    }
    let expected = "a repository with a tag or digest";
    check_each("Image", [image], is_image_reference, expected)
}

/// Checks the image mounts before templates are expanded, since a deploy resolves each source once for all tasks.
pub(super) fn check_image_mounts(spec: &ContainerSpec) -> Result<(), CommandError> {
    let is_subpath = |path: &str| checks::image_path(path).is_some();
    for mount in spec.mounts.iter().filter(|mount| mount.is_image()) {
        check_each(
            "Mounts.Source",
            [&mount.source],
            is_image_reference,
            "an image's name or ID",
        )?;
        let expected = "a relative path within the image";
        check_each("Mounts.ImageOptions.Subpath", [mount.subpath()], is_subpath, expected)?;
    }
    Ok(())
}

/// Checks a `ContainerSpec` whose templates are expanded.
pub(super) fn check_container(spec: &ContainerSpec) -> Result<(), CommandError> {
    let is_hostname = |name: &str| checks::validate_uts_name("Hostname", name).is_ok();
    let is_directory = |path: &str| path.is_empty() || path.starts_with('/');
    let is_signal = |name: &str| name.is_empty() || signal::number(name).is_some();
    let is_variable = |variable: &str| !variable.is_empty() && !variable.starts_with('=');
    let is_address = |address: &str| address.parse::<IpAddr>().is_ok();

    check_each("Hostname", [&spec.hostname], is_hostname, "a name of at most 64 bytes")?;
    check_each("Dir", [&spec.dir], is_directory, "an absolute path")?;
    check_each("StopSignal", [&spec.stop_signal], is_signal, "a signal")?;
    check_each("Env", &spec.env, is_variable, "NAME=VALUE")?;
    check_each("Hosts", &spec.hosts, is_hosts_line, "ADDRESS NAME...")?;

    let dns = &spec.dns_config;
    let [servers, search, options] = [&dns.nameservers, &dns.search, &dns.options].map(|list| list.iter().flatten());
    check_each("DNSConfig.Nameservers", servers, is_address, "an IP address")?;
    check_each("DNSConfig.Search", search, is_printable_token, "one domain")?;
    check_each("DNSConfig.Options", options, is_printable_token, "one option")?;

    spec.healthcheck.iter().try_for_each(check_health_check)
}

fn check_health_check(health: &HealthConfig) -> Result<(), CommandError> {
    if let Some(name) = checks::too_short_health_time(health) {
        let path = container_path(&format!("Healthcheck.{name}"));
        return Err(invalid(&path, "cannot be less than 1ms"));
    }
    let kind = health.test.first();
    let is_known = |kind: &str| checks::HEALTH_TEST_KINDS.contains(&kind);
    check_each("Healthcheck.Test", kind, is_known, "NONE, CMD or CMD-SHELL first")
}

pub(super) fn check_resource_limits(limits: &Limits) -> Result<(), CommandError> {
    let refuse = |name: &str, reason| Err(invalid(&format!("TaskTemplate.Resources.Limits.{name}"), reason));
    if (1..checks::MIN_MEMORY).contains(&limits.memory_bytes.unsigned_abs()) {
        return refuse("MemoryBytes", "must be at least 6 MiB");
    }
    if (1..checks::MIN_NANO_CPUS).contains(&limits.nano_cpus) {
        return refuse("NanoCPUs", "must be at least 0.01 CPUs");
    }
    Ok(())
}

pub(super) fn check_log_options(driver: &LogDriver) -> Result<(), CommandError> {
    driver.options.iter().try_for_each(|(name, value)| {
        let path = format!("TaskTemplate.LogDriver.Options.{name}");
        checks::check_log_option(&driver.name, name, value).map_err(|error| match error {
            LogOptionError::Unknown => unsupported(&path),
            LogOptionError::Invalid(expected, _) => invalid_value(&path, value, &format!("expected {expected}")),
        })
    })
}

/// Refuses the first of a field's values that is not valid, and says what is `expected` instead.
fn check_each(
    field: &str,
    values: impl IntoIterator<Item = impl AsRef<str>>,
    is_valid: fn(&str) -> bool,
    expected: &str,
) -> Result<(), CommandError> {
    let Some(invalid) = values.into_iter().find(|value| !is_valid(value.as_ref())) else {
        return Ok(());
    };
    let reason = format!("expected {expected}");
    Err(invalid_value(&container_path(field), invalid.as_ref(), &reason))
}

/// Whether `name` has only ASCII letters, digits and characters of `punctuation`.
pub(super) fn is_alphanumeric_or(name: &str, punctuation: &str) -> bool {
    name.chars()
        .all(|letter| letter.is_ascii_alphanumeric() || punctuation.contains(letter))
}

fn is_image_reference(image: &str) -> bool {
    is_alphanumeric_or(image, "-._/:@+[]") && image.split('/').all(|part| !part.is_empty() && !part.starts_with('.'))
}

fn is_hosts_line(line: &str) -> bool {
    let Some((address, names)) = line.trim().split_once(char::is_whitespace) else {
        return false;
    };
    let is_valid = |name: &str| checks::parse_extra_hosts(&[format!("{name}:{address}")]).is_ok();
    !names.contains([':', '=']) && names.split_whitespace().all(is_valid)
}
