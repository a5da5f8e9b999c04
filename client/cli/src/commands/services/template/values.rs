//! Template functions that do not read the store, with confd's names and argument order.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gotmpl::{FuncMap, TemplateError, Value};

/// Maximum length of a `seq` result, which also limits counted loops in a template.
const MAX_SEQUENCE_LEN: i64 = 100_000;

pub(super) type FunctionResult = gotmpl::Result<Value>;

/// Registers all store-independent template functions.
pub(super) fn register_functions(functions: &mut FuncMap) {
    add_string_functions(functions);
    add_list_functions(functions);
    add_number_functions(functions);
    add_environment_functions(functions);
}

/// Registers one template function.
pub(super) fn register_function(
    functions: &mut FuncMap,
    name: &'static str,
    function: impl Fn(Arguments<'_>) -> FunctionResult + Send + Sync + 'static,
) {
    let function = move |values: &[Value]| function(Arguments { name, values });
    functions.insert(name.to_owned(), Arc::new(function));
}

/// The arguments of a template function call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arguments<'a> {
    pub(super) name: &'static str,
    pub(super) values: &'a [Value],
}

impl Arguments<'_> {
    pub(super) fn error(&self, message: &str) -> TemplateError {
        TemplateError::Exec(format!("{}: {message}", self.name))
    }

    pub(super) fn value(&self, at: usize) -> Result<&Value, TemplateError> {
        let missing = || self.error(&format!("it needs {} arguments", at + 1));
        self.values.get(at).ok_or_else(missing)
    }

    /// The template function's argument at index `at`, converted to a string if it has another type.
    pub(super) fn string_at(&self, at: usize) -> Result<String, TemplateError> {
        self.value(at).map(ToString::to_string)
    }

    pub(super) fn number(&self, at: usize) -> Result<i64, TemplateError> {
        let value = self.value(at)?;
        let number = match value.as_str() {
            Some(text) => text.trim().parse().ok(),
            None => value.as_int(),
        };
        number.ok_or_else(|| self.error(&format!("argument {} must be a whole number", at + 1)))
    }

    pub(super) fn list(&self, at: usize) -> Result<Vec<Value>, TemplateError> {
        match self.value(at)? {
            Value::List(list) => Ok(list.to_vec()),
            Value::Nil => Ok(Vec::new()),
            Value::Bool(_)
            | Value::Int(_)
            | Value::Uint(_)
            | Value::Float(_)
            | Value::String(_)
            | Value::Map(_)
            | Value::Function(_) => Err(self.error(&format!("argument {} must be a list", at + 1))),
        }
    }
}

pub(super) fn string_value(text: impl AsRef<str>) -> Value {
    Value::String(text.as_ref().into())
}

/// The last path element, like Go's `path.Base`.
pub(super) fn path_basename(path: &str) -> &str {
    let trimmed = path.trim_end_matches('/');
    match trimmed.rsplit('/').next() {
        Some("") if path.is_empty() => ".",
        Some("") | None => "/",
        Some(last) => last,
    }
}

/// All but the last path element, like Go's `path.Dir`.
fn path_dirname(path: &str) -> &str {
    match path.rsplit_once('/') {
        None => ".",
        Some((directory, _)) => match directory.trim_end_matches('/') {
            "" => "/",
            directory => directory,
        },
    }
}

