//! Classic Swarm's constraint and affinity expressions: `storage==ssd`, `node!=db*`, `zone==~/^eu-/`.

use std::fmt;

use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};

/// Size limit of a compiled regex, since every host compiles it.
const MAX_REGEX_BYTES: usize = 256 << 10;

/// A constraint or affinity expression on a key. A missing key is treated as empty.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rule {
    text: String,
    key: String,
    is_negated: bool,
    is_soft: bool,
    pattern: Pattern,
}

#[derive(Debug, Clone)]
enum Pattern {
    Exact(String),
    Regex(Regex),
}

impl Pattern {
    /// Parses a `/regex/`, a value in which `*` matches anything, or an exact value.
    fn parse(value: &str) -> Result<Self, regex::Error> {
        let source = match value.strip_prefix('/').and_then(|rest| rest.strip_suffix('/')) {
            Some(source) => source.to_owned(),
            None if value.contains('*') => {
                let literals: Vec<String> = value.split('*').map(regex::escape).collect();
                format!("^{}$", literals.join(".*"))
            }
            None => return Ok(Self::Exact(value.to_owned())),
        };
        let regex = RegexBuilder::new(&source)
            .unicode(false)
            .size_limit(MAX_REGEX_BYTES)
            .build()?;
        Ok(Self::Regex(regex))
    }
}

/// A rule syntax error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?}: {why}")]
pub struct RuleError {
    text: String,
    why: String,
}

impl Rule {
    /// Parses `KEY==VALUE`, `KEY=VALUE` or `KEY!=VALUE`. The value may contain `*` or be a `/regex/`; a `~`
    /// prefix makes the rule soft.
    ///
    /// # Errors
    /// If a part is missing or the regular expression is invalid.
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        let invalid = |why: &str| RuleError {
            text: text.to_owned(),
            why: why.to_owned(),
        };
        let syntax_error = || invalid("write KEY==VALUE or KEY!=VALUE");

        let (key, value) = text.split_once('=').ok_or_else(syntax_error)?;
        let (key, is_negated, value) = match key.strip_suffix('!') {
            Some(key) => (key, true, value),
            None => (key, false, value.strip_prefix('=').unwrap_or(value)),
        };
        let key = key.trim();
        let (is_soft, value) = match value.trim().strip_prefix('~') {
            Some(value) => (true, value),
            None => (false, value.trim()),
        };

        let is_key_char = |character: char| character.is_alphanumeric() || "-_./".contains(character);
        if key.is_empty() || value.is_empty() || value.starts_with('=') || !key.chars().all(is_key_char) {
            return Err(syntax_error());
        }

        // A regex error draws the pattern over several lines, and ends with its description.
        let pattern = Pattern::parse(value)
            .map_err(|error| invalid(error.to_string().lines().next_back().unwrap_or_default()))?;
        Ok(Self {
            text: text.trim().to_owned(),
            key: key.to_owned(),
            is_negated,
            is_soft,
            pattern,
        })
    }

    /// The left-hand side of the constraint or affinity rule, such as a label name.
    #[must_use]
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Whether the rule is only a preference, ignored when no host satisfies it.
    #[must_use]
    pub fn is_soft(&self) -> bool {
        self.is_soft
    }

    /// Whether the constraint or affinity rule holds, given the `values` found for its key.
    pub fn is_satisfied_by<'a>(&self, mut values: impl Iterator<Item = &'a str>) -> bool {
        let is_found = values.any(|value| match &self.pattern {
            Pattern::Exact(expected) => expected == value,
            Pattern::Regex(regex) => regex.is_match(value.as_bytes()),
        });
        is_found != self.is_negated
    }

    /// The host name or id, if this constraint allows exactly one host.
    #[must_use]
    pub fn required_host(&self) -> Option<&str> {
        match &self.pattern {
            Pattern::Exact(host) if self.is_node_key() && !self.is_soft && !self.is_negated => Some(host),
            Pattern::Exact(_) | Pattern::Regex(_) => None,
        }
    }

    /// Whether the key refers to the host itself: `node`, or Swarm mode's `node.id` or `node.hostname`.
    pub(crate) fn is_node_key(&self) -> bool {
        ["node", "node.id", "node.hostname"]
            .iter()
            .any(|name| self.key.eq_ignore_ascii_case(name))
    }

    pub(crate) fn is_negated(&self) -> bool {
        self.is_negated
    }
}

impl PartialEq for Rule {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl TryFrom<String> for Rule {
    type Error = RuleError;

    fn try_from(text: String) -> Result<Self, RuleError> {
        Self::parse(&text)
    }
}

impl From<Rule> for String {
    fn from(rule: Rule) -> Self {
        rule.text
    }
}

#[cfg(test)]
mod tests {
    use super::Rule;

    #[test]
    fn parses_classic_swarm_syntax() {
        for (text, value, expected) in [
            ("storage==ssd", "ssd", true),
            ("storage=ssd", "ssd", true),
            ("storage == ssd", "ssd", true),
            ("storage==ssd", "SSD", false),
            ("storage!=ssd", "ssd", false),
            ("storage!=ssd", "", true),
            ("zone==us*", "us-east", true),
            ("zone==us*", "aus", false),
            ("zone==a.b*", "axb", false),
            ("zone==Zürich*", "Zürich 1", true),
            ("node==/(?i)^node[12]$/", "Node2", true),
            (r"node!=/\d/", "a1", false),
            ("zone==~eu", "eu", true),
        ] {
            let rule = Rule::parse(text).expect(text);
            assert_eq!(
                rule.is_satisfied_by([value].into_iter()),
                expected,
                "{text} with {value}"
            );
            assert_eq!(rule.is_soft(), text.contains('~'));
        }
    }

    #[test]
    fn invalid_rule_error_quotes_the_input() {
        for text in [
            "",
            "ssd",
            "==ssd",
            "a==",
            "a==~",
            "a===b",
            "a>=3",
            "a==/(/",
            "a==/(x{999}){999}/",
        ] {
            let error = Rule::parse(text).expect_err(text).to_string();
            assert!(
                error.starts_with(&format!("{text:?}: ")) && !error.contains('\n'),
                "{error}"
            );
        }
    }
}
