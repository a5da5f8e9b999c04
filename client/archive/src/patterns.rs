//! The rules of a `.dockerignore` file. No I/O.

use berth_wire::glob::{Glob, GlobError};

/// Why a line is no rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// The glob is malformed.
    #[error(transparent)]
    Glob(#[from] GlobError),
    /// A `!` with no pattern after it.
    #[error("missing path after !")]
    EmptyNegation,
    /// No path has this byte, so the rule would exclude nothing. UTF-16 without a byte order mark is full of them.
    #[error("it has a zero byte: save the file as UTF-8")]
    ZeroByte,
}

/// An invalid `.dockerignore` line. It fails the build, because the files it was meant to exclude are unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {text:?} is not a valid pattern: {reason}")]
pub struct IgnoreError {
    /// The 1-based line number.
    pub line: usize,
    /// The text of the invalid line.
    pub text: String,
    /// The glob syntax error in the `.dockerignore` line.
    pub reason: PatternError,
}

/// Whether `text` contains glob metacharacters.
#[must_use]
pub fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Matches a path against a glob, component by component. `**` matches any number of components.
fn path_matches(pattern: &[Glob], path: &[&str]) -> bool {
    match (pattern.split_first(), path.split_first()) {
        (None, None) => true,
        // `logs/**` matches the directory's contents, not the directory itself.
        (Some((first, [])), _) if first.is_double_star() => !path.is_empty(),
        (Some((first, rest)), _) if first.is_double_star() => {
            (0..=path.len()).any(|taken| path_matches(rest, &path[taken..]))
        }
        (Some((first, rest)), Some((name, below))) => first.matches(name) && path_matches(rest, below),
        (None, Some(_)) | (Some(_), None) => false,
    }
}

/// Parsed `.dockerignore` rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IgnoreRules {
    /// Rules in file order; the last match wins. `false` marks a negated (`!`) rule.
    patterns: Vec<(bool, Vec<Glob>)>,
}

impl IgnoreRules {
    /// Parses a `.dockerignore` file.
    ///
    /// # Errors
    /// On the first invalid pattern.
    pub fn parse(text: &str) -> Result<Self, IgnoreError> {
        let lines = (1..).zip(text.lines());
        let lines = lines.filter(|(_, line)| !line.starts_with('#') && !line.trim().is_empty());
        let patterns = lines.map(|(number, line)| {
            parse_rule(line.trim()).map_err(|reason| IgnoreError {
                line: number,
                text: line.trim().to_owned(),
                reason,
            })
        });
        let patterns = patterns.collect::<Result<Vec<_>, _>>()?.into_iter().flatten();
        Ok(Self {
            patterns: patterns.filter(|(_, path)| !path.is_empty()).collect(),
        })
    }

    /// Whether any rule is negated (`!`), so that an excluded directory may contain included files.
    #[must_use]
    pub fn has_negations(&self) -> bool {
        self.patterns.iter().any(|(is_exclusion, _)| !is_exclusion)
    }

    /// Whether a path, relative to the build context and without a leading slash, is excluded.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        let path = Vec::from_iter(path.split('/'));

        // As in Docker, a rule that has decided about a directory also applies to its contents. So `!src` brings back
        // nothing within `src` unless that was excluded itself.
        let mut has_decided = vec![false; self.patterns.len()];
        let mut excluded = false;
        for end in 1..=path.len() {
            excluded = false;
            for ((is_exclusion, pattern), has_decided) in self.patterns.iter().zip(&mut has_decided) {
                *has_decided = *has_decided || (*is_exclusion != excluded && path_matches(pattern, &path[..end]));
                if *has_decided {
                    excluded = *is_exclusion;
                }
            }
        }
        excluded
    }
}

/// Parses a line into its rules, each an exclude flag and one glob per path component.
fn parse_rule(line: &str) -> Result<Vec<(bool, Vec<Glob>)>, PatternError> {
    let (is_exclusion, path) = match line.strip_prefix('!') {
        Some(path) => (false, path.trim_start()),
        None => (true, line),
    };
    if path.is_empty() {
        return Err(PatternError::EmptyNegation);
    }
    if path.contains('\0') {
        return Err(PatternError::ZeroByte);
    }

    let components = normalized_components(path);
    let paths = [Some(components.join("/")), across_directories(&components)];
    let parse = |path: String| Ok((is_exclusion, Glob::parse(&path)?.components()));
    paths.into_iter().flatten().map(parse).collect()
}

