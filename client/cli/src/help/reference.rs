//! Renders `docs/reference/commands.md` from the parser's definitions.

use std::fmt::Write as _;

use clap::builder::StyledStr;
use clap::{Arg, ArgAction, Command, CommandFactory as _};

use super::{COMMAND_CATEGORIES, wrap};
use crate::args::Cli;

/// The line width of the manual.
const LINE_WIDTH: usize = 100;

/// A command that shares this many arguments with an earlier one refers to that. Fewer are quicker read than looked up.
const MIN_SHARED_ARGUMENTS: usize = 8;

const HEADER: &str = r#"# Commands and flags

<!-- Generated from client/cli/src/args by `RECORD=1 cargo xtask test cli::reference`. -->

This page has the text of every `berth COMMAND --help`. A flag overrides its environment variable,
and the variable overrides the file of `--config`, which `serve`, `store` and `engine` take. That
file is TOML, with the names of the flags as keys: `listen-client = ["10.0.0.1:2379"]`. An unknown
key is rejected with its line number. `berth --version` prints the version and the commit.

"#;

/// An argument's name, and its list item.
type Entry = (String, String);

/// A command that the page has described.
struct Section {
    path: String,
    about: String,
    entries: Vec<Entry>,
}

struct Page {
    text: String,
    sections: Vec<Section>,
}

/// The whole page, as Markdown.
pub(super) fn render() -> String {
    let mut root = Cli::command();
    root.build();
    let categories = COMMAND_CATEGORIES.map(|(title, names)| {
        let commands = names.iter().filter_map(|name| root.find_subcommand(name));
        (title, commands.filter(|command| is_listed(command)).collect::<Vec<_>>())
    });
    let mut text = HEADER.to_owned();
    for (title, commands) in &categories {
        let anchor = |command: &&Command| format!("[{0}](#berth-{0})", command.get_name());
        let links: Vec<String> = commands.iter().map(anchor).collect();
        text += &list_item(&format!("**{title}**: {}", links.join(", ")));
    }
    for (title, is_global) in [("Flags of all commands", true), ("Flags before a key command", false)] {
        let _ = write!(text, "\n## {title}\n\n");
        text.extend(entries(&root, is_global).into_iter().map(|(_, item)| item));
    }
    let mut page = Page {
        text,
        sections: Vec::new(),
    };
    for (title, commands) in categories {
        let _ = write!(page.text, "\n## {title}\n");
        for command in commands {
            page.add("berth", command);
        }
    }
    page.text
}

fn is_listed(command: &Command) -> bool {
    !command.is_hide_set() && command.get_name() != "help"
}

impl Page {
    /// Adds a command and its subcommands. Subcommands that only repeat an earlier command share one line of links.
    fn add(&mut self, parent: &str, command: &Command) {
        let path = format!("{parent} {}", command.get_name());
        let about = description(command);
        let entries = entries(command, false);
        let arguments = self.list_arguments(&entries);
        let _ = write!(self.text, "\n### {path}\n\n{}", describe_command(command, &about));
        if !arguments.is_empty() {
            let _ = write!(self.text, "\n{arguments}");
        }
        self.sections.push(Section {
            path: path.clone(),
            about,
            entries,
        });

        let mut aliases = Vec::new();
        let mut own_commands = Vec::new();
        for inner in command.get_subcommands().filter(|inner| is_listed(inner)) {
            match self.find_same(inner) {
                Some(same) => aliases.push(link(inner.get_name(), &same.path)),
                None => own_commands.push(inner),
            }
        }
        if !aliases.is_empty() {
            let line = format!(
                "These subcommands are aliases of other commands: {}.",
                aliases.join(", ")
            );
            let _ = write!(self.text, "\n{}", wrap(&line, "", "", LINE_WIDTH));
        }

        for inner in own_commands {
            self.add(&path, inner);
        }
    }

    /// The earlier command that has this one's description and arguments.
    fn find_same(&self, command: &Command) -> Option<&Section> {
        let about = description(command);
        let entries = entries(command, false);
        self.sections
            .iter()
            .find(|other| other.about == about && other.entries == entries)
    }

    /// Lists the arguments, and only names those that the most similar earlier command has too.
    fn list_arguments(&self, entries: &[Entry]) -> String {
        let count_shared = |other: &&Section| entries.iter().filter(|entry| other.entries.contains(entry)).count();
        let similar = self.sections.iter().rev().max_by_key(count_shared);
        let similar = similar.filter(|other| count_shared(other) >= MIN_SHARED_ARGUMENTS);
        let (shared, own): (Vec<&Entry>, Vec<&Entry>) = entries
            .iter()
            .partition(|entry| similar.is_some_and(|other| other.entries.contains(entry)));
        let mut text: String = own.iter().map(|(_, item)| item.as_str()).collect();
        if let Some(other) = similar {
            let names = if shared.len() == other.entries.len() {
                "all its arguments".to_owned()
            } else {
                code_list(shared.iter().map(|(name, _)| name))
            };
            text += &list_item(&format!("As for {}: {names}.", link(&other.path, &other.path)));
        }
        text
    }
}

