//! The attributes that come from a container's `SERVICE_…` variables, which often hold passwords.
//!
//! Every local user may read the registrations, so these are stored apart, at `/containers/_attributes/ID`. No
//! container owns that directory, since no name begins with `_`.

use std::collections::BTreeMap;

use berth_wire::maps::CollectMap as _;
use berth_wire::registration::Registration;
use serde::{Deserialize, Serialize};

use super::instances::SHORT_ID_LEN;
use super::layouts::SingleWriterKey;
use super::metadata::{attribute_warning, select_entries_that_fit};
use super::service_settings::{ServiceSettings, is_private_attribute, settings_for_port, without_prefix};

/// The store directory of [`PrivateAttributes`], by short container ID.
pub(crate) const PRIVATE_ATTRIBUTES_DIRECTORY: &str = "/containers/_attributes";

/// What only a container itself, its project and root may read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PrivateAttributes {
    /// The container's project. That in its instance document cannot grant access, since any local user can write one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// By the variable's lower-case name without `SERVICE_`, such as `region` or `80_region`.
    pub attributes: BTreeMap<String, String>,
}

impl PrivateAttributes {
    /// Those of a container that fit the size limits.
    pub fn of(container: &Registration) -> Self {
        let kept = entries(container).filter(|entry| entry.fits);
        let project = ServiceSettings::new(container, 0).project();
        Self {
            project: Some(project.to_owned()).filter(|project| !project.is_empty()),
            attributes: kept.map(|entry| (entry.name, entry.value.to_owned())).collect_map(),
        }
    }

    /// All attributes of a port. Its `public` ones win, since they have only the labels that no variable overrides.
    pub fn merge(&self, port: u16, public: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let own = self
            .attributes
            .iter()
            .map(|(name, value)| (name.clone(), value.clone()));
        let mut all = settings_for_port(own, port);
        all.extend(public.clone());
        all
    }
}

struct Entry<'a> {
    name: String,
    value: &'a str,
    fits: bool,
}

fn entries(container: &Registration) -> impl Iterator<Item = Entry<'_>> {
    let variables = container.service_variables.iter();
    let settings = variables.filter_map(|(name, value)| Some((without_prefix(name)?, value.as_str())));
    let private = Vec::from_iter(settings.filter(|(name, value)| is_private_attribute(name, value)));

    let lengths = Vec::from_iter(private.iter().map(|(name, value)| name.len() + value.len()));
    let entries = private.into_iter().zip(select_entries_that_fit(&lengths));
    entries.map(|((name, value), fits)| Entry { name, value, fits })
}

pub(super) fn has_private_attributes(container: &Registration) -> bool {
    entries(container).any(|entry| entry.fits)
}

/// A warning for each one that the size limits exclude.
pub(super) fn omitted_private_attributes(container: &Registration) -> impl Iterator<Item = String> {
    let omitted = entries(container).filter(|entry| !entry.fits);
    omitted.map(|entry| attribute_warning(&entry.name, entry.value))
}

/// `None` if the container has no private attributes, or no port that a lookup could show them with.
pub(super) fn private_attributes_key(container: &Registration) -> Option<SingleWriterKey> {
    let private = PrivateAttributes::of(container);
    let mut ports = container.endpoints.iter();
    let offers_port = container.self_registered().next().is_some()
        || ports.any(|port| !ServiceSettings::new(container, port.port).is_ignored(&port.protocol));
    if private.attributes.is_empty() || !offers_port {
        return None;
    }

    let id = container.container_id.get(..SHORT_ID_LEN)?;
    Some(SingleWriterKey {
        key: format!("{PRIVATE_ATTRIBUTES_DIRECTORY}/{id}"),
        value: serde_json::to_string(&private).ok()?,
        container: id.to_owned(),
    })
}
