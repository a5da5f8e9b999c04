//! Functions of templates that need no store, with the names and the order of arguments that confd gave them.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gotmpl::{FuncMap, TemplateError, Value};

/// Most numbers of a sequence, and most repetitions of whatever a template counts out.
const LONGEST_SEQUENCE: i64 = 100_000;

pub(super) type Answer = gotmpl::Result<Value>;

/// Adds the functions.
pub(super) fn add(functions: &mut FuncMap) {
    texts(functions);
    lists(functions);
    numbers(functions);
    surroundings(functions);
}

/// Adds one.
pub(super) fn put(
    functions: &mut FuncMap,
    name: &'static str,
    function: impl Fn(Arguments<'_>) -> Answer + Send + Sync + 'static,
) {
    let function = move |values: &[Value]| function(Arguments { name, values });
    functions.insert(name.to_owned(), Arc::new(function));
}

/// What a function was called with.
#[derive(Debug, Clone, Copy)]
pub(super) struct Arguments<'a> {
    pub(super) name: &'static str,
    pub(super) values: &'a [Value],
}

impl Arguments<'_> {
    pub(super) fn wrong(&self, what: &str) -> TemplateError {
        TemplateError::Exec(format!("{}: {what}", self.name))
    }

    pub(super) fn value(&self, at: usize) -> Result<&Value, TemplateError> {
        let missing = || self.wrong(&format!("it needs {} arguments", at + 1));
        self.values.get(at).ok_or_else(missing)
    }

    /// A text; what is none is written as it would be printed.
    pub(super) fn text(&self, at: usize) -> Result<String, TemplateError> {
        self.value(at).map(ToString::to_string)
    }

    pub(super) fn number(&self, at: usize) -> Result<i64, TemplateError> {
        let value = self.value(at)?;
        let number = match value.as_str() {
            Some(text) => text.trim().parse().ok(),
            None => value.as_int(),
        };
        number.ok_or_else(|| self.wrong(&format!("argument {} must be a whole number", at + 1)))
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
            | Value::Function(_) => Err(self.wrong(&format!("argument {} must be a list", at + 1))),
        }
    }
}

pub(super) fn text(text: impl AsRef<str>) -> Value {
    Value::String(text.as_ref().into())
}

/// The last part of a path, as Go's `path.Base`.
pub(super) fn base(path: &str) -> &str {
    let trimmed = path.trim_end_matches('/');
    match trimmed.rsplit('/').next() {
        Some("") if path.is_empty() => ".",
        Some("") | None => "/",
        Some(last) => last,
    }
}

/// All but the last part of a path, as Go's `path.Dir`.
fn dir(path: &str) -> &str {
    match path.rsplit_once('/') {
        None => ".",
        Some((directory, _)) => match directory.trim_end_matches('/') {
            "" => "/",
            directory => directory,
        },
    }
}

fn texts(functions: &mut FuncMap) {
    put(functions, "base", |given| Ok(text(base(&given.text(0)?))));
    put(functions, "dir", |given| Ok(text(dir(&given.text(0)?))));
    put(functions, "toUpper", |given| {
        Ok(text(given.text(0)?.to_uppercase()))
    });
    put(functions, "toLower", |given| {
        Ok(text(given.text(0)?.to_lowercase()))
    });
    put(functions, "contains", |given| {
        let (whole, part) = (given.value(0)?, given.value(1)?);
        // consul-template's order, and its lists, as the tags of a service are.
        Ok(Value::Bool(match (whole, part) {
            (Value::List(list), one) | (one, Value::List(list)) => has(list, one),
            _ => whole.to_string().contains(&part.to_string()),
        }))
    });
    put(functions, "in", |given| {
        Ok(Value::Bool(has(&given.list(0)?, given.value(1)?)))
    });
    put(functions, "trimSpace", |given| Ok(text(given.text(0)?.trim())));
    put(functions, "replaceAll", |given| {
        let (old, new, whole) = (given.text(0)?, given.text(1)?, given.text(2)?);
        Ok(text(whole.replace(&old, &new)))
    });
    put(functions, "trimSuffix", |given| {
        let (whole, end) = (given.text(0)?, given.text(1)?);
        Ok(text(whole.strip_suffix(&end).unwrap_or(&whole)))
    });
    put(functions, "replace", |given| {
        let (whole, old, new) = (given.text(0)?, given.text(1)?, given.text(2)?);
        let times = if given.values.len() > 3 {
            given.number(3)?
        } else {
            -1
        };
        // All of them when the number is negative.
        let times = usize::try_from(times).unwrap_or(usize::MAX);
        Ok(text(whole.replacen(&old, &new, times)))
    });
    put(functions, "base64Encode", |given| {
        Ok(text(STANDARD.encode(given.text(0)?)))
    });
    put(functions, "base64Decode", |given| {
        let bytes = STANDARD.decode(given.text(0)?.trim());
        let bytes = bytes.map_err(|error| given.wrong(&error.to_string()))?;
        let decoded = String::from_utf8(bytes).map_err(|_| given.wrong("what it decodes is no text"))?;
        Ok(text(decoded))
    });
    put(functions, "json", json);
    put(functions, "jsonArray", json);
}

