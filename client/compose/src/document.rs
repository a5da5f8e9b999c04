//! Renders a project as the single document that `compose config` prints, in Docker Compose's normalized form.
//! Parsing it again yields the same project.

mod long_forms;
mod typed;

use std::collections::BTreeSet;

use berth_wire::https::{CERTIFICATE_LABEL, USERS_LABEL};
use serde_json::{Map, Value as Json, json};

use crate::definitions::DEFAULT_NETWORK;
use crate::fields::parse_bool;
use crate::project::Project;
use crate::schema::{self, Shape};
use crate::tree::Value;

type Object = Map<String, Json>;

/// Spaces per indentation level.
const INDENT: usize = 2;

/// The top-level keys with which the YAML begins.
const LEADING_KEYS: [&str; 6] = ["name", "services", "networks", "volumes", "secrets", "configs"];

/// Docker Compose's JSON has a few empty values that its YAML lacks, and extensions only at the top level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Json,
    Yaml,
}

impl Project {
    /// The project as one JSON document.
    #[must_use]
    pub fn to_json(&self) -> Json {
        Json::Object(self.document(Format::Json))
    }

    /// The project as one YAML document.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        let mut document = self.document(Format::Yaml);
        let mut text = String::new();
        for key in LEADING_KEYS {
            if let Some(value) = document.remove(key) {
                text.push_str(&format!("{key}:"));
                write_nested(&value, 0, &mut text);
            }
        }
        write_yaml(&Json::Object(document), 0, &mut text);
        text
    }

    /// The profiles of all services, also the inactive ones.
    #[must_use]
    pub fn profiles(&self) -> BTreeSet<String> {
        let services = self.top.get("services").and_then(|services| services.as_map());
        let mut profiles = BTreeSet::new();
        for service in services.into_iter().flat_map(|services| services.values()) {
            if let Some(Value::List(names)) = service.get("profiles").map(|list| &list.value) {
                profiles.extend(names.iter().filter_map(|name| name.as_text().map(str::to_owned)));
            }
        }
        profiles
    }

    fn document(&self, format: Format) -> Object {
        let mut services = Object::new();
        for (name, service) in &self.services {
            let node = self.top.get("services").and_then(|services| services.get(name));
            let keys = node.and_then(|node| node.as_map());
            let mut object = keys
                .map(|keys| typed::mapping(keys, schema::SERVICE, format))
                .unwrap_or_default();
            long_forms::complete_service(&mut object, service, format);
            services.insert(name.clone(), Json::Object(object));
        }

        let mut document = Object::new();
        for section in ["networks", "volumes", "secrets", "configs"] {
            let keys = BTreeSet::from_iter(services.values().flat_map(|service| used_keys(service, section)));
            let definitions = keys
                .into_iter()
                .filter_map(|key| Some((key.to_owned(), self.definition(section, key, format)?)));
            let definitions: Object = definitions.collect();
            if !definitions.is_empty() {
                document.insert(section.to_owned(), Json::Object(definitions));
            }
        }

        let kept = self
            .top
            .iter()
            .filter(|(key, _)| schema::is_extension(key) || *key == "jobs");
        document.extend(kept.map(|(key, node)| (key.clone(), typed::untyped(node))));
        document.insert("name".to_owned(), json!(self.name));
        document.insert("services".to_owned(), Json::Object(services));
        document.values_mut().for_each(escape_dollars);
        document
    }

    /// An entry of a top-level section, with its full name; `None` if the project lacks it.
    fn definition(&self, section: &str, key: &str, format: Format) -> Option<Json> {
        let node = self.top.get(section).and_then(|entries| entries.get(key));
        let Some(Shape::Named(Shape::Mapping(keys))) = schema::shape_of(schema::TOP_LEVEL, section) else {
            return None;
        };
        if node.is_none() && (section, key) != ("networks", DEFAULT_NETWORK) {
            return None;
        }

        let given = node.and_then(|node| node.as_map());
        let mut object = given
            .map(|given| typed::mapping(given, keys, format))
            .unwrap_or_default();
        if let Some(external) = object.get_mut("external") {
            let name = std::mem::replace(external, json!(true)).get("name").cloned();
            let name = name.or_else(|| object.remove("name"));
            object.insert("name".to_owned(), name.unwrap_or_else(|| json!(key)));
        }
        object
            .entry("name")
            .or_insert_with(|| json!(format!("{}_{key}", self.name)));
        if section == "networks" {
            long_forms::settle_empty(&mut object, "ipam", json!({}), format);
        }
        Some(Json::Object(object))
    }
}

