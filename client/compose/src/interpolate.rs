//! Variable interpolation: `$NAME`, `${NAME}`, and defaults for unset or empty variables.

use std::cell::RefCell;
use std::fmt;

use berth_wire::message;
use berth_wire::message::{Fragment, Message};

use crate::budget::{Budget, Exceeded};
use crate::error::{Result, SourceLocation};
use crate::tree::{Node, Value};

/// Maximum nesting depth of variables within default values.
const MAX_NESTING_DEPTH: usize = 32;

/// Nobody reads more, and each new warning is compared with all others. Further ones are dropped.
const MAX_WARNINGS: usize = 1_000;

/// Warnings collected while loading, in file order.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    all: RefCell<Vec<Message>>,
    /// The warnings that do not apply to a stack.
    plain_only: RefCell<Vec<Message>>,
    /// What [`Self::reject`] has let pass; `None` if it lets nothing pass.
    tolerated: Option<RefCell<Vec<Message>>>,
}

/// Adds a warning to a list, unless it is a duplicate.
fn record(list: &RefCell<Vec<Message>>, location: &SourceLocation, message: &dyn Fragment) {
    let mut list = list.borrow_mut();
    if list.len() < MAX_WARNINGS {
        let warning = message!("{location}: {}", message.to_message());
        if !list.contains(&warning) {
            list.push(warning);
        }
    }
}

impl Warnings {
    pub(crate) fn new(tolerates_mistakes: bool) -> Self {
        Self {
            tolerated: tolerates_mistakes.then(RefCell::default),
            ..Self::default()
        }
    }

    pub(crate) fn add(&self, location: &SourceLocation, message: impl Fragment) {
        record(&self.all, location, &message);
    }

    /// Adds a warning about a key that only a stack obeys.
    pub(crate) fn add_plain_only(&self, location: &SourceLocation, message: impl Fragment) {
        record(&self.plain_only, location, &message);
        record(&self.all, location, &message);
    }

    /// Fails on a setting that Berth would not obey, unless the command tolerates mistakes.
    pub(crate) fn reject(&self, location: &SourceLocation, message: String) -> Result<()> {
        let Some(tolerated) = &self.tolerated else {
            return Err(location.error(message));
        };
        record(tolerated, location, &message);
        Ok(())
    }

    pub(crate) fn tolerated(&self) -> Vec<Message> {
        self.tolerated.clone().unwrap_or_default().into_inner()
    }

    pub(crate) fn for_stack(&self) -> Vec<Message> {
        let mut warnings = self.all.borrow().clone();
        warnings.retain(|warning| !self.plain_only.borrow().contains(warning));
        warnings
    }

    pub(crate) fn into_inner(self) -> Vec<Message> {
        self.all.into_inner()
    }
}

/// Why interpolation failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum InterpolationError {
    /// A required variable (`${NAME:?}`) has no value.
    Required(String),
    /// A malformed `$` expression.
    Syntax(String),
    TooLarge(Exceeded),
}

impl From<Exceeded> for InterpolationError {
    fn from(exceeded: Exceeded) -> Self {
        Self::TooLarge(exceeded)
    }
}

impl fmt::Display for InterpolationError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Required(message) | Self::Syntax(message) => out.write_str(message),
            Self::TooLarge(exceeded) => exceeded.fmt(out),
        }
    }
}

/// A function that looks up a variable's value.
pub(crate) type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Interpolates all strings in a YAML tree. `path` is the node's dotted path, for error messages.
pub(crate) fn interpolate_tree(
    node: &mut Node,
    path: &str,
    variables: VariableLookup<'_>,
    warnings: &Warnings,
    budget: &Budget,
) -> Result<()> {
    let location = &node.location;
    let child_path = |name: &str| {
        if path.is_empty() {
            name.to_owned()
        } else {
            format!("{path}.{name}")
        }
    };

    match &mut node.value {
        Value::Null => Ok(()),
        Value::Text { text, plain } => {
            if text.contains('$') {
                // An interpolated value is always a string, even if it looks like a number.
                *plain = false;
                *text = substitute(text, variables, budget, &|name| {
                    let message = format!("the variable {name} is not set: defaulting to an empty string");
                    warnings.add(location, &message);
                })
                .map_err(|message| location.error(format!("{path}: {message}")))?;
            }
            Ok(())
        }
        Value::List(list) => list
            .iter_mut()
            .try_for_each(|node| interpolate_tree(node, path, variables, warnings, budget)),
        Value::Map(map) => {
            let mut entries = map.iter_mut();
            entries.try_for_each(|(name, node)| interpolate_tree(node, &child_path(name), variables, warnings, budget))
        }
    }
}

