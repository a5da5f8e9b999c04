//! Shell-style lexer for instruction arguments: quotes, escapes and variable expansion.

use berth_wire::glob;

/// Expansion recurses for each nested `${}`, so deeper braces are an error rather than a stack overflow.
const MAX_BRACE_DEPTH: usize = 100;

/// How much the variables may add to one text, which is as much as a whole Dockerfile. More is an error, because a few
/// lines that each double a value would fill the memory.
const MAX_EXPANDED_BYTES: usize = berth_wire::build_context::MAX_DOCKERFILE_BYTES;
const TOO_LARGE: &str = "the variables expand to more than 4 MiB";

/// The variables and escape character used for expansion.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ExpansionScope<'a> {
    /// `NAME=VALUE` entries; the first match wins.
    pub(crate) variables: &'a [String],
    /// The escape character.
    pub(crate) escape: char,
}

impl<'a> ExpansionScope<'a> {
    fn value(&self, name: &str) -> Option<&'a str> {
        let mut entries = self.variables.iter();
        entries.find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
    }
}

/// The bytes that variables may still add to a text.
struct Budget(usize);

impl Budget {
    fn new() -> Self {
        Self(MAX_EXPANDED_BYTES)
    }

    fn append(&mut self, output: &mut String, value: &str) -> Result<(), &'static str> {
        self.0 = self.0.checked_sub(value.len()).ok_or(TOO_LARGE)?;
        output.push_str(value);
        Ok(())
    }
}

/// A token and the offset of its first unquoted `=`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ShellToken {
    pub(crate) text: String,
    pub(crate) equals_offset: Option<usize>,
}

/// Splits at whitespace and expands `$NAME` and `${NAME}`. Unset variables expand to an empty string.
pub(crate) fn split_and_expand(text: &str, scope: ExpansionScope<'_>) -> Result<Vec<ShellToken>, &'static str> {
    tokenize(text, scope, char::is_whitespace)
}

/// Removes quotes and expands variables without splitting at whitespace.
pub(crate) fn parse_as_single_token(text: &str, scope: ExpansionScope<'_>) -> Result<String, &'static str> {
    let mut tokens = tokenize(text, scope, |_| false)?;
    Ok(tokens.pop().map(|word| word.text).unwrap_or_default())
}

/// Splits `text` at unquoted separators, removes quotes and escapes, and expands variables. The value of a variable is
/// never split.
fn tokenize(
    text: &str,
    scope: ExpansionScope<'_>,
    is_separator: fn(char) -> bool,
) -> Result<Vec<ShellToken>, &'static str> {
    let mut tokens = Vec::new();
    let mut token: Option<ShellToken> = None;
    let mut quote: Option<char> = None;
    let mut budget = Budget::new();
    let mut rest = text.chars();

    while let Some(char) = rest.next() {
        if quote.is_none() && is_separator(char) {
            tokens.extend(token.take());
            continue;
        }

        let token = token.get_or_insert_with(|| ShellToken {
            text: String::new(),
            equals_offset: None,
        });
        match (char, quote) {
            (quoting, Some(open)) if quoting == open => quote = None,
            ('"' | '\'', None) => quote = Some(char),
            // Inside double quotes, only a quote, `$` and the escape character itself can be escaped.
            (escape, Some('"')) if escape == scope.escape => match rest.next() {
                Some(next @ ('"' | '$')) => token.text.push(next),
                Some(next) if next == escape => token.text.push(next),
                Some(next) => token.text.extend([escape, next]),
                None => return Err("trailing backslash"),
            },
            (escape, None) if escape == scope.escape => token.text.push(rest.next().ok_or("trailing backslash")?),
            ('$', None | Some('"')) => {
                let value = expand_variable(&mut rest, scope, parse_as_single_token)?;
                budget.append(&mut token.text, &value)?;
            }
            ('=', None) if token.equals_offset.is_none() => {
                token.equals_offset = Some(token.text.len());
                token.text.push('=');
            }
            (char, _) => token.text.push(char),
        }
    }

    if quote.is_some() {
        return Err("unterminated quote");
    }
    tokens.extend(token);
    Ok(tokens)
}

/// The shell's special parameters, such as `$@` and `$?`.
const SHELL_SPECIAL_PARAMS: [char; 7] = ['@', '*', '#', '?', '-', '$', '!'];

/// Returns the length of the variable name at the start of `text`.
fn variable_name_len(text: &str) -> usize {
    if text.starts_with(SHELL_SPECIAL_PARAMS) {
        return 1;
    }

    // A name that starts with a digit is a positional parameter, and has only digits.
    let is_number = text.starts_with(|ch: char| ch.is_ascii_digit());
    let is_part = |ch: char| {
        if is_number {
            ch.is_ascii_digit()
        } else {
            ch.is_ascii_alphanumeric() || ch == '_'
        }
    };
    text.find(|ch| !is_part(ch)).unwrap_or(text.len())
}

/// Expands text nested in `${}`, by the same rules as the enclosing text.
type ExpandFn = fn(&str, ExpansionScope<'_>) -> Result<String, &'static str>;

/// Consumes the variable reference after a `$` and returns its value.
fn expand_variable(
    rest: &mut std::str::Chars<'_>,
    scope: ExpansionScope<'_>,
    expand_nested: ExpandFn,
) -> Result<String, &'static str> {
    let text = rest.as_str();
    let Some(inner) = text.strip_prefix('{') else {
        let (name, after) = text.split_at(variable_name_len(text));
        *rest = after.chars();
        if name.is_empty() {
            return Ok("$".to_owned());
        }
        return Ok(scope.value(name).unwrap_or_default().to_owned());
    };

    let end = find_closing_brace(inner, scope.escape)?;
    let (expression, after) = (&inner[..end], &inner[end + 1..]);
    *rest = after.chars();
    let (name, operator) = expression.split_at(variable_name_len(expression));
    if name.is_empty() {
        return Err("a name is missing in ${}");
    }
    apply_modifier(scope.value(name), operator, scope, expand_nested)
}

/// Finds the `}` that matches an already consumed `{`.
fn find_closing_brace(text: &str, escape: char) -> Result<usize, &'static str> {
    let mut depth = 0;
    let mut chars = text.char_indices();
    while let Some((at, ch)) = chars.next() {
        match ch {
            ch if ch == escape => drop(chars.next()),
            '{' if depth == MAX_BRACE_DEPTH => return Err("braces are nested too deeply"),
            '{' => depth += 1,
            '}' if depth == 0 => return Ok(at),
            '}' => depth -= 1,
            _ => {}
        }
    }
    Err("missing closing brace")
}

