//! `--format`: output templates compatible with docker's client (Go's `text/template`).

pub(crate) mod blocks;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_wire::maps::CollectMap as _;
use berth_wire::message::printable;
use gotmpl::{MissingKey, Template, Value};
use serde::Serialize;

use crate::plumbing::exit::Failure;
use crate::plumbing::terminal::{print, print_raw};

/// Spaces between columns.
const COLUMN_GAP: usize = 3;
/// Minimum column width, as in docker.
const MIN_COLUMN_WIDTH: usize = 10;

/// A list row: template field names and their values, in column order.
pub(crate) type Row = Vec<(&'static str, String)>;

/// A parsed `--format` template.
pub(crate) struct OutputTemplate {
    template: Template,
    /// Whether to print aligned columns with headers.
    table: bool,
    /// Whether it calls `json`, which needs the values as they are.
    writes_json: bool,
}

impl OutputTemplate {
    /// Parses a template; `json` is shorthand for `{{json .}}`.
    pub(crate) fn new(text: &str) -> Result<OutputTemplate, Failure> {
        let (table, text) = match text.strip_prefix("table ") {
            Some(columns) => (true, columns),
            None => (false, text),
        };
        let text = if text == "json" { "{{json .}}" } else { text };

        // Expand `\t` and `\n`, which the shell passes through as literal two-character sequences.
        let text = text.replace("\\t", "\t").replace("\\n", "\n");
        // In docker's templates `.Label` is a method. Here it is a field holding a function, which Go
        // templates must invoke with `call`.
        let text = text.replace(".Label ", "call .Label ");

        blocks::check_balanced(&text).map_err(|(_, reason)| Failure::usage(format!("--format: {reason}")))?;
        let template = Template::new("format")
            .missing_key(MissingKey::Error)
            .func("json", |values| {
                Ok(text_value(value_to_json(values.first()).to_string()))
            })
            .func("join", |values| Ok(join(values)))
            .func("split", |values| Ok(split(values)))
            .func("lower", |values| {
                Ok(transform_string_arg(values, |text| text.to_lowercase()))
            })
            .func("upper", |values| {
                Ok(transform_string_arg(values, |text| text.to_uppercase()))
            })
            .func("title", |values| Ok(transform_string_arg(values, capitalize)))
            .func("truncate", |values| Ok(truncate(values)))
            .parse(&text)
            .map_err(|error| Failure::usage(format!("--format: {error}")))?;
        let mut actions = text.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
        let writes_json = actions.any(|action| action.split([' ', '(', '|']).any(|word| word == "json"));
        Ok(OutputTemplate {
            template,
            table,
            writes_json,
        })
    }

    fn render_value(&self, value: &Value) -> Result<String, Failure> {
        let text = self.template.execute_to_string(value);
        text.map_err(|error| Failure::usage(format!("--format: {error}")))
    }

    /// Renders one API object as a line.
    pub(crate) fn render_object(&self, document: &impl Serialize) -> Result<String, Failure> {
        let value = gotmpl::to_value(document).map_err(|error| Failure::usage(error.to_string()))?;
        Ok(self.render_value(&value)? + "\n")
    }

    /// Prints one entry of a stream, with its texts escaped as in a list.
    pub(crate) fn print_entry(&self, document: &impl Serialize) -> Result<(), Failure> {
        let value = gotmpl::to_value(document).map_err(|error| Failure::usage(error.to_string()))?;
        let value = if self.writes_json { value } else { escape_texts(&value) };
        self.print_listing(&(self.render_value(&value)? + "\n"))
    }

    /// The template's own control characters, such as colours, are kept if the values have been escaped.
    fn print_listing(&self, text: &str) -> Result<(), Failure> {
        Ok(if self.writes_json { print(text) } else { print_raw(text) }?)
    }

    /// Prints a list. `titles` maps template field names to column headers.
    pub(crate) fn print(&self, titles: &[(&'static str, &'static str)], rows: Vec<Row>) -> Result<(), Failure> {
        let mut lines = Vec::new();
        if self.table {
            let titles = titles.iter().map(|(field, title)| (*field, (*title).to_owned()));
            lines.push(self.render_value(&row_to_value(titles.collect()))?);
        }
        for mut row in rows {
            if !self.writes_json {
                row.iter_mut().for_each(|(_, text)| *text = printable(text));
            }
            lines.push(self.render_value(&row_to_value(row))?);
        }
        self.print_listing(&if self.table {
            align_columns(&lines)
        } else {
            lines.iter().map(|line| format!("{line}\n")).collect()
        })
    }
}

fn text_value(text: String) -> Value {
    Value::String(text.into())
}

/// The same value with all its texts made [`printable`].
fn escape_texts(value: &Value) -> Value {
    match value {
        Value::String(text) => text_value(printable(text)),
        Value::List(list) => Value::List(list.iter().map(escape_texts).collect()),
        Value::Map(map) => {
            let fields = map
                .iter()
                .map(|(name, value)| (printable(name).into(), escape_texts(value)));
            Value::Map(Arc::new(fields.collect_map()))
        }
        Value::Nil | Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Float(_) | Value::Function(_) => {
            value.clone()
        }
    }
}

fn row_to_value(row: Row) -> Value {
    let labels = row
        .iter()
        .find(|(field, _)| *field == "Labels")
        .map(|(_, labels)| labels.clone());
    let mut fields: BTreeMap<Arc<str>, Value> = row
        .into_iter()
        .map(|(field, text)| (field.into(), text_value(text)))
        .collect_map();
    let labels = labels.unwrap_or_default();
    let label = move |values: &[Value]| {
        let wanted = value_to_string(values.first());
        let mut pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
        let found = pairs.find(|(name, _)| *name == wanted);
        Ok(text_value(found.map(|(_, value)| value.to_owned()).unwrap_or_default()))
    };
    fields.insert("Label".into(), Value::Function(Arc::new(label)));
    Value::Map(Arc::new(fields))
}

fn value_to_string(value: Option<&Value>) -> String {
    match value {
        Some(Value::String(text)) => text.to_string(),
        Some(Value::Nil) | None => String::new(),
        Some(other) => other.to_string(),
    }
}

/// Converts a template value to JSON.
pub(crate) fn value_to_json(value: Option<&Value>) -> serde_json::Value {
    match value {
        Some(Value::Bool(truth)) => (*truth).into(),
        Some(Value::Int(number)) => (*number).into(),
        Some(Value::Uint(number)) => (*number).into(),
        Some(Value::Float(number)) => (*number).into(),
        Some(Value::String(text)) => text.as_ref().into(),
        Some(Value::List(list)) => list.iter().map(|value| value_to_json(Some(value))).collect(),
        Some(Value::Map(map)) => {
            let fields = map.iter().filter(|(_, value)| !matches!(value, Value::Function(_)));
            let fields = fields.map(|(name, value)| (name.to_string(), value_to_json(Some(value))));
            serde_json::Value::Object(fields.collect())
        }
        Some(Value::Nil | Value::Function(_)) | None => serde_json::Value::Null,
    }
}

fn transform_string_arg(values: &[Value], change: impl Fn(&str) -> String) -> Value {
    text_value(change(&value_to_string(values.first())))
}

fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars
        .next()
        .map(|first| first.to_uppercase().chain(chars).collect())
        .unwrap_or_default()
}

