//! Patterns of paths as Dockerfiles and `.dockerignore` have them, read as Go reads them. Pure.

use std::iter::Peekable;
use std::str::Chars;

/// Why a text is no pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// Brackets that do not end.
    #[error("its [ has no ] behind it")]
    Open,
    /// Brackets around nothing that makes sense.
    #[error("a letter is missing between its [ and ]")]
    Letter,
    /// A backslash before nothing.
    #[error("nothing follows its last backslash")]
    Backslash,
    /// An exclamation mark before nothing.
    #[error("no path follows its !")]
    Path,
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
enum Piece {
    /// Any number of them.
    Star,
    /// Any one.
    Any,
    /// This one.
    Letter(char),
    /// One of some ranges, or one of no such range.
    Class {
        ranges: Vec<(char, char)>,
        is_negated: bool,
    },
}

impl Piece {
    fn has(&self, letter: char) -> bool {
        match self {
            Piece::Star | Piece::Any => true,
            Piece::Letter(own) => *own == letter,
            Piece::Class { ranges, is_negated } => {
                let mut ranges = ranges.iter();
                ranges.any(|(first, last)| (first..=last).contains(&&letter)) != *is_negated
            }
        }
    }
}

/// Reads `*`, `?`, `[a-z]`, `[^a]`, and a backslash before what is meant as it stands.
fn pieces(pattern: &str) -> Result<Vec<Piece>, PatternError> {
    let mut letters = pattern.chars().peekable();
    let mut found = Vec::new();
    while let Some(letter) = letters.next() {
        found.push(match letter {
            '*' => Piece::Star,
            '?' => Piece::Any,
            '[' => class(&mut letters)?,
            '\\' => Piece::Letter(letters.next().ok_or(PatternError::Backslash)?),
            letter => Piece::Letter(letter),
        });
    }
    Ok(found)
}

/// What follows an opening bracket, up to the closing one.
fn class(letters: &mut Peekable<Chars<'_>>) -> Result<Piece, PatternError> {
    let is_negated = letters.next_if_eq(&'^').is_some();
    let mut ranges = Vec::new();
    while ranges.is_empty() || letters.next_if_eq(&']').is_none() {
        let first = end_of_range(letters)?;
        let is_range = letters.next_if_eq(&'-').is_some();
        let last = if is_range { end_of_range(letters)? } else { first };
        ranges.push((first, last));
    }
    Ok(Piece::Class { ranges, is_negated })
}

fn end_of_range(letters: &mut Peekable<Chars<'_>>) -> Result<char, PatternError> {
    match letters.next().ok_or(PatternError::Open)? {
        '-' | ']' => Err(PatternError::Letter),
        '\\' => letters.next().ok_or(PatternError::Open),
        letter => Ok(letter),
    }
}