/// Registers the template functions for strings, paths, base64 and JSON.
fn add_string_functions(functions: &mut FuncMap) {
    register_function(functions, "base", |args| {
        Ok(string_value(path_basename(&args.string_at(0)?)))
    });
    register_function(functions, "dir", |args| {
        Ok(string_value(path_dirname(&args.string_at(0)?)))
    });

    register_function(functions, "toUpper", |args| {
        Ok(string_value(args.string_at(0)?.to_uppercase()))
    });
    register_function(functions, "toLower", |args| {
        Ok(string_value(args.string_at(0)?.to_lowercase()))
    });

    register_function(functions, "contains", |args| {
        let whole = args.value(0)?;
        let part = args.value(1)?;
        // `contains` also accepts a list, such as service tags, as either argument, for consul-template compatibility.
        Ok(Value::Bool(match (whole, part) {
            (Value::List(list), item) | (item, Value::List(list)) => list_contains(list, item),
            _ => whole.to_string().contains(&part.to_string()),
        }))
    });
    register_function(functions, "in", |args| {
        Ok(Value::Bool(list_contains(&args.list(0)?, args.value(1)?)))
    });

    register_function(functions, "trimSpace", |args| {
        Ok(string_value(args.string_at(0)?.trim()))
    });
    register_function(functions, "replaceAll", |args| {
        let old = args.string_at(0)?;
        let new = args.string_at(1)?;
        let whole = args.string_at(2)?;
        Ok(string_value(whole.replace(&old, &new)))
    });
    register_function(functions, "trimSuffix", |args| {
        let whole = args.string_at(0)?;
        let end = args.string_at(1)?;
        Ok(string_value(whole.strip_suffix(&end).unwrap_or(&whole)))
    });
    register_function(functions, "replace", |args| {
        let whole = args.string_at(0)?;
        let old = args.string_at(1)?;
        let new = args.string_at(2)?;
        let times = if args.values.len() > 3 { args.number(3)? } else { -1 };
        // A negative count replaces all occurrences.
        let times = usize::try_from(times).unwrap_or(usize::MAX);
        Ok(string_value(whole.replacen(&old, &new, times)))
    });

    register_function(functions, "base64Encode", |args| {
        Ok(string_value(STANDARD.encode(args.string_at(0)?)))
    });
    register_function(functions, "base64Decode", |args| {
        let bytes = STANDARD.decode(args.string_at(0)?.trim());
        let bytes = bytes.map_err(|error| args.error(&error.to_string()))?;
        let decoded = String::from_utf8(bytes).map_err(|_| args.error("the decoded data is not UTF-8"))?;
        Ok(string_value(decoded))
    });
    register_function(functions, "json", parse_or_encode_json);
    register_function(functions, "jsonArray", parse_or_encode_json);
}

/// Parses a string as JSON, like confd. Encodes any other value as JSON, like docker-gen.
fn parse_or_encode_json(args: Arguments<'_>) -> FunctionResult {
    let wrong = |error: &dyn std::fmt::Display| args.error(&error.to_string());
    if let Value::String(document) = args.value(0)? {
        let value: serde_json::Value = berth_wire::json::from_str(document).map_err(|error| wrong(&error))?;
        return gotmpl::to_value(&value);
    }
    Ok(string_value(
        crate::plumbing::format::value_to_json(args.values.first()).to_string(),
    ))
}

/// Whether a list contains a value, compared by string form.
fn list_contains(list: &[Value], wanted: &Value) -> bool {
    let wanted = wanted.to_string();
    list.iter().any(|value| value.to_string() == wanted)
}

/// Registers the template functions that test, build and reorder lists.
fn add_list_functions(functions: &mut FuncMap) {
    let mut compare = |name: &'static str, predicate: fn(&[Value], &[Value]) -> bool| {
        register_function(functions, name, move |args| {
            Ok(Value::Bool(predicate(&args.list(0)?, &args.list(1)?)))
        });
    };
    compare("containsAll", |wanted, list| {
        wanted.iter().all(|value| list_contains(list, value))
    });
    compare("containsAny", |wanted, list| {
        wanted.iter().any(|value| list_contains(list, value))
    });
    compare("containsNone", |wanted, list| {
        !wanted.iter().any(|value| list_contains(list, value))
    });
    compare("containsNotAll", |wanted, list| {
        !wanted.iter().all(|value| list_contains(list, value))
    });

    register_function(functions, "split", |args| {
        let whole = args.string_at(0)?;
        let separator = args.string_at(1)?;
        if separator.is_empty() {
            return Ok(whole
                .chars()
                .map(|letter| string_value(letter.to_string()))
                .collect::<Vec<_>>()
                .into());
        }
        Ok(whole.split(&separator).map(string_value).collect::<Vec<_>>().into())
    });
    register_function(functions, "join", |args| {
        let parts: Vec<String> = args.list(0)?.iter().map(ToString::to_string).collect();
        Ok(string_value(parts.join(&args.string_at(1)?)))
    });
    register_function(functions, "reverse", |args| {
        let mut list = args.list(0)?;
        list.reverse();
        Ok(list.into())
    });
    register_function(functions, "sortByLength", |args| {
        let mut list = args.list(0)?;
        list.sort_by_key(|value| value.to_string().len());
        Ok(list.into())
    });
    register_function(functions, "sortKVByLength", |args| {
        let mut list = args.list(0)?;
        let key = |pair: &Value| pair.field("Key").map_or(0, |key| key.to_string().len());
        list.sort_by_key(key);
        Ok(list.into())
    });
    register_function(functions, "map", |args| {
        let pairs = args.values.chunks(2).map(|pair| match pair {
            [name, value] => Ok((name.to_string(), value.clone())),
            _ => Err(args.error("expected name and value pairs")),
        });
        let pairs: Result<std::collections::BTreeMap<String, Value>, TemplateError> = pairs.collect();
        Ok(pairs?.into())
    });
}

