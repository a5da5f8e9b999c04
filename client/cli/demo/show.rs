//! Demo output: headings, steps with check marks, command lines and responses.

use std::io;

use crate::demo::environment::DemoEnvironment;
use crate::terminal::{print_line, shell_line};

/// Number of lines of each log to show after a failure.
const LOG_LINES: usize = 15;

pub(super) fn heading(text: &str) -> io::Result<()> {
    print_line(&format!("\n{text}"))
}

pub(super) fn print_success(text: &str) -> io::Result<()> {
    print_line(&format!("  ✓ {text}"))
}

pub(super) fn print_failure(text: &str) -> io::Result<()> {
    print_line(&format!("  ✗ {text}"))
}

pub(super) fn print_waiting(text: &str) -> io::Result<()> {
    print_line(&format!("  … {text}"))
}

/// Prints a command line that can be pasted into a shell.
pub(super) fn print_command(args: &[&str]) -> io::Result<()> {
    print_line(&format!("  $ {}", shell_line(args)))
}

/// Prints a command line with the prompt of the host or container that runs it.
pub(super) fn print_host_command(host: &str, line: &str) -> io::Result<()> {
    print_line(&format!("  {host}$ {line}"))
}

pub(super) fn print_response(text: &str) -> io::Result<()> {
    for line in text.trim_end().lines() {
        print_line(&format!("    {line}"))?;
    }
    Ok(())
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