/// Applies a shell parameter expansion operator, such as `${NAME:-default}`. `value` is `None` if the variable is
/// unset, and `operator` is all that follows its name.
fn apply_modifier(
    value: Option<&str>,
    operator: &str,
    scope: ExpansionScope<'_>,
    expand_nested: ExpandFn,
) -> Result<String, &'static str> {
    // If the operator starts with a colon, as in `${NAME:-default}`, an empty variable counts as unset.
    let (value, operator, has_colon) = match operator.strip_prefix(':') {
        Some(rest) => (value.filter(|value| !value.is_empty()), rest, true),
        None => (value, operator, false),
    };
    let text = value.unwrap_or_default();
    let word = |text: &str| expand_nested(text, scope);
    let pattern = |text: &str| expand_variables(text, scope).map(|text| escape_brackets(&text));

    match operator.chars().next() {
        None if !has_colon => Ok(text.to_owned()),
        Some('-') if value.is_none() => word(&operator[1..]),
        Some('+') if value.is_some() => word(&operator[1..]),
        Some('?') if value.is_none() => Err("a required variable is not set"),
        Some('-' | '?') => Ok(text.to_owned()),
        Some('+') => Ok(String::new()),

        // A doubled operator strips the longest match, or replaces all matches.
        Some(side @ ('#' | '%')) if !has_colon => {
            let longest = operator[1..].starts_with(side);
            let pattern = pattern(&operator[1 + usize::from(longest)..])?;
            let at_front = side == '#';
            Ok(strip_pattern(text, &pattern, at_front, longest).to_owned())
        }
        Some('/') if !has_colon => {
            let replaces_all = operator[1..].starts_with('/');
            let operands = &operator[1 + usize::from(replaces_all)..];
            let (old, new) = split_at_slash(operands).ok_or("a / is missing in ${}")?;
            replace_pattern(text, &pattern(old)?, &word(new)?, replaces_all)
        }
        _ => Err("unsupported modifier in ${}"),
    }
}

