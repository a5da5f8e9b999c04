//! Renders a project as the single document that `compose config` prints. Parsing it again yields the same project.

use serde_json::{Map as Object, Value as Json};

use crate::fields::parse_bool;
use crate::project::Project;
use crate::tree::{Map, Node, Value};

/// Spaces per indentation level.
const INDENT: usize = 2;

impl Project {
    /// The merged Compose files as one JSON document.
    #[must_use]
    pub fn to_json(&self) -> Json {
        let mut top = map_to_json(&self.top);
        top.insert("name".to_owned(), Json::String(self.name.clone()));
        top.remove("version");
        if let Some(Json::Object(services)) = top.get_mut("services") {
            services.retain(|name, _| self.services.contains_key(name));
        }
        Json::Object(top)
    }

    /// The profiles of all services, also the inactive ones.
    #[must_use]
    pub fn profiles(&self) -> std::collections::BTreeSet<String> {
        let top = map_to_json(&self.top);
        let services = top.get("services").and_then(Json::as_object).into_iter().flatten();
        let lists = services.filter_map(|(_, service)| service.get("profiles")?.as_array());
        lists.flatten().filter_map(Json::as_str).map(str::to_owned).collect()
    }

    /// The merged Compose files as YAML.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        let mut text = String::new();
        write_yaml(&self.to_json(), 0, &mut text);
        text
    }
}

fn map_to_json(map: &Map) -> Object<String, Json> {
    map.iter()
        .map(|(name, node)| (name.clone(), node_to_json(node)))
        .collect()
}

fn node_to_json(node: &Node) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::List(list) => Json::Array(list.iter().map(node_to_json).collect()),
        Value::Map(map) => Json::Object(map_to_json(map)),
        Value::Text { text, plain } => {
            let number = text.parse::<i64>().ok().filter(|number| number.to_string() == *text);
            match (plain, text.as_str(), number) {
                (true, "true", _) => Json::Bool(true),
                (true, "false", _) => Json::Bool(false),
                (true, _, Some(number)) => number.into(),
                // Escape `$`, so that it is not interpolated when the output is parsed again.
                _ => Json::String(text.replace('$', "$$")),
            }
        }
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