/// A text becomes what it says in JSON, as confd has it; everything else becomes such a text, as docker-gen has it.
fn json(given: Arguments<'_>) -> Answer {
    let wrong = |error: &dyn std::fmt::Display| given.wrong(&error.to_string());
    if let Value::String(document) = given.value(0)? {
        let value: serde_json::Value = serde_json::from_str(document).map_err(|error| wrong(&error))?;
        return gotmpl::to_value(&value);
    }
    Ok(text(crate::format::json(given.values.first()).to_string()))
}

/// Whether something is in a list, by what would be written.
fn has(list: &[Value], wanted: &Value) -> bool {
    let wanted = wanted.to_string();
    list.iter().any(|value| value.to_string() == wanted)
}

fn lists(functions: &mut FuncMap) {
    let mut compare = |name: &'static str, fits: fn(&[Value], &[Value]) -> bool| {
        put(functions, name, move |given| {
            Ok(Value::Bool(fits(&given.list(0)?, &given.list(1)?)))
        });
    };
    compare("containsAll", |wanted, list| {
        wanted.iter().all(|value| has(list, value))
    });
    compare("containsAny", |wanted, list| {
        wanted.iter().any(|value| has(list, value))
    });
    compare("containsNone", |wanted, list| {
        !wanted.iter().any(|value| has(list, value))
    });
    compare("containsNotAll", |wanted, list| {
        !wanted.iter().all(|value| has(list, value))
    });

    put(functions, "split", |given| {
        let (whole, between) = (given.text(0)?, given.text(1)?);
        if between.is_empty() {
            return Ok(whole
                .chars()
                .map(|letter| text(letter.to_string()))
                .collect::<Vec<_>>()
                .into());
        }
        Ok(whole.split(&between).map(text).collect::<Vec<_>>().into())
    });
    put(functions, "join", |given| {
        let parts: Vec<String> = given.list(0)?.iter().map(ToString::to_string).collect();
        Ok(text(parts.join(&given.text(1)?)))
    });
    put(functions, "reverse", |given| {
        let mut list = given.list(0)?;
        list.reverse();
        Ok(list.into())
    });
    put(functions, "sortByLength", |given| {
        let mut list = given.list(0)?;
        list.sort_by_key(|value| value.to_string().len());
        Ok(list.into())
    });
    put(functions, "sortKVByLength", |given| {
        let mut list = given.list(0)?;
        let key = |pair: &Value| pair.field("Key").map_or(0, |key| key.to_string().len());
        list.sort_by_key(key);
        Ok(list.into())
    });
    put(functions, "map", |given| {
        let pairs = given.values.chunks(2).map(|pair| match pair {
            [name, value] => Ok((name.to_string(), value.clone())),
            _ => Err(given.wrong("it needs names and values in turn")),
        });
        let pairs: Result<std::collections::BTreeMap<String, Value>, TemplateError> = pairs.collect();
        Ok(pairs?.into())
    });
}

