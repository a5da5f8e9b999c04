//! The supported etcdctl commands, with their flags and help text.

use super::flags::{Flag, FlagKind};

/// Definition of an etcdctl command.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommandSpec {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) usage: &'static str,
    pub(super) flags: &'static [Flag],
}

const fn define_flag(names: &'static [&'static str], kind: FlagKind, help: &'static str) -> Flag {
    Flag { names, kind, help }
}

const HELP_FLAG: Flag = define_flag(&["help", "h"], FlagKind::Bool, "show help");
const QUORUM_FLAG: Flag = define_flag(&["quorum", "q"], FlagKind::Bool, "use a quorum read");
const SORT_FLAG: Flag = define_flag(&["sort"], FlagKind::Bool, "sort the listing");
const TTL_FLAG: Flag = define_flag(&["ttl"], FlagKind::Number, "time to live in seconds");
const AFTER_INDEX_FLAG: Flag = define_flag(&["after-index"], FlagKind::Number, "start after this index");

/// Global flags, which precede the command.
pub(super) const GLOBAL_FLAGS: &[Flag] = &[
    define_flag(&["debug"], FlagKind::Bool, "print every request as a curl command line"),
    define_flag(&["no-sync"], FlagKind::Bool, "use only the given endpoints"),
    define_flag(&["output", "o"], FlagKind::Text, "simple, extended or json"),
    define_flag(
        &["discovery-srv", "D"],
        FlagKind::Text,
        "domain name to query for SRV records describing cluster endpoints",
    ),
    define_flag(
        &["insecure-discovery"],
        FlagKind::Bool,
        "accept SRV records for endpoints without TLS",
    ),
    define_flag(&["peers", "C"], FlagKind::Text, "same as --endpoints"),
    define_flag(&["endpoint"], FlagKind::Text, "same as --endpoints"),
    define_flag(
        &["endpoints"],
        FlagKind::Text,
        "members of the store, separated by commas (default: \"http://127.0.0.1:2379,http://127.0.0.1:4001\")",
    ),
    define_flag(
        &["cert-file"],
        FlagKind::Text,
        "client certificate for https members, PEM",
    ),
    define_flag(&["key-file"], FlagKind::Text, "private key of --cert-file, PEM"),
    define_flag(
        &["ca-file"],
        FlagKind::Text,
        "CA bundle to verify the members' certificates, PEM",
    ),
    define_flag(
        &["username", "u"],
        FlagKind::Text,
        "user and password, with a colon between them",
    ),
    define_flag(&["timeout"], FlagKind::Time, "timeout per member (default: 2s)"),
    define_flag(
        &["total-timeout"],
        FlagKind::Time,
        "timeout for a command other than a watch (default: 5s)",
    ),
    HELP_FLAG,
    define_flag(&["version", "v"], FlagKind::Bool, "print the version"),
];

