//! Patterns of paths as Dockerfiles and `.dockerignore` have them, read as Go reads them. Pure.

use std::iter::Peekable;
use std::str::Chars;

/// Why a text is no pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// Brackets that do not end.
    #[error("its [ has no ] behind it")]
    UnclosedBracket,
    /// Brackets around nothing that makes sense.
    #[error("a letter is missing between its [ and ]")]
    InvalidClass,
    /// A backslash before nothing.
    #[error("nothing follows its last backslash")]
    TrailingBackslash,
    /// An exclamation mark before nothing.
    #[error("no path follows its !")]
    EmptyNegation,
}

/// A line of `.dockerignore` that cannot be understood. What it was to leave out is not known, so nothing may be built.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {text:?} is no pattern: {reason}")]
pub struct IgnoreError {
    /// Which line; the first is 1.
    pub line: usize,
    /// What it says.
    pub text: String,
    /// What is wrong.
    pub reason: PatternError,
}

/// What stands for letters of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
enum GlobToken {
    /// Any number of them.
    Star,
    /// Any one.
    Any,
    /// This one.
    Literal(char),
    /// One of some ranges, or one of no such range.
    Class {
        ranges: Vec<(char, char)>,
        is_negated: bool,
    },
}

impl GlobToken {
    fn matches(&self, ch: char) -> bool {
        match self {
            GlobToken::Star | GlobToken::Any => true,
            GlobToken::Literal(literal) => *literal == ch,
            GlobToken::Class { ranges, is_negated } => {
                let mut ranges = ranges.iter();
                ranges.any(|(first, last)| (first..=last).contains(&&ch)) != *is_negated
            }
        }
    }
}

/// Reads `*`, `?`, `[a-z]`, `[^a]`, and a backslash before what is meant as it stands.
fn parse_glob(pattern: &str) -> Result<Vec<GlobToken>, PatternError> {
    let mut chars = pattern.chars().peekable();
    let mut tokens = Vec::new();
    while let Some(ch) = chars.next() {
        tokens.push(match ch {
            '*' => GlobToken::Star,
            '?' => GlobToken::Any,
            '[' => parse_class(&mut chars)?,
            '\\' => GlobToken::Literal(chars.next().ok_or(PatternError::TrailingBackslash)?),
            ch => GlobToken::Literal(ch),
        });
    }
    Ok(tokens)
}

/// What follows an opening bracket, up to the closing one.
fn parse_class(chars: &mut Peekable<Chars<'_>>) -> Result<GlobToken, PatternError> {
    let is_negated = chars.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    while ranges.is_empty() || chars.next_if_eq(&']').is_none() {
        let first = parse_range_endpoint(chars)?;
        let is_range = chars.next_if_eq(&'-').is_some();
        let last = if is_range {
            parse_range_endpoint(chars)?
        } else {
            first
        };
        ranges.push((first, last));
    }
    Ok(GlobToken::Class { ranges, is_negated })
}

fn parse_range_endpoint(chars: &mut Peekable<Chars<'_>>) -> Result<char, PatternError> {
    match chars.next().ok_or(PatternError::UnclosedBracket)? {
        '-' | ']' => Err(PatternError::InvalidClass),
        '\\' => chars.next().ok_or(PatternError::UnclosedBracket),
        ch => Ok(ch),
    }
}

/// Whether a pattern fits a name.
fn glob_matches(mut pattern: &[GlobToken], mut name: &[char]) -> bool {
    // What follows the last star, and the first letter that it may not have taken. Only that one is ever moved.
    let mut star = None;
    loop {
        if let Some((GlobToken::Star, rest)) = pattern.split_first() {
            star = Some((rest, name));
            pattern = rest;
            continue;
        }
        let Some((ch, after)) = name.split_first() else {
            return pattern.is_empty();
        };
        if let Some((_, rest)) = pattern.split_first().filter(|(token, _)| token.matches(*ch)) {
            (pattern, name) = (rest, after);
            continue;
        }
        let Some((rest, taken)) = star else {
            return false;
        };
        (pattern, name) = (rest, &taken[1..]);
        star = Some((pattern, name));
    }
}

/// Whether a pattern fits a name. What is no pattern fits none.
pub(crate) fn name_matches(pattern: &str, name: &str) -> bool {
    let name: Vec<char> = name.chars().collect();
    parse_glob(pattern).is_ok_and(|pattern| glob_matches(&pattern, &name))
}

/// Whether a text is more than a name.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Whether a path fits a pattern, part by part; `**` stands for any number of parts.
fn path_matches(pattern: &[Vec<GlobToken>], path: &[Vec<char>]) -> bool {
    match (pattern.split_first(), path.split_first()) {
        (None, None) => true,
        // `logs/**` is what is in the directory, and not the directory.
        (Some((first, [])), _) if *first == [GlobToken::Star, GlobToken::Star] => !path.is_empty(),
        (Some((first, rest)), _) if *first == [GlobToken::Star, GlobToken::Star] => {
            // `a/**` is all that is in a directory, and not the directory.
            let min_components = usize::from(rest.is_empty());
            (min_components..=path.len()).any(|taken| path_matches(rest, &path[taken..]))
        }
        (Some((first, rest)), Some((name, below))) => glob_matches(first, name) && path_matches(rest, below),
        (None, Some(_)) | (Some(_), None) => false,
    }
}

/// What `.dockerignore` leaves out of a build.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IgnoreRules {
    /// In order: the last one that fits counts. Those with `false` take back.
    patterns: Vec<(bool, Vec<Vec<GlobToken>>)>,
}

