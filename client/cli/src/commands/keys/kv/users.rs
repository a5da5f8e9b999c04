//! `user`, `role` and `auth`: the store's access control commands.

use berth_sdk::MembersError;
use berth_wire::etcd::{KeyPermissions, Permissions, RoleChange, UserChange};
use serde::Serialize;

use super::{CliStyle, StoreSession};
use crate::args::{AccessArgs, AuthCommand, RoleChangeArgs, RoleCommand, UserCommand};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::password;
use crate::plumbing::terminal::{print, print_diagnostic, print_line, write_stderr};

/// The pattern of all keys.
const ALL_KEYS: &str = "/*";

/// The role of clients without credentials.
const GUEST: &str = "guest";

/// Runs a subcommand of `user`, and prints its result.
pub(crate) async fn run_user_command(session: &StoreSession, command: UserCommand) -> Outcome {
    let client = session.client();
    let failed = |error| session.members_api_failure(error);

    match command {
        UserCommand::Add { user } => return add_user(session, &user).await,
        UserCommand::Get { user } => return show_user(session, &user).await,
        UserCommand::List => return list_users(session).await,
        UserCommand::Remove { user } => {
            client.remove_user(&user).await.map_err(failed)?;
            print_line(&format!("User {user} removed"))?;
        }

        UserCommand::Grant { user, roles } => {
            let change = UserChange {
                grant: roles,
                ..empty_user_change(&user)
            };
            update_user(session, &change).await?;
        }
        UserCommand::Revoke { user, roles } => {
            let change = UserChange {
                revoke: roles,
                ..empty_user_change(&user)
            };
            update_user(session, &change).await?;
        }
        UserCommand::Passwd { user } => {
            ensure_user_exists(session, &user).await?;
            let change = UserChange {
                password: prompt_password(session.style(), "New password: ")?,
                ..empty_user_change(&user)
            };
            client.put_user(&change).await.map_err(failed)?;
            print_line("Password updated")?;
        }
    }
    Ok(0)
}

async fn show_user(session: &StoreSession, name: &str) -> Outcome {
    let user = session.client().user(name).await;
    let user = user.map_err(|error| session.members_api_failure(error))?;
    if session.is_json() {
        return print_json(&user);
    }

    // Match etcdctl's output, which pads the start of the role list with one space per role.
    let blanks = match session.style() {
        CliStyle::Berth => String::new(),
        CliStyle::Etcdctl => " ".repeat(user.roles.len()),
    };
    print(&format!(
        "User: {}\nRoles: {blanks}{}\n",
        user.user,
        user.roles.join(" ")
    ))?;
    Ok(0)
}

async fn list_users(session: &StoreSession) -> Outcome {
    let users = session.client().users().await;
    let users = users.map_err(|error| session.members_api_failure(error))?;
    if session.is_json() {
        return print_json(&users);
    }

    for user in users {
        print_line(&user.user)?;
    }
    Ok(0)
}

fn empty_user_change(user: &str) -> UserChange {
    UserChange {
        user: user.to_owned(),
        ..UserChange::default()
    }
}

async fn update_user(session: &StoreSession, change: &UserChange) -> Result<(), Failure> {
    let updated = session.client().put_user(change).await;
    updated.map_err(|error| session.members_api_failure(error))?;
    print_line(&format!("User {} updated", change.user))?;
    Ok(())
}

/// Fails if the user does not exist. Searches the user list, which works even if one of the user's roles has
/// been deleted.
async fn ensure_user_exists(session: &StoreSession, user: &str) -> Result<(), Failure> {
    let users = session.client().users().await;
    let users = users.map_err(|error| session.members_api_failure(error))?;
    if users.iter().any(|found| found.user == user) {
        return Ok(());
    }
    Err(Failure::usage(format!("auth: User {user} does not exist.")))
}

async fn add_user(session: &StoreSession, user_arg: &str) -> Outcome {
    let client = session.client();
    let (name, given) = match user_arg.split_once(':') {
        Some((name, password)) => (name, Some(password.to_owned())),
        None => (user_arg, None),
    };
    // Match an etcdctl quirk: it checks whether the user exists under the whole `name:password` argument.
    let lookup_name = match session.style() {
        CliStyle::Berth => name,
        CliStyle::Etcdctl => user_arg,
    };
    match client.user(lookup_name).await {
        Ok(_) => return Err(Failure::usage(format!("User {name} already exists"))),
        // Ignore a failed user lookup: a real problem will also fail the request that creates the user.
        Err(MembersError::Refused { .. } | MembersError::Unanswered(_)) => {}
    }
    let password = match given {
        Some(password) => password,
        None => prompt_password(session.style(), "New password: ")?,
    };
    let change = UserChange {
        password,
        ..empty_user_change(name)
    };
    let added = client.put_user(&change).await;
    added.map_err(|error| session.members_api_failure(error))?;
    print_line(&format!("User {name} created"))?;
    Ok(0)
}

