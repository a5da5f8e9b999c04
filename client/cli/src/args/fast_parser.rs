//! A fast argument parser that defines only the invoked subcommand. Building clap's definitions for all
//! commands would dominate a short command's run time, and take 5 MB of memory in an unoptimized build.

use std::ffi::OsString;

use clap::{Args as _, Command, Subcommand as _};

use super::servers::SERVE_ALIAS;
use super::{
    ClusterCommand, ComposeArgs, DockerCommand, EngineArgs, GetArgs, GlobalFlags, ImportCommandArgs, InspectArgs,
    LogsArgs, LookupArgs, LsArgs, MemberArgs, PsArgs, RmArgs, RunArgs, ServeArgs, SetArgs, StopArgs, StoreArgs,
    StoreClientFlags, WhyArgs, command_candidates, env_vars,
};

type AugmentArgsFn = fn(Command) -> Command;

/// Commands that are parsed without building the full clap command tree, to start faster: the servers, and
/// those that scripts call frequently.
const FAST_PATH_COMMANDS: [(&str, AugmentArgsFn); 17] = [
    ("compose", ComposeArgs::augment_args),
    ("engine", EngineArgs::augment_args),
    ("get", GetArgs::augment_args),
    ("import", ImportCommandArgs::augment_args),
    ("inspect", InspectArgs::augment_args),
    ("logs", LogsArgs::augment_args),
    ("lookup", LookupArgs::augment_args),
    ("ls", LsArgs::augment_args),
    ("member", MemberArgs::augment_args),
    ("ps", PsArgs::augment_args),
    ("rm", RmArgs::augment_args),
    ("run", RunArgs::augment_args),
    ("serve", ServeArgs::augment_args),
    ("set", SetArgs::augment_args),
    ("stop", StopArgs::augment_args),
    ("store", StoreArgs::augment_args),
    ("why", WhyArgs::augment_args),
];

/// Builds a clap parser for only the first known subcommand in `arguments`. Anything it accepts is parsed
/// identically by the full parser. Do not show its errors or help to users: the presumed subcommand may
/// really be a flag's value.
pub(crate) fn parser_for(arguments: &[OsString]) -> Command {
    let root = StoreClientFlags::augment_args(GlobalFlags::augment_args(Command::new("berth")));
    env_vars::prefix_command_env_vars(add_invoked_subcommand(root, arguments))
}

fn add_invoked_subcommand(root: Command, arguments: &[OsString]) -> Command {
    for name in command_candidates(arguments) {
        let name = if name == SERVE_ALIAS { "serve" } else { name };
        if ClusterCommand::has_subcommand(name) {
            return ClusterCommand::augment_subcommands(root);
        }
        if DockerCommand::has_subcommand(name) {
            return DockerCommand::augment_subcommands(root);
        }
        if let Some((name, add_flags)) = FAST_PATH_COMMANDS.iter().find(|(known, _)| *known == name) {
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
    fn fast_parser_matches_full_parser() {
        let complete = Cli::command();
        let flags = |command: &Command| format!("{:?}", command.get_arguments().collect::<Vec<_>>());
        for name in
            FAST_PATH_COMMANDS
                .map(|(name, _)| name)
                .into_iter()
                .chain(["hosts", "exec", "cluster", SERVE_ALIAS])
        {
            let single = parser_for(&["berth".into(), name.into()]);
            assert_eq!(flags(&single), flags(&complete));
            // Ignore the subcommand's display order, the only allowed difference between the fast and the full parser.
            let described =
                |parser: &Command| format!("{:?}", parser.find_subcommand(name).unwrap().clone().display_order(0));
            assert_eq!(described(&single), described(&complete), "{name}");
        }
    }

    #[test]
    fn host_named_cluster_stays_on_the_fast_path() {
        for line in [
            "berth -H cluster ps",
            "berth --host cluster set a 1",
            "berth -H cluster cluster token",
        ] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert!(
                parser_for(&arguments).try_get_matches_from(&arguments).is_ok(),
                "{line}"
            );
        }
    }

    #[test]
    fn value_named_like_a_command_falls_back_to_full_parser() {
        for line in ["berth --endpoints serve ps", "berth mk set 1"] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert!(parser_for(&arguments).try_get_matches_from(&arguments).is_err());
            assert!(crate::config_file::parse(&arguments).is_ok(), "{line}");
        }
    }
}
