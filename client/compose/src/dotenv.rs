//! Parser for `.env` and `env_file` files: `NAME=VALUE` lines with quoting and interpolation.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::budget::Budget;
use crate::error::{Result, SourceLocation};
use crate::interpolate::{InterpolationError, VariableLookup, Warnings, substitute};

/// A variable's name and value. A missing value is taken from the environment.
pub(crate) type Variable = (String, Option<String>);

/// Number of digits in an octal escape after `\0`.
const OCTAL_DIGITS: usize = 3;

struct DotenvParser<'a> {
    file: &'a Arc<str>,
    rest: &'a str,
    line: usize,
    variables: VariableLookup<'a>,
    warnings: &'a Warnings,
    budget: &'a Budget,
    parsed: &'a mut BTreeMap<String, String>,
}

/// Parses a file into `parsed`. Interpolation uses `variables` first, then earlier entries. A name without a
/// value is looked up in `variables`.
pub(crate) fn parse(
    file: &Arc<str>,
    text: &str,
    variables: VariableLookup<'_>,
    parsed: &mut BTreeMap<String, String>,
    warnings: &Warnings,
    budget: &Budget,
) -> Result<()> {
    let mut lines = DotenvParser {
        file,
        rest: text,
        line: 1,
        variables,
        warnings,
        budget,
        parsed,
    };
    while lines.parse_next_entry()? {}
    Ok(())
}

/// Parses a file with literal values (`format: raw`, and `run --env-file`).
pub(crate) fn parse_raw(text: &str) -> Vec<Variable> {
    let lines = text.lines().map(str::trim_start);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    let pair = |line: &str| match line.split_once('=') {
        Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
        None => (line.trim_end().to_owned(), None),
    };
    lines.map(pair).collect()
}

impl DotenvParser<'_> {
    fn location(&self) -> SourceLocation {
        SourceLocation {
            file: self.file.clone(),
            line: self.line,
        }
    }

    fn spend_variable(&self, value_bytes: usize) -> Result<()> {
        let spent = self.budget.spend_variable(value_bytes);
        spent.map_err(|exceeded| exceeded.at(&self.location()))
    }

    /// Advances by `length` bytes.
    fn skip(&mut self, length: usize) {
        let (gone, rest) = self.rest.split_at(length);
        self.line += gone.matches('\n').count();
        self.rest = rest;
    }

    fn skip_line(&mut self) {
        self.skip(self.rest.find('\n').map_or(self.rest.len(), |end| end + 1));
    }

    /// Parses one variable or skips a comment. Returns false at EOF.
    fn parse_next_entry(&mut self) -> Result<bool> {
        self.skip(self.rest.len() - self.rest.trim_start().len());
        if self.rest.is_empty() {
            return Ok(false);
        }
        if self.rest.starts_with('#') {
            self.skip_line();
            return Ok(true);
        }

        // One line can have many quoted values, so the search ends with the name.
        let end = self.rest.find(['=', ':', '\n']).unwrap_or(self.rest.len());
        let name = match self.rest[..end].trim_end().strip_prefix("export") {
            Some(rest) if rest.starts_with(char::is_whitespace) => rest.trim_start(),
            Some(_) | None => self.rest[..end].trim_end(),
        };
        let name = name.to_owned();
        if name.is_empty() || name.contains(char::is_whitespace) {
            let line = self.rest.lines().next().unwrap_or_default();
            return Err(self.location().error(format!("{line:?}: expected NAME=VALUE")));
        }

        // A name without a value passes on the environment's, if there is one.
        if !self.rest[end..].starts_with(['=', ':']) {
            if let Some(value) = (self.variables)(&name) {
                self.spend_variable(value.len())?;
                self.parsed.insert(name, value);
            }
            self.skip_line();
            return Ok(true);
        }

        self.spend_variable(0)?;
        self.skip(end + 1);
        self.skip(self.rest.len() - self.rest.trim_start_matches([' ', '\t', '\r']).len());
        let value = match self.rest.chars().next() {
            Some(quote @ ('\'' | '"')) => self.parse_quoted_value(&name, quote)?,
            Some(_) | None => self.parse_unquoted_value(&name)?,
        };
        self.parsed.insert(name, value);
        Ok(true)
    }

    /// Parses an unquoted value, up to the end of the line or a ` #` comment.
    fn parse_unquoted_value(&mut self, name: &str) -> Result<String> {
        let line = self.rest.lines().next().unwrap_or_default();
        let value = line.split(" #").next().unwrap_or_default().trim_end();
        let value = self.interpolate(name, value)?;
        self.skip_line();
        Ok(value)
    }

    /// Parses a quoted, possibly multi-line value. In single quotes the only escape is `\'`.
    fn parse_quoted_value(&mut self, name: &str, quote: char) -> Result<String> {
        let inner = &self.rest[1..];
        let mut text = String::new();
        let mut escaped = false;
        let mut end = None;
        for (at, letter) in inner.char_indices() {
            if letter == quote && !escaped {
                end = Some(at);
                break;
            }
            if letter == '\\' && !escaped {
                escaped = true;
                continue;
            }
            if escaped && letter != quote {
                text.push('\\');
            }
            escaped = false;
            text.push(letter);
        }

        let Some(end) = end else {
            return Err(self.location().error(format!("{name}: unterminated quote")));
        };
        let value = if quote == '"' {
            self.interpolate(name, &unescape(&text))?
        } else {
            text
        };
        // Both quotes are consumed too.
        self.skip(end + 2);
        Ok(value)
    }

    fn interpolate(&self, name: &str, text: &str) -> Result<String> {
        let location = self.location();
        let lookup = |wanted: &str| (self.variables)(wanted).or_else(|| self.parsed.get(wanted).cloned());
        let missing = |missing: &str| {
            let message = format!("the variable {missing} is not set: defaulting to an empty string");
            self.warnings.add(&location, &message);
        };
        // On an interpolation syntax error, keep the value as is: an unescaped `$` is common in passwords.
        match substitute(text, &lookup, self.budget, &missing) {
            Ok(value) => Ok(value),
            Err(error @ (InterpolationError::Required(_) | InterpolationError::TooLarge(_))) => {
                Err(location.error(format!("{name}: {error}")))
            }
            Err(InterpolationError::Syntax(_)) => Ok(text.to_owned()),
        }
    }
}

