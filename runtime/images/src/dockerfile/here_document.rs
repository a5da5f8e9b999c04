//! Texts of several lines inside an instruction: `<<NAME`, up to a line with only that name.

use std::fmt;

use super::lines::Lines;

/// Here-documents of one instruction; nobody writes more.
const MOST_DOCUMENTS: usize = 100;

/// A text of several lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HereDocument {
    /// What ends it, and what the file is called that it becomes.
    pub name: String,
    /// The text, its last line ended.
    pub content: String,
    /// Variables in it stand for their values: its name has no quotes.
    pub expand: bool,
    /// Tabs at the beginning of its lines were left out.
    pub strips_tabs: bool,
}

impl fmt::Display for HereDocument {
    /// As it follows the line of its instruction.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "\n{}{}", self.content, self.name)
    }
}

/// What stands for one in the line of the instruction.
struct Mark {
    name: String,
    expand: bool,
    strips_tabs: bool,
}

/// Takes the texts that a line speaks of from the lines behind it.
pub(super) fn take_documents(
    line: &str,
    lines: &mut Lines<'_>,
    escape: char,
) -> Result<Vec<HereDocument>, String> {
    let marks = marks(line, escape);
    if marks.len() > MOST_DOCUMENTS {
        return Err(format!("more than {MOST_DOCUMENTS} here-documents"));
    }
    marks.into_iter().map(|mark| take(mark, lines)).collect()
}

fn take(mark: Mark, lines: &mut Lines<'_>) -> Result<HereDocument, String> {
    let mut content = String::new();
    loop {
        let Some(line) = lines.next_plain() else {
            return Err(format!("unterminated heredoc: there is no line {:?}", mark.name));
        };
        let line = if mark.strips_tabs {
            line.trim_start_matches('\t')
        } else {
            line
        };
        if line == mark.name {
            break;
        }
        content.push_str(line);
        content.push('\n');
    }
    Ok(HereDocument {
        name: mark.name,
        content,
        expand: mark.expand,
        strips_tabs: mark.strips_tabs,
    })
}

/// Words of the form `<<NAME`, `<<-NAME` or `3<<"NAME"`, outside of quotes. `<<<` is something else.
fn marks(line: &str, escape: char) -> Vec<Mark> {
    let mut found = Vec::new();
    let mut quote = None;
    let mut letters = line.char_indices();
    while let Some((at, letter)) = letters.next() {
        match (letter, quote) {
            (letter, Some('"') | None) if letter == escape => drop(letters.next()),
            (letter, Some(open)) if letter == open => quote = None,
            ('"' | '\'', None) => quote = Some(letter),
            ('<', None) => {
                let run = line[at..].len() - line[at..].trim_start_matches('<').len();
                if run == 2 {
                    found.extend(mark(&line[at + 2..]));
                }
                // The rest of them means nothing.
                for _ in 1..run {
                    letters.next();
                }
            }
            _ => {}
        }
    }
    found
}

fn mark(text: &str) -> Option<Mark> {
    let (strips_tabs, text) = match text.strip_prefix('-') {
        Some(text) => (true, text),
        None => (false, text),
    };
    let (name, expand) = word(text)?;
    let is_word = !name.is_empty() && !name.starts_with(|letter: char| letter.is_ascii_digit());
    is_word.then_some(Mark {
        name,
        expand,
        strips_tabs,
    })
}

/// The word that a text begins with, as a shell has it, and whether it has no quotes.
fn word(text: &str) -> Option<(String, bool)> {
    let (mut word, mut quote, mut is_plain) = (String::new(), None, true);
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            (letter, Some(open)) if letter == open => quote = None,
            (letter, Some(_)) => word.push(letter),
            ('"' | '\'', None) => (quote, is_plain) = (Some(letter), false),
            ('\\', None) => word.extend(letters.next()),
            (letter, None) if letter.is_whitespace() || ";&|<>()".contains(letter) => break,
            (letter, None) => word.push(letter),
        }
    }
    quote.is_none().then_some((word, is_plain))
}
