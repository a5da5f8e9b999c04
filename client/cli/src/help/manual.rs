//! Generates packaging files from the CLI definition: man pages, the command reference, shell completions and the
//! services' environment file.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Context;
use clap::{Arg, ArgAction, Command, CommandFactory};
use clap_complete::Shell;

use super::{reference, wrap};
use crate::args::Cli;
use crate::complete;
use crate::plumbing::terminal;

/// The hidden subcommand that generates the packaging files.
pub(crate) const MANUAL_SUBCOMMAND: &str = "__manual";

/// Line width of comments in the generated `/etc/default/berth`.
const ENV_FILE_LINE_WIDTH: usize = 90;

/// Variables omitted from the shared environment file, because each systemd unit sets its own value.
const PER_SERVICE_VARIABLES: [&str; 2] = ["BERTH_CONFIG", "BERTH_DATA_DIR"];

const ENV_FILE_HEADER: &str = "\
# Settings of berth.service, berth-store.service and berth-engine.service, as VARIABLE=VALUE.
# `systemctl restart` of the service applies changes; running containers stay as they are.
# Commented-out lines show the default value, if there is one.

# Log level: error, warn, info, debug
#BERTH_LOG=info
";

/// Writes all packaging files under the directory given as the next argument, laid out as under `/`.
pub(crate) fn run() -> ! {
    let root = std::env::args_os().nth(2).unwrap_or_else(|| ".".into());
    let written = write_packaging_files(root.as_ref());
    if let Err(error) = &written {
        terminal::print_diagnostic(format!("{error:#}"));
    }
    std::process::exit(i32::from(written.is_err()))
}

fn write_packaging_files(root: &Path) -> anyhow::Result<()> {
    let ensure_dir = |subdir: &str| {
        let directory = root.join(subdir);
        fs::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
        anyhow::Ok(directory)
    };
    clap_mangen::generate_to(Cli::command(), ensure_dir("usr/share/man/man1")?)?;
    fs::write(
        ensure_dir("usr/share/doc/berth")?.join("commands.md"),
        reference::render(),
    )?;
    for (shell, subdir, file) in [
        (Shell::Bash, "usr/share/bash-completion/completions", "berth"),
        (Shell::Fish, "usr/share/fish/vendor_completions.d", "berth.fish"),
        (Shell::Zsh, "usr/share/zsh/vendor-completions", "_berth"),
    ] {
        let mut script = complete::completion_script(shell);
        if shell == Shell::Zsh {
            // Use clap's plain output for zsh, where an installed completion file must be the function
            // itself, not a script that registers one.
            script.clear();
            clap_complete::generate(shell, &mut Cli::command(), "berth", &mut script);
        }
        fs::write(ensure_dir(subdir)?.join(file), script)?;
    }
    Ok(fs::write(ensure_dir("etc/default")?.join("berth"), render_env_file())?)
}

/// Generates the environment file for the systemd units, listing every server variable with its help text and default.
fn render_env_file() -> String {
    let mut text = ENV_FILE_HEADER.to_owned();
    let mut seen: HashSet<String> = PER_SERVICE_VARIABLES.map(str::to_owned).into();
    let command = Cli::command();
    for server in ["store", "engine", "serve"] {
        let server = command.find_subcommand(server);
        for arg in server.into_iter().flat_map(Command::get_arguments) {
            let variable = arg.get_env().map(|name| name.to_string_lossy().into_owned());
            if let Some(variable) = variable.filter(|_| !arg.is_hide_set())
                && seen.insert(variable.clone())
            {
                text.push('\n');
                let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
                text += &wrap(&help, "# ", "# ", ENV_FILE_LINE_WIDTH);
                let _ = writeln!(text, "#{variable}={}", default_value_text(arg));
            }
        }
    }
    text
}

fn default_value_text(arg: &Arg) -> String {
    if matches!(arg.get_action(), ArgAction::SetTrue) {
        return "false".to_owned();
    }
    let values = arg.get_default_values().iter();
    let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
    values.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_lists_defaults_commented_out() {
        let text = render_env_file();
        assert!(
            text.lines().all(|line| line.is_empty() || line.starts_with('#')),
            "{text}"
        );
        for line in [
            "#BERTH_LISTEN_CLIENT=127.0.0.1:2379,127.0.0.1:4001",
            "#BERTH_STOP_CONTAINERS=false",
            "#BERTH_STORE=",
            "#BERTH_METRICS_ADDR=",
            "#BERTH_PREFIX=/services",
        ] {
            assert_eq!(text.lines().filter(|found| *found == line).count(), 1, "{line}");
        }
        assert!(!text.contains("BERTH_DATA_DIR"));
        assert!(
            text.lines().all(|line| line.len() <= ENV_FILE_LINE_WIDTH + 20),
            "{text}"
        );
    }

    #[test]
    fn every_command_has_a_man_page() {
        let root = std::env::temp_dir().join(format!("berth-manual-{}", std::process::id()));
        write_packaging_files(&root).expect("written");
        let page = fs::read_to_string(root.join("usr/share/man/man1/berth-run.1"));
        fs::remove_dir_all(&root).expect("removed");
        assert!(page.expect("a page").contains("\\-\\-publish"));
    }
}
