//! Splitting the arguments of an instruction into words: quotes, backslashes and variables.

use crate::patterns::name_fits;

/// What texts are read with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scope<'a> {
    /// `NAME=VALUE`; the first of a name counts.
    pub(crate) variables: &'a [String],
    /// What takes the meaning from the next letter.
    pub(crate) escape: char,
}

impl<'a> Scope<'a> {
    fn value(&self, name: &str) -> Option<&'a str> {
        let mut entries = self.variables.iter();
        entries.find_map(|entry| entry.strip_prefix(name)?.strip_prefix('='))
    }
}

/// A word, with the place of its first `=` outside of quotes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Word {
    pub(crate) text: String,
    pub(crate) equals: Option<usize>,
}

/// Splits at blanks. `$NAME` and `${NAME}` stand for their values, or for nothing.
pub(crate) fn split(text: &str, scope: Scope<'_>) -> Result<Vec<Word>, &'static str> {
    read(text, scope, char::is_whitespace)
}

/// The same for a text whose blanks belong to it.
pub(crate) fn whole(text: &str, scope: Scope<'_>) -> Result<String, &'static str> {
    let mut words = read(text, scope, |_| false)?;
    Ok(words.pop().map(|word| word.text).unwrap_or_default())
}

fn read(text: &str, scope: Scope<'_>, splits: fn(char) -> bool) -> Result<Vec<Word>, &'static str> {
    let mut words = Vec::new();
    let mut word: Option<Word> = None;
    let mut quote: Option<char> = None;
    let mut rest = text.chars();
    while let Some(char) = rest.next() {
        if quote.is_none() && splits(char) {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_with(|| Word {
            text: String::new(),
            equals: None,
        });
        match (char, quote) {
            (quoting, Some(open)) if quoting == open => quote = None,
            ('"' | '\'', None) => quote = Some(char),
            (escape, Some('"')) if escape == scope.escape => match rest.next() {
                Some(next @ ('"' | '$')) => word.text.push(next),
                Some(next) if next == escape => word.text.push(next),
                Some(next) => word.text.extend([escape, next]),
                None => return Err("a backslash at the end"),
            },
            (escape, None) if escape == scope.escape => {
                word.text.push(rest.next().ok_or("a backslash at the end")?)
            }
            ('$', None | Some('"')) => word.text.push_str(&variable(&mut rest, scope, whole)?),
            ('=', None) if word.equals.is_none() => {
                word.equals = Some(word.text.len());
                word.text.push('=');
            }
            (char, _) => word.text.push(char),
        }
    }
    if quote.is_some() {
        return Err("a quote that does not end");
    }
    words.extend(word);
    Ok(words)
}

/// Names of one letter that only a shell gives a value.
const OF_SHELLS: [char; 7] = ['@', '*', '#', '?', '-', '$', '!'];

/// Where a name ends that a text begins with.
fn name_end(text: &str) -> usize {
    if text.starts_with(OF_SHELLS) {
        return 1;
    }
    let is_number = text.starts_with(|letter: char| letter.is_ascii_digit());
    let is_part = |letter: char| {
        letter.is_ascii_digit() || !is_number && (letter.is_ascii_alphabetic() || letter == '_')
    };
    text.find(|letter| !is_part(letter)).unwrap_or(text.len())
}

/// How a text inside of `${}` is read: as the one around it.
type Read = fn(&str, Scope<'_>) -> Result<String, &'static str>;

/// The value of the variable whose name comes next.
fn variable(rest: &mut std::str::Chars<'_>, scope: Scope<'_>, read: Read) -> Result<String, &'static str> {
    let text = rest.as_str();
    let Some(inner) = text.strip_prefix('{') else {
        let (name, after) = text.split_at(name_end(text));
        *rest = after.chars();
        if name.is_empty() {
            return Ok("$".to_owned());
        }
        return Ok(scope.value(name).unwrap_or_default().to_owned());
    };
    let end = closing(inner, scope.escape).ok_or("a brace that does not end")?;
    let (whole, after) = (&inner[..end], &inner[end + 1..]);
    *rest = after.chars();
    let (name, operator) = whole.split_at(name_end(whole));
    if name.is_empty() {
        return Err("a name is missing in ${}");
    }
    modified(scope.value(name), operator, scope, read)
}

/// Where the brace ends that was opened before this text.
fn closing(text: &str, escape: char) -> Option<usize> {
    let mut depth = 0;
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            letter if letter == escape => drop(letters.next()),
            '{' => depth += 1,
            '}' if depth == 0 => return Some(at),
            '}' => depth -= 1,
            _ => {}
        }
    }
    None
}

/// `${NAME:-word}` and what else shells have behind a name.
fn modified(
    value: Option<&str>,
    operator: &str,
    scope: Scope<'_>,
    read: Read,
) -> Result<String, &'static str> {
    let own = || value.unwrap_or_default().to_owned();
    let filled = value.filter(|value| !value.is_empty());
    // With a colon an empty value is as good as none.
    let (value_or_none, plain) = match operator.strip_prefix(':') {
        Some(plain) => (filled, plain),
        None => (value, operator),
    };
    let word = |text: &str| read(text, scope);
    let pattern = |text: &str| expand(text, scope).map(|text| without_brackets(&text));
    let with_colon = plain.len() < operator.len();
    match plain.chars().next() {
        None if !with_colon => Ok(own()),
        Some('-') => value_or_none.map_or_else(|| word(&plain[1..]), |value| Ok(value.to_owned())),
        Some('+') => value_or_none.map_or_else(|| Ok(String::new()), |_| word(&plain[1..])),
        Some('?') => value_or_none
            .map(ToOwned::to_owned)
            .ok_or("a variable that has to be set is not"),
        Some(side @ ('#' | '%')) if !with_colon => {
            let longest = plain[1..].starts_with(side);
            let pattern = pattern(&plain[1 + usize::from(longest)..])?;
            Ok(without(&own(), &pattern, side == '#', longest).to_owned())
        }
        Some('/') if !with_colon => {
            let all = plain[1..].starts_with('/');
            let (old, new) = at_slash(&plain[1 + usize::from(all)..]).ok_or("a / is missing in ${}")?;
            Ok(replaced(&own(), &pattern(old)?, &word(new)?, all))
        }
        _ => Err("what follows the name in ${} is not understood"),
    }
}

/// Splits at the first slash that has no backslash before it.
fn at_slash(text: &str) -> Option<(&str, &str)> {
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\\' => drop(letters.next()),
            '/' => return Some((&text[..at], &text[at + 1..])),
            _ => {}
        }
    }
    None
}

