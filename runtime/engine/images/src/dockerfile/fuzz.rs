//! The fuzz target `dockerfile`. The input is a Dockerfile.
//!
//! The properties are:
//! - A parsed file, written out again, parses as the same instructions. A BOM and CRLF change nothing.
//! - Line numbers ascend, and point into the file.
//! - A heredoc is exactly the lines before the first one that is its delimiter.
//! - Quoted or escaped text expands to itself, and a variable's value is neither split nor expanded again.
//! - An applied instruction leaves a normalized working directory, and only valid ports.

use berth_wire::docker::ImageConfig;
use berth_wire::text::decode_lossy;

use super::{Dockerfile, HereDocument, Instruction, Keyword};
use crate::changes::{apply_instruction, expand_heredoc, expand_variables, shell_split};

/// Each nested `${NAME//old/new}` multiplies the size of a result. Text with more of them is slow, and is not expanded.
const MAX_REPLACEMENTS: usize = 3;

/// A range of ports with more digits is slow, and is not applied.
const MAX_RANGE_DIGITS: usize = 4;

/// Checks the module's properties.
///
/// # Panics
/// If one does not hold.
pub fn check(input: &[u8]) {
    let text = decode_lossy(input);
    let parsed = Dockerfile::parse(&text);
    if let Ok(strict) = Dockerfile::parse_bytes(input) {
        assert_eq!(parsed, Ok(strict));
    }
    if !text.contains(['\r', '\u{feff}']) {
        let from_windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        assert_eq!(Dockerfile::parse(&decode_lossy(from_windows.as_bytes())), parsed);
    }

    let lines = Vec::from_iter(text.lines());
    let dockerfile = match parsed {
        Ok(dockerfile) => dockerfile,
        Err(error) => {
            assert!((1..=lines.len().max(1)).contains(&error.line), "{error}");
            return;
        }
    };
    check_round_trip(&dockerfile);

    let mut previous_line = 0;
    for instruction in &dockerfile.instructions {
        assert!((previous_line + 1..=lines.len()).contains(&instruction.line));
        previous_line = instruction.line;

        for heredoc in &instruction.heredocs {
            check_heredoc(heredoc, &lines[instruction.line..]);
            check_expansion(&heredoc.content, dockerfile.escape);
        }
        check_expansion(&instruction.arguments, dockerfile.escape);
        check_change(instruction, dockerfile.escape);
    }
}

fn check_round_trip(dockerfile: &Dockerfile) {
    let mut lines = vec![format!("# escape={}", dockerfile.escape)];
    lines.extend(dockerfile.syntax.iter().map(|syntax| format!("# syntax={syntax}")));

    let mut expected = dockerfile.clone();
    for instruction in &mut expected.instructions {
        lines.push("# a comment".to_owned());
        lines.push(write_instruction(instruction, dockerfile.escape));
        instruction.line = lines.len();

        for heredoc in &instruction.heredocs {
            lines.extend(heredoc_lines(heredoc).map(str::to_owned));
        }
    }

    // With CRLF, a line keeps a carriage return of its own.
    let text = lines.join("\r\n") + "\r\n";
    assert_eq!(Dockerfile::parse(&text), Ok(expected), "{text:?}");
}

fn write_instruction(instruction: &Instruction, escape: char) -> String {
    let mut words = vec![instruction.keyword.as_str().to_lowercase()];
    for (name, value) in &instruction.flags {
        let value = value.as_ref().map(|value| format!("={}", escape_all(value, escape)));
        words.push(format!("--{}{}", escape_all(name, escape), value.unwrap_or_default()));
    }
    if instruction.keyword.takes_flags() {
        words.push("--".to_owned());
    }

    // The form feed is trimmed, but keeps a final escape character from continuing the line.
    format!("{} {}\x0c", words.join(" "), instruction.arguments)
}

fn escape_all(text: &str, escape: char) -> String {
    text.chars().flat_map(|ch| [escape, ch]).collect()
}

/// The lines of the body, and the delimiter.
fn heredoc_lines(heredoc: &HereDocument) -> impl Iterator<Item = &str> {
    heredoc.content.split_terminator('\n').chain([heredoc.name.as_str()])
}

/// `following` are the file's lines after the first one of the instruction.
fn check_heredoc(heredoc: &HereDocument, following: &[&str]) {
    let indent: &[char] = if heredoc.strips_tabs { &['\t'] } else { &[] };
    let following = Vec::from_iter(following.iter().map(|line| line.trim_start_matches(indent)));
    let lines = Vec::from_iter(heredoc_lines(heredoc));

    assert!(following.windows(lines.len()).any(|run| run == lines), "{heredoc:?}");
    assert_eq!(lines.iter().filter(|line| **line == heredoc.name).count(), 1);
}

fn variables() -> [String; 3] {
    ["V=1.2.3", "P=/é/ b", "EMPTY="].map(str::to_owned)
}

fn check_expansion(text: &str, escape: char) {
    let variables = variables();
    let split = |text: &str| shell_split(text, &variables, escape);
    let one_word = Ok(vec![text.to_owned()]);
    assert_eq!(split(&format!("'{}'", text.replace('\'', "'\"'\"'"))), one_word);
    assert_eq!(split(&format!("''{}", escape_all(text, escape))), one_word);
    assert_eq!(expand_heredoc(&escape_all(text, '\\'), &variables).as_deref(), Ok(text));

    let as_value = [format!("X={text}")];
    let words = shell_split("$X \"${X}\" ${NONE:-$X} ${X-other}", &as_value, escape);
    assert_eq!(words, Ok(vec![text.to_owned(); 4]));

    if text.matches("//").count() > MAX_REPLACEMENTS {
        return;
    }
    // These differ only in how they treat quotes and escapes.
    let results = [
        expand_variables(text, &variables, escape),
        expand_heredoc(text, &variables),
    ];
    if !text.contains([escape, '\\']) {
        assert_eq!(results[0], results[1]);
    }
    if let Ok(words) = split(text)
        && !text.contains([escape, '$', '"', '\''])
    {
        assert_eq!(words, Vec::from_iter(text.split_whitespace()));
    }
}

fn check_change(instruction: &Instruction, escape: char) {
    let text = instruction.to_string();
    let has_large_range = instruction.keyword == Keyword::Expose
        && text.contains('-')
        && text.bytes().filter(u8::is_ascii_digit).count() > MAX_RANGE_DIGITS;
    if has_large_range || text.matches("//").count() > MAX_REPLACEMENTS {
        return;
    }

    let mut config = ImageConfig {
        working_dir: "/app".to_owned(),
        ..ImageConfig::default()
    };
    if apply_instruction(&mut config, &text, &variables(), escape).is_err() {
        return;
    }

    let directory = config.working_dir.strip_prefix('/').expect("the directory is absolute");
    assert!(directory.is_empty() || directory.split('/').all(|name| !["", ".", ".."].contains(&name)));

    for port in config.exposed_ports.keys() {
        let (number, protocol) = port.split_once('/').expect("a port has a protocol");
        assert!(number.parse::<u16>().is_ok_and(|number| number > 0), "{port}");
        assert!(["tcp", "udp", "sctp"].contains(&protocol), "{port}");
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn saved_inputs_and_their_mutations_pass() {
        crate::mutate::replay("dockerfile", 5_000, super::check);
    }
}
