//! Whether each block of a template has its end. The library that runs templates takes whatever there is.

/// A block that is open.
struct Block<'a> {
    word: &'a str,
    line: usize,
    /// Its last part has begun.
    has_else: bool,
}

/// Looks for an `{{end}}` too many and for one that is missing. The error has its line. What is no action at all is left to
/// others.
pub(crate) fn check(text: &str) -> Result<(), (usize, String)> {
    let mut open: Vec<Block<'_>> = Vec::new();
    let (mut rest, mut line) = (text, 1);
    while let Some((before, action)) = rest.split_once("{{") {
        line += lines(before);
        let Some((inside, after)) = split_action(action) else {
            return Ok(());
        };
        step(&mut open, inside, line).map_err(|why| (line, why))?;
        line += lines(&action[..action.len() - after.len()]);
        rest = after;
    }
    match open.pop() {
        Some(Block { word, line, .. }) => Err((line, format!("{{{{{word}}}}} has no {{{{end}}}}"))),
        None => Ok(()),
    }
}

fn lines(text: &str) -> usize {
    text.matches('\n').count()
}

fn step<'a>(open: &mut Vec<Block<'a>>, inside: &'a str, line: usize) -> Result<(), String> {
    let (word, behind) = first_word(inside);
    match word {
        "if" | "with" | "range" | "define" | "block" => open.push(Block {
            word,
            line,
            has_else: false,
        }),
        "end" => {
            open.pop()
                .ok_or("{{end}} is one too many: no {{if}}, {{range}} or {{with}} is open")?;
        }
        "else" => {
            let block = open.last_mut();
            let block = block.filter(|block| ["if", "with", "range"].contains(&block.word));
            let block = block.ok_or("{{else}} stands outside of {{if}}, {{range}} and {{with}}")?;
            if block.has_else {
                return Err(format!("{{{{{}}}}} has an {{{{else}}}} already", block.word));
            }
            block.has_else = first_word(behind).0.is_empty();
        }
        "break" | "continue" if !open.iter().any(|block| block.word == "range") => {
            return Err(format!("{{{{{word}}}}} stands outside of {{{{range}}}}"));
        }
        _ => {}
    }
    Ok(())
}

/// The first word and what stands behind it; an empty one where something else stands there.
fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start();
    let is_part = |letter: char| letter.is_alphanumeric() || letter == '_';
    text.split_at(text.find(|letter| !is_part(letter)).unwrap_or(text.len()))
}

/// What stands in an action, and what follows its end; none when it has no end.
fn split_action(text: &str) -> Option<(&str, &str)> {
    let trimmed = text
        .strip_prefix('-')
        .filter(|rest| rest.starts_with(char::is_whitespace));
    let inside = trimmed.unwrap_or(text);
    if let Some(remark) = inside.trim_start().strip_prefix("/*") {
        let (_, after) = remark.split_once("*/")?;
        return Some(("", after.split_once("}}")?.1));
    }
    let mut quote = None;
    let mut letters = inside.char_indices();
    while let Some((at, letter)) = letters.next() {
        match (quote, letter) {
            (Some('"' | '\''), '\\') => drop(letters.next()),
            (Some(begun), letter) if begun == letter => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'' | '`') => quote = Some(letter),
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
    use super::check;

    #[test]
    fn each_block_has_one_end() {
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
            assert_eq!(check(text), Ok(()), "{text}");
        }
        for (text, line, wanted) in [
            ("a\n{{end}}\nb", 2, "{{end}} is one too many"),
            ("{{if x}}{{end}}\n\n{{- end}}", 3, "{{end}} is one too many"),
            ("a\n{{if true}}\nb", 2, "{{if}} has no {{end}}"),
            ("{{range x}}\n{{if\ny}}{{end}}", 1, "{{range}} has no {{end}}"),
            ("{{/*\n*/}}{{define \"x\"}}", 2, "{{define}} has no {{end}}"),
            ("\n{{else}}", 2, "{{else}} stands outside"),
            (
                "{{if x}}{{else}}\n{{else}}{{end}}",
                2,
                "{{if}} has an {{else}} already",
            ),
            (
                "{{if x}}{{break}}{{end}}",
                1,
                "{{break}} stands outside of {{range}}",
            ),
        ] {
            let (at, why) = check(text).expect_err(text);
            assert!(at == line && why.starts_with(wanted), "{text}: {at} {why}");
        }
    }
}