/// A pattern in which brackets are letters: only `*` and `?` have a meaning there.
fn without_brackets(pattern: &str) -> String {
    let mut done = String::new();
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        if letter == '[' {
            done.push('\\');
        }
        done.push(letter);
        if letter == '\\' {
            done.extend(letters.next());
        }
    }
    done
}

/// A here-document with its variables in place. Quotes are letters there, and a backslash goes before whatever it stands.
pub(crate) fn document(text: &str, scope: Scope<'_>) -> Result<String, &'static str> {
    let mut done = String::new();
    let mut rest = text.chars();
    while let Some(letter) = rest.next() {
        match letter {
            letter if letter == scope.escape => done.extend(rest.next()),
            '$' => done.push_str(&variable(&mut rest, scope, document)?),
            letter => done.push(letter),
        }
    }
    Ok(done)
}

/// A text with its variables in place, as inside of double quotes.
pub(crate) fn expand(text: &str, scope: Scope<'_>) -> Result<String, &'static str> {
    let mut done = String::new();
    let mut rest = text.chars();
    while let Some(letter) = rest.next() {
        match letter {
            letter if letter == scope.escape => match rest.next() {
                Some('$') => done.push('$'),
                Some(next) if next == scope.escape => done.push(next),
                Some(next) => done.extend([letter, next]),
                None => done.push(letter),
            },
            '$' => done.push_str(&variable(&mut rest, scope, expand)?),
            letter => done.push(letter),
        }
    }
    Ok(done)
}

/// Leaves out what a pattern matches at the beginning of a text, or else at its end.
fn without<'a>(text: &'a str, pattern: &str, at_front: bool, longest: bool) -> &'a str {
    let mut ends: Vec<usize> = text
        .char_indices()
        .map(|(at, _)| at)
        .chain([text.len()])
        .collect();
    // The shortest match comes first in one direction, the longest in the other.
    if at_front == longest {
        ends.reverse();
    }
    let cut = ends.into_iter().find(|end| {
        let part = if at_front { &text[..*end] } else { &text[*end..] };
        name_fits(pattern, part)
    });
    match cut {
        Some(end) if at_front => &text[end..],
        Some(end) => &text[..end],
        None => text,
    }
}

/// Puts a word in place of the longest match, or of all.
fn replaced(text: &str, pattern: &str, new: &str, all: bool) -> String {
    let mut done = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let ends = rest.char_indices().map(|(at, letter)| at + letter.len_utf8());
        let longest = ends.rev().find(|end| name_fits(pattern, &rest[..*end]));
        match longest {
            Some(end) => {
                done.push_str(new);
                rest = &rest[end..];
                if !all {
                    break;
                }
            }
            None => {
                done.push(first);
                rest = &rest[first.len_utf8()..];
            }
        }
    }
    done + rest
}

#[cfg(test)]
mod tests {
    use super::{Scope, document, expand, split, whole};

    #[test]
    fn words_are_split_as_a_shell_would() {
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
        let scope = Scope {
            variables: &env,
            escape: '\\',
        };
        for (text, expected) in table {
            let words = split(text, scope).unwrap();
            let texts: Vec<_> = words.iter().map(|word| word.text.as_str()).collect();
            assert_eq!(texts, expected, "{text}");
        }
        for text in ["'a", "\"a", "a\\", "${a", "${a!b}", "${a:}", "${NONE:?}", "${}"] {
            split(text, scope).unwrap_err();
        }
    }

    #[test]
    fn blanks_may_belong_to_a_text() {
        let scope = Scope {
            variables: &["A=b c".to_owned()],
            escape: '\\',
        };
        assert_eq!(
            whole(r#""quoted  text" and  $A it\'s"#, scope).as_deref(),
            Ok("quoted  text and  b c it's")
        );
        assert_eq!(whole("", scope).as_deref(), Ok(""));
    }

    #[test]
    fn variables_are_changed_as_a_shell_would() {
        let env = [
            "V=1.2.3".to_owned(),
            "EMPTY=".to_owned(),
            "P=/a/b/c.tar.gz".to_owned(),
        ];
        let scope = Scope {
            variables: &env,
            escape: '\\',
        };
        for (text, wanted) in [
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
            assert_eq!(expand(text, scope).as_deref(), Ok(wanted), "{text}");
        }
        assert_eq!(
            whole("${NONE:-${EMPTY:-\"d e\"}}'$V'", scope).as_deref(),
            Ok("d e$V")
        );
        assert_eq!(
            document("\"$V\" '${NONE:-\"x\"}' \\$V \\\\ a\\b", scope).as_deref(),
            Ok("\"1.2.3\" '\"x\"' $V \\ ab")
        );
    }
}