/// Prompts for a password on stderr, or on stdout when emulating etcdctl.
pub(crate) fn prompt_password(style: CliStyle, prompt: &str) -> Result<String, Failure> {
    match style {
        CliStyle::Berth => password::prompt(prompt, write_stderr),
        CliStyle::Etcdctl => password::prompt(prompt, print),
    }
}

pub(crate) async fn run_role_command(session: &StoreSession, command: RoleCommand) -> Outcome {
    let client = session.client();
    let failed = |error| session.members_api_failure(error);

    match command {
        RoleCommand::Add { role } => {
            if client.role(&role).await.is_ok() {
                return Err(Failure::usage(format!("Role {role} already exists")));
            }
            let added = client.add_role(&role, Permissions::default()).await;
            added.map_err(failed)?;
            print_line(&format!("Role {role} created"))?;
        }
        RoleCommand::Get { role } => return show_role(session, &role).await,
        RoleCommand::List => return list_roles(session).await,
        RoleCommand::Remove { role } => {
            client.remove_role(&role).await.map_err(failed)?;
            print_line(&format!("Role {role} removed"))?;
        }
        RoleCommand::Grant(args) => return change_role_permissions(session, args, true).await,
        RoleCommand::Revoke(args) => return change_role_permissions(session, args, false).await,
    }
    Ok(0)
}

async fn show_role(session: &StoreSession, name: &str) -> Outcome {
    let role = session.client().role(name).await;
    let role = role.map_err(|error| session.members_api_failure(error))?;
    if session.is_json() {
        return print_json(&role);
    }

    let KeyPermissions { read, write } = &role.permissions.kv;
    let lines = |list: &Option<Vec<String>>| -> String {
        let patterns = list.iter().flatten();
        patterns.map(|pattern| format!("\t{pattern}\n")).collect()
    };
    print(&format!(
        "Role: {}\nKV Read:\n{}KV Write:\n{}",
        role.role,
        lines(read),
        lines(write)
    ))?;
    Ok(0)
}

async fn list_roles(session: &StoreSession) -> Outcome {
    let roles = session.client().roles().await;
    let roles = roles.map_err(|error| role_list_failure(session, error))?;
    if session.is_json() {
        return print_json(&roles);
    }

    for role in roles {
        print_line(&role.role)?;
    }
    Ok(0)
}

/// Converts a `role list` error. When emulating etcdctl, a rejection is reported with only its HTTP status.
fn role_list_failure(session: &StoreSession, error: MembersError) -> Failure {
    match (session.style(), error) {
        (CliStyle::Etcdctl, MembersError::Refused { status, .. }) => {
            Failure::usage(format!("unexpected status code {status}"))
        }
        (CliStyle::Berth | CliStyle::Etcdctl, error) => session.members_api_failure(error),
    }
}

async fn change_role_permissions(session: &StoreSession, args: RoleChangeArgs, grant: bool) -> Outcome {
    let RoleChangeArgs { role, path, access } = args;
    require_canonical_path(&path)?;
    let client = session.client();
    let failed = |error| session.members_api_failure(error);
    client.role(&role).await.map_err(failed)?;
    let permissions = Some(permissions_from_args(path, access));
    let change = RoleChange {
        role,
        grant: permissions.clone().filter(|_| grant),
        revoke: permissions.filter(|_| !grant),
    };
    client.change_role(&change).await.map_err(failed)?;
    print_line(&format!("Role {} updated", change.role))?;
    Ok(0)
}

fn permissions_from_args(path: String, access: AccessArgs) -> Permissions {
    let AccessArgs { read, write, readwrite } = access;
    let list = |wanted: bool| wanted.then(|| vec![path.clone()]);
    Permissions {
        kv: KeyPermissions {
            read: list(read || readwrite),
            write: list(write || readwrite),
        },
    }
}

/// Rejects a non-canonical path, which could never match a key.
pub(crate) fn require_canonical_path(path: &str) -> Result<(), Failure> {
    let canonical = canonical_path(path);
    if canonical == path {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "Not canonical path; please use `--path={canonical}`"
    )))
}