/// Interpolates a string. Calls `on_unset` for each unset variable that has no default.
pub(crate) fn substitute(
    text: &str,
    variables: VariableLookup<'_>,
    budget: &Budget,
    on_unset: &dyn Fn(&str),
) -> std::result::Result<String, InterpolationError> {
    Interpolator {
        variables,
        budget,
        on_unset,
    }
    .expand_text(text, 0)
}

struct Interpolator<'a> {
    variables: VariableLookup<'a>,
    budget: &'a Budget,
    on_unset: &'a dyn Fn(&str),
}

/// The length of the variable name at the start of `text`.
fn name_length(text: &str) -> usize {
    let is_first = |letter: char| letter.is_ascii_alphabetic() || letter == '_';
    if !text.starts_with(is_first) {
        return 0;
    }
    let is_more = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    text.find(|letter| !is_more(letter)).unwrap_or(text.len())
}

/// Given the text after a `${`, finds the matching `}`. Skips nested `{…}` pairs or, if the braces are
/// unbalanced, only nested `${…}`.
fn find_closing_brace(text: &str, budget: &Budget) -> std::result::Result<Option<usize>, Exceeded> {
    let balanced = |opens: &dyn Fn(usize) -> bool| {
        let mut open = 0_usize;
        for (at, letter) in text.char_indices() {
            match letter {
                '{' if opens(at) => open += 1,
                '}' if open == 0 => return Some(at),
                '}' => open -= 1,
                _ => {}
            }
        }
        None
    };
    if let Some(end) = balanced(&|_| true) {
        return Ok(Some(end));
    }

    // The search has read the whole text, and may do so again for each variable in it.
    budget.spend_text(text.len())?;
    Ok(balanced(&|at| text[..at].ends_with('$')))
}

