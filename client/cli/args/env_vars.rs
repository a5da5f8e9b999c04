//! Names the variables of flags: a flag with a bare `env` reads `BERTH_` and its own name in capitals, as `--data-dir` reads
//! `BERTH_DATA_DIR`. A flag with another variable spells it out: `env = "ETCDCTL_USERNAME"`.

use clap::{Arg, Command};

/// Names the variables of a command and of all commands below it.
pub(super) fn prefix_command(command: Command) -> Command {
    command.mut_args(prefix_flag).mut_subcommands(prefix_command)
}

/// For a bare `env` clap takes the field's name in capitals; this puts the prefix before it.
pub(super) fn prefix_flag(flag: Arg) -> Arg {
    let is_bare = |name: &&std::ffi::OsStr| name.eq_ignore_ascii_case(flag.get_id().as_str());
    let Some(name) = flag.get_env().filter(is_bare) else {
        return flag;
    };
    // clap keeps names for as long as the process runs, which builds its command a few times at most.
    let name: &'static str = format!("BERTH_{}", name.display()).leak();
    flag.env(name)
}