fn join(values: &[Value]) -> Value {
    let separator = value_to_string(values.get(1));
    let parts: Vec<String> = match values.first() {
        Some(Value::List(list)) => list.iter().map(|value| value_to_string(Some(value))).collect(),
        other => vec![value_to_string(other)],
    };
    text_value(parts.join(&separator))
}

fn split(values: &[Value]) -> Value {
    let text = value_to_string(values.first());
    let separator = value_to_string(values.get(1));
    let parts = text.split(separator.as_str()).map(|part| text_value(part.to_owned()));
    Value::List(parts.collect())
}

fn truncate(values: &[Value]) -> Value {
    let length = match values.get(1) {
        Some(Value::Int(length)) => usize::try_from(*length).unwrap_or_default(),
        _ => usize::MAX,
    };
    text_value(value_to_string(values.first()).chars().take(length).collect())
}

/// Aligns tab-separated columns to their widest cell.
fn align_columns(lines: &[String]) -> String {
    let rows: Vec<Vec<&str>> = lines.iter().map(|line| line.split('\t').collect()).collect();
    let width = |column: usize| {
        let lengths = rows.iter().filter_map(|row| Some(row.get(column)?.chars().count()));
        (lengths.max().unwrap_or_default() + COLUMN_GAP).max(MIN_COLUMN_WIDTH)
    };
    let count = rows.iter().map(Vec::len).max().unwrap_or_default();
    let widths: Vec<usize> = (0..count).map(width).collect();
    let line = |row: &Vec<&str>| {
        let cells = row.iter().zip(&widths);
        let text: String = cells.map(|(cell, width)| format!("{cell:<width$}")).collect();
        text.trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn renders_templates_common_in_docker_guides() {
        let document = json!({
            "Name": "/web", "State": {"Running": true, "Pid": 7}, "Config": {"Labels": {"a": "b"}, "Cmd": ["x", "y"]},
            "NetworkSettings": {
                "Networks": {"front": {"IPAddress": "10.0.0.2"}},
                "Ports": {"80/tcp": [{"HostIp": "0.0.0.0", "HostPort": "8080"}]}
            }
        });
        for (template, expected) in [
            ("{{.State.Running}} {{.State.Pid}}", "true 7"),
            ("{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", "10.0.0.2"),
            (
                "{{range $name, $net := .NetworkSettings.Networks}}{{$name}}={{$net.IPAddress}}{{end}}",
                "front=10.0.0.2",
            ),
            (
                "{{(index (index .NetworkSettings.Ports \"80/tcp\") 0).HostPort}}",
                "8080",
            ),
            (
                "{{index .Config.Labels \"a\"}} {{json .Config.Cmd}} {{join .Config.Cmd \",\"}}",
                "b [\"x\",\"y\"] x,y",
            ),
            ("{{if .State.Running}}up{{else}}down{{end}} {{len .Config.Cmd}}", "up 2"),
            ("{{printf \"%s-%d\" .Name .State.Pid}}", "/web-7"),
        ] {
            let text = OutputTemplate::new(template).and_then(|format| format.render_object(&document));
            assert_eq!(text.ok(), Some(format!("{expected}\n")), "{template}");
        }
        for text in ["{{.Name", "{{if .Name}}a", "a{{end}}b"] {
            assert!(OutputTemplate::new(text).is_err(), "{text}");
        }
        assert!(
            OutputTemplate::new("{{.Nonsense}}")
                .and_then(|format| format.render_object(&document))
                .is_err()
        );
    }

    #[test]
    fn columns_fit_their_widest_cell() {
        let lines = ["NAME\tX".to_owned(), "a\tlonger".to_owned()];
        assert_eq!(align_columns(&lines), "NAME      X\na         longer\n");
        let row = vec![("Labels", "a=b,c=d".to_owned())];
        let format = OutputTemplate::new("{{.Label \"c\"}}").expect("a template");
        assert_eq!(format.render_value(&row_to_value(row)).ok().as_deref(), Some("d"));
    }
}
