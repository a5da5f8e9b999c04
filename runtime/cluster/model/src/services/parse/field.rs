//! Checks JSON against the type of a field, and reports errors by the field's path.

use berth_wire::docker::is_zero;
use berth_wire::docker::service::Field;
use serde_json::{Map, Value};

use crate::CommandError;

/// Checks a value against its `field` in the table of Docker's spec. Returns it in the table's spelling, with defaults,
/// and without null and unknown fields. `path` names the value in errors.
pub(super) fn normalize(field: Field, path: &str, value: &Value) -> Result<Value, CommandError> {
    let expected = |what: &str| invalid(path, &format!("expected {what}"));
    let require = |is_valid: bool, what: &str| {
        if is_valid {
            Ok(value.clone())
        } else {
            Err(expected(what))
        }
    };
    let string = || value.as_str().ok_or_else(|| expected("a string"));
    let object = || value.as_object().ok_or_else(|| expected("an object"));

    match field {
        Field::Flag => require(value.is_boolean(), "true or false"),
        Field::Text => require(!string()?.contains('\0'), "a string without NUL bytes"),
        Field::Unsigned(max) | Field::Defaulted { max, .. } => {
            let is_valid = value.as_u64().is_some_and(|number| number <= max);
            require(is_valid, &format!("an integer from 0 to {max}"))
        }
        Field::Signed(min, max) => {
            let is_valid = value.as_i64().is_some_and(|number| (min..=max).contains(&number));
            require(is_valid, &format!("an integer from {min} to {max}"))
        }
        Field::Ratio => {
            let is_valid = value.as_f64().is_some_and(|ratio| (0.0..=1.0).contains(&ratio));
            require(is_valid, "a number from 0 to 1")
        }
        Field::Choice(supported, others) => normalize_choice(path, string()?, supported, others),
        Field::Plugin(supported) => match string()? {
            name if name.is_empty() || supported.contains(&name) => Ok(value.clone()),
            name => Err(unsupported_value(path, name, supported)),
        },
        Field::TextMap => normalize_text_map(path, object()?),
        Field::List(item) => {
            let list = value.as_array().ok_or_else(|| expected("an array"))?;
            list.iter().map(|value| normalize(*item, path, value)).collect()
        }
        Field::Object(fields) => normalize_object(path, object()?, fields),
    }
}

/// Removes the fields of a normalized value that mean the same when they are absent.
pub(super) fn prune(field: Field, value: &mut Value) {
    match (field, value) {
        (Field::List(item), Value::Array(list)) => list.iter_mut().for_each(|value| prune(*item, value)),
        (Field::Object(fields), Value::Object(object)) => {
            for &(name, field) in fields {
                let Some(value) = object.get_mut(name) else { continue };
                prune(field, value);
                if is_zero(value) && default_value(field).is_none() {
                    object.remove(name);
                }
            }
        }
        (_, _) => {}
    }
}

/// The value that a field gets if it is absent. For a choice, that is the first one.
fn default_value(field: Field) -> Option<Value> {
    if let Field::Defaulted { default, .. } = field {
        Some(default.into())
    } else if let Field::Choice(&[first, ..], _) = field {
        (!first.is_empty()).then(|| first.into())
    } else {
        None
    }
}

/// Matches keys ignoring case, as Go does: docker-py sends `replicated` for `Replicated`.
fn normalize_object(path: &str, sent: &Map<String, Value>, fields: &[(&str, Field)]) -> Result<Value, CommandError> {
    let separator = if path.is_empty() { "" } else { "." };
    let mut object = Map::new();
    for (key, value) in sent.iter().filter(|(_, value)| !value.is_null()) {
        match fields.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)) {
            Some(&(name, field)) => {
                let path = format!("{path}{separator}{name}");
                let normalized = normalize(field, &path, value)?;
                // Two keys may differ only in case.
                let earlier = object.insert(name.to_owned(), normalized);
                if earlier.is_some() {
                    return Err(invalid(&path, "it is given twice"));
                }
            }
            // An unknown field that asks for nothing is dropped.
            None if is_empty(value) => {}
            None => return Err(unsupported(&format!("{path}{separator}{key}"))),
        }
    }

    for &(name, field) in fields {
        if let Some(default) = default_value(field) {
            object.entry(name).or_insert(default);
        }
    }
    Ok(Value::Object(object))
}

fn normalize_text_map(path: &str, sent: &Map<String, Value>) -> Result<Value, CommandError> {
    let mut map = sent.clone();
    for (key, value) in &mut map {
        if value.is_null() {
            *value = "".into();
        } else if !value.is_string() {
            return Err(invalid(&format!("{path}.{key}"), "expected a string"));
        }
    }
    Ok(Value::Object(map))
}

/// Returns the choice that `sent` names, or the first one if it is empty. `others` are those that only Docker supports.
fn normalize_choice(path: &str, sent: &str, supported: &[&str], others: &[&str]) -> Result<Value, CommandError> {
    let is_meant = |choice: &str| sent.is_empty() || choice.eq_ignore_ascii_case(sent);
    match supported.iter().find(|choice| is_meant(choice)) {
        Some(choice) => Ok(Value::from(*choice)),
        None if others.iter().copied().any(is_meant) => Err(unsupported_value(path, sent, supported)),
        None => Err(invalid_value(path, sent, &expected_one_of(supported))),
    }
}

/// Whether the value consists of zero values only.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().all(is_empty),
        Value::Object(object) => object.values().all(is_empty),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => is_zero(value),
    }
}

fn expected_one_of(choices: &[&str]) -> String {
    let named: Vec<&str> = choices.iter().copied().filter(|choice| !choice.is_empty()).collect();
    format!("expected {}", named.join(" or "))
}

pub(super) fn invalid(path: &str, reason: &str) -> CommandError {
    CommandError::invalid(format!("invalid {path}: {reason}"))
}

pub(super) fn invalid_value(path: &str, value: &str, reason: &str) -> CommandError {
    CommandError::invalid(format!("invalid {path} {value:?}: {reason}"))
}

pub(super) fn unsupported(path: &str) -> CommandError {
    CommandError::unsupported(format!("{path} is not supported"))
}

fn unsupported_value(path: &str, value: &str, supported: &[&str]) -> CommandError {
    let expected = expected_one_of(supported);
    CommandError::unsupported(format!("{path} is not supported with the value {value:?}: {expected}"))
}

pub(super) fn check_limit(what: &str, count: usize, max: usize) -> Result<(), CommandError> {
    if count > max {
        return Err(CommandError::invalid(format!("too many {what}: the limit is {max}")));
    }
    Ok(())
}
