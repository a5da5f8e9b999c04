//! Demo output: headings, steps with check marks, command lines and responses.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_cli::plumbing::terminal::{print_line, shell_line};

use crate::demo::environment::DemoEnvironment;

/// Number of lines of each log to show after a failure.
const LOG_LINES: usize = 15;

/// Without `--verbose`, responses and the commands of hosts are cut at this width.
const MAX_COLUMNS: usize = 100;

/// Without `--verbose`, a JSON response of the store is cut before the first of these fields.
const METADATA_FIELDS: [&str; 3] = [r#","expiration":"#, r#","modifiedIndex":"#, r#","index":"#];

static IS_VERBOSE: AtomicBool = AtomicBool::new(false);

/// When a command or a response is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Level {
    /// Always. These lines must fit two screens.
    Story,
    /// Only with `--verbose`.
    Detail,
}

impl Level {
    pub(super) fn story_if(condition: bool) -> Self {
        if condition { Self::Story } else { Self::Detail }
    }

    fn is_shown(self) -> bool {
        self == Self::Story || is_verbose()
    }
}

pub(super) fn set_verbose(is_verbose: bool) {
    IS_VERBOSE.store(is_verbose, Ordering::Relaxed);
}

fn is_verbose() -> bool {
    IS_VERBOSE.load(Ordering::Relaxed)
}

pub(super) fn heading(text: &str) -> io::Result<()> {
    print_line(&format!("\n{text}"))
}

pub(super) fn print_success(text: &str) -> io::Result<()> {
    print_line(&format!("  ✓ {text}"))
}

/// Like [`print_success`], but only with `--verbose`.
pub(super) fn print_detail(text: &str) -> io::Result<()> {
    if is_verbose() { print_success(text) } else { Ok(()) }
}

pub(super) fn print_failure(text: &str) -> io::Result<()> {
    print_line(&format!("  ✗ {text}"))
}

pub(super) fn print_waiting(text: &str) -> io::Result<()> {
    print_line(&format!("  … {text}"))
}

/// Prints a command line that can be pasted into a shell, and is therefore never cut.
pub(super) fn print_command(level: Level, args: &[&str]) -> io::Result<()> {
    if level.is_shown() {
        print_line(&format!("  $ {}", shell_line(args)))?;
    }
    Ok(())
}

/// Prints a command line that runs this binary, by the path with which it was started.
pub(super) fn print_own_command(args: &[&str]) -> io::Result<()> {
    let program = std::env::args_os().next().unwrap_or_else(|| "berth".into());
    let program: &str = &program.to_string_lossy();
    print_command(Level::Story, &[&[program], args].concat())
}

/// Prints a command line with the prompt of the host or container that runs it.
pub(super) fn print_host_command(level: Level, host: &str, line: &str) -> io::Result<()> {
    print_shortened(level, &format!("  {host}$ {line}"))
}

pub(super) fn print_response(level: Level, text: &str) -> io::Result<()> {
    for line in text.trim_end().lines() {
        print_shortened(level, &format!("    {line}"))?;
    }
    Ok(())
}

fn print_shortened(level: Level, line: &str) -> io::Result<()> {
    if is_verbose() {
        print_line(line)
    } else if level == Level::Story {
        print_line(&shorten(line))
    } else {
        Ok(())
    }
}

/// Replaces a document's metadata, and whatever exceeds [`MAX_COLUMNS`], with `…`.
fn shorten(line: &str) -> String {
    let line = match METADATA_FIELDS.into_iter().filter_map(|field| line.find(field)).min() {
        Some(end) => {
            let kept = &line[..end];
            format!("{kept},…{}", "}".repeat(kept.matches('{').count()))
        }
        None => line.to_owned(),
    };
    if line.chars().count() <= MAX_COLUMNS {
        return line;
    }
    line.chars().take(MAX_COLUMNS - 1).chain(['…']).collect()
}

/// Prints the tail of each server's log.
pub(super) fn print_log_tails(world: &DemoEnvironment) -> io::Result<()> {
    for path in world.log_paths() {
        let Ok(text) = std::fs::read_to_string(&path) else {
            continue;
        };
        let lines: Vec<&str> = text.lines().collect();
        print_line(&format!("\nthe end of {}:", path.display()))?;
        for line in &lines[lines.len().saturating_sub(LOG_LINES)..] {
            print_line(&format!("    {line}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_and_long_lines_are_cut() {
        assert_eq!(
            shorten(r#"{"node":{"value":"é","expiration":"x","ttl":5,"modifiedIndex":6}}"#),
            r#"{"node":{"value":"é",…}}"#
        );
        assert_eq!(shorten(r#"{"errorCode":100,"index":7}"#), r#"{"errorCode":100,…}"#);
        let full = "é".repeat(MAX_COLUMNS);
        assert_eq!(shorten(&full), full);
        assert_eq!(shorten(&format!("{full}x")), "é".repeat(MAX_COLUMNS - 1) + "…");
    }
}
