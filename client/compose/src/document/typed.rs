//! Gives the scalars of a tree the types and spellings with which Docker Compose prints them.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_wire::duration::like_go;
use serde_json::{Value as Json, json};

use super::{Format, Object};
use crate::fields::{parse_bool, parse_byte_size, parse_file_mode, parse_micros, parse_nanos};
use crate::normalize::name_value_list_to_mapping;
use crate::schema::{Keys, Shape, is_extension, shape_of};
use crate::service::shell_split;
use crate::tree::{Map, Node, Value};

/// A mapping without its empty and default values.
pub(super) fn mapping(map: &Map, keys: Keys, format: Format) -> Object {
    let entry = |(key, node): (&String, &Node)| {
        let value = match shape_of(keys, key) {
            Some(shape) => render(node, shape, format)?,
            None if is_extension(key) && format == Format::Yaml => untyped(node),
            None => return None,
        };
        Some((key.clone(), value))
    };
    map.iter().filter_map(entry).collect()
}

/// A value that has no type but YAML's own.
pub(super) fn untyped(node: &Node) -> Json {
    match &node.value {
        Value::Null => Json::Null,
        Value::List(list) => list.iter().map(untyped).collect(),
        Value::Map(map) => Json::Object(map.iter().map(|(key, node)| (key.clone(), untyped(node))).collect()),
        Value::Text { text, plain: true } => match text.as_str() {
            "true" | "True" | "TRUE" => json!(true),
            "false" | "False" | "FALSE" => json!(false),
            text => number(text).unwrap_or_else(|| json!(text)),
        },
        Value::Text { text, plain: false } => json!(text),
    }
}

/// `None` if Docker Compose leaves the value out.
fn render(node: &Node, shape: Shape, format: Format) -> Option<Json> {
    let of_list = |items: Vec<Json>| (!items.is_empty()).then_some(Json::Array(items));
    let of_object = |object: Object| (!object.is_empty()).then_some(Json::Object(object));

    match (shape, &node.value) {
        (_, Value::Null) => None,
        (Shape::Any, _) => Some(untyped(node)),
        (Shape::Mapping(keys) | Shape::Either(_, keys), Value::Map(map)) => {
            Some(Json::Object(mapping(map, keys, format)))
        }
        (Shape::Named(shape), Value::Map(map)) => {
            let entry =
                |(name, node): (&String, &Node)| (name.clone(), render(node, *shape, format).unwrap_or_default());
            of_object(map.iter().map(entry).collect())
        }
        (Shape::List(shape), Value::List(items)) => {
            let mut known = BTreeSet::new();
            let distinct = items
                .iter()
                .filter(|item| item.as_text().is_none_or(|text| known.insert(text)));
            of_list(distinct.filter_map(|item| render(item, *shape, format)).collect())
        }
        (Shape::List(shape), _) => of_list(Vec::from_iter(render(node, *shape, format))),
        (Shape::Options | Shape::Labels, _) => of_object(pairs(node, &json!(""))),
        (Shape::Variables, _) => of_object(pairs(node, &Json::Null)),
        (Shape::Command | Shape::HealthTest, Value::List(words)) => {
            Some(words.iter().filter_map(Node::as_text).collect())
        }
        (Shape::Hosts, Value::List(entries)) => {
            let entries = entries.iter().filter_map(Node::as_text).map(host_entry);
            let mut entries = Vec::from_iter(entries);
            entries.sort();
            of_list(entries.into_iter().map(Json::String).collect())
        }
        (Shape::Either(shape, _), _) => render(node, *shape, format),
        (shape, Value::Text { text, plain }) => {
            // A key that only a stack reads has not been validated yet.
            let value = scalar(text, *plain, shape).unwrap_or_else(|| json!(text));
            (!is_default(&value, shape)).then_some(value)
        }
        (_, Value::List(_) | Value::Map(_)) => Some(untyped(node)),
    }
}

/// `None` if the text stays as it is.
#[allow(clippy::wildcard_enum_match_arm, reason = "the other types are no scalars")]
fn scalar(text: &str, is_plain: bool, shape: Shape) -> Option<Json> {
    Some(match shape {
        Shape::Boolean | Shape::Flag | Shape::OptOut => json!(parse_bool(text)?),
        Shape::Number | Shape::Count => number(text.trim())?,
        Shape::Bytes => json!(parse_byte_size(text).ok()?.to_string()),
        Shape::Duration | Shape::Delay => json!(like_go(Duration::from_nanos(parse_nanos(text)?.try_into().ok()?))),
        Shape::Microseconds => json!(parse_micros(text)?),
        Shape::FileMode => json!(format!("0{:o}", parse_file_mode(text, is_plain)?)),
        Shape::ModeBits => json!(parse_file_mode(text, is_plain)?),
        Shape::Command => json!(shell_split(text)?),
        Shape::HealthTest => json!(["CMD-SHELL", text]),
        _ => return None,
    })
}

#[allow(clippy::wildcard_enum_match_arm, reason = "the other types have no default")]
fn is_default(value: &Json, shape: Shape) -> bool {
    match shape {
        Shape::Flag => *value == false,
        Shape::OptOut => *value == true,
        Shape::Count | Shape::Microseconds | Shape::ModeBits => *value == 0,
        Shape::Bytes => *value == "0",
        Shape::Delay => *value == "0s",
        _ => *value == "",
    }
}

/// A whole number has no fraction, however it is written.
fn number(text: &str) -> Option<Json> {
    if let Ok(whole) = text.parse::<i64>() {
        return Some(json!(whole));
    }
    let number = text.parse::<f64>().ok().filter(|number| number.is_finite())?;
    Some(
        number
            .to_string()
            .parse::<i64>()
            .map_or_else(|_| json!(number), |whole| json!(whole)),
    )
}

/// A mapping of strings, from either syntax. A name without a value gets `missing`.
fn pairs(node: &Node, missing: &Json) -> Object {
    let mut node = node.clone();
    name_value_list_to_mapping(&mut node);
    let pair =
        |(name, node): (&String, &Node)| (name.clone(), node.as_text().map_or_else(|| missing.clone(), Json::from));
    node.as_map().into_iter().flatten().map(pair).collect()
}

/// Turns `NAME:ADDRESS` into `NAME=ADDRESS`.
fn host_entry(text: &str) -> String {
    match text.split_once(':') {
        Some((name, address)) => format!("{name}={}", address.trim_matches(['[', ']'])),
        None => text.to_owned(),
    }
}