/// Whether a pattern fits a name.
fn fits(mut pattern: &[Piece], mut name: &[char]) -> bool {
    // What follows the last star, and the first letter that it may not have taken. Only that one is ever moved.
    let mut star = None;
    loop {
        if let Some((Piece::Star, rest)) = pattern.split_first() {
            star = Some((rest, name));
            pattern = rest;
            continue;
        }
        let Some((letter, after)) = name.split_first() else {
            return pattern.is_empty();
        };
        if let Some((_, rest)) = pattern.split_first().filter(|(piece, _)| piece.has(*letter)) {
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
pub(crate) fn name_fits(pattern: &str, name: &str) -> bool {
    let name: Vec<char> = name.chars().collect();
    pieces(pattern).is_ok_and(|pattern| fits(&pattern, &name))
}

/// Whether a text is more than a name.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Whether a path fits a pattern, part by part; `**` stands for any number of parts.
fn path_fits(pattern: &[Vec<Piece>], path: &[Vec<char>]) -> bool {
    match (pattern.split_first(), path.split_first()) {
        (None, None) => true,
        // `logs/**` is what is in the directory, and not the directory.
        (Some((first, [])), _) if *first == [Piece::Star, Piece::Star] => !path.is_empty(),
        (Some((first, rest)), _) if *first == [Piece::Star, Piece::Star] => {
            // `a/**` is all that is in a directory, and not the directory.
            let least = usize::from(rest.is_empty());
            (least..=path.len()).any(|taken| path_fits(rest, &path[taken..]))
        }
        (Some((first, rest)), Some((name, below))) => fits(first, name) && path_fits(rest, below),
        (None, Some(_)) | (Some(_), None) => false,
    }
}

/// What `.dockerignore` leaves out of a build.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ignored {
    /// In order: the last one that fits counts. Those with `false` take back.
    patterns: Vec<(bool, Vec<Vec<Piece>>)>,
}

impl Ignored {
    /// Reads the file; it may have been saved by any editor.
    ///
    /// # Errors
    /// The first line that is no pattern.
    pub fn parse(text: &str) -> Result<Self, IgnoreError> {
        let text = text.strip_prefix('\u{feff}').unwrap_or(text);
        let lines = (1..).zip(text.lines());
        let lines = lines.filter(|(_, line)| !line.starts_with('#') && !line.trim().is_empty());
        let patterns = lines.map(|(number, line)| {
            pattern(line.trim()).map_err(|reason| IgnoreError {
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
    pub fn takes_back(&self) -> bool {
        self.patterns.iter().any(|(leaves_out, _)| !leaves_out)
    }

    /// Whether a path of the build, without a slash at its beginning, is left out.
    #[must_use]
    pub fn has(&self, path: &str) -> bool {
        let path: Vec<Vec<char>> = path.split('/').map(|name| name.chars().collect()).collect();
        let mut left_out = false;
        for (leaves_out, pattern) in &self.patterns {
            // What is in a directory goes with it.
            if *leaves_out != left_out && (1..=path.len()).any(|end| path_fits(pattern, &path[..end])) {
                left_out = *leaves_out;
            }
        }
        left_out
    }
}

/// A line, as whether it leaves something out, and the parts of the path.
fn pattern(line: &str) -> Result<(bool, Vec<Vec<Piece>>), PatternError> {
    let (leaves_out, path) = match line.strip_prefix('!') {
        Some(path) => (false, path.trim_start()),
        None => (true, line),
    };
    if path.is_empty() {
        return Err(PatternError::Path);
    }
    let pieces = pieces(&clean(path).join("/"))?;
    let parts = pieces.split(|piece| *piece == Piece::Letter('/'));
    let parts = parts.map(<[Piece]>::to_vec).filter(|part| !part.is_empty());
    Ok((leaves_out, parts.collect()))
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
    fn names() {
        for (pattern, name, wanted) in [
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
            assert_eq!(name_fits(pattern, name), wanted, "{pattern} {name}");
        }
    }

    #[test]
    fn what_is_left_out() {
        let text = "\u{feff}# a comment\r\n/node_modules\r\n**/*.log\r\n!keep.log\r\nsrc/**\r\n!src/main\r\n\r\n./out/../tmp/\r\n";
        let ignored = Ignored::parse(text).unwrap();
        assert!(ignored.takes_back());
        for (path, wanted) in [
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
            assert_eq!(ignored.has(path), wanted, "{path}");
        }
        assert!(!Ignored::parse("# nothing\n").unwrap().has("a"));
        assert!(Ignored::parse("**").unwrap().has("a"));
    }

    #[test]
    fn a_file_with_a_line_that_is_no_pattern_is_refused() {
        use PatternError::{Backslash, Letter, Open, Path};
        for (line, reason) in [
            ("[secret.txt", Open),
            ("keys/[a-z", Open),
            ("keys/[a-", Open),
            ("keys/[]", Letter),
            ("keys/[^]", Letter),
            ("keys/[a-]x", Letter),
            ("keys/[-a]x", Letter),
            ("!keys/[", Open),
            ("secret.txt\\", Backslash),
            ("!", Path),
            ("! ", Path),
        ] {
            let refused =
                Ignored::parse(&format!("\u{feff}# keys\r\n\r\n  {line}\r\n*.log\r\n")).unwrap_err();
            assert_eq!((refused.line, refused.reason), (3, reason), "{refused}");
        }
        let refused = Ignored::parse("[secret.txt").unwrap_err();
        assert_eq!(
            refused.to_string(),
            r#"line 1: "[secret.txt" is no pattern: its [ has no ] behind it"#
        );
        // A slash between brackets parts nothing.
        assert!(Ignored::parse("a[b/c]d").unwrap().has("acd"));
    }
}
