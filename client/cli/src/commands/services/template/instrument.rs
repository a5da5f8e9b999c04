//! Walks a parsed template to detect errors before execution, and instruments it so that runtime errors have
//! line numbers.

use std::collections::BTreeSet;

use gotmpl::parse::{
    ActionNode, BranchNode, CommandNode, DefineNode, Expr, ListNode, Node, Number, PipeNode, Pos, SmolStr,
};

use super::fields::{FIELD_FUNCTION, OUTPUT_CHECK_FUNCTION};
use super::migration_hints::replacement_hint;

/// Name of the internal template function that records the line being executed. It contains spaces, so user
/// templates cannot call it.
pub(super) const LINE_MARKER_FUNCTION: &str = "line of a template";

/// Functions that receive a piped value as their first argument, as in consul-template. Go would pass it last.
pub(super) const PIPED_ARG_FIRST_FUNCTIONS: [&str; 5] = ["split", "join", "contains", "replace", "trimSuffix"];

/// Maximum number of template characters quoted in an error.
const MAX_EXCERPT_CHARS: usize = 60;

/// The internal name under which a template function is called when it receives pipeline input, as in `x | f`.
pub(super) fn piped_function_name(function: &str) -> String {
    format!("{function} behind a pipe")
}

/// Inserts a line marker before each template action and checks for undefined names.
pub(super) struct Instrumenter<'a> {
    text: &'a str,
    functions: &'a BTreeSet<&'a str>,
    templates: BTreeSet<SmolStr>,
    /// Names of the Go template variables in scope, including the `$` prefix.
    variables: Vec<SmolStr>,
    /// Whether the Go template's `.` (current value) is set at the node being visited.
    has_dot: bool,
    /// Whether the Go template's `$` (root value) is set at the node being visited.
    has_root: bool,
    /// The first error, with its line number.
    first_error: Option<(usize, String)>,
}

impl<'a> Instrumenter<'a> {
    pub(super) fn new(text: &'a str, functions: &'a BTreeSet<&'a str>, defined: &[DefineNode]) -> Self {
        Self {
            text,
            functions,
            templates: defined.iter().map(|part| part.name.clone()).collect(),
            variables: Vec::new(),
            has_dot: false,
            has_root: false,
            first_error: None,
        }
    }

    /// Validates the main template or a `define` block and inserts line markers for runtime errors. Returns
    /// the first error with its line number.
    pub(super) fn instrument_template(&mut self, body: &mut ListNode, has_name: bool) -> Result<(), (usize, String)> {
        self.variables = vec!["$".into()];
        self.has_dot = has_name;
        self.has_root = has_name;
        self.visit_list(body);
        self.first_error.take().map_or(Ok(()), Err)
    }

    fn record_error(&mut self, pos: Pos, message: impl FnOnce() -> String) {
        self.first_error.get_or_insert_with(|| (pos.line, message()));
    }

    fn visit_list(&mut self, list: &mut ListNode) {
        let nodes = std::mem::take(&mut list.nodes);
        for mut node in nodes {
            if let Some(pos) = self.visit_node(&mut node) {
                list.nodes.push(line_marker_node(pos));
            }
            list.nodes.push(node);
        }
    }

    /// Validates and rewrites one node of the template's syntax tree. Returns its source position if it can
    /// fail at runtime and so needs a line marker.
    fn visit_node(&mut self, node: &mut Node) -> Option<Pos> {
        match node {
            Node::List(list) => {
                self.visit_list(list);
                None
            }
            Node::Action(action) => {
                self.visit_pipeline(&mut action.pipe);
                // An action without a declaration prints its value, so pipe that through the output check.
                if action.pipe.decl.is_empty() {
                    let excerpt = Expr::String(action.pos, self.action_excerpt(action.pos).into());
                    let args = vec![Expr::Identifier(action.pos, OUTPUT_CHECK_FUNCTION.into()), excerpt];
                    let pos = action.pos;
                    action.pipe.commands.push(CommandNode { pos, args });
                }
                Some(action.pos)
            }

            Node::If(branch) => Some(self.visit_branch(branch, false)),
            Node::Range(branch) | Node::With(branch) => Some(self.visit_branch(branch, true)),

            Node::Template(call) => {
                if !self.templates.contains(&call.name) {
                    self.record_error(call.pos, || format!("undefined template {:?}", call.name.as_str()));
                }
                if let Some(pipe) = &mut call.pipe {
                    self.visit_pipeline(pipe);
                }
                Some(call.pos)
            }
            Node::Define(part) => {
                self.visit_list(&mut part.body);
                None
            }

            Node::Text(_) | Node::Break(_) | Node::Continue(_) => None,
        }
    }

    fn visit_branch(&mut self, branch: &mut BranchNode, sets_dot: bool) -> Pos {
        let outer_variables = self.variables.len();
        let had_dot = self.has_dot;
        self.visit_pipeline(&mut branch.pipe);
        self.has_dot |= sets_dot;
        self.visit_list(&mut branch.body);
        self.has_dot = had_dot;
        if let Some(body) = &mut branch.else_body {
            self.visit_list(body);
        }
        self.variables.truncate(outer_variables);
        branch.pos
    }