/// Normalizes a path: one leading slash and no repeated slashes. A trailing slash is kept.
fn canonical_path(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()),
            part => parts.push(part),
        }
    }
    let end = if path.ends_with('/') && !parts.is_empty() {
        "/"
    } else {
        ""
    };
    format!("/{}{end}", parts.join("/"))
}

pub(crate) async fn run_auth_command(session: &StoreSession, command: AuthCommand) -> Outcome {
    let (enabled, message) = match command {
        AuthCommand::Enable => (true, "Authentication Enabled"),
        AuthCommand::Disable => (false, "Authentication Disabled"),
    };
    // Afterwards, only root may read and change the role.
    let notice = match session.style() {
        CliStyle::Berth if enabled => restrict_guest(session).await?,
        CliStyle::Berth | CliStyle::Etcdctl => None,
    };
    let set = session.client().set_auth(enabled).await;
    set.map_err(|error| session.members_api_failure(error))?;

    print_line(message)?;
    if let Some(notice) = notice {
        print_diagnostic(notice);
    }
    Ok(0)
}

/// Leaves the role guest only what its operator has granted, before authentication is enabled: the store would create
/// a missing one with access to all keys. Returns a notice unless the role was missing or empty.
async fn restrict_guest(session: &StoreSession) -> Result<Option<String>, Failure> {
    let client = session.client();
    let failed = |error| session.members_api_failure(error);

    // A command that fails changes no role.
    if client.auth_enabled().await.map_err(failed)? {
        return Ok(None);
    }
    let users = client.users().await.map_err(failed)?;
    if !users.iter().any(|user| user.user == "root") {
        return Err(Failure::usage("No root user available, please create one"));
    }

    let permissions = match client.role(GUEST).await {
        Err(MembersError::Refused { status: 404, .. }) => {
            client.add_role(GUEST, Permissions::default()).await.map_err(failed)?;
            return Ok(None);
        }
        role => role.map_err(failed)?.permissions,
    };

    // The store creates the role with these, and it outlasts `auth disable`.
    let all_keys = || Some(vec![ALL_KEYS.to_owned()]);
    let KeyPermissions { mut read, mut write } = permissions.kv;
    let has_all = |patterns: &Option<Vec<String>>| patterns.iter().flatten().any(|pattern| pattern == ALL_KEYS);
    if !has_all(&read) || !has_all(&write) {
        return Ok(describe_guest_access(KeyPermissions { read, write }));
    }

    let kv = KeyPermissions {
        read: all_keys(),
        write: all_keys(),
    };
    let change = RoleChange {
        role: GUEST.to_owned(),
        grant: None,
        revoke: Some(Permissions { kv }),
    };
    client.change_role(&change).await.map_err(failed)?;

    for patterns in [&mut read, &mut write].into_iter().flatten() {
        patterns.retain(|pattern| pattern != ALL_KEYS);
    }
    let revoked = "the role guest no longer lets everybody read and write all v2 keys";
    let remaining = describe_guest_access(KeyPermissions { read, write });
    Ok(Some(remaining.unwrap_or_else(|| revoked.to_owned())))
}

/// The warning about what anonymous clients can do with these permissions; `None` if nothing.
fn describe_guest_access(KeyPermissions { read, write }: KeyPermissions) -> Option<String> {
    let allowed = [("read", read), ("write", write)]
        .into_iter()
        .filter_map(|(verb, keys)| {
            let keys = keys.filter(|keys| !keys.is_empty())?;
            Some(format!("{verb} {}", keys.join(", ")))
        });
    let allowed = allowed.reduce(|read, write| format!("{read} and {write}"))?;
    Some(format!(
        "warning: anonymous clients can still {allowed}, through the role guest: berth --username root role remove \
         guest ends that"
    ))
}

fn print_json(value: &impl Serialize) -> Outcome {
    let text = serde_json::to_string(value)?;
    print_line(&text)?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::canonical_path;

    #[test]
    fn paths_are_made_canonical() {
        for (path, wanted) in [
            ("/a", "/a"),
            ("a", "/a"),
            ("/a/", "/a/"),
            ("/a/*", "/a/*"),
            ("/*", "/*"),
            ("//a/../b", "/b"),
            ("/", "/"),
            ("", "/"),
        ] {
            assert_eq!(canonical_path(path), wanted, "{path}");
        }
    }
}
