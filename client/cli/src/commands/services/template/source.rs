//! A Go-syntax template whose errors include line numbers.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gotmpl::parse::Parser;
use gotmpl::{FuncMap, Template, TemplateError, Value};

use super::fields;
use super::instrument::{Instrumenter, LINE_MARKER_FUNCTION, PIPED_ARG_FIRST_FUNCTIONS, piped_function_name};
use crate::plumbing::format::blocks;

/// Go's built-in template functions.
const BUILT_IN_FUNCTIONS: [&str; 19] = [
    "and", "call", "eq", "ge", "gt", "html", "index", "js", "le", "len", "lt", "ne", "not", "or", "print", "printf",
    "println", "slice", "urlquery",
];

/// A parsed template.
pub(super) struct ParsedTemplate {
    template: Template,
    file: String,
    /// The template line being executed, for runtime error messages.
    line: Arc<AtomicUsize>,
}

impl ParsedTemplate {
    /// Parses a template that may call `functions`. Errors include the file and line.
    pub(super) fn parse(file: &Path, text: &str, mut functions: FuncMap) -> Result<Self, String> {
        let file = file.display().to_string();
        let error_at = |(line, why): (usize, String)| format!("{file} line {line}: {why}");
        blocks::check_balanced(text).map_err(error_at)?;
        let parsed = Parser::new(text, "{{", "}}").and_then(Parser::parse);
        let (mut body, mut defined) = parsed.map_err(|error| format_error(&file, None, &error))?;

        let mut names: BTreeSet<&str> = functions.keys().map(String::as_str).collect();
        names.extend(BUILT_IN_FUNCTIONS);
        let mut instrumenter = Instrumenter::new(text, &names, &defined);
        let has_name = false;
        instrumenter
            .instrument_template(&mut body, has_name)
            .map_err(error_at)?;
        for part in &mut defined {
            let has_name = true;
            instrumenter
                .instrument_template(&mut part.body, has_name)
                .map_err(error_at)?;
        }

        // Add the internal functions that the instrumented template calls.
        let line = Arc::new(AtomicUsize::new(1));
        fields::register_functions(&mut functions);
        add_piped_functions(&mut functions);
        add_line_marker_function(&mut functions, Arc::clone(&line));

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

    /// Renders the template. Errors include the file and line.
    pub(super) fn render(&self) -> Result<String, String> {
        let text = self.template.execute_template_to_string(&self.file, &Value::Nil);
        text.map_err(|error| format_error(&self.file, Some(self.line.load(Ordering::Relaxed)), &error))
    }
}

/// Adds a variant of each of [`PIPED_ARG_FIRST_FUNCTIONS`] that moves its last argument, the piped one, to the front.
fn add_piped_functions(functions: &mut FuncMap) {
    for name in PIPED_ARG_FIRST_FUNCTIONS {
        let Some(function) = functions.get(name).cloned() else {
            continue;
        };
        let rotated = move |values: &[Value]| {
            let mut values = values.to_vec();
            values.rotate_right(1);
            function(&values)
        };
        functions.insert(piped_function_name(name), Arc::new(rotated));
    }
}

/// Adds [`LINE_MARKER_FUNCTION`], which stores its argument in `current_line` and prints nothing.
fn add_line_marker_function(functions: &mut FuncMap, current_line: Arc<AtomicUsize>) {
    let record_line = move |values: &[Value]| {
        if let Some(Value::Int(line)) = values.first() {
            current_line.store(usize::try_from(*line).unwrap_or_default(), Ordering::Relaxed);
        }
        Ok(Value::String("".into()))
    };
    functions.insert(LINE_MARKER_FUNCTION.to_owned(), Arc::new(record_line));
}

fn format_error(file: &str, line: Option<usize>, error: &TemplateError) -> String {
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
        let source = ParsedTemplate::parse(Path::new("f"), text, functions);
        source.and_then(|source| source.render()).unwrap_or_else(|error| error)
    }

    #[test]
    fn errors_include_line_number() {
        for (text, expected) in [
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
                "f line 2: unknown function \"getvv\"",
            ),
            (
                "\n{{with (index 1 2).x | nope}}{{end}}",
                "f line 2: unknown function \"nope\"",
            ),
            ("\n\n{{template \"y\"}}", "f line 3: undefined template \"y\""),
        ] {
            assert_eq!(render(text), expected, "{text}");
        }
        assert!(render("a\n{{if}}{{end}}").starts_with("f line 2: "));
        assert!(render("a\n\n{{.X").starts_with("f line 3: "));
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for (text, expected) in [
            ("a\n{{end}}\nb", "f line 2: {{end}} is unexpected"),
            ("{{if true}}\nb", "f line 1: {{if}} has no {{end}}"),
            (
                "\n{{.Valu}}",
                "f line 2: .Valu has no value outside of {{range}} and {{with}}",
            ),
            ("{{if $.x}}{{end}}", "f line 1: .x has no value outside"),
            ("{{if false}}\n{{$x}}{{end}}", "f line 2: undefined variable $x: "),
            (
                "{{if true}}{{$x := 1}}{{end}}{{$x}}",
                "f line 1: undefined variable $x: ",
            ),
            ("{{$x = 1}}", "f line 1: undefined variable $x: "),
            ("{{range 1}}\n{{index $ \"a\"}}{{end}}", "f line 2: "),
            (
                "{{with \"a\"}}{{.Key}}{{end}}",
                "f line 1: .Key: this is a string; gets ",
            ),
            (
                "{{with \"a\"}}{{.x}}{{end}}",
                "f line 1: .x: a value of the type string has",
            ),
            (
                "{{tree \"/x\"}}",
                "f line 1: unknown function \"tree\": write gets \"/dir/*\"",
            ),
            (
                "{{define \"x\"}}{{.a}}{{end}}{{template \"x\"}}",
                "f line 1: .a has no value",
            ),
        ] {
            let output = render(text);
            assert!(output.starts_with(expected), "{text}: {output}");
        }
        for (text, expected) in [
            ("{{$x := 1}}{{if $x}}{{$x = 2}}{{end}}{{$x}}", "2"),
            (
                "{{define \"x\"}}{{if .a}}{{end}}{{$}}{{end}}{{template \"x\" 5}}",
                "f line 1: .a: a value of the type int has no fields",
            ),
            ("{{define \"x\"}}{{if .a}}{{end}}b{{end}}{{template \"x\"}}", "b"),
        ] {
            assert_eq!(render(text), expected, "{text}");
        }
    }

    #[test]
    fn line_markers_do_not_affect_output() {
        let text = "a {{- range $at := len \"abc\"}}{{$at}}{{if eq $at 1}}{{break}}{{end}}{{end}}\n{{/* x */ -}}\nb";
        assert_eq!(render(text), "a01\nb");
    }
}
