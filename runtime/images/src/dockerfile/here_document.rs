//! Texts of several lines inside an instruction: `<<NAME`, up to a line with only that name.

use std::fmt;

use super::lines::Lines;

/// Here-documents of one instruction; nobody writes more.
const MAX_HEREDOCS: usize = 100;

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
struct HeredocMarker {
    name: String,
    expand: bool,
    strips_tabs: bool,
}

/// Takes the texts that a line speaks of from the lines behind it.
pub(super) fn read_heredocs(
    line: &str,
    lines: &mut Lines<'_>,
    escape: char,
) -> Result<Vec<HereDocument>, String> {
    let markers = find_markers(line, escape);
    if markers.len() > MAX_HEREDOCS {
        return Err(format!("more than {MAX_HEREDOCS} here-documents"));
    }
    markers
        .into_iter()
        .map(|mark| read_heredoc(mark, lines))
        .collect()
}

fn read_heredoc(marker: HeredocMarker, lines: &mut Lines<'_>) -> Result<HereDocument, String> {
    let mut content = String::new();
    loop {
        let Some(line) = lines.next_raw_line() else {
            return Err(format!(
                "unterminated heredoc: there is no line {:?}",
                marker.name
            ));
        };
        let line = if marker.strips_tabs {
            line.trim_start_matches('\t')
        } else {
            line
        };
        if line == marker.name {
            break;
        }
        content.push_str(line);
        content.push('\n');
    }
    Ok(HereDocument {
        name: marker.name,
        content,
        expand: marker.expand,
        strips_tabs: marker.strips_tabs,
    })
}

/// Words of the form `<<NAME`, `<<-NAME` or `3<<"NAME"`, outside of quotes. `<<<` is something else.
fn find_markers(line: &str, escape: char) -> Vec<HeredocMarker> {
    let mut markers = Vec::new();
    let mut quote = None;
    let mut chars = line.char_indices();
    while let Some((at, ch)) = chars.next() {
        match (ch, quote) {
            (ch, Some('"') | None) if ch == escape => drop(chars.next()),
            (ch, Some(open)) if ch == open => quote = None,
            ('"' | '\'', None) => quote = Some(ch),
            ('<', None) => {
                let run = line[at..].len() - line[at..].trim_start_matches('<').len();
                if run == 2 {
                    markers.extend(parse_marker(&line[at + 2..]));
                }
                // The rest of them means nothing.
                for _ in 1..run {
                    chars.next();
                }
            }
            _ => {}
        }
    }
    markers
}

fn parse_marker(text: &str) -> Option<HeredocMarker> {
    let (strips_tabs, text) = match text.strip_prefix('-') {
        Some(text) => (true, text),
        None => (false, text),
    };
    let (name, expand) = delimiter(text)?;
    let is_valid = !name.is_empty() && !name.starts_with(|ch: char| ch.is_ascii_digit());
    is_valid.then_some(HeredocMarker {
        name,
        expand,
        strips_tabs,
    })
}

/// The word that a text begins with, as a shell has it, and whether it has no quotes.
fn delimiter(text: &str) -> Option<(String, bool)> {
    let (mut word, mut quote, mut is_unquoted) = (String::new(), None, true);
    let mut chars = text.chars();
    while let Some(ch) = chars.next() {
        match (ch, quote) {
            (ch, Some(open)) if ch == open => quote = None,
            (ch, Some(_)) => word.push(ch),
            ('"' | '\'', None) => (quote, is_unquoted) = (Some(ch), false),
            ('\\', None) => word.extend(chars.next()),
            (ch, None) if ch.is_whitespace() || ";&|<>()".contains(ch) => break,
            (ch, None) => word.push(ch),
        }
    }
    quote.is_none().then_some((word, is_unquoted))
}
