//! A tag that a comma follows, as in `{dns: !reset, tty: true}`: the parser stops the program there, so it gets a tab between
//! them, and texts that have the same signs in them get it taken out again.

use std::borrow::Cow;

/// Signs that end a tag.
const TAG_TERMINATORS: [char; 5] = [',', '[', ']', '{', '}'];

/// Where commas stand behind words that begin with `!`, with `between` before each.
fn commas(text: &str, between: &str) -> Vec<usize> {
    let tag_end = |start: usize| {
        let rest = &text[start..];
        let length = rest.find(|letter: char| letter.is_whitespace() || TAG_TERMINATORS.contains(&letter));
        start + length.unwrap_or(rest.len())
    };
    let ends = text.match_indices('!').map(|(at, _)| tag_end(at));
    let mut found: Vec<usize> = ends
        .filter(|end| {
            text[*end..]
                .strip_prefix(between)
                .is_some_and(|rest| rest.starts_with(','))
        })
        .collect();
    found.dedup();
    found
}

/// The text with a tab before each such comma.
pub(super) fn insert_tabs(text: &str) -> Cow<'_, str> {
    let commas = commas(text, "");
    if commas.is_empty() {
        return Cow::Borrowed(text);
    }
    let (mut out, mut from) = (String::with_capacity(text.len() + commas.len()), 0);
    for comma in commas {
        out.push_str(&text[from..comma]);
        out.push('\t');
        from = comma;
    }
    out.push_str(&text[from..]);
    Cow::Owned(out)
}

/// Takes the tabs out of a value.
pub(super) fn restore(value: &mut String) {
    for tab in commas(value, "\t").into_iter().rev() {
        value.remove(tab);
    }
}