/// The usage line and the description. An indented paragraph of the help is a code block in Markdown too.
fn describe_command(command: &Command, about: &str) -> String {
    let usage = command.clone().render_usage().to_string();
    let forms = usage.trim_start_matches("Usage:").lines().map(str::trim);
    let aliases = labelled("Alias", command.get_visible_aliases());
    let mut text = wrap(&format!("{}.{aliases}", code_list(forms)), "", "", LINE_WIDTH);
    for (index, paragraph) in about.split("\n\n").enumerate() {
        if index == 0 {
            text += &wrap(&sentence(paragraph), "", "", LINE_WIDTH);
        } else if paragraph.starts_with("    ") {
            let _ = write!(text, "\n{paragraph}\n");
        } else {
            let _ = write!(text, "\n{}", wrap(&escape(paragraph), "", "", LINE_WIDTH));
        }
    }
    text
}

/// Either the global arguments of a command, or its own.
fn entries(command: &Command, is_global: bool) -> Vec<Entry> {
    command
        .get_arguments()
        .filter(|arg| arg.is_global_set() == is_global && !arg.is_hide_set())
        .filter(|arg| !matches!(arg.get_action(), ArgAction::Help | ArgAction::Version))
        .map(describe_argument)
        .collect()
}

fn describe_argument(arg: &Arg) -> Entry {
    let name = arg
        .get_long()
        .map_or_else(|| arg.to_string(), |long| format!("--{long}"));
    let short = arg.get_long().and(arg.get_short());
    let short = short.map(|letter| format!("-{letter}, ")).unwrap_or_default();
    let help = plain(arg.get_long_help().or(arg.get_help()));
    let help: Vec<String> = help.split("\n\n").map(sentence).collect();
    let mut text = format!("`{short}{arg}`: {}", help.join(" "));
    if arg.get_action().takes_values() {
        let mut values = arg.get_possible_values();
        values.retain(|value| !value.is_hide_set() && !arg.is_hide_possible_values_set());
        let mut names = Vec::new();
        for value in &values {
            if let Some(help) = value.get_help() {
                let _ = write!(text, " `{}`: {}", value.get_name(), sentence(&help.to_string()));
            } else {
                names.push(value.get_name());
            }
        }
        text += &labelled("Values", names);
        let defaults = arg.get_default_values().iter().filter(|value| !value.is_empty());
        text += &labelled("Default", defaults.map(|value| value.to_string_lossy()));
    }
    let aliases = arg.get_all_aliases().unwrap_or_default();
    text += &labelled("Alias", aliases.iter().map(|alias| format!("--{alias}")));
    text += &labelled("Variable", arg.get_env().map(std::ffi::OsStr::to_string_lossy));
    (name, list_item(&text))
}

fn description(command: &Command) -> String {
    plain(command.get_long_about().or(command.get_about()))
}

fn plain(text: Option<&StyledStr>) -> String {
    text.map(ToString::to_string).unwrap_or_default()
}

/// A link to the section of the command `path`.
fn link(label: &str, path: &str) -> String {
    format!("[{label}](#{})", path.replace(' ', "-"))
}

fn list_item(text: &str) -> String {
    wrap(text, "- ", "  ", LINE_WIDTH)
}

fn code_list(items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| format!("`{item}`")).collect();
    items.join(", ")
}

/// A sentence to append, or nothing if there are no items.
fn labelled(label: &str, items: impl IntoIterator<Item = impl std::fmt::Display>) -> String {
    let list = code_list(items);
    if list.is_empty() {
        list
    } else {
        format!(" {label}: {list}.")
    }
}

fn sentence(text: &str) -> String {
    escape(text) + if text.ends_with('.') { "" } else { "." }
}

/// Escapes what Markdown would interpret outside code spans. A lone dash may come to start a line.
fn escape(text: &str) -> String {
    let mut parts: Vec<String> = text.split('`').map(str::to_owned).collect();
    for prose in parts.iter_mut().step_by(2) {
        for mark in ["\\", "*", "<", "$"] {
            *prose = prose.replace(mark, &format!("\\{mark}"));
        }
        *prose = prose.replace(" - ", " `-` ");
    }
    parts.join("`")
}