    fn visit_pipeline(&mut self, pipe: &mut PipeNode) {
        for (at, command) in pipe.commands.iter_mut().enumerate() {
            for expression in &mut command.args {
                self.visit_expression(expression);
            }
            if let Some(Expr::Identifier(_, name)) = command.args.first_mut()
                && at > 0
                && PIPED_ARG_FIRST_FUNCTIONS.contains(&name.as_str())
            {
                *name = piped_function_name(name).into();
            }
        }
        if !pipe.is_assign {
            self.variables.extend(pipe.decl.iter().cloned());
            return;
        }
        for name in &pipe.decl {
            self.check_variable_defined(pipe.pos, name);
        }
    }

    fn check_variable_defined(&mut self, pos: Pos, name: &SmolStr) {
        if !self.variables.contains(name) {
            self.record_error(pos, || format!("undefined variable {name}: {name} := … declares it"));
        }
    }

    /// Checks that an expression's functions and variables exist, and rewrites its field accesses as function calls.
    fn visit_expression(&mut self, expression: &mut Expr) {
        match expression {
            Expr::Identifier(pos, name) => {
                if !self.functions.contains(name.as_str()) {
                    let pos = *pos;
                    self.record_error(pos, || {
                        let suffix = replacement_hint(name).map_or(String::new(), |hint| format!(": {hint}"));
                        format!("unknown function {:?}{suffix}", name.as_str())
                    });
                }
            }

            Expr::Pipe(_, pipe) => self.visit_pipeline(pipe),
            Expr::Chain(pos, inner, fields) => {
                self.visit_expression(inner);
                // Do not rewrite `function.Field` as a `FIELD_FUNCTION` call like other field accesses,
                // because it may be followed by arguments.
                if !matches!(**inner, Expr::Identifier(..)) {
                    *expression = field_lookup_call(*pos, (**inner).clone(), fields);
                }
            }

            Expr::Field(pos, fields) => {
                self.check_dot_has_value(*pos, self.has_dot, fields);
                *expression = field_lookup_call(*pos, Expr::Dot(*pos), fields);
            }
            Expr::Variable(pos, name, fields) => {
                self.check_variable_defined(*pos, name);
                if !fields.is_empty() {
                    if name.as_str() == "$" {
                        self.check_dot_has_value(*pos, self.has_root, fields);
                    }
                    *expression = field_lookup_call(*pos, Expr::Variable(*pos, name.clone(), Vec::new()), fields);
                }
            }

            Expr::Dot(_) | Expr::String(..) | Expr::Number(..) | Expr::Bool(..) | Expr::Nil(_) => {}
        }
    }

    /// Rejects field access where `.` has no value, as at the top level of a template.
    fn check_dot_has_value(&mut self, pos: Pos, has_value: bool, fields: &[SmolStr]) {
        if !has_value {
            let name = fields.first().map_or("", SmolStr::as_str);
            self.record_error(pos, || {
                format!(".{name} has no value outside of {{{{range}}}} and {{{{with}}}}")
            });
        }
    }

    /// The source text of the `{{…}}` template action at `pos`, truncated for error messages.
    fn action_excerpt(&self, pos: Pos) -> String {
        let rest = self.text.get(pos.offset..).unwrap_or_default();
        let inside = rest.split("}}").next().unwrap_or_default();
        let inside = inside.strip_suffix('-').unwrap_or(inside).trim_end();
        match inside.char_indices().nth(MAX_EXCERPT_CHARS) {
            Some((end, _)) => format!("{}…", &inside[..end]),
            None => inside.to_owned(),
        }
    }
}

/// Rewrites a Go template field access such as `.A.B` as a call to `FIELD_FUNCTION`.
fn field_lookup_call(pos: Pos, value: Expr, fields: &[SmolStr]) -> Expr {
    let names = fields.iter().map(|name| Expr::String(pos, name.as_str().into()));
    let function = Expr::Identifier(pos, FIELD_FUNCTION.into());
    let args = [function, value].into_iter().chain(names).collect();
    Expr::Pipe(pos, single_command_pipeline(pos, args))
}

fn line_marker_node(pos: Pos) -> Node {
    let line = i64::try_from(pos.line).unwrap_or_default();
    let args = vec![
        Expr::Identifier(pos, LINE_MARKER_FUNCTION.into()),
        Expr::Number(pos, Number::Int(line)),
    ];
    Node::Action(ActionNode {
        pos,
        pipe: single_command_pipeline(pos, args),
    })
}

fn single_command_pipeline(pos: Pos, args: Vec<Expr>) -> PipeNode {
    PipeNode {
        pos,
        decl: Vec::new(),
        commands: vec![CommandNode { pos, args }],
        is_assign: false,
    }
}
