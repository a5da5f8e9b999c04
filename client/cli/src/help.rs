//! Top-level help: `berth --help` opens with the daily commands, and `berth help --all` lists all by category.

pub(crate) mod hints;
pub(crate) mod manual;
mod reference;

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};

use clap::builder::{StyledStr, Styles};
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, Command, CommandFactory as _, Error};

use crate::args::Cli;
use crate::plumbing::terminal::{print_raw, write_stderr_raw};

/// The top-level usage line.
const USAGE: &str = "berth [OPTIONS] <COMMAND>";

/// Maximum line width of help output.
const HELP_LINE_WIDTH: usize = 110;

/// The commands with which `berth --help` opens. Its introduction names those that set up a host.
const DAILY_COMMANDS: [&str; 13] = [
    "status", "compose", "run", "ps", "logs", "exec", "why", "hosts", "volume", "ui", "lookup", "get", "set",
];

/// All commands by category, most frequently used first.
const COMMAND_CATEGORIES: [(&str, &[&str]); 9] = [
    ("Servers", &["demo", "serve", "store", "engine", "proxy"]),
    (
        "Several hosts",
        &[
            "status",
            "cluster",
            "join",
            "leave",
            "hosts",
            "https",
            "ui",
            "access",
            "drain",
            "rebalance",
            "recover",
        ],
    ),
    (
        "Containers",
        &[
            "run", "ps", "logs", "exec", "stop", "start", "restart", "rm", "inspect", "compose", "stats", "top",
            "port", "cp", "kill", "pause", "unpause", "attach", "wait", "create", "rename", "diff", "commit", "events",
        ],
    ),
    (
        "Images",
        &[
            "images", "pull", "build", "push", "tag", "rmi", "save", "load", "import", "history", "search", "login",
            "logout",
        ],
    ),
    (
        "Engine",
        &["info", "system", "container", "image", "builder", "volume", "network"],
    ),
    ("Keys", &["set", "get", "ls", "tree", "watch", "exec-watch", "export"]),
    (
        "Services",
        &[
            "lookup",
            "why",
            "maintenance",
            "register",
            "ambassador",
            "template",
            "notify",
            "lock",
            "elect",
        ],
    ),
    (
        "Store",
        &[
            "cluster-health",
            "member",
            "backup",
            "restore",
            "user",
            "role",
            "auth",
            "cert",
        ],
    ),
    ("Others", &["machine", "version", "completion", "help"]),
];

/// Prints the top-level help instead of clap's, if that was requested or the command is missing. Returns whether the
/// command line was valid, or `None` if it asks for something else.
pub(crate) fn print_top_level_help(error: &Error, argv: &[OsString]) -> Option<bool> {
    // To clap, the flag in `help --all` is the name of a command.
    let unknown = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string);
    let is_requested = error.kind() == ErrorKind::DisplayHelp || unknown.as_deref() == Some("--all");
    // A flag, or a variable such as BERTH_HOST, turns the first kind into the second.
    let lacks_command = matches!(
        error.kind(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand
    );
    if !is_requested && !lacks_command || !error.render().to_string().contains(&format!("Usage: {USAGE}\n")) {
        return None;
    }
    let is_full = argv.iter().any(|word| word == "--all");
    let help = if is_full { full_help() } else { daily_help() };
    // A reader such as `head` may close the pipe early.
    drop(if is_requested {
        print_raw(&styled_to_string(&help, io::stdout().is_terminal()))
    } else {
        write_stderr_raw(&styled_to_string(&help, io::stderr().is_terminal()))
    });
    Some(is_requested)
}

fn styled_to_string(help: &StyledStr, is_terminal: bool) -> String {
    let has_colours = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if has_colours {
        help.ansi().to_string()
    } else {
        help.to_string()
    }
}

/// The daily commands, the first steps, and the flag that selects a host.
fn daily_help() -> StyledStr {
    let root = Cli::command();
    let (about, introduction) = (root.get_about().cloned(), root.get_long_about().cloned());
    let (about, introduction) = (about.unwrap_or_default(), introduction.unwrap_or_default());
    let commands = command_list("Daily commands", &DAILY_COMMANDS);
    let host = root.get_arguments().filter(|argument| argument.get_id() == "host");
    Command::new("berth")
        .max_term_width(HELP_LINE_WIDTH)
        .disable_help_flag(true)
        .args(host.cloned())
        .override_usage(USAGE)
        .before_help(format!("{about}\n\n{commands}{introduction}"))
        .after_help("`berth help --all` lists every command and global flag, and `berth COMMAND --help` explains one.")
        .help_template("{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}")
        .render_help()
}

/// All commands by category, and the global flags.
fn full_help() -> StyledStr {
    let groups = COMMAND_CATEGORIES.map(|(title, names)| command_list(title, names));
    Cli::command()
        .mut_subcommands(|command| command.hide(true))
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .arg(
            Arg::new("help")
                .short('h')
                .long("help")
                .action(ArgAction::Help)
                .help("Print the daily commands, or a command's help when given after it"),
        )
        .override_usage(USAGE)
        .before_help(groups.concat().trim_end().to_owned())
        .help_template("{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}{all-args}")
        .render_help()
}

/// A heading, a line for each command, and an empty line.
fn command_list(title: &str, names: &[&str]) -> String {
    let header = *Styles::styled().get_header();
    let commands = command_with_subcommands(names)
        .help_template("{subcommands}")
        .render_help();
    let commands = commands.ansi().to_string();
    format!("{header}{title}:{header:#}\n{}\n\n", commands.trim_end())
}

/// A clap command with only the named subcommands.
fn command_with_subcommands(names: &[&str]) -> Command {
    let root = Cli::command();
    let help = Command::new("help").about("Print the help of a command, or with --all list every command");
    let known = names.iter().enumerate().filter_map(|(index, name)| {
        let own = (*name == "help").then_some(&help);
        let command = root.find_subcommand(name).or(own)?;
        Some(command.clone().display_order(index))
    });
    Command::new("berth")
        .max_term_width(HELP_LINE_WIDTH)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .subcommands(known)
}

/// Wraps a paragraph into lines. The first starts with `first`, and the others with `rest`.
fn wrap(text: &str, first: &str, rest: &str, width: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < width => line.extend([" ", word]),
            Some(_) => lines.push(format!("{rest}{word}")),
            None => lines.push(format!("{first}{word}")),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_one_group() {
        let named: Vec<&str> = COMMAND_CATEGORIES
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        let root = Cli::command();
        for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
            let count = named.iter().filter(|name| **name == command.get_name()).count();
            assert_eq!(count, 1, "{}", command.get_name());
        }
        for name in named.iter().chain(&DAILY_COMMANDS).filter(|name| **name != "help") {
            assert!(root.find_subcommand(name).is_some(), "{name}");
        }
    }

    #[test]
    fn daily_help_is_brief_and_full_help_is_grouped() {
        let daily = daily_help().to_string();
        assert!(daily.lines().count() < 50 && daily.contains("\n  lookup "), "{daily}");
        assert!(daily.contains("keys.berth.internal"), "{daily}");
        let all = full_help().to_string();
        assert!(!all.contains("setdir") && !all.contains("--no-sync"), "{all}");
        for part in [
            "Usage: berth [OPTIONS] <COMMAND>\n",
            "\nImages:\n  images ",
            "\nConnections:\n",
            "--endpoints",
        ] {
            assert!(all.contains(part), "{part} is missing in\n{all}");
        }
    }
}
