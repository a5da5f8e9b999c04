//! Lays out a message for a terminal: what happened in one line, then why, then each command on a line of its own.

use super::{Message, Remedy, printable};

/// A longer sentence is broken at a clause, or else at a space, unless it has a path or URL, whose length is open.
pub const WIDTH: usize = 120;

/// A clause that is shorter than this does not get a line to itself.
const MIN_CLAUSE: usize = 40;

const TEXT_INDENT: &str = "  ";
const COMMAND_INDENT: &str = "    ";

/// A part of one line of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part<'a> {
    Sentence(&'a str),
    /// Without its backticks.
    Command(&'a str),
}

impl Message {
    /// What happened, without the reasons and remedies that follow it.
    #[must_use]
    pub fn first_sentence(&self) -> &str {
        leading_sentence(&self.text, &self.remedies)
    }

    /// The lines for a terminal, without the last newline. `complete` adapts a command to its reader, unless that is
    /// for the shell of another host.
    #[must_use]
    pub fn lay_out(&self, complete: &dyn Fn(&str) -> String) -> String {
        let shown = |text: &str| printable(&text.replace('\t', " "));
        let remedies = Vec::from_iter(self.remedies.iter().map(|remedy| Remedy {
            command: shown(&remedy.command),
            host: remedy.host.clone(),
        }));

        let mut lines = Vec::new();
        for line in self.text.split('\n') {
            lay_out_line(&shown(line), &remedies, complete, &mut lines);
        }
        lines.join("\n")
    }
}

fn lay_out_line(line: &str, remedies: &[Remedy], complete: &dyn Fn(&str) -> String, lines: &mut Vec<String>) {
    let parts = split(line, remedies);
    let has_command = parts.iter().any(|part| matches!(part, Part::Command(_)));
    if !has_command && line.chars().count() <= WIDTH {
        return lines.push(line.to_owned());
    }

    // A line of a report keeps its own indentation, and the lines that it is broken into get more.
    let margin = &line[..line.len() - line.trim_start_matches(' ').len()];
    let indent = format!("{margin}{TEXT_INDENT}");
    for (index, part) in parts.into_iter().enumerate() {
        match part {
            Part::Sentence(sentence) if index == 0 => wrap(sentence, &indent, lines),
            Part::Sentence(sentence) => wrap(&format!("{indent}{sentence}"), &indent, lines),
            Part::Command(command) => {
                let is_for_another_host = |remedy: &Remedy| remedy.command == command && remedy.host.is_some();
                if remedies.iter().any(is_for_another_host) {
                    lines.push(format!("{margin}{COMMAND_INDENT}{command}"));
                } else {
                    lines.push(format!("{margin}{COMMAND_INDENT}{}", complete(command)));
                }
            }
        }
    }
}

/// The command of the remedy with which `text` begins.
fn leading_remedy<'a>(text: &'a str, remedies: &[Remedy]) -> Option<&'a str> {
    let text = text.strip_prefix('`')?;
    let is_at_start = |remedy: &&Remedy| {
        let rest = text.strip_prefix(&remedy.command);
        rest.is_some_and(|rest| rest.starts_with('`'))
    };
    let remedy = remedies.iter().find(is_at_start)?;
    Some(&text[..remedy.command.len()])
}

/// The sentences and commands of one line. It always begins with a sentence.
fn split<'a>(line: &'a str, remedies: &[Remedy]) -> Vec<Part<'a>> {
    let mut parts = Vec::new();
    let mut rest = line;
    while !rest.is_empty() {
        match leading_remedy(rest, remedies) {
            Some(command) if !parts.is_empty() => {
                parts.push(Part::Command(command));
                // Punctuation after the closing backtick would be copied with the command.
                rest = rest[command.len() + "``".len()..].trim_start_matches(['.', ';', ',', ':']);
            }
            Some(_) | None => {
                let sentence = leading_sentence(rest, remedies);
                parts.push(Part::Sentence(sentence));
                rest = &rest[sentence.len()..];
            }
        }
        rest = rest.trim_start_matches(' ');
    }
    parts
}