/// Splits at the first unescaped slash.
fn split_at_slash(text: &str) -> Option<(&str, &str)> {
    let mut chars = text.char_indices();
    while let Some((at, ch)) = chars.next() {
        match ch {
            '\\' => drop(chars.next()),
            '/' => return Some((&text[..at], &text[at + 1..])),
            _ => {}
        }
    }
    None
}

/// Escapes brackets in a glob pattern, so that only `*` and `?` are wildcards.
fn escape_brackets(pattern: &str) -> String {
    let mut output = String::new();
    let mut chars = pattern.chars();
    while let Some(ch) = chars.next() {
        if ch == '[' {
            output.push('\\');
        }
        output.push(ch);
        if ch == '\\' {
            output.extend(chars.next());
        }
    }
    output
}

/// Expands variables in a heredoc. Quotes are literal, and a backslash escapes any character.
pub(crate) fn expand_heredoc(text: &str, scope: ExpansionScope<'_>) -> Result<String, &'static str> {
    let mut output = String::new();
    let mut budget = Budget::new();
    let mut rest = text.chars();
    while let Some(ch) = rest.next() {
        match ch {
            ch if ch == scope.escape => output.extend(rest.next()),
            '$' => budget.append(&mut output, &expand_variable(&mut rest, scope, expand_heredoc)?)?,
            ch => output.push(ch),
        }
    }
    Ok(output)
}

/// Expands variables as a shell does inside double quotes.
pub(crate) fn expand_variables(text: &str, scope: ExpansionScope<'_>) -> Result<String, &'static str> {
    let mut output = String::new();
    let mut budget = Budget::new();
    let mut rest = text.chars();
    while let Some(ch) = rest.next() {
        match ch {
            ch if ch == scope.escape => match rest.next() {
                Some('$') => output.push('$'),
                Some(next) if next == scope.escape => output.push(next),
                Some(next) => output.extend([ch, next]),
                None => output.push(ch),
            },
            '$' => budget.append(&mut output, &expand_variable(&mut rest, scope, expand_variables)?)?,
            ch => output.push(ch),
        }
    }
    Ok(output)
}

/// Strips the prefix (if `at_front`) or suffix that matches a glob pattern.
fn strip_pattern<'a>(text: &'a str, pattern: &str, at_front: bool, longest: bool) -> &'a str {
    let mut ends: Vec<usize> = text.char_indices().map(|(at, _)| at).chain([text.len()]).collect();
    // Order the candidate split positions so that the requested match (shortest or longest) is found first.
    if at_front == longest {
        ends.reverse();
    }
    let cut = ends.into_iter().find(|end| {
        let part = if at_front { &text[..*end] } else { &text[*end..] };
        glob::matches_text(pattern, part)
    });
    match cut {
        Some(end) if at_front => &text[end..],
        Some(end) => &text[..end],
        None => text,
    }
}

/// Replaces the first greedy match of a glob pattern, or all matches.
fn replace_pattern(text: &str, pattern: &str, new: &str, replaces_all: bool) -> Result<String, &'static str> {
    let mut output = String::new();
    let mut budget = Budget::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let ends = rest.char_indices().map(|(at, ch)| at + ch.len_utf8());
        let longest = ends.rev().find(|end| glob::matches_text(pattern, &rest[..*end]));
        match longest {
            Some(end) => {
                budget.append(&mut output, new)?;
                rest = &rest[end..];
                if !replaces_all {
                    break;
                }
            }
            None => {
                output.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
    }
    Ok(output + rest)
}

#[cfg(test)]
mod tests {
    use super::{ExpansionScope, expand_heredoc, expand_variables, parse_as_single_token, split_and_expand};