/// All commands, in help order.
pub(super) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "cluster-health",
        help: "check the health of every member",
        usage: "[command options]",
        flags: &[
            define_flag(
                &["forever", "f"],
                FlagKind::Bool,
                "repeat every 10 seconds until Ctrl-C",
            ),
            HELP_FLAG,
        ],
    },
    CommandSpec {
        name: "mk",
        help: "create a key, failing if it exists",
        usage: "[command options] <key> <value>",
        flags: &[
            define_flag(
                &["in-order"],
                FlagKind::Bool,
                "create an in-order key under the directory",
            ),
            TTL_FLAG,
            HELP_FLAG,
        ],
    },
    CommandSpec {
        name: "mkdir",
        help: "create a directory",
        usage: "[command options] <key>",
        flags: &[TTL_FLAG, HELP_FLAG],
    },
    CommandSpec {
        name: "rm",
        help: "remove a key or a directory",
        usage: "[command options] <key>",
        flags: &[
            define_flag(&["dir"], FlagKind::Bool, "also remove an empty directory"),
            define_flag(
                &["recursive", "r"],
                FlagKind::Bool,
                "remove a directory and its contents",
            ),
            define_flag(&["with-value"], FlagKind::Text, "only if it has this value"),
            define_flag(
                &["with-index"],
                FlagKind::Number,
                "only if it was last changed at this index",
            ),
            HELP_FLAG,
        ],
    },
    CommandSpec {
        name: "rmdir",
        help: "remove a key or an empty directory",
        usage: "<key>",
        flags: &[HELP_FLAG],
    },
    CommandSpec {
        name: "get",
        help: "print the value of a key",
        usage: "[command options] <key>",
        flags: &[SORT_FLAG, QUORUM_FLAG, HELP_FLAG],
    },
    CommandSpec {
        name: "ls",
        help: "list a directory",
        usage: "[command options] [key]",
        flags: &[
            SORT_FLAG,
            define_flag(&["recursive", "r"], FlagKind::Bool, "list subdirectories recursively"),
            define_flag(&["p"], FlagKind::Bool, "append a slash to directories"),
            QUORUM_FLAG,
            HELP_FLAG,
        ],
    },
    CommandSpec {
        name: "set",
        help: "write a key",
        usage: "[command options] <key> <value>",
        flags: &[
            TTL_FLAG,
            define_flag(&["swap-with-value"], FlagKind::Text, "only if it has this value"),
            define_flag(
                &["swap-with-index"],
                FlagKind::Number,
                "only if it was last changed at this index",
            ),
            HELP_FLAG,
        ],
    },
    CommandSpec {
        name: "setdir",
        help: "create a directory, or give the key a new time to live",
        usage: "[command options] <key>",
        flags: &[TTL_FLAG, HELP_FLAG],
    },
    CommandSpec {
        name: "update",
        help: "update an existing key",
        usage: "[command options] <key> <value>",
        flags: &[TTL_FLAG, HELP_FLAG],
    },
    CommandSpec {
        name: "updatedir",
        help: "give a directory a new time to live",
        usage: "[command options] <key>",
        flags: &[TTL_FLAG, HELP_FLAG],
    },
    CommandSpec {
        name: "watch",
        help: "wait for a change of a key",
        usage: "[command options] <key>",
        flags: &[
            define_flag(&["forever", "f"], FlagKind::Bool, "keep watching until Ctrl-C"),
            AFTER_INDEX_FLAG,
            define_flag(&["recursive", "r"], FlagKind::Bool, "also watch child keys"),
            HELP_FLAG,
        ],
    },
    CommandSpec {
        name: "exec-watch",
        help: "run a command at every change of a key",
        usage: "[command options] <key> <command> [args...]",
        flags: &[
            AFTER_INDEX_FLAG,
            define_flag(&["recursive", "r"], FlagKind::Bool, "also watch child keys"),
            HELP_FLAG,
        ],
    },
    CommandSpec {
        name: "member",
        help: "list, add, remove and update members",
        usage: "list | add <name> <peerURL> | remove <id> | update <id> <peerURL,...>",
        flags: &[HELP_FLAG],
    },
    CommandSpec {
        name: "user",
        help: "list, add, remove and change users",
        usage: "list | add <user>[:<password>] | get <user> | remove <user> | passwd <user> | \
                grant --roles <role> <user> | revoke --roles <role> <user>",
        flags: &[HELP_FLAG],
    },
    CommandSpec {
        name: "role",
        help: "list, add, remove and change roles",
        usage: "list | add <role> | get <role> | remove <role> | \
                grant --path <key> --read|--write|--readwrite <role> | revoke --path <key> --read|--write|--readwrite <role>",
        flags: &[HELP_FLAG],
    },
    CommandSpec {
        name: "auth",
        help: "enable or disable authentication",
        usage: "enable | disable",
        flags: &[HELP_FLAG],
    },
];

/// Unsupported etcdctl commands, which get a specific error message.
pub(super) const UNSUPPORTED_COMMANDS: [&str; 1] = ["backup"];

pub(super) fn command_spec(name: &str) -> Option<&'static CommandSpec> {
    COMMANDS.iter().find(|word| word.name == name)
}

/// The top-level help text.
pub(super) fn top_level_help() -> String {
    let mut text = String::from(
        "NAME:\n   etcdctl - the keys of an etcd v2 or Berth store (this is berth)\n\n\
         USAGE:\n   etcdctl [global options] command [command options] [arguments...]\n\n",
    );
    text.push_str(&format!(
        "VERSION:\n   {}\n\nCOMMANDS:\n",
        super::EMULATED_ETCDCTL_VERSION
    ));
    for spec in COMMANDS {
        text.push_str(&format!("   {:<16}{}\n", spec.name, spec.help));
    }
    text.push_str("   help, h         show a list of commands or help for one of them\n\nGLOBAL OPTIONS:\n");
    text.push_str(&format_flag_help(GLOBAL_FLAGS));
    text
}

/// The help text of one command.
pub(super) fn command_help(spec: &CommandSpec) -> String {
    let CommandSpec {
        name,
        help,
        usage,
        flags,
    } = spec;
    let lines = format_flag_help(flags);
    format!("NAME:\n   etcdctl {name} - {help}\n\nUSAGE:\n   etcdctl {name} {usage}\n\nOPTIONS:\n{lines}")
}

fn format_flag_help(flags: &[Flag]) -> String {
    let mut lines = String::new();
    for flag in flags {
        let value = if flag.kind == FlagKind::Bool { "" } else { " value" };
        let names: Vec<String> = flag
            .names
            .iter()
            .map(|name| format!("{}{name}{value}", if name.len() == 1 { "-" } else { "--" }))
            .collect();
        lines.push_str(&format!("   {:<33}{}\n", names.join(", "), flag.help));
    }
    lines
}
