//! Fields of values, and whether there is something to write: Go takes the first from a map as nothing, and writes the second as
//! `<no value>`, which belongs into no file.

use std::collections::BTreeMap;
use std::sync::Arc;

use gotmpl::{FuncMap, TemplateError, Value};

use super::services::{ENDPOINT_FIELDS, SERVICE_FIELDS};

/// The function that finds a field of a value, and that of a field, and so on; a name that no template can have.
pub(super) const FIELD_FUNCTION: &str = "field of a value";

/// The function that every value goes through before it is written, behind the words that made it.
pub(super) const OUTPUT_FUNCTION: &str = "value that is written";

/// What `get` and `gets` give.
pub(super) const PAIR_FIELDS: [&str; 2] = ["Key", "Value"];

pub(super) fn add(functions: &mut FuncMap) {
    functions.insert(FIELD_FUNCTION.to_owned(), Arc::new(field));
    functions.insert(OUTPUT_FUNCTION.to_owned(), Arc::new(write));
}

fn field(values: &[Value]) -> gotmpl::Result<Value> {
    let Some((first, names)) = values.split_first() else {
        return Ok(Value::Nil);
    };
    let mut found = first.clone();
    for name in names {
        let name = name.as_str().unwrap_or_default();
        found = lookup_field(&found, name).map_err(TemplateError::Exec)?;
    }
    Ok(found)
}

fn lookup_field(value: &Value, name: &str) -> Result<Value, String> {
    match value {
        Value::Map(fields) => match value.field(name) {
            Some(found) => Ok(found.clone()),
            None => match RECORDS
                .into_iter()
                .find(|record| has_exact_fields(fields, record))
            {
                Some(record) => Err(format!("there is no .{name}, only .{}", record.join(", ."))),
                // What JSON may have or not.
                None => Ok(Value::Nil),
            },
        },
        Value::Nil => Ok(Value::Nil),
        Value::String(_) if PAIR_FIELDS.contains(&name) => Err(format!(
            ".{name}: this is a text; gets \"/dir/*\" gives keys with their values"
        )),
        Value::List(_) => Err(format!(
            ".{name}: this is a list; {{{{range}}}} goes through what is in it"
        )),
        Value::Bool(_)
        | Value::Int(_)
        | Value::Uint(_)
        | Value::Float(_)
        | Value::String(_)
        | Value::Function(_) => Err(format!(
            ".{name}: a value of the type {} has no fields",
            value.type_name()
        )),
    }
}

/// The fields of what functions give. A name that is not among them is a mistake.
const RECORDS: [&[&str]; 3] = [&PAIR_FIELDS, &ENDPOINT_FIELDS, &SERVICE_FIELDS];

fn has_exact_fields(fields: &BTreeMap<Arc<str>, Value>, record: &[&str]) -> bool {
    fields.len() == record.len() && record.iter().all(|name| fields.contains_key(*name))
}

fn write(values: &[Value]) -> gotmpl::Result<Value> {
    match values {
        [action_text, Value::Nil] => Err(TemplateError::Exec(format!("{action_text} has no value"))),
        [.., value] => Ok(value.clone()),
        [] => Ok(Value::Nil),
    }
}
