//! A template in Go's syntax that says in which line it fails.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gotmpl::parse::Parser;
use gotmpl::{FuncMap, Template, TemplateError, Value};

use super::fields;
use super::marker::{MARK, Marker, OF_A_PIPE, behind_pipe};
use crate::format::blocks;

/// The functions of every template.
const BUILT_IN: [&str; 19] = [
    "and", "call", "eq", "ge", "gt", "html", "index", "js", "le", "len", "lt", "ne", "not", "or", "print",
    "printf", "println", "slice", "urlquery",
];

/// A template that was read.
pub(super) struct Source {
    template: Template,
    file: String,
    /// The line of what runs.
    line: Arc<AtomicUsize>,
}

impl Source {
    /// Reads a template that may use these functions. The error names file and line.
    pub(super) fn parse(file: &Path, text: &str, mut functions: FuncMap) -> Result<Self, String> {
        let file = file.display().to_string();
        let wrong = |(line, why): (usize, String)| format!("{file} line {line}: {why}");
        blocks::check(text).map_err(wrong)?;
        let parsed = Parser::new(text, "{{", "}}").and_then(Parser::parse);
        let (mut body, mut defined) = parsed.map_err(|error| said(&file, None, &error))?;
        let mut names: BTreeSet<&str> = functions.keys().map(String::as_str).collect();
        names.extend(BUILT_IN);
        let mut marker = Marker::new(text, &names, &defined);
        marker.template(&mut body, false).map_err(wrong)?;
        for part in &mut defined {
            marker.template(&mut part.body, true).map_err(wrong)?;
        }
        fields::add(&mut functions);
        for name in OF_A_PIPE {
            if let Some(function) = functions.get(name).cloned() {
                let turned = move |values: &[Value]| {
                    let mut values = values.to_vec();
                    values.rotate_right(1);
                    function(&values)
                };
                functions.insert(behind_pipe(name), Arc::new(turned));
            }
        }
        let line = Arc::new(AtomicUsize::new(1));
        let noted = Arc::clone(&line);
        functions.insert(
            MARK.to_owned(),
            Arc::new(move |values| {
                if let Some(Value::Int(line)) = values.first() {
                    noted.store(usize::try_from(*line).unwrap_or_default(), Ordering::Relaxed);
                }
                Ok(Value::String("".into()))
            }),
        );
        let mut template = Template::new(&file).funcs(functions);
        for part in defined {
            template = template.add_parse_tree(&part.name, part.body);
        }
        Ok(Self {
            template: template.add_parse_tree(&file, body),
            file,
            line,
        })
    }

    /// The text that it makes now. The error names file and line.
    pub(super) fn render(&self) -> Result<String, String> {
        let text = self.template.execute_template_to_string(&self.file, &Value::Nil);
        text.map_err(|error| said(&self.file, Some(self.line.load(Ordering::Relaxed)), &error))
    }
}

fn said(file: &str, line: Option<usize>, error: &TemplateError) -> String {
    if let TemplateError::Parse { line, message, .. } | TemplateError::Lex { line, message, .. } = error {
        return format!("{file} line {line}: {message}");
    }
    let text = error.to_string();
    let text = text.strip_prefix("execution error: ").unwrap_or(&text);
    match line {
        Some(line) => format!("{file} line {line}: {text}"),
        None => format!("{file}: {text}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(text: &str) -> String {
        let mut functions = FuncMap::new();
        functions.insert(
            "fail".to_owned(),
            Arc::new(|_| Err(TemplateError::Exec("no such key".to_owned()))),
        );
        let source = Source::parse(Path::new("f"), text, functions);
        source
            .and_then(|source| source.render())
            .unwrap_or_else(|error| error)
    }

    #[test]
    fn what_fails_is_named_with_its_line() {
        for (text, wanted) in [
            ("a\n{{fail}}", "f line 2: no such key"),
            (
                "{{if true}}\n{{range 2}}\n{{fail}}{{end}}{{end}}",
                "f line 3: no such key",
            ),
            (
                "{{define \"x\"}}\n{{fail}}{{end}}\n\n{{template \"x\"}}",
                "f line 2: no such key",
            ),
            (
                "\n{{if false}}{{getvv \"/x\"}}{{end}}",
                "f line 2: there is no function \"getvv\"",
            ),
            (
                "\n{{with (index 1 2).x | nope}}{{end}}",
                "f line 2: there is no function \"nope\"",
            ),
            ("\n\n{{template \"y\"}}", "f line 3: there is no template \"y\""),
        ] {
            assert_eq!(render(text), wanted, "{text}");
        }
        assert!(render("a\n{{if}}{{end}}").starts_with("f line 2: "));
        assert!(render("a\n\n{{.X").starts_with("f line 3: "));
    }

    #[test]
    fn what_cannot_be_right_is_refused() {
        for (text, wanted) in [
            ("a\n{{end}}\nb", "f line 2: {{end}} is one too many"),
            ("{{if true}}\nb", "f line 1: {{if}} has no {{end}}"),
            (
                "\n{{.Valu}}",
                "f line 2: .Valu has no value outside of {{range}} and {{with}}",
            ),
            ("{{if $.x}}{{end}}", "f line 1: .x has no value outside"),
            (
                "{{if false}}\n{{$x}}{{end}}",
                "f line 2: there is no variable $x: ",
            ),
            (
                "{{if true}}{{$x := 1}}{{end}}{{$x}}",
                "f line 1: there is no variable $x: ",
            ),
            ("{{$x = 1}}", "f line 1: there is no variable $x: "),
            ("{{range 1}}\n{{index $ \"a\"}}{{end}}", "f line 2: "),
            (
                "{{with \"a\"}}{{.Key}}{{end}}",
                "f line 1: .Key: this is a text; gets ",
            ),
            (
                "{{with \"a\"}}{{.x}}{{end}}",
                "f line 1: .x: a value of the type string has",
            ),
            (
                "{{tree \"/x\"}}",
                "f line 1: there is no function \"tree\": write gets \"/dir/*\"",
            ),
            (
                "{{define \"x\"}}{{.a}}{{end}}{{template \"x\"}}",
                "f line 1: .a has no value",
            ),
        ] {
            let said = render(text);
            assert!(said.starts_with(wanted), "{text}: {said}");
        }
        for (text, wanted) in [
            ("{{$x := 1}}{{if $x}}{{$x = 2}}{{end}}{{$x}}", "2"),
            (
                "{{define \"x\"}}{{if .a}}{{end}}{{$}}{{end}}{{template \"x\" 5}}",
                "f line 1: .a: a value of the type int has no fields",
            ),
            ("{{define \"x\"}}{{if .a}}{{end}}b{{end}}{{template \"x\"}}", "b"),
        ] {
            assert_eq!(render(text), wanted, "{text}");
        }
    }

    #[test]
    fn marks_leave_no_trace() {
        let text =
            "a {{- range $at := len \"abc\"}}{{$at}}{{if eq $at 1}}{{break}}{{end}}{{end}}\n{{/* x */ -}}\nb";
        assert_eq!(render(text), "a01\nb");
    }
}
