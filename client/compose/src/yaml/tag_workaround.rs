//! Workaround: the parser panics on a tag followed by a comma, as in `{dns: !reset, tty: true}`. A tab is
//! inserted before the comma, and removed again from any affected string values.

use std::borrow::Cow;

/// Characters that terminate a YAML tag.
const TAG_TERMINATORS: [char; 5] = [',', '[', ']', '{', '}'];

/// Finds each YAML `!tag` that is followed by the string `between` and then a comma, and returns the offsets
/// where those tags end.
fn find_tags_before_commas(text: &str, between: &str) -> Vec<usize> {
    let tag_end = |start: usize| {
        let rest = &text[start..];
        // A verbatim tag, `!<...>`, may contain brackets.
        let terminators: &[char] = if rest.starts_with("!<") {
            &[',']
        } else {
            &TAG_TERMINATORS
        };
        let length = rest.find(|letter: char| letter.is_whitespace() || terminators.contains(&letter));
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
    found.sort_unstable();
    found.dedup();
    found
}

/// Works around a YAML parser bug by inserting a tab before each comma that directly follows a tag.
pub(super) fn insert_tabs(text: &str) -> Cow<'_, str> {
    let commas = find_tags_before_commas(text, "");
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

/// Removes from a parsed scalar the tabs that `insert_tabs` added to work around the parser bug.
pub(super) fn remove_inserted_tabs(value: &mut String) {
    for tab in find_tags_before_commas(value, "\t").into_iter().rev() {
        value.remove(tab);
    }
}
