//! Dockerfile heredocs: from `<<NAME` up to a line that contains only `NAME`.

use std::fmt;

use super::lines::Lines;

/// Maximum heredocs per instruction; far above real usage.
const MAX_HEREDOCS: usize = 100;

/// A parsed heredoc.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HereDocument {
    /// The delimiter, also used as the name of the resulting file.
    pub name: String,
    /// The heredoc's body, including the final newline.
    pub content: String,
    /// Whether variables are expanded, which is the case if the delimiter is unquoted.
    pub expand: bool,
    /// Whether leading tabs were stripped (`<<-`).
    pub strips_tabs: bool,
}

impl fmt::Display for HereDocument {
    /// Formats the body and delimiter as they appear after the instruction line.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "\n{}{}", self.content, self.name)
    }
}

/// A `<<NAME` marker in an instruction line.
struct HeredocMarker {
    name: String,
    expand: bool,
    strips_tabs: bool,
}

/// Consumes the bodies of the heredocs that `line` opens.
pub(super) fn read_heredocs(line: &str, lines: &mut Lines<'_>, escape: char) -> Result<Vec<HereDocument>, String> {
    let markers = find_markers(line, escape);
    if markers.len() > MAX_HEREDOCS {
        return Err(format!("more than {MAX_HEREDOCS} here-documents"));
    }
    markers.into_iter().map(|mark| read_heredoc(mark, lines)).collect()
}

fn read_heredoc(marker: HeredocMarker, lines: &mut Lines<'_>) -> Result<HereDocument, String> {
    let mut content = String::new();
    loop {
        let Some(line) = lines.next_raw_line() else {
            return Err(format!("unterminated heredoc: there is no line {:?}", marker.name));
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

/// Finds unquoted `<<NAME`, `<<-NAME` and `3<<"NAME"` markers. Here-strings (`<<<`) are ignored.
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
                // Skip the rest of this run of `<`, so that the tail of `<<<` is not mistaken for a heredoc marker.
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
    let (name, expand) = parse_delimiter(text)?;
    let is_valid = !name.is_empty() && !name.starts_with(|ch: char| ch.is_ascii_digit());
    is_valid.then_some(HeredocMarker {
        name,
        expand,
        strips_tabs,
    })
}

/// Parses the leading shell token as a heredoc delimiter. Also returns whether it was unquoted.
fn parse_delimiter(text: &str) -> Option<(String, bool)> {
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