fn add_number_functions(functions: &mut FuncMap) {
    let mut calculate = |name: &'static str, with: fn(i64, i64) -> Option<i64>| {
        register_function(functions, name, move |args| {
            let number = with(args.number(0)?, args.number(1)?);
            number
                .map(Value::Int)
                .ok_or_else(|| args.error("overflow or division by zero"))
        });
    };
    calculate("add", i64::checked_add);
    calculate("sub", i64::checked_sub);
    calculate("mul", i64::checked_mul);
    calculate("div", i64::checked_div);
    calculate("mod", i64::checked_rem);
    register_function(functions, "atoi", |args| args.number(0).map(Value::Int));
    register_function(functions, "seq", |args| {
        let (first, last) = (args.number(0)?, args.number(1)?);
        if last.saturating_sub(first) >= MAX_SEQUENCE_LEN {
            return Err(args.error("the sequence is too long"));
        }
        Ok((first..=last).map(Value::Int).collect::<Vec<_>>().into())
    });
    register_function(functions, "parseBool", |args| match args.string_at(0)?.as_str() {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Value::Bool(true)),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Value::Bool(false)),
        other => Err(args.error(&format!("{other:?} is neither true nor false"))),
    });
}

fn add_environment_functions(functions: &mut FuncMap) {
    for name in ["getenv", "env"] {
        register_function(functions, name, |args| {
            let found = std::env::var(args.string_at(0)?).ok().filter(|value| !value.is_empty());
            match found {
                Some(value) => Ok(string_value(value)),
                None if args.values.len() > 1 => Ok(string_value(args.string_at(1)?)),
                None => Ok(string_value("")),
            }
        });
    }
    register_function(functions, "fileExists", |args| {
        Ok(Value::Bool(Path::new(&args.string_at(0)?).exists()))
    });
    register_function(functions, "lookupIP", |args| lookup_ip_addresses(args, |_| true));
    register_function(functions, "lookupIPV4", |args| {
        lookup_ip_addresses(args, IpAddr::is_ipv4)
    });
    register_function(functions, "lookupIPV6", |args| {
        lookup_ip_addresses(args, IpAddr::is_ipv6)
    });
}

