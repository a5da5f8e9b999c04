//! Regular expressions for name filters: `.`, `*`, `+`, `?`, `|`, groups, classes, `^`, `$` and escapes.
//! Matching time is linear in the pattern and text lengths for any input.

use regex::bytes::{Regex, RegexBuilder};

/// Maximum length of a filter regex. A longer one is invalid and matches nothing.
const MAX_PATTERN_BYTES: usize = 256;

/// Regex nesting limit: 16 nested groups of four levels each (group, repetition, alternation, concatenation).
const MAX_NESTING_DEPTH: u32 = 4 * 16;

/// Size limit of a compiled regex. Without counted repetitions, even the longest pattern needs far less.
const MAX_COMPILED_BYTES: usize = 1 << 20;

/// A compiled name filter regex.
#[derive(Debug)]
pub(super) struct Pattern(Regex);

impl Pattern {
    /// Compiles a pattern; `None` if it is invalid or unsupported.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.len() > MAX_PATTERN_BYTES || !is_supported_syntax(text) {
            return None;
        }
        let mut builder = RegexBuilder::new(text);
        // Disable Unicode support, because the names being matched are ASCII.
        builder
            .unicode(false)
            .nest_limit(MAX_NESTING_DEPTH)
            .size_limit(MAX_COMPILED_BYTES);
        builder.build().ok().map(Self)
    }

    /// Whether any part of the text matches.
    pub(super) fn matches(&self, text: &str) -> bool {
        self.0.is_match(text.as_bytes())
    }
}

/// Whether a pattern uses only the supported syntax: no flags, named classes, word boundaries, or counted
/// repetitions, which can blow up its compiled size.
fn is_supported_syntax(text: &str) -> bool {
    let (mut class, mut chars) = (false, text.chars());
    while let Some(ch) = chars.next() {
        let rest = chars.as_str();
        match ch {
            '\\' => match chars.next() {
                Some('d' | 'w' | 's') => {}
                Some(escaped) if !escaped.is_alphanumeric() => {}
                Some(_) | None => return false,
            },
            '[' => class = true,
            ']' => class = false,
            '{' if !class => return false,
            '(' if !class && rest.starts_with('?') => return false,
            _ => {}
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_supported_syntax_and_rejects_the_rest() {
        for (pattern, texts, others) in [
            ("web", vec!["web", "/web", "a-web-1"], vec!["we", "WEB"]),
            ("^web$", vec!["web"], vec!["/web", "web1"]),
            ("^/web", vec!["/web", "/web1"], vec!["web"]),
            ("w.b", vec!["web", "wxb"], vec!["wb"]),
            ("a*b", vec!["b", "aab"], vec!["a"]),
            ("^a+$", vec!["a", "aaa"], vec!["", "ab"]),
            ("^ab?c$", vec!["ac", "abc"], vec!["abbc"]),
            ("^(up|held)$", vec!["up", "held"], vec!["uphe"]),
            ("(a|b|)c", vec!["c", "ac"], vec!["a"]),
            ("^[a-c_][^0-9]$", vec!["ax", "_-"], vec!["d0", "a1"]),
            (r"^a\.b\d$", vec!["a.b7"], vec!["axb7", "a.bx"]),
            ("^(ab)*$", vec!["", "abab"], vec!["aba"]),
            ("[]x]", vec!["]", "x"], vec!["y"]),
            ("[a-]", vec!["-", "a"], vec!["b"]),
            ("", vec!["", "x"], vec![]),
        ] {
            let read = Pattern::parse(pattern).unwrap_or_else(|| panic!("{pattern}"));
            for text in texts {
                assert!(read.matches(text), "{pattern} {text:?}");
            }
            for text in others {
                assert!(!read.matches(text), "{pattern} {text:?}");
            }
        }
        for invalid in [
            "[",
            "(",
            ")",
            "*",
            "a{2}",
            "\\",
            r"\p",
            "[b-a]",
            "(?i)a",
            &"(".repeat(99),
        ] {
            assert!(Pattern::parse(invalid).is_none(), "{invalid}");
        }
    }

    #[test]
    fn pathological_patterns_do_not_backtrack() {
        let text = "a".repeat(4000);
        for pattern in ["(a*)*b", "(a|a)*b", "(a+)+$b", "((((a*)*)*)*)*b"] {
            assert!(!Pattern::parse(pattern).unwrap().matches(&text), "{pattern}");
        }
    }
}