impl IgnoreRules {
    /// Reads the file; it may have been saved by any editor.
    ///
    /// # Errors
    /// The first line that is no pattern.
    pub fn parse(text: &str) -> Result<Self, IgnoreError> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let lines = (1..).zip(text.lines());
        let lines = lines.filter(|(_, line)| !line.starts_with('#') && !line.trim().is_empty());
        let patterns = lines.map(|(number, line)| {
            parse_rule(line.trim()).map_err(|reason| IgnoreError {
                line: number,
                text: line.trim().to_owned(),
                reason,
            })
        });
        let patterns = patterns.collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            patterns: patterns
                .into_iter()
                .filter(|(_, path)| !path.is_empty())
                .collect(),
        })
    }

    /// Whether something that is left out may come back because of what is below it.
    #[must_use]
    pub fn has_negations(&self) -> bool {
        self.patterns.iter().any(|(is_exclusion, _)| !is_exclusion)
    }

    /// Whether a path of the build, without a slash at its beginning, is left out.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        let path: Vec<Vec<char>> = path.split('/').map(|name| name.chars().collect()).collect();
        let mut excluded = false;
        for (is_exclusion, pattern) in &self.patterns {
            // What is in a directory goes with it.
            if *is_exclusion != excluded && (1..=path.len()).any(|end| path_matches(pattern, &path[..end])) {
                excluded = *is_exclusion;
            }
        }
        excluded
    }
}

/// A line, as whether it leaves something out, and the parts of the path.
fn parse_rule(line: &str) -> Result<(bool, Vec<Vec<GlobToken>>), PatternError> {
    let (is_exclusion, path) = match line.strip_prefix('!') {
        Some(path) => (false, path.trim_start()),
        None => (true, line),
    };
    if path.is_empty() {
        return Err(PatternError::EmptyNegation);
    }
    let tokens = parse_glob(&clean(path).join("/"))?;
    let parts = tokens.split(|token| *token == GlobToken::Literal('/'));
    let parts = parts.map(<[GlobToken]>::to_vec).filter(|part| !part.is_empty());
    Ok((is_exclusion, parts.collect()))
}

/// The parts of a path without `.` and `..`.
fn clean(path: &str) -> Vec<String> {
    let mut parts: Vec<String> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part.to_owned()),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_match_names() {
        for (pattern, name, expected) in [
            ("*.txt", "a.txt", true),
            ("*.txt", "a.txt.gz", false),
            ("a?c", "abc", true),
            ("a?c", "ac", false),
            ("[a-c]x[^0-9]", "bxy", true),
            ("[a-c]x[^0-9]", "bx1", false),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("[a", "[a", false),
            ("[!a]", "!", true),
            ("[!a]", "b", false),
            ("[\\]\\-]", "-", true),
            ("[^a-]", "b", false),
            ("ä*", "äö", true),
            ("*a*b", "xaabxb", true),
            ("*a*b", "xaabx", false),
            (&"a*".repeat(40), &"a".repeat(200), true),
            (&("a*".repeat(40) + "b"), &"a".repeat(200), false),
        ] {
            assert_eq!(name_matches(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn dockerignore_excludes_matching_paths() {
        let text = "\u{feff}# a comment\r\n/node_modules\r\n**/*.log\r\n!keep.log\r\nsrc/**\r\n!src/main\r\n\r\n./out/../tmp/\r\n";
        let ignored = IgnoreRules::parse(text).unwrap();
        assert!(ignored.has_negations());
        for (path, expected) in [
            ("node_modules", true),
            ("node_modules/a/b", true),
            ("a/node_modules", false),
            ("x.log", true),
            ("a/b/x.log", true),
            ("keep.log", false),
            ("src", false),
            ("src/a.c", true),
            ("src/main/a.c", false),
            ("tmp/x", true),
            ("out", false),
            ("Dockerfile", false),
        ] {
            assert_eq!(ignored.excludes(path), expected, "{path}");
        }
        assert!(!IgnoreRules::parse("# nothing\n").unwrap().excludes("a"));
        assert!(IgnoreRules::parse("**").unwrap().excludes("a"));
    }

    #[test]
    fn invalid_dockerignore_pattern_is_rejected() {
        use PatternError::{EmptyNegation, InvalidClass, TrailingBackslash, UnclosedBracket};
        for (line, reason) in [
            ("[secret.txt", UnclosedBracket),
            ("keys/[a-z", UnclosedBracket),
            ("keys/[a-", UnclosedBracket),
            ("keys/[]", InvalidClass),
            ("keys/[^]", InvalidClass),
            ("keys/[a-]x", InvalidClass),
            ("keys/[-a]x", InvalidClass),
            ("!keys/[", UnclosedBracket),
            ("secret.txt\\", TrailingBackslash),
            ("!", EmptyNegation),
            ("! ", EmptyNegation),
        ] {
            let error =
                IgnoreRules::parse(&format!("\u{feff}# keys\r\n\r\n  {line}\r\n*.log\r\n")).unwrap_err();
            assert_eq!((error.line, error.reason), (3, reason), "{error}");
        }
        let error = IgnoreRules::parse("[secret.txt").unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"line 1: "[secret.txt" is no pattern: its [ has no ] behind it"#
        );
        // A slash between brackets parts nothing.
        assert!(IgnoreRules::parse("a[b/c]d").unwrap().excludes("acd"));
    }
}
