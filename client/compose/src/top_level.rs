//! Parses the top-level `networks`, `volumes`, `configs` and `secrets`.

use std::collections::BTreeMap;

use berth_wire::docker::{IpamConfig, NetworkCreate, NetworkIpam, VolumeCreate};

use crate::budget::{Budget, check_name_length};
use crate::definitions::{ConfigOrSecret, ConfigOrSecretSource, DEFAULT_NETWORK, Network, Volume};
use crate::error::Result;
use crate::fields::Fields;
use crate::interpolate::VariableLookup;
use crate::names;
use crate::tree::Node;

/// Parses `external: true` or the legacy `external: {name: NAME}`.
fn parse_external(fields: &mut Fields<'_>) -> Result<(bool, Option<String>)> {
    let Some(node) = fields.take("external") else {
        return Ok((false, None));
    };
    if let Some(name) = node.get("name").and_then(Node::as_text) {
        return Ok((true, Some(name.to_owned())));
    }
    match node.as_text().and_then(crate::fields::parse_bool) {
        Some(external) => Ok((external, None)),
        None => Err(fields.error(&node, "external", "it must be true or false")),
    }
}

/// Returns whether a resource is external, and its name in the engine.
fn resource_name(fields: &mut Fields<'_>, project: &str, key: &str) -> Result<(bool, String)> {
    let (external, external_name) = parse_external(fields)?;
    let default_name = if external {
        key.to_owned()
    } else {
        format!("{project}_{key}")
    };
    let name = external_name.or(fields.take_string("name")?);
    let checked = name.as_deref().map_or(Ok(()), check_name_length);
    checked.map_err(|why| fields.location.error(format!("{}: its {why}", fields.path)))?;
    Ok((external, name.unwrap_or(default_name)))
}

/// Parses `networks`, and adds the default network unless the files define it.
pub(crate) fn parse_networks(top: &mut Fields<'_>, project: &str) -> Result<BTreeMap<String, Network>> {
    let mut definitions = BTreeMap::new();
    for (key, mut fields) in top.take_named_mappings("networks")? {
        let (external, name) = resource_name(&mut fields, project, &key)?;
        let mut create = NetworkCreate {
            name,
            driver: fields.take_string("driver")?.unwrap_or_default(),
            options: fields.take_string_map("driver_opts")?,
            internal: fields.take_bool_or_false("internal")?,
            attachable: fields.take_bool_or_false("attachable")?,
            enable_ipv4: fields.take_bool("enable_ipv4")?,
            enable_ipv6: fields.take_bool("enable_ipv6")?,
            labels: parse_labels(&mut fields)?,
            ..NetworkCreate::default()
        };

        if let Some(ipam) = fields.take_mapping("ipam")? {
            create.ipam = parse_ipam(ipam)?;
        }
        create.labels.extend(names::network_labels(project, &key));
        definitions.insert(key, Network { external, create });
    }

    definitions
        .entry(DEFAULT_NETWORK.to_owned())
        .or_insert_with(|| Network {
            external: false,
            create: NetworkCreate {
                name: format!("{project}_{DEFAULT_NETWORK}"),
                labels: names::network_labels(project, DEFAULT_NETWORK),
                ..NetworkCreate::default()
            },
        });
    Ok(definitions)
}

/// Parses `ipam`; `None` if it is empty.
fn parse_ipam(mut fields: Fields<'_>) -> Result<Option<NetworkIpam>> {
    let mut config = Vec::new();
    let path = format!("{}.config", fields.path);
    for item in fields.take_list("config")? {
        let mut subnet = fields.nested(item, &path)?;
        config.push(IpamConfig {
            subnet: subnet.take_string("subnet")?.unwrap_or_default(),
            ip_range: subnet.take_string("ip_range")?.unwrap_or_default(),
            gateway: subnet.take_string("gateway")?.unwrap_or_default(),
            auxiliary_addresses: subnet.take_string_map("aux_addresses")?,
        });
    }
    let driver = fields.take_string("driver")?;
    let options = fields.take_string_map("options")?;
    if driver.is_none() && options.is_empty() && config.is_empty() {
        return Ok(None);
    }
    Ok(Some(NetworkIpam {
        driver: driver.unwrap_or_else(|| DEFAULT_NETWORK.to_owned()),
        options: (!options.is_empty()).then_some(options),
        config,
    }))
}

pub(crate) fn parse_volumes(top: &mut Fields<'_>, project: &str) -> Result<BTreeMap<String, Volume>> {
    let mut definitions = BTreeMap::new();
    for (key, mut fields) in top.take_named_mappings("volumes")? {
        let (external, name) = resource_name(&mut fields, project, &key)?;
        let mut create = VolumeCreate {
            name,
            driver: fields.take_string("driver")?.unwrap_or_default(),
            driver_opts: fields.take_string_map("driver_opts")?,
            labels: parse_labels(&mut fields)?,
        };
        create.labels.extend(names::volume_labels(project, &key));
        definitions.insert(key, Volume { external, create });
    }
    Ok(definitions)
}

/// Parses `labels`, given as a mapping or as a list of `NAME=VALUE`.
pub(crate) fn parse_labels(fields: &mut Fields<'_>) -> Result<BTreeMap<String, String>> {
    fields.transform("labels", crate::normalize::name_value_list_to_mapping);
    fields.take_string_map("labels")
}

/// Parses `configs` or `secrets`, as `kind` says. An unset variable is an error only once a service uses the
/// definition.
pub(crate) fn parse_configs_or_secrets(
    top: &mut Fields<'_>,
    kind: &'static str,
    project: &str,
    variables: VariableLookup<'_>,
    budget: &Budget,
) -> Result<BTreeMap<String, ConfigOrSecret>> {
    let mut definitions = BTreeMap::new();
    for (key, mut fields) in top.take_named_mappings(kind)? {
        let location = fields.location.clone();
        let (external, name) = resource_name(&mut fields, project, &key)?;
        fields.reject_unsupported(&[
            ("driver", "secret drivers (driver)"),
            ("template_driver", "templates (template_driver)"),
        ])?;
        fields.warn_ignored(&["driver_opts"]);
        let mut labels = parse_labels(&mut fields)?;
        labels.extend(names::stack_labels(project));

        let text = fields.take_parsed("content", |text| Ok(text.to_owned()))?;
        let file = fields.take_string("file")?;
        let variable = fields.take_string("environment")?;

        let source = match (file, text, variable) {
            _ if external => ConfigOrSecretSource::External,
            (Some(file), None, None) => ConfigOrSecretSource::File(file),
            (None, Some(text), None) => ConfigOrSecretSource::Text(text),
            (None, None, Some(name)) => match variables(&name) {
                Some(text) => ConfigOrSecretSource::Text(text),
                None => ConfigOrSecretSource::Missing(format!("the variable {name} is not set")),
            },
            _ => {
                return Err(location.error(format!("{kind}.{key}: it needs one of file, content and environment")));
            }
        };

        let definition = ConfigOrSecret {
            section: kind,
            name,
            labels,
            source,
        };
        budget
            .spend_text(definition.text_bytes())
            .map_err(|exceeded| exceeded.at(&location))?;
        definitions.insert(key, definition);
    }
    Ok(definitions)
}