/// Up to and with a full stop, or the colon before a command. Neither counts between double quotes.
fn leading_sentence<'a>(text: &'a str, remedies: &[Remedy]) -> &'a str {
    let mut is_quoted = false;
    let mut is_escaped = false;
    for (at, character) in text.char_indices() {
        let next = || text[at + 1..].strip_prefix(' ').filter(|_| !is_quoted);
        match character {
            '.' if next().is_some_and(|next| next.starts_with(char::is_uppercase)) => return &text[..=at],
            ':' if next().is_some_and(|next| leading_remedy(next, remedies).is_some()) => return &text[..=at],
            '"' if !is_escaped => is_quoted = !is_quoted,
            _ => {}
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    text
}

/// Adds a sentence to `lines`, broken at [`WIDTH`]. Each further line begins with `indent`.
fn wrap(sentence: &str, indent: &str, lines: &mut Vec<String>) {
    let mut line = sentence.to_owned();
    let is_path_or_url = |word: &str| word.trim_start_matches(['"', '(']).starts_with('/') || word.contains("://");
    if sentence.split(' ').any(is_path_or_url) {
        return lines.push(line);
    }

    while let Some((limit, _)) = line.char_indices().nth(WIDTH) {
        let end_after = |mark: &str| {
            let at = line[..limit].rfind(mark)?;
            (at >= MIN_CLAUSE + indent.len()).then_some(at + mark.len() - 1)
        };
        let clause_end = ["; ", ": ", ", ", " "].into_iter().find_map(end_after);
        // A word that fits no line, such as a token, stays whole.
        let Some(end) = clause_end.or_else(|| Some(limit + line[limit..].find(' ')?)) else {
            break;
        };

        let rest = line.split_off(end);
        lines.push(std::mem::replace(&mut line, format!("{indent}{}", rest.trim_start())));
    }
    lines.push(line);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message;

    fn shown(text: &str) -> String {
        let commands = [
            "berth volume restore v",
            "berth leave",
            "berth join",
            "berth up",
            "compose up",
        ];
        Message::received(text, &commands.map(Remedy::new)).lay_out(&str::to_owned)
    }

    #[test]
    fn each_advised_command_gets_a_line() {
        for (message, wanted) in [
            ("it is short. It stays", "it is short. It stays"),
            (
                "db waits. Start a, or go back: `berth volume restore v`",
                "db waits.\n  Start a, or go back:\n    berth volume restore v",
            ),
            (
                "removed: `berth leave` `berth join`. Or wait",
                "removed:\n    berth leave\n    berth join\n  Or wait",
            ),
            ("`berth up` is old: `x`", "`berth up` is old: `x`"),
            ("  a. Do: `compose up`\nb", "  a.\n    Do:\n      compose up\nb"),
        ] {
            assert_eq!(shown(message), wanted);
        }
    }

    #[test]
    fn commands_for_another_host_are_not_adapted_to_the_reader() {
        let leave = Remedy::new("berth leave").on_host("a");
        let remove = Remedy::new("berth hosts rm").arg("a");
        let message = message!("a is down. In its shell: {}. Or else: {}", leave, remove);

        let text = message.lay_out(&|command| command.replace("berth", "berth -H b"));
        let commands = Vec::from_iter(text.lines().filter_map(|line| line.strip_prefix(COMMAND_INDENT)));
        assert_eq!(commands, ["berth leave", "berth -H b hosts rm a"]);
    }

    #[test]
    fn only_a_remedy_is_shown_as_a_command() {
        let forged = "it failed: `berth leave --force`";
        assert_eq!(Message::from(forged).lay_out(&str::to_owned), forged);

        let message = message!("{forged}. See why: {}", Remedy::new("berth why").arg("a\u{1b}`b"));
        let wanted = "it failed: `berth leave --force`.\n  See why:\n    berth why 'a\\u{1b}`b'";
        assert_eq!(message.lay_out(&str::to_owned), wanted);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(shown("a\u{1b}[2J\rb\u{202e}"), r"a\u{1b}[2J\rb\u{202e}");
    }

    #[test]
    fn long_lines_break_at_clauses_and_lose_no_word() {
        let path = "é".repeat(200);
        let with_path = format!("cannot read /{path}: it is missing");
        assert_eq!(shown(&with_path), with_path);
        for separator in ["; ", ": ", ", ", " ", ". "] {
            let message = format!(
                "{} {path} end",
                ["Seven words make one clause of this"; 9].join(separator)
            );
            let text = shown(&message);
            assert!(text.split_whitespace().eq(message.split_whitespace()), "{text}");
            let fits = |line: &str| line.chars().count() <= WIDTH || line.contains(&path);
            assert!(text.lines().all(fits), "{text}");
        }
    }
}
