//! Reads the commands out of a message, so that a test runs what Berth prints.

use std::process::Stdio;
use std::time::Duration;

use berth_harness::{CommandOutput, Hosts, run, without_targets};

/// Allows for a restore on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(240);

/// What the commands begin with that a test can follow.
const PROGRAMS: [&str; 3] = ["berth ", "compose ", "docker "];

/// The commands in a message, in their order. Berth's client prints each on an indented line. Docker's client and logs
/// show only the text, where a command stands in backticks after a colon or another command.
pub(super) fn commands_in(message: &str) -> Vec<String> {
    let mut all = Vec::new();
    for line in message.lines() {
        if line.starts_with("    ") {
            all.push(line.trim_start());
        }

        let parts = Vec::from_iter(line.split('`'));
        let advised = parts
            .chunks_exact(2)
            .filter(|pair| pair[0].ends_with(": ") || pair[0] == " ");
        all.extend(advised.map(|pair| pair[1]));
    }

    all.retain(|command| PROGRAMS.iter().any(|program| command.starts_with(program)));
    all.into_iter().map(str::to_owned).collect()
}

/// The first command in a message that begins with `start`, apart from the flags that name its host and project.
#[track_caller]
pub(super) fn command_in(message: &str, start: &str) -> String {
    let wanted = without_targets(start);
    let is_wanted = |line: &String| without_targets(line).starts_with(&wanted);
    let found = commands_in(message).into_iter().find(is_wanted);
    assert!(found.is_some(), "no {start:?} is advised in:\n{message}");
    found.unwrap()
}

/// Runs the advised command that begins with `start` on a host, with `values` for its placeholders.
#[track_caller]
pub(crate) fn follow(
    hosts: &Hosts,
    index: u8,
    message: &CommandOutput,
    start: &str,
    values: &[(&str, &str)],
) -> CommandOutput {
    let mut line = command_in(&format!("{}{}", message.stdout, message.stderr), start);
    for (placeholder, value) in values {
        line = line.replace(&format!(" {placeholder}"), &format!(" {value}"));
    }
    let words = words_of(&line);
    let mut command = match Vec::from_iter(words.iter().map(String::as_str)).as_slice() {
        ["docker", rest @ ..] => crate::cluster_docker_cli(hosts, index).command(rest),
        ["berth", "-H", socket, rest @ ..] if !socket.starts_with("unix://") => {
            hosts.command(index, "cluster.sock", rest)
        }
        ["berth", "-H", socket, rest @ ..] => hosts.command(index, socket.trim_start_matches("unix://"), rest),
        ["berth", rest @ ..] => hosts.command(index, "berth.sock", rest),
        _ => panic!("unknown program: {line}"),
    };
    hosts
        .lan
        .on_host(index, || run(command.stdin(Stdio::null()), COMMAND_TIMEOUT))
}

/// The words that a shell makes of a command line.
pub(super) fn words_of(line: &str) -> Vec<String> {
    let (mut words, mut is_quoted, mut is_escaped) = (vec![String::new()], false, false);
    for one in line.chars() {
        match one {
            _ if std::mem::take(&mut is_escaped) => words.last_mut().unwrap().push(one),
            '\'' => is_quoted = !is_quoted,
            '\\' if !is_quoted => is_escaped = true,
            ' ' if !is_quoted => words.push(String::new()),
            _ => words.last_mut().unwrap().push(one),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

#[test]
fn commands_come_from_their_lines_and_from_backticks() {
    let down = "berth -H unix:///a compose -p shop down db";
    let message =
        format!("berth is locked out.\n  Run:\n    {down}\nError: it waits: `berth leave` `berth join TOKEN`");
    assert_eq!(commands_in(&message), [down, "berth leave", "berth join TOKEN"]);
    assert_eq!(command_in(&message, "berth compose down"), down);
    assert_eq!(words_of(r"a  'b c'\''d'"), ["a", "b c'd"]);
}
