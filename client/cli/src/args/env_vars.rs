//! Derives environment variable names for flags. A flag with a bare `env` reads `BERTH_` plus its upper-case
//! name, so `--data-dir` reads `BERTH_DATA_DIR`. Other variables are explicit: `env = "ETCDCTL_USERNAME"`.

use clap::{Arg, Command};

/// Adds the `BERTH_` prefix to the environment variables of a command and all its subcommands.
pub(super) fn prefix_command_env_vars(command: Command) -> Command {
    command
        .mut_args(prefix_flag_env_var)
        .mut_subcommands(prefix_command_env_vars)
}

/// Adds the `BERTH_` prefix to the variable name that clap derives for a bare `env`.
pub(super) fn prefix_flag_env_var(flag: Arg) -> Arg {
    let is_bare = |name: &&std::ffi::OsStr| name.eq_ignore_ascii_case(flag.get_id().as_str());
    let Some(name) = flag.get_env().filter(is_bare) else {
        return flag;
    };
    // clap needs a `'static` name. Leaking is fine: a process builds its command only a few times.
    let name: &'static str = format!("BERTH_{}", name.display()).leak();
    flag.env(name)
}