/// The entries of a top-level section that a service refers to. Docker Compose prints no others.
fn used_keys<'a>(service: &'a Json, section: &str) -> Vec<&'a str> {
    let sources = |list: &'a Json| {
        let items = list.as_array().into_iter().flatten();
        items
            .filter(|item| item["type"] != "bind")
            .filter_map(|item| item["source"].as_str())
    };

    match section {
        "networks" => Vec::from_iter(
            service[section]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(key, _)| key.as_str()),
        ),
        "secrets" => {
            let of_routes = [&service["labels"], &service["deploy"]["labels"]]
                .into_iter()
                .flat_map(|labels| [&labels[CERTIFICATE_LABEL], &labels[USERS_LABEL]])
                .filter_map(Json::as_str);
            let mounted = sources(&service[section]).chain(sources(&service["build"][section]));
            mounted.chain(of_routes).collect()
        }
        _ => sources(&service[section]).collect(),
    }
}

/// Doubles each `$` of a value, so that it is not interpolated when the output is parsed again.
fn escape_dollars(value: &mut Json) {
    match value {
        Json::String(text) if text.contains('$') => *text = text.replace('$', "$$"),
        Json::Array(list) => list.iter_mut().for_each(escape_dollars),
        Json::Object(object) => object.values_mut().for_each(escape_dollars),
        Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => {}
    }
}

/// Whether a string can be left unquoted for any YAML parser.
fn is_safe_unquoted(text: &str) -> bool {
    let is_safe = |letter: char| letter.is_alphanumeric() || "/._-+@=$%^*()[]{}, ".contains(letter);
    let begins = text.starts_with(|letter: char| letter.is_ascii_alphabetic() || letter == '/');
    let is_null = ["null", "~"].contains(&text.to_ascii_lowercase().as_str());
    begins && text.chars().all(is_safe) && !text.ends_with(' ') && parse_bool(text).is_none() && !is_null
}

fn yaml_quote_if_needed(text: &str) -> String {
    if is_safe_unquoted(text) {
        text.to_owned()
    } else {
        // Use JSON quoting, which is also valid YAML.
        Json::String(text.to_owned()).to_string()
    }
}

fn write_yaml(value: &Json, depth: usize, out: &mut String) {
    let indent = " ".repeat(depth * INDENT);
    match value {
        Json::Object(object) => {
            for (name, value) in object {
                out.push_str(&format!("{indent}{}:", yaml_quote_if_needed(name)));
                write_nested(value, depth, out);
            }
        }
        Json::Array(list) => {
            for value in list {
                let mut item = String::new();
                if value.as_object().is_none_or(Object::is_empty) {
                    out.push_str(&format!("{indent}-"));
                    write_nested(value, depth, out);
                    continue;
                }
                write_yaml(value, depth + 1, &mut item);
                // For a mapping inside a YAML list, put its first entry on the same line as the `-`.
                out.push_str(&format!("{indent}- {}", item.trim_start()));
            }
        }
        Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => {
            out.push_str(&format!("{indent}{}\n", format_yaml_scalar(value)));
        }
    }
}

/// Writes the value after a YAML `key:` or `-`.
fn write_nested(value: &Json, depth: usize, out: &mut String) {
    match value {
        Json::Object(object) if object.is_empty() => out.push_str(" {}\n"),
        Json::Array(list) if list.is_empty() => out.push_str(" []\n"),
        Json::Object(_) | Json::Array(_) => {
            out.push('\n');
            write_yaml(value, depth + 1, out);
        }
        Json::Null | Json::Bool(_) | Json::Number(_) | Json::String(_) => {
            out.push_str(&format!(" {}\n", format_yaml_scalar(value)));
        }
    }
}

fn format_yaml_scalar(value: &Json) -> String {
    match value {
        Json::String(text) => yaml_quote_if_needed(text),
        Json::Null | Json::Bool(_) | Json::Number(_) | Json::Array(_) | Json::Object(_) => value.to_string(),
    }
}
