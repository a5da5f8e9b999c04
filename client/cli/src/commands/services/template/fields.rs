//! Strict field access and output for templates. Go returns nil for a missing map field and prints it as
//! `<no value>`, which must never reach a file.

use std::collections::BTreeMap;
use std::sync::Arc;

use gotmpl::{FuncMap, TemplateError, Value};

use super::services::{ENDPOINT_FIELDS, SERVICE_FIELDS};

/// Name of the internal template function that resolves a field chain such as `.A.B`. It contains spaces, so
/// user templates cannot call it.
pub(super) const FIELD_FUNCTION: &str = "field of a value";

/// Name of the internal template function that validates each value before it is printed. Its first argument
/// is the source text of the `{{…}}` action.
pub(super) const OUTPUT_CHECK_FUNCTION: &str = "value that is written";

/// Fields of the records returned by `get` and `gets`.
pub(super) const KEY_VALUE_FIELDS: [&str; 2] = ["Key", "Value"];

pub(super) fn register_functions(functions: &mut FuncMap) {
    functions.insert(FIELD_FUNCTION.to_owned(), Arc::new(resolve_field_chain));
    functions.insert(OUTPUT_CHECK_FUNCTION.to_owned(), Arc::new(check_output_value));
}

fn resolve_field_chain(values: &[Value]) -> gotmpl::Result<Value> {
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
            None => match RECORD_FIELD_SETS
                .into_iter()
                .find(|record| has_exact_fields(fields, record))
            {
                Some(record) => Err(format!("there is no .{name}, only .{}", record.join(", ."))),
                // A missing field in parsed JSON yields nil instead of an error.
                None => Ok(Value::Nil),
            },
        },
        Value::Nil => Ok(Value::Nil),
        Value::String(_) if KEY_VALUE_FIELDS.contains(&name) => Err(format!(
            ".{name}: this is a string; gets \"/dir/*\" gives keys with their values"
        )),
        Value::List(_) => Err(format!(".{name}: this is a list; {{{{range}}}} iterates over it")),
        Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Float(_) | Value::String(_) | Value::Function(_) => {
            Err(format!(
                ".{name}: a value of the type {} has no fields",
                value.type_name()
            ))
        }
    }
}

/// The field names of each record type (key-value pair, endpoint, service) that template functions return.
/// Accessing any other field is an error.
const RECORD_FIELD_SETS: [&[&str]; 3] = [&KEY_VALUE_FIELDS, &ENDPOINT_FIELDS, &SERVICE_FIELDS];

fn has_exact_fields(fields: &BTreeMap<Arc<str>, Value>, record: &[&str]) -> bool {
    fields.len() == record.len() && record.iter().all(|name| fields.contains_key(*name))
}

fn check_output_value(values: &[Value]) -> gotmpl::Result<Value> {
    match values {
        [action_text, Value::Nil] => Err(TemplateError::Exec(format!("{action_text} has no value"))),
        [.., value] => Ok(value.clone()),
        [] => Ok(Value::Nil),
    }
}
