//! A parser for a single subcommand. Building the flags of all commands is most of a short command's time, and 5 MB of memory in
//! an unoptimized build.

use std::ffi::OsString;

use clap::{Args as _, Command, Subcommand as _};

use super::{
    ClusterCommand, ComposeArgs, DevArgs, EngineArgs, GetArgs, Global, ImportWords, InspectArgs, LogsArgs,
    LookupArgs, LsArgs, MemberArgs, MoreCommand, PsArgs, RmArgs, RunArgs, SetArgs, StopArgs, StoreArgs,
    StoreClient, WhyArgs, variables,
};

type AddFlags = fn(Command) -> Command;

/// The servers, and the commands that scripts repeat.
const FREQUENT: [(&str, AddFlags); 17] = [
    ("compose", ComposeArgs::augment_args),
    ("dev", DevArgs::augment_args),
    ("engine", EngineArgs::augment_args),
    ("get", GetArgs::augment_args),
    ("import", ImportWords::augment_args),
    ("inspect", InspectArgs::augment_args),
    ("logs", LogsArgs::augment_args),
    ("lookup", LookupArgs::augment_args),
    ("ls", LsArgs::augment_args),
    ("member", MemberArgs::augment_args),
    ("ps", PsArgs::augment_args),
    ("rm", RmArgs::augment_args),
    ("run", RunArgs::augment_args),
    ("set", SetArgs::augment_args),
    ("stop", StopArgs::augment_args),
    ("store", StoreArgs::augment_args),
    ("why", WhyArgs::augment_args),
];

/// A parser for the first known subcommand among the arguments. What it accepts, the complete parser reads the same way. Its
/// errors and its help are not for users: the name may have been the value of a flag.
pub(crate) fn parser_for(arguments: &[OsString]) -> Command {
    let root = StoreClient::augment_args(Global::augment_args(Command::new("berth")));
    variables::of_command(with_subcommand(root, arguments))
}

fn with_subcommand(root: Command, arguments: &[OsString]) -> Command {
    for name in arguments.iter().skip(1).filter_map(|argument| argument.to_str()) {
        if ClusterCommand::has_subcommand(name) {
            return ClusterCommand::augment_subcommands(root);
        }
        if MoreCommand::has_subcommand(name) {
            return MoreCommand::augment_subcommands(root);
        }
        if let Some((name, add_flags)) = FREQUENT.iter().find(|(known, _)| *known == name) {
            return root.subcommand(add_flags(Command::new(name)));
        }
    }
    root
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::super::Cli;
    use super::*;

    #[test]
    fn it_has_the_flags_and_subcommands_of_the_complete_parser() {
        let complete = Cli::command();
        let flags = |command: &Command| format!("{:?}", command.get_arguments().collect::<Vec<_>>());
        for name in FREQUENT
            .map(|(name, _)| name)
            .into_iter()
            .chain(["hosts", "exec"])
        {
            let single = parser_for(&["berth".into(), name.into()]);
            assert_eq!(flags(&single), flags(&complete));
            // The position in the list of commands is all that may differ.
            let described = |parser: &Command| {
                format!(
                    "{:?}",
                    parser.find_subcommand(name).unwrap().clone().display_order(0)
                )
            };
            assert_eq!(described(&single), described(&complete), "{name}");
        }
    }

    #[test]
    fn a_value_that_is_named_like_a_command_is_left_to_the_complete_parser() {
        for line in ["berth --host dev ps", "berth mk set 1"] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert!(parser_for(&arguments).try_get_matches_from(&arguments).is_err());
            assert!(crate::config_file::parse(&arguments).is_ok(), "{line}");
        }
    }
}
