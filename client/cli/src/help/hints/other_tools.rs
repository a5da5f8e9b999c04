//! Maps guessed words, and commands and flags of etcdctl v3, consul, docker and redis-cli, to their berth equivalents.

use Suggestion::{Docker, Instead, Unsupported};

/// The suggestion for another tool's command.
#[derive(Debug, Clone, Copy)]
enum Suggestion {
    /// The equivalent berth command line.
    Instead(&'static str),
    /// Berth serves the API of this docker command, which takes these arguments, for example.
    Docker(&'static str),
    /// There is no equivalent; the string gives the reason.
    Unsupported(&'static str),
}

const COMMAND_SUGGESTIONS: &[(&str, Suggestion)] = &[
    // Commands of etcdctl v3.
    ("put", Instead("set KEY VALUE")),
    ("del", Instead("rm KEY")),
    ("txn", Instead("set KEY NEW --swap-with-value OLD")),
    ("lease", Instead("set KEY VALUE --ttl SECONDS")),
    ("endpoint", Instead("cluster-health")),
    ("alarm", Instead("cluster-health")),
    ("snapshot", Instead("backup FILE")),
    ("make-mirror", Instead("export KEY")),
    ("move-leader", Instead("member move-leader")),
    (
        "compaction",
        Unsupported("the store compacts its history automatically"),
    ),
    ("compact", Unsupported("the store compacts its history automatically")),
    ("defrag", Unsupported("the store reclaims space automatically")),
    // Commands of consul.
    ("kv", Instead("get KEY")),
    ("agent", Instead("serve")),
    ("members", Instead("member list")),
    ("force-leave", Instead("hosts rm HOST")),
    ("operator", Instead("member list")),
    ("catalog", Instead("ls /services")),
    ("services", Instead("register --name NAME --addr IP:PORT")),
    ("acl", Instead("role list")),
    ("tls", Instead("cert ca")),
    // Commands of docker.
    ("buildx", Instead("build FOLDER")),
    ("bake", Instead("compose build")),
    ("containers", Instead("ps")),
    ("volumes", Instead("volume ls")),
    ("networks", Instead("network ls")),
    ("prune", Instead("system prune")),
    ("df", Instead("system df")),
    ("up", Instead("compose up --detach")),
    ("down", Instead("compose down")),
    ("docker-compose", Instead("compose up")),
    ("stack", Docker("deploy -c FILE NAME")),
    ("service", Docker("ls")),
    ("secret", Docker("create NAME FILE")),
    ("config", Docker("create NAME FILE")),
    ("context", Instead("--context NAME COMMAND")),
    ("daemon", Instead("engine")),
    ("dockerd", Instead("engine")),
    ("swarm", Instead("cluster init")),
    ("node", Instead("hosts")),
    ("plugin", Unsupported("there are no plugins")),
    ("manifest", Unsupported("images are for the processor of this machine")),
    ("trust", Unsupported("images are not signed here")),
    // Commands of redis-cli.
    ("keys", Instead("ls --recursive /")),
    ("scan", Instead("ls --recursive /")),
    ("exists", Instead("get KEY")),
    ("mget", Instead("get KEY")),
    ("getset", Instead("set KEY VALUE")),
    ("mset", Instead("set KEY VALUE")),
    ("setnx", Instead("set KEY VALUE --create")),
    ("setex", Instead("set KEY VALUE --ttl SECONDS")),
    ("expire", Instead("set KEY --refresh --ttl SECONDS")),
    ("ttl", Instead("get KEY --output extended")),
    ("subscribe", Instead("watch --forever KEY")),
    ("psubscribe", Instead("watch --forever --recursive KEY")),
    ("publish", Instead("set KEY VALUE")),
    ("monitor", Instead("watch --forever --recursive /")),
    ("lpush", Instead("mk --in-order KEY VALUE")),
    ("rpush", Instead("mk --in-order KEY VALUE")),
    ("flushall", Instead("rm --recursive KEY")),
    ("flushdb", Instead("rm --recursive KEY")),
    ("ping", Instead("cluster-health")),
    // Common verbs that users may guess, not specific to any tool.
    ("deploy", Instead("compose up --detach")),
    ("redeploy", Instead("compose up --detach")),
    ("apply", Instead("compose up --detach")),
    ("undo", Instead("compose rollback")),
    ("revert", Instead("compose rollback")),
    ("release", Instead("compose releases")),
    ("stacks", Instead("compose ls")),
    ("projects", Instead("compose ls")),
    ("shell", Instead("compose exec SERVICE COMMAND")),
    ("ssh", Instead("compose exec SERVICE COMMAND")),
    ("bash", Instead("compose exec SERVICE COMMAND")),
    ("invite", Instead("access grant NAME --role ROLE")),
    ("console", Instead("compose exec SERVICE COMMAND")),
    ("log", Instead("logs CONTAINER")),
    ("tail", Instead("logs --follow CONTAINER")),
    ("port-forward", Instead("ambassador SERVICE")),
    ("tunnel", Instead("ambassador SERVICE")),
    ("nodes", Instead("hosts")),
    ("routes", Instead("https")),
    ("domains", Instead("https")),
    ("certs", Instead("https")),
    ("ssl", Instead("https")),
    ("backups", Instead("volume snapshots")),
    ("dashboard", Instead("ui")),
    ("doctor", Instead("why SERVICE")),
    ("add", Instead("set KEY VALUE")),
    ("delete", Instead("rm KEY")),
    ("remove", Instead("rm KEY")),
    ("unset", Instead("rm KEY")),
    ("list", Instead("ls KEY")),
    ("server", Instead("serve")),
    ("init", Instead("cluster init")),
    ("token", Instead("cluster token")),
    (
        "upgrade",
        Unsupported("install the new package or archive on one host at a time"),
    ),
];

/// What users may guess after a command, and the berth equivalent. `swarm` counts as `cluster`.
const SUBCOMMAND_SUGGESTIONS: [(&str, &[&str], &str); 11] = [
    ("cluster", &["join", "add"], "join TOKEN"),
    ("cluster", &["leave"], "leave"),
    ("cluster", &["ls", "list", "status", "info", "hosts", "nodes"], "hosts"),
    ("cluster", &["health"], "cluster-health"),
    ("cluster", &["join-token"], "cluster token"),
    ("cluster", &["create"], "cluster init"),
    ("compose", &["history"], "compose releases"),
    ("compose", &["status"], "compose ps"),
    ("compose", &["why"], "why SERVICE"),
    ("hosts", &["ls", "list", "status"], "hosts"),
    ("access", &["add", "create"], "access grant NAME --role ROLE"),
];

/// Flags of etcdctl v3 and Compose: the command they apply to (empty for any), the flag, and the berth equivalent.
const FLAG_SUGGESTIONS: [(&str, &str, &str); 11] = [
    ("get", "--prefix", "tree KEY"),
    ("get", "--from-key", "ls --recursive KEY"),
    ("get", "--keys-only", "ls --recursive KEY"),
    ("get", "--print-value-only", "get KEY"),
    ("ls", "--prefix", "ls --recursive KEY"),
    ("rm", "--prefix", "rm --recursive KEY"),
    ("watch", "--prefix", "watch --forever --recursive KEY"),
    ("watch", "--rev", "watch --after-index INDEX KEY"),
    ("set", "--lease", "set KEY VALUE --ttl SECONDS"),
    ("", "--write-out", "--output json COMMAND"),
    ("", "-w", "--output json COMMAND"),
];

/// Suggests the berth equivalent of another tool's command.
pub(super) fn suggest_command(name: &str) -> Option<String> {
    let (_, suggestion) = COMMAND_SUGGESTIONS.iter().find(|(word, _)| *word == name)?;
    Some(match suggestion {
        Instead(line) => format!("there is no command '{name}'; this does it: berth {line}"),
        Docker(arguments) => format!(
            "there is no command '{name}': 'docker {name}' does it in a cluster, as in: docker -H \
             unix:///run/berth/cluster.sock {name} {arguments}\n\
             to deploy a compose file with its secrets and configs: berth -H cluster compose up -d"
        ),
        Unsupported(reason) => format!("there is no command '{name}': {reason}"),
    })
}

/// Suggests the berth equivalent of a command such as `cluster join` or `compose deploy`.
pub(super) fn suggest_subcommand(group: &str, action: &str) -> Option<String> {
    let own_group = if group == "swarm" { "cluster" } else { group };
    let listed = SUBCOMMAND_SUGGESTIONS
        .iter()
        .find(|(of, guesses, _)| *of == own_group && guesses.contains(&action));
    let line = listed.map(|(_, _, line)| *line).or_else(|| {
        let (_, Instead(line)) = COMMAND_SUGGESTIONS.iter().find(|(word, _)| *word == action)? else {
            return None;
        };
        line.starts_with(&format!("{group} ")).then_some(*line)
    })?;
    Some(format!(
        "there is no command '{group} {action}'; this does it: berth {line}"
    ))
}

/// Suggests the berth equivalent of another tool's flag.
pub(super) fn suggest_flag(command: &str, name: &str) -> Option<String> {
    let mut flags = FLAG_SUGGESTIONS.iter();
    let found = flags.find(|(of, flag, _)| *flag == name && (*of == command || of.is_empty()));
    found.map(|(_, _, line)| format!("there is no flag {name}; this does it: berth {line}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::args::Cli;

    /// Asserts that every command and flag in `line` exists.
    fn assert_valid_command_line(line: &str) {
        let root = Cli::command();
        let mut command = &root;
        let mut follows_flag = false;
        for word in line.split(' ') {
            let is_value = std::mem::replace(&mut follows_flag, word.starts_with("--"));
            if let Some(name) = word.strip_prefix("--") {
                let known = |command: &clap::Command| {
                    command
                        .get_arguments()
                        .any(|argument| argument.get_long() == Some(name))
                };
                assert!(known(command) || known(&root), "{line}: {word}");
            } else if let Some(inner) = command.find_subcommand(word) {
                command = inner;
            } else {
                let is_value =
                    is_value || word.starts_with('/') || word.chars().all(|character| !character.is_lowercase());
                assert!(is_value, "{line}: {word}");
            }
        }
    }

    #[test]
    fn suggestions_are_valid_berth_commands() {
        for &(word, suggestion) in COMMAND_SUGGESTIONS {
            assert!(
                Cli::command().find_subcommand(word).is_none(),
                "{word} is a command here"
            );
            if let Instead(line) = suggestion {
                assert_valid_command_line(line);
            }
        }
        for (command, name, line) in FLAG_SUGGESTIONS {
            assert!(
                command.is_empty() || Cli::command().find_subcommand(command).is_some(),
                "{name}"
            );
            assert_valid_command_line(line);
        }
        for (_, _, line) in SUBCOMMAND_SUGGESTIONS {
            assert_valid_command_line(line);
        }
        let hint = suggest_command("put").expect("a suggestion");
        assert_eq!(hint, "there is no command 'put'; this does it: berth set KEY VALUE");
    }
}