fn numbers(functions: &mut FuncMap) {
    let mut calculate = |name: &'static str, with: fn(i64, i64) -> Option<i64>| {
        put(functions, name, move |given| {
            let number = with(given.number(0)?, given.number(1)?);
            number
                .map(Value::Int)
                .ok_or_else(|| given.wrong("there is no such number"))
        });
    };
    calculate("add", i64::checked_add);
    calculate("sub", i64::checked_sub);
    calculate("mul", i64::checked_mul);
    calculate("div", i64::checked_div);
    calculate("mod", i64::checked_rem);
    put(functions, "atoi", |given| given.number(0).map(Value::Int));
    put(functions, "seq", |given| {
        let (first, last) = (given.number(0)?, given.number(1)?);
        if last.saturating_sub(first) >= LONGEST_SEQUENCE {
            return Err(given.wrong("the sequence is too long"));
        }
        Ok((first..=last).map(Value::Int).collect::<Vec<_>>().into())
    });
    put(functions, "parseBool", |given| match given.text(0)?.as_str() {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(Value::Bool(true)),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(Value::Bool(false)),
        other => Err(given.wrong(&format!("{other:?} is neither true nor false"))),
    });
}

fn surroundings(functions: &mut FuncMap) {
    for name in ["getenv", "env"] {
        put(functions, name, |given| {
            let found = std::env::var(given.text(0)?)
                .ok()
                .filter(|value| !value.is_empty());
            match found {
                Some(value) => Ok(text(value)),
                None if given.values.len() > 1 => Ok(text(given.text(1)?)),
                None => Ok(text("")),
            }
        });
    }
    put(functions, "fileExists", |given| {
        Ok(Value::Bool(Path::new(&given.text(0)?).exists()))
    });
    put(functions, "lookupIP", |given| addresses(given, |_| true));
    put(functions, "lookupIPV4", |given| addresses(given, IpAddr::is_ipv4));
    put(functions, "lookupIPV6", |given| addresses(given, IpAddr::is_ipv6));
}

/// The addresses of a host, sorted: resolvers shuffle them. A name that is not there has none.
fn addresses(given: Arguments<'_>, fits: fn(&IpAddr) -> bool) -> Answer {
    let found = (given.text(0)?.as_str(), 0).to_socket_addrs();
    let mut found: Vec<IpAddr> = found.into_iter().flatten().map(|address| address.ip()).collect();
    found.retain(fits);
    found.sort();
    found.dedup();
    Ok(found
        .iter()
        .map(|address| text(address.to_string()))
        .collect::<Vec<_>>()
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::template::source::Source;

    fn render(template: &str) -> String {
        let mut functions = FuncMap::new();
        add(&mut functions);
        let source = Source::parse(Path::new("f"), template, functions);
        source
            .and_then(|source| source.render())
            .unwrap_or_else(|error| error)
    }

    #[test]
    fn functions_do_what_those_of_confd_do() {
        for (template, wanted) in [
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
            (
                r#"{{toUpper "a"}}{{"B" | toLower}}{{trimSuffix "x.y" ".y"}}"#,
                "Abx",
            ),
            (r#"{{if contains "abc" "b"}}yes{{end}}"#, "yes"),
            (
                r#"{{$data := json "{\"Id\":\"h1\",\"port\":8080,\"l\":[1,2]}"}}{{$data.Id}} {{$data.port}}{{range $data.l}} {{.}}{{end}}"#,
                "h1 8080 1 2",
            ),
            (r#"{{range jsonArray "[\"a\",\"b\"]"}}{{.}},{{end}}"#, "a,b,"),
            (r#"{{json (map "a" 1 "b" "x")}}"#, r#"{"a":1,"b":"x"}"#),
            (
                r#"{{$m := map "port" 92}}{{index $m "port"}} {{$m.port}}"#,
                "92 92",
            ),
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
            (r#"{{div 1 0}}"#, "f line 1: div: there is no such number"),
            (
                "\n{{json \"{\"}}",
                "f line 2: json: EOF while parsing an object at line 1 column 1",
            ),
            (r#"{{split "a"}}"#, "f line 1: split: it needs 2 arguments"),
            (
                r#"{{seq 1 1000000000}}"#,
                "f line 1: seq: the sequence is too long",
            ),
        ] {
            assert_eq!(render(template), wanted, "{template}");
        }
    }

    #[test]
    fn functions_of_consul_template_do_what_they_do_there() {
        for (template, wanted) in [
            (
                r#"{{"a,b" | split "," | join ";"}} {{"a.b" | split ","}}"#,
                "a;b [a.b]",
            ),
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
            assert_eq!(render(template), wanted, "{template}");
        }
    }
}
