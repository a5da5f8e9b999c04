//! Argument parsing and usage errors for etcdctl's `user`, `role` and `auth` commands.

use super::commands::command_help;
use super::flags::{Flag, FlagKind, FlagValues, move_flags_to_front, parse};
use super::{Invocation, unknown_command};
use crate::args::{AccessArgs, AuthCommand, RoleChangeArgs, RoleCommand, UserCommand};
use crate::commands::keys::kv::{StoreSession, users};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::print;

const fn define_flag(names: &'static [&'static str], kind: FlagKind, help: &'static str) -> Flag {
    Flag { names, kind, help }
}

const USER_GRANT_FLAGS: &[Flag] = &[define_flag(&["roles"], FlagKind::List, "a role")];

const ROLE_GRANT_FLAGS: &[Flag] = &[
    define_flag(&["path"], FlagKind::Text, "a key, or a key prefix followed by *"),
    define_flag(&["read"], FlagKind::Bool, "read and watch"),
    define_flag(&["write"], FlagKind::Bool, "write and remove"),
    define_flag(&["readwrite", "rw"], FlagKind::Bool, "both"),
];

/// A parsed `user`, `role` or `auth` command.
enum ParsedCommand {
    User(UserCommand),
    Role(RoleCommand),
    Auth(AuthCommand),
}

/// Runs `user`, `role` or `auth`. With `sync`, first replaces the endpoints with the members' client URLs.
pub(super) async fn execute(invocation: Invocation, mut session: StoreSession, sync: bool) -> Outcome {
    let Some((name, rest)) = invocation.args.split_first() else {
        print(&command_help(invocation.spec))?;
        return Ok(0);
    };

    let flags = match (invocation.spec.name, name.as_str()) {
        ("user", "grant" | "revoke") => USER_GRANT_FLAGS,
        ("role", "grant" | "revoke") => ROLE_GRANT_FLAGS,
        _ => &[],
    };
    let (values, args) = match parse(flags, &move_flags_to_front(flags, rest)) {
        Ok(parsed) => parsed,
        Err(reason) => {
            print(&format!(
                "Incorrect Usage: {reason}\n\n{}",
                command_help(invocation.spec)
            ))?;
            return Err(Failure::usage(reason));
        }
    };
    let parsed_command = match invocation.spec.name {
        "user" => ParsedCommand::User(parse_user_command(name, &values, &args)?),
        "role" => ParsedCommand::Role(parse_role_command(name, &values, &args)?),
        _ => ParsedCommand::Auth(parse_auth_command(name, &args)?),
    };

    if sync {
        session.sync_endpoints().await?;
    }
    // Print the endpoints twice to match etcdctl's `--debug` output, which logs them for both its client and
    // its auth API.
    session.log_endpoints();
    session.log_endpoints();
    match parsed_command {
        ParsedCommand::User(command) => users::run_user_command(&session, command).await,
        ParsedCommand::Role(command) => users::run_role_command(&session, command).await,
        ParsedCommand::Auth(command) => users::run_auth_command(&session, command).await,
    }
}

fn usage_error<T>(text: &str) -> Result<T, Failure> {
    Err(Failure::usage(text.to_owned()))
}

/// Parses the subcommand `name` of `etcdctl user`.
fn parse_user_command(name: &str, values: &FlagValues, args: &[String]) -> Result<UserCommand, Failure> {
    let single_arg = || match args {
        [user] => Ok(user.clone()),
        _ => usage_error("Please provide a username"),
    };
    let roles = || match values.list("roles") {
        roles if roles.is_empty() => usage_error("No roles specified; please use `--roles`"),
        roles => Ok(roles),
    };

    Ok(match name {
        "list" if args.is_empty() => UserCommand::List,
        "list" => return usage_error("No arguments accepted"),
        "add" => UserCommand::Add { user: single_arg()? },
        "get" => UserCommand::Get { user: single_arg()? },
        "remove" => UserCommand::Remove { user: single_arg()? },
        "passwd" => UserCommand::Passwd { user: single_arg()? },
        "grant" => {
            let roles = roles()?;
            UserCommand::Grant {
                user: single_arg()?,
                roles,
            }
        }
        "revoke" => {
            let roles = roles()?;
            UserCommand::Revoke {
                user: single_arg()?,
                roles,
            }
        }
        name => return Err(unknown_command(name)),
    })
}

fn parse_role_command(name: &str, values: &FlagValues, args: &[String]) -> Result<RoleCommand, Failure> {
    let single_arg = || match args {
        [role] => Ok(role.clone()),
        _ => usage_error("Please provide a role name"),
    };
    Ok(match name {
        "list" if args.is_empty() => RoleCommand::List,
        "list" => return usage_error("No arguments accepted"),
        "add" => RoleCommand::Add { role: single_arg()? },
        "get" => RoleCommand::Get { role: single_arg()? },
        "remove" => RoleCommand::Remove { role: single_arg()? },
        "grant" => RoleCommand::Grant(parse_role_change(values, single_arg)?),
        "revoke" => RoleCommand::Revoke(parse_role_change(values, single_arg)?),
        name => return Err(unknown_command(name)),
    })
}

/// Validates in the same order as etcdctl, so that the same error is reported.
fn parse_role_change(
    values: &FlagValues,
    role: impl FnOnce() -> Result<String, Failure>,
) -> Result<RoleChangeArgs, Failure> {
    let Some(path) = values.string_value("path") else {
        return usage_error("No path specified; please use `--path`");
    };
    users::require_canonical_path(&path)?;
    let access = AccessArgs {
        read: values.is_set("read"),
        write: values.is_set("write"),
        readwrite: values.is_set("readwrite"),
    };
    if u8::from(access.read) + u8::from(access.write) + u8::from(access.readwrite) != 1 {
        return usage_error("Please specify exactly one of --read, --write or --readwrite");
    }
    Ok(RoleChangeArgs {
        role: role()?,
        path,
        access,
    })
}

fn parse_auth_command(name: &str, args: &[String]) -> Result<AuthCommand, Failure> {
    let command = match name {
        "enable" => AuthCommand::Enable,
        "disable" => AuthCommand::Disable,
        name => return Err(unknown_command(name)),
    };
    if !args.is_empty() {
        return usage_error("No arguments accepted");
    }
    Ok(command)
}
