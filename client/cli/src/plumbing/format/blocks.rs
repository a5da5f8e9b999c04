//! Checks that template blocks are balanced, which the template library does not do.

/// A Go template block, such as `{{if}}` or `{{range}}`, whose `{{end}}` has not been seen yet.
struct Block<'a> {
    keyword: &'a str,
    line: usize,
    /// Whether this template block already has a plain `{{else}}`, which must be its last branch.
    has_else: bool,
}

/// Reports an extra or missing `{{end}}` with its line number. Malformed actions are left to the template parser.
pub(crate) fn check_balanced(text: &str) -> Result<(), (usize, String)> {
    let mut open: Vec<Block<'_>> = Vec::new();
    let (mut rest, mut line) = (text, 1);
    while let Some((before, action)) = rest.split_once("{{") {
        line += count_newlines(before);
        let Some((inside, after)) = split_action(action) else {
            return Ok(());
        };
        update_open_blocks(&mut open, inside, line).map_err(|reason| (line, reason))?;
        line += count_newlines(&action[..action.len() - after.len()]);
        rest = after;
    }
    match open.pop() {
        Some(Block { keyword, line, .. }) => Err((line, format!("{{{{{keyword}}}}} has no {{{{end}}}}"))),
        None => Ok(()),
    }
}

fn count_newlines(text: &str) -> usize {
    text.matches('\n').count()
}

fn update_open_blocks<'a>(open: &mut Vec<Block<'a>>, inside: &'a str, line: usize) -> Result<(), String> {
    let (keyword, remainder) = split_keyword(inside);
    match keyword {
        "if" | "with" | "range" | "define" | "block" => open.push(Block {
            keyword,
            line,
            has_else: false,
        }),
        "end" => {
            open.pop()
                .ok_or("{{end}} is unexpected: no {{if}}, {{range}} or {{with}} is open")?;
        }
        "else" => {
            let block = open.last_mut();
            let block = block.filter(|block| ["if", "with", "range"].contains(&block.keyword));
            let block = block.ok_or("{{else}} is outside of {{if}}, {{range}} and {{with}}")?;
            if block.has_else {
                return Err(format!("{{{{{}}}}} has an {{{{else}}}} already", block.keyword));
            }
            block.has_else = split_keyword(remainder).0.is_empty();
        }
        "break" | "continue" if !open.iter().any(|block| block.keyword == "range") => {
            return Err(format!("{{{{{keyword}}}}} is outside of {{{{range}}}}"));
        }
        _ => {}
    }
    Ok(())
}

/// Splits off the leading identifier, which is empty if the text starts with anything else.
fn split_keyword(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    let is_part = |character: char| character.is_alphanumeric() || character == '_';
    text.split_at(text.find(|character| !is_part(character)).unwrap_or(text.len()))
}

/// Splits the text after a Go template's `{{` at the closing `}}`, returning the parts before and after it;
/// `None` if it is unterminated.
fn split_action(text: &str) -> Option<(&str, &str)> {
    let trimmed = text
        .strip_prefix('-')
        .filter(|rest| rest.starts_with(char::is_whitespace));
    let inside = trimmed.unwrap_or(text);
    if let Some(comment) = inside.trim_start().strip_prefix("/*") {
        let (_, after) = comment.split_once("*/")?;
        return Some(("", after.split_once("}}")?.1));
    }
    let mut quote = None;
    let mut chars = inside.char_indices();
    while let Some((at, character)) = chars.next() {
        match (quote, character) {
            (Some('"' | '\''), '\\') => drop(chars.next()),
            (Some(opening), character) if opening == character => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'' | '`') => quote = Some(character),
            (None, _) => {
                if let Some(after) = inside[at..].strip_prefix("}}") {
                    return Some((&inside[..at], after));
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::check_balanced;

    #[test]
    fn detects_unbalanced_blocks() {
        for text in [
            "",
            "a {{if true}}b{{else if x}}c{{else}}d{{- end -}} e",
            "{{range x}}{{with .y}}{{else with .z}}{{end}}{{break}}{{else}}{{end}}",
            "{{define \"a\"}}{{end}}{{block \"b\" .}}{{end}}{{template \"a\"}}",
            "{{/* {{end}} */}}{{- /* {{if}} */ -}}",
            "{{\"}} {{end}}\"}}{{`}}{{end}}`}}{{'\"'}}{{\"\\\"{{end}}\"}}",
            "{{endpoint}}{{ifs}}{{.end}}{{$end}}",
            "{{-end}}{{if",
        ] {
            assert_eq!(check_balanced(text), Ok(()), "{text}");
        }
        for (text, line, expected) in [
            ("a\n{{end}}\nb", 2, "{{end}} is unexpected"),
            ("{{if x}}{{end}}\n\n{{- end}}", 3, "{{end}} is unexpected"),
            ("a\n{{if true}}\nb", 2, "{{if}} has no {{end}}"),
            ("{{range x}}\n{{if\ny}}{{end}}", 1, "{{range}} has no {{end}}"),
            ("{{/*\n*/}}{{define \"x\"}}", 2, "{{define}} has no {{end}}"),
            ("\n{{else}}", 2, "{{else}} is outside"),
            ("{{if x}}{{else}}\n{{else}}{{end}}", 2, "{{if}} has an {{else}} already"),
            ("{{if x}}{{break}}{{end}}", 1, "{{break}} is outside of {{range}}"),
        ] {
            let (at, reason) = check_balanced(text).expect_err(text);
            assert!(at == line && reason.starts_with(expected), "{text}: {at} {reason}");
        }
    }
}