/// Decodes escapes such as `\n` and `\0101`. `\$` becomes `$$`, because interpolation runs afterwards.
fn unescape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('\\') {
        out.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        let Some(letter) = rest.chars().next() else {
            out.push('\\');
            break;
        };

        let decoded = match letter {
            'a' => "\u{7}",
            'b' => "\u{8}",
            'f' => "\u{c}",
            'n' => "\n",
            'r' => "\r",
            't' => "\t",
            'v' => "\u{b}",
            '"' => "\"",
            '\\' => "\\",
            '$' => "$$",
            '0' => {
                let digits = rest
                    .get(1..=OCTAL_DIGITS)
                    .and_then(|digits| u8::from_str_radix(digits, 8).ok());
                if let Some(code) = digits {
                    out.push(char::from(code));
                    rest = &rest[1 + OCTAL_DIGITS..];
                } else {
                    out.push('\\');
                    rest = &rest[1..];
                }
                continue;
            }
            _ => {
                // An unknown escape stays as it is.
                out.push('\\');
                continue;
            }
        };

        out.push_str(decoded);
        rest = &rest[letter.len_utf8()..];
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_to_string(text: &str) -> String {
        let variables = |name: &str| (name == "OUT").then(|| "o".to_owned());
        let mut parsed = BTreeMap::from([("BEFORE".to_owned(), "b".to_owned())]);
        if let Err(error) = parse(
            &Arc::from("f"),
            text,
            &variables,
            &mut parsed,
            &Warnings::default(),
            &Budget::default(),
        ) {
            return error.to_string();
        }
        parsed.remove("BEFORE");
        let pairs = parsed.iter().map(|(name, value)| format!("{name}={value}"));
        pairs.collect::<Vec<_>>().join("|")
    }

    /// The expected values match those of Docker Compose's `.env` parser.
    #[test]
    fn parses_all_line_syntaxes() {
        for (text, expected) in [
            ("", ""),
            ("A=1\n# no\n\n B = 2 \n", "A=1|B=2"),
            ("A=1\r\nB=2\r\n", "A=1|B=2"),
            ("export A=1\nexported=2\nOUT\nNONE", "A=1|OUT=o|exported=2"),
            ("A=x # why\nB=x#y\nC=#ff8800\nD=", "A=x|B=x#y|C=#ff8800|D="),
            ("A=x\t# y\nB= # z", "A=x\t# y|B=# z"),
            ("A='x $B # y'\nB=\"a\\nb\\\"\" # z\nC=3", "A=x $B # y|B=a\nb\"|C=3"),
            ("A='Let\\'s go'\nB='a\\\\b\\n'", "A=Let's go|B=a\\\\b\\n"),
            ("A=\"a\\$b\"\nB=\"a$$b\"\nC=\"a\\\\\"", "A=a$b|B=a$b|C=a\\"),
            ("A=\"t\\tt \\0101 \\012 \\x41 \\c\"", "A=t\tt A \\12 \\x41 \\c"),
            ("A=\"a\" B='b' C=c\n", "A=a|B=b|C=c"),
            ("A=\"x\ny\"\nB=${A}", "A=x\ny|B=x\ny"),
            ("A=1\nB=$A$OUT${NO:-d}$BEFORE", "A=1|B=1odb"),
            ("A: 1\nb.c-d[0]=2", "A=1|b.c-d[0]=2"),
            ("URL=http://h:80/?a=b#c", "URL=http://h:80/?a=b#c"),
            ("J={\"a\": \"b c\"}\nK=a'b'c\\", "J={\"a\": \"b c\"}|K=a'b'c\\"),
            ("P=pa$$w0rd\nQ=a$1 100%\nR=a\\n", "P=pa$w0rd|Q=a$1 100%|R=a\\n"),
            ("A=1\nx y=2", "f line 2: \"x y=2\": expected NAME=VALUE"),
            ("A=1\n\n=2", "f line 3: \"=2\": expected NAME=VALUE"),
            ("A='1", "f line 1: A: unterminated quote"),
            ("A=${B:?set it}", "f line 1: A: the variable B is required: set it"),
        ] {
            assert_eq!(parse_to_string(text), expected, "{text}");
        }
        assert_eq!(
            parse_raw("A='1'\n# no\nB=$x #y\nC\n"),
            [("A", Some("'1'")), ("B", Some("$x #y")), ("C", None)]
                .map(|(name, value)| (name.to_owned(), value.map(ToOwned::to_owned)))
        );
    }

    #[test]
    fn truncated_input_does_not_panic() {
        let sample = "A=1\r\nexport B = \"x\\\n$A ü\" # y\nC='\n'\n: D\n";
        for (start, _) in sample.char_indices() {
            for (end, _) in sample.char_indices().filter(|(end, _)| *end >= start) {
                drop(parse_to_string(&sample[start..end]));
            }
        }
    }
}