    #[test]
    fn splits_like_a_shell() {
        let env = ["HOME=/root".to_owned(), "EMPTY=".to_owned()];
        let table: [(&str, &[&str]); 9] = [
            ("a  b", &["a", "b"]),
            ("a='b c' \"d e\"", &["a=b c", "d e"]),
            (r"a\ b \$HOME", &["a b", "$HOME"]),
            ("$HOME/x ${HOME}y $NONE", &["/root/x", "/rooty", ""]),
            (r#"'$HOME' "$HOME" "\$HOME""#, &["$HOME", "/root", "$HOME"]),
            (r#""a\b" "a\"b""#, &[r"a\b", "a\"b"]),
            ("$ x$", &["$", "x$"]),
            ("", &[]),
            ("''", &[""]),
        ];
        let scope = ExpansionScope {
            variables: &env,
            escape: '\\',
        };
        for (text, expected) in table {
            let words = split_and_expand(text, scope).unwrap();
            let texts: Vec<_> = words.iter().map(|word| word.text.as_str()).collect();
            assert_eq!(texts, expected, "{text}");
        }
        for text in ["'a", "\"a", "a\\", "${a", "${a!b}", "${a:}", "${NONE:?}", "${}"] {
            split_and_expand(text, scope).unwrap_err();
        }
    }

    #[test]
    fn expansion_is_limited_in_depth_and_size() {
        let env = ["V=1234".to_owned(), format!("MIB={}", "x".repeat(1 << 20))];
        let scope = ExpansionScope {
            variables: &env,
            escape: '\\',
        };
        let nested = |start: &str, depth: usize| format!("{}x{}", start.repeat(depth), "}".repeat(depth));
        let too_large = Err("the variables expand to more than 4 MiB");

        for (text, expected) in [
            (nested("${NONE:-", 100), Ok(1)),
            (nested("${NONE:-", 100_000), Err("braces are nested too deeply")),
            (nested("${V//?/", 11), Ok(4 << 20)),
            (nested("${V//?/", 12), too_large),
            ("$MIB ".repeat(4), Ok((4 << 20) + 4)),
            ("$MIB ".repeat(5), too_large),
        ] {
            for expand in [expand_variables, expand_heredoc, parse_as_single_token] {
                assert_eq!(expand(&text, scope).map(|text| text.len()), expected, "{text:.40}");
            }
            assert_eq!(split_and_expand(&text, scope).err(), expected.err(), "{text:.40}");
        }
    }

    #[test]
    fn single_token_keeps_whitespace() {
        let scope = ExpansionScope {
            variables: &["A=b c".to_owned()],
            escape: '\\',
        };
        assert_eq!(
            parse_as_single_token(r#""quoted  text" and  $A it\'s"#, scope).as_deref(),
            Ok("quoted  text and  b c it's")
        );
        assert_eq!(parse_as_single_token("", scope).as_deref(), Ok(""));
    }

    #[test]
    fn expansion_modifiers_match_the_shell() {
        let env = ["V=1.2.3".to_owned(), "EMPTY=".to_owned(), "P=/a/b/c.tar.gz".to_owned()];
        let scope = ExpansionScope {
            variables: &env,
            escape: '\\',
        };
        for (text, expected) in [
            ("${V:-x}${NONE:-x}${EMPTY:-x}${EMPTY-x}", "1.2.3xx"),
            ("${NONE:-${V}}-${NONE-a b}", "1.2.3-a b"),
            ("${V:+yes}${EMPTY:+yes}${EMPTY+set}${NONE+set}", "yesset"),
            ("${V:?missing}", "1.2.3"),
            ("${V%.*} ${V%%.*} ${V#*.} ${V##*.}", "1.2 1 2.3 3"),
            ("${P##*/} ${P%%.*} ${P%.x}", "c.tar.gz /a/b/c /a/b/c.tar.gz"),
            ("${V/./-} ${V//./-} ${V//?/x}", "1-2.3 1-2-3 xxxxx"),
            ("\\$V \\\\ $ {V}", "$V \\ $ {V}"),
            (
                "${P/\\//-} ${P//\\//-} ${V//[0-9]/x}",
                "-a/b/c.tar.gz -a-b-c.tar.gz 1.2.3",
            ),
            ("a$$b$1c$12d$?", "abcd"),
        ] {
            assert_eq!(expand_variables(text, scope).as_deref(), Ok(expected), "{text}");
        }
        assert_eq!(
            parse_as_single_token("${NONE:-${EMPTY:-\"d e\"}}'$V'", scope).as_deref(),
            Ok("d e$V")
        );
        assert_eq!(
            expand_heredoc("\"$V\" '${NONE:-\"x\"}' \\$V \\\\ a\\b", scope).as_deref(),
            Ok("\"1.2.3\" '\"x\"' $V \\ ab")
        );
    }
}
