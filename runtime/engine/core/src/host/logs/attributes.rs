//! Container attributes in logs: the tag and selected labels and environment variables.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use regex::Regex;

use crate::model::container::Container;
use crate::model::names::SHORT_ID_LEN;

/// Characters to percent-encode in a query string. Spaces become `+` instead.
const QUERY_ESCAPE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b' ');

/// Expands a Docker log tag template such as `{{.Name}}`.
pub(crate) fn expand_log_tag(container: &Container, template: &str) -> String {
    let short = |id: &str| {
        let digits = id.strip_prefix("sha256:").unwrap_or(id);
        digits.chars().take(SHORT_ID_LEN).collect::<String>()
    };
    let fields = [
        ("ID", short(&container.id)),
        ("FullID", container.id.clone()),
        ("Name", container.name.clone()),
        ("ImageID", short(&container.image_id)),
        ("ImageFullID", container.image_id.clone()),
        ("ImageName", container.image.clone()),
        ("DaemonName", "docker".to_owned()),
    ];
    let mut tag = String::new();
    let mut rest = template;
    while let Some((before, (inside, after))) = rest
        .split_once("{{")
        .and_then(|(before, rest)| Some((before, rest.split_once("}}")?)))
    {
        tag += before;
        let field = inside.trim().trim_start_matches('.');
        if let Some((_, value)) = fields.iter().find(|(name, _)| *name == field) {
            tag += value;
        }
        rest = after;
    }
    tag + rest
}

/// The labels and environment variables selected by the log options.
pub(crate) fn extra_attributes(container: &Container) -> BTreeMap<String, String> {
    let options = &container.host_config.log_config.config;
    let option = |name: &str| options.get(name).map_or("", String::as_str);
    let regex = |name: &str| Regex::new(option(name)).ok().filter(|_| !option(name).is_empty());
    let listed = |list: &str, name: &str| list.split(',').any(|item| item.trim() == name);
    let matches = |pattern: &Option<Regex>, name: &str| pattern.as_ref().is_some_and(|regex| regex.is_match(name));
    let (labels, variables) = (regex("labels-regex"), regex("env-regex"));
    let mut chosen = BTreeMap::new();
    for (name, value) in &container.config.labels {
        if listed(option("labels"), name) || matches(&labels, name) {
            chosen.insert(name.clone(), value.clone());
        }
    }
    for (name, value) in container.config.env.iter().filter_map(|text| text.split_once('=')) {
        if listed(option("env"), name) || matches(&variables, name) {
            chosen.insert(name.to_owned(), value.to_owned());
        }
    }
    chosen
}

/// The line prefix for `logs --details`.
#[must_use]
pub fn log_details_prefix(container: &Container) -> String {
    let mut all = extra_attributes(container);
    if let Some(template) = container.host_config.log_config.config.get("tag") {
        all.insert("tag".to_owned(), expand_log_tag(container, template));
    }
    let text = |text: &str| {
        utf8_percent_encode(text, QUERY_ESCAPE_SET)
            .to_string()
            .replace(' ', "+")
    };
    let pairs: Vec<String> = all
        .iter()
        .map(|(name, value)| format!("{}={}", text(name), text(value)))
        .collect();
    pairs.join(",")
}