/// Resolves a host name. The result is sorted, since resolvers shuffle it, and empty for an unknown name.
fn lookup_ip_addresses(args: Arguments<'_>, fits: fn(&IpAddr) -> bool) -> FunctionResult {
    let found = (args.string_at(0)?.as_str(), 0).to_socket_addrs();
    let mut found: Vec<IpAddr> = found.into_iter().flatten().map(|address| address.ip()).collect();
    found.retain(fits);
    found.sort();
    found.dedup();
    Ok(found
        .iter()
        .map(|address| string_value(address.to_string()))
        .collect::<Vec<_>>()
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::services::template::source::ParsedTemplate;

    fn render(template: &str) -> String {
        let mut functions = FuncMap::new();
        register_functions(&mut functions);
        let source = ParsedTemplate::parse(Path::new("f"), template, functions);
        source.and_then(|source| source.render()).unwrap_or_else(|error| error)
    }

    #[test]
    fn functions_match_confd() {
        for (template, expected) in [
            (
                r#"{{base "/a/b"}} {{base "/"}} {{dir "/a/b"}} {{dir "/a"}}"#,
                "b / /a /",
            ),
            (
                r#"{{$url := split "h:80" ":"}}{{index $url 0}} {{index $url 1}}"#,
                "h 80",
            ),
            (r#"{{join (split "a,b" ",") "; "}}"#, "a; b"),
            (
                r#"{{replace "a-b-c" "-" "_" -1}} {{replace "a-b-c" "-" "_" 1}}"#,
                "a_b_c a_b-c",
            ),
            (r#"{{toUpper "a"}}{{"B" | toLower}}{{trimSuffix "x.y" ".y"}}"#, "Abx"),
            (r#"{{if contains "abc" "b"}}yes{{end}}"#, "yes"),
            (
                r#"{{$data := json "{\"Id\":\"h1\",\"port\":8080,\"l\":[1,2]}"}}{{$data.Id}} {{$data.port}}{{range $data.l}} {{.}}{{end}}"#,
                "h1 8080 1 2",
            ),
            (r#"{{range jsonArray "[\"a\",\"b\"]"}}{{.}},{{end}}"#, "a,b,"),
            (r#"{{json (map "a" 1 "b" "x")}}"#, r#"{"a":1,"b":"x"}"#),
            (r#"{{$m := map "port" 92}}{{index $m "port"}} {{$m.port}}"#, "92 92"),
            (
                r#"{{add 1 2}} {{sub 1 2}} {{mul 2 3}} {{div 7 2}} {{mod 7 2}} {{atoi "5"}}"#,
                "3 -1 6 3 1 5",
            ),
            (
                r#"{{range seq 2 4}}{{.}}{{end}} {{range reverse (seq 1 3)}}{{.}}{{end}}"#,
                "234 321",
            ),
            (
                r#"{{base64Encode "Value"}} {{base64Decode "VmFsdWU="}}"#,
                "VmFsdWU= Value",
            ),
            (r#"{{getenv "BERTH_NO_SUCH" "x"}}{{getenv "BERTH_NO_SUCH"}}"#, "x"),
            (
                r#"{{if parseBool "true"}}{{range sortByLength (split "ccc,a,bb" ",")}}{{.}}{{end}}{{end}}"#,
                "abbccc",
            ),
            (r#"{{join (lookupIP "127.0.0.1") ","}}"#, "127.0.0.1"),
            (r#"{{div 1 0}}"#, "f line 1: div: overflow or division by zero"),
            (
                "\n{{json \"{\"}}",
                "f line 2: json: EOF while parsing an object at line 1 column 1",
            ),
            (r#"{{split "a"}}"#, "f line 1: split: it needs 2 arguments"),
            (r#"{{seq 1 1000000000}}"#, "f line 1: seq: the sequence is too long"),
        ] {
            assert_eq!(render(template), expected, "{template}");
        }
    }

    #[test]
    fn functions_match_consul_template() {
        for (template, expected) in [
            (r#"{{"a,b" | split "," | join ";"}} {{"a.b" | split ","}}"#, "a;b [a.b]"),
            (
                r#"{{$l := split "a b" " "}}{{$l | contains "a"}} {{contains "c" $l}} {{in $l "b"}} {{"abc" | contains "b"}}"#,
                "true false true true",
            ),
            (
                r#"{{$l := split "a b" " "}}{{containsAll $l $l}} {{$l | containsNone (split "c" " ")}} {{"x.y" | trimSuffix ".y"}}"#,
                "true true x",
            ),
            (r#"{{" a-b " | trimSpace | replaceAll "-" "+"}}"#, "a+b"),
        ] {
            assert_eq!(render(template), expected, "{template}");
        }
    }
}