impl Interpolator<'_> {
    /// Replaces `$NAME`, `${…}` and `$$`. `depth` is the number of `${…}` around `text`.
    fn expand_text(&self, text: &str, depth: usize) -> std::result::Result<String, InterpolationError> {
        if depth > MAX_NESTING_DEPTH {
            return Err(InterpolationError::Syntax(format!(
                "more than {MAX_NESTING_DEPTH} variables are nested"
            )));
        }

        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(at) = rest.find('$') {
            out.push_str(&rest[..at]);
            rest = &rest[at + 1..];
            if let Some(after) = rest.strip_prefix('$') {
                out.push('$');
                rest = after;
            } else if let Some(after) = rest.strip_prefix('{') {
                let unclosed = || InterpolationError::Syntax("missing closing brace after $".to_owned());
                let end = find_closing_brace(after, self.budget)?.ok_or_else(unclosed)?;
                out.push_str(&self.expand_braced(&after[..end], depth)?);
                rest = &after[end + 1..];
            } else {
                let length = name_length(rest);
                if length == 0 {
                    // No variable name follows, so keep the `$`: it may be a regex anchor, a price or a shell
                    // substitution.
                    out.push('$');
                    continue;
                }
                out.push_str(&self.lookup(&rest[..length])?);
                rest = &rest[length..];
            }
        }
        out.push_str(rest);
        Ok(out)
    }

    fn value_of(&self, name: &str) -> std::result::Result<Option<String>, Exceeded> {
        let value = (self.variables)(name);
        self.budget.spend_text(value.as_ref().map_or(0, String::len))?;
        Ok(value)
    }

    fn lookup(&self, name: &str) -> std::result::Result<String, Exceeded> {
        Ok(self.value_of(name)?.unwrap_or_else(|| {
            (self.on_unset)(name);
            String::new()
        }))
    }

    /// Evaluates the expression inside `${…}`.
    fn expand_braced(&self, text: &str, depth: usize) -> std::result::Result<String, InterpolationError> {
        let (name, rest) = text.split_at(name_length(text));
        if name.is_empty() {
            let message = format!("${{{text}}}: expected a variable name");
            return Err(InterpolationError::Syntax(message));
        }
        if rest.is_empty() {
            return Ok(self.lookup(name)?);
        }

        // As in a shell, a colon before the operator makes an empty value count as unset.
        let value = self.value_of(name)?;
        let (value, rest) = match rest.strip_prefix(':') {
            Some(rest) => (value.filter(|value| !value.is_empty()), rest),
            None => (value, rest),
        };

        let mut letters = rest.chars();
        let operator = letters.next();
        let operand = letters.as_str();
        match (operator, value) {
            (Some('-' | '?'), Some(value)) => Ok(value),
            (Some('-'), None) | (Some('+'), Some(_)) => self.expand_text(operand, depth + 1),
            (Some('+'), None) => Ok(String::new()),
            (Some('?'), None) => {
                let operand = self.expand_text(operand, depth + 1)?;
                Err(InterpolationError::Required(match operand.as_str() {
                    "" => format!("the variable {name} is required"),
                    operand => format!("the variable {name} is required: {operand}"),
                }))
            }
            _ => Err(InterpolationError::Syntax(format!(
                "${{{text}}}: the name must be followed by one of :- - :? ? :+ +"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn interpolate(text: &str) -> String {
        let variables = |name: &str| match name {
            "A" => Some("a".to_owned()),
            "_b1" => Some("b".to_owned()),
            "EMPTY" => Some(String::new()),
            _ => None,
        };
        let missing = RefCell::new(String::new());
        let done = substitute(text, &variables, &Budget::default(), &|name| {
            missing.borrow_mut().push_str(&format!(" !{name}"))
        });
        done.unwrap_or_else(|error| format!("error: {error}")) + &missing.into_inner()
    }

    #[test]
    fn interpolates_all_syntaxes() {
        for (text, expected) in [
            ("x", "x"),
            ("$A", "a"),
            ("${A}", "a"),
            ("x$A-y", "xa-y"),
            ("$_b1.${A}${A}", "b.aa"),
            ("$$A $${A} 100$$", "$A ${A} 100$"),
            ("$NO", " !NO"),
            ("${NO}", " !NO"),
            ("$EMPTY", ""),
            ("${NO:-d}", "d"),
            ("${NO-d}", "d"),
            ("${EMPTY:-d}", "d"),
            ("${EMPTY-d}", ""),
            ("${A:-d}", "a"),
            ("${NO:-}", ""),
            ("${NO:-${A}}", "a"),
            ("${NO:-${NO2:-x$A}}/y", "xa/y"),
            ("${NO:-http://h:80/{x}}", "http://h:80/{x}"),
            ("${A:-{x}} ${NO:-{\"k\": 1}}", "a {\"k\": 1}"),
            ("${NO:-{x}!", "{x!"),
            ("100$ or $1, $(date) $'x' ^a.*$", "100$ or $1, $(date) $'x' ^a.*$"),
            ("${A:+r}", "r"),
            ("${A+r$A}", "ra"),
            ("${NO:+r}", ""),
            ("${EMPTY:+r}", ""),
            ("${EMPTY+r}", "r"),
            ("${A:?e}", "a"),
            ("${NO:?set it}", "error: the variable NO is required: set it"),
            ("${NO?}", "error: the variable NO is required"),
            ("${EMPTY:?e}", "error: the variable EMPTY is required: e"),
            ("${EMPTY?e}", ""),
            ("${A", "error: missing closing brace after $"),
            ("${}", "error: ${}: expected a variable name"),
            (
                "${A/x/y}",
                "error: ${A/x/y}: the name must be followed by one of :- - :? ? :+ +",
            ),
        ] {
            assert_eq!(interpolate(text), expected, "{text}");
        }
        let deep = format!("{}x{}", "${NO:-".repeat(100_000), "}".repeat(100_000));
        assert!(interpolate(&deep).contains("more than 32 variables"));
    }
}