/// What else a rule matches that has `**` within a name, since Docker lets that cross directories too.
fn across_directories(components: &[String]) -> Option<String> {
    let is_within_name = |name: &String| name != "**" && name.contains("**");
    if !components.iter().any(is_within_name) {
        return None;
    }

    // `**.pem` is any path that ends so. Elsewhere, what `**` takes ends with a slash.
    let path = components.join("/");
    if let Some(suffix) = path.strip_prefix("**").filter(|suffix| !is_pattern(suffix)) {
        return Some(format!("**/*{suffix}"));
    }
    let spread = components.iter().map(|name| match name.as_str() {
        "**" => name.clone(),
        name => name.replace("**", "*/**/"),
    });
    let spread = Vec::from_iter(spread).join("/");

    // At the end of a rule it takes anything.
    Some(spread.strip_suffix("/**/").unwrap_or(&spread).to_owned())
}

/// Splits a path into components, resolving `.` and `..`.
fn normalized_components(path: &str) -> Vec<String> {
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
    fn dockerignore_excludes_matching_paths() {
        let text =
            "# a comment\r\n/node_modules\r\n**/*.log\r\n!keep.log\r\nsrc/**\r\n!src/main\r\n\r\n./out/../tmp/\r\n";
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
    fn two_stars_within_a_name_cross_directories() {
        for (rule, path, expected) in [
            ("**.pem", "k.pem", true),
            ("**.pem", "a/b/k.pem", true),
            ("**.pem", "a/k.pem.txt", false),
            ("**.env", "a/.env", true),
            ("src/**.env", "src/a/b/.env", true),
            ("src/**.env", "other/.env", false),
            ("a**/key", "a/x/key", true),
            ("a**", "b/a", false),
            ("**.env**", "a/b/.env.prod", true),
            ("**secret**", "a/b/secret.txt", true),
            ("*\n!**.js", "a/b.js", false),
        ] {
            assert_eq!(
                IgnoreRules::parse(rule).unwrap().excludes(path),
                expected,
                "{rule} {path}"
            );
        }
    }

    #[test]
    fn an_exception_brings_back_only_what_was_excluded_with_its_directory() {
        for (rules, path, expected) in [
            ("**/*.pem\n!a", "a/k.pem", true),
            ("**/.env*\n!a/b", "a/b/.env.prod", true),
            ("*\n!a", "a/k.pem", false),
            ("*\n!a\n**/*.pem", "a/k.pem", true),
            ("**/*.pem\n!a/k.pem", "a/k.pem", false),
        ] {
            assert_eq!(
                IgnoreRules::parse(rules).unwrap().excludes(path),
                expected,
                "{rules} {path}"
            );
        }
    }

    #[test]
    fn invalid_dockerignore_pattern_is_rejected() {
        use GlobError::{InvalidClass, TrailingBackslash, UnclosedBracket};
        use PatternError::{EmptyNegation, ZeroByte};
        for (line, reason) in [
            ("[secret.txt", UnclosedBracket.into()),
            ("keys/[a-z", UnclosedBracket.into()),
            ("keys/[a-", UnclosedBracket.into()),
            ("keys/[]", InvalidClass.into()),
            ("keys/[^]", InvalidClass.into()),
            ("keys/[a-]x", InvalidClass.into()),
            ("keys/[-a]x", InvalidClass.into()),
            ("!keys/[", UnclosedBracket.into()),
            ("secret.txt\\", TrailingBackslash.into()),
            ("!", EmptyNegation),
            ("! ", EmptyNegation),
            ("a\0b\0", ZeroByte),
        ] {
            let error = IgnoreRules::parse(&format!("# keys\r\n\r\n  {line}\r\n*.log\r\n")).unwrap_err();
            assert_eq!((error.line, error.reason), (3, reason), "{error}");
        }
        let error = IgnoreRules::parse("[secret.txt").unwrap_err();
        assert_eq!(
            error.to_string(),
            r#"line 1: "[secret.txt" is not a valid pattern: unclosed ["#
        );
        // A slash inside a character class is not a path separator.
        assert!(IgnoreRules::parse("a[b/c]d").unwrap().excludes("acd"));
    }
}
