//! Flags of the user and role commands.

use clap::{Args, Subcommand};

/// List, add, remove and change users of the store.
///
/// Users take effect with `berth auth enable`, which needs a user named root.
#[derive(Debug, Clone, Args)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    pub(crate) command: UserCommand,
}

/// Subcommands of `berth user`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum UserCommand {
    /// Add a user; prompts for the password, or reads it from the first line of standard input
    Add {
        /// User name, or NAME:PASSWORD (visible to other users of this host)
        user: String,
    },
    /// Print a user's roles
    Get {
        /// User name
        user: String,
    },
    /// List the users
    List,
    /// Remove a user
    Remove {
        /// User name
        user: String,
    },
    /// Grant roles to a user
    Grant {
        /// User name
        user: String,
        /// The roles, separated by commas
        #[arg(long, required = true, value_name = "ROLE", value_delimiter = ',')]
        roles: Vec<String>,
    },
    /// Revoke roles from a user
    Revoke {
        /// User name
        user: String,
        /// The roles, separated by commas
        #[arg(long, required = true, value_name = "ROLE", value_delimiter = ',')]
        roles: Vec<String>,
    },
    /// Change a user's password; prompts for it, or reads it from the first line of standard input
    Passwd {
        /// User name
        user: String,
    },
}

/// List, add, remove and change roles of the store.
///
/// A role grants read and write access to key patterns. The root role permits everything; unauthenticated
/// clients have the guest role.
#[derive(Debug, Clone, Args)]
pub(crate) struct RoleArgs {
    #[command(subcommand)]
    pub(crate) command: RoleCommand,
}

/// Subcommands of `berth role`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RoleCommand {
    /// Add a role with no permissions
    Add {
        /// Role name
        role: String,
    },
    /// Print a role's permissions
    Get {
        /// Role name
        role: String,
    },
    /// List the roles
    List,
    /// Remove a role
    Remove {
        /// Role name
        role: String,
    },
    /// Grant permissions to a role
    Grant(RoleChangeArgs),
    /// Revoke permissions from a role
    Revoke(RoleChangeArgs),
}

/// The permission to grant to or revoke from a role.
#[derive(Debug, Clone, Args)]
pub(crate) struct RoleChangeArgs {
    /// Role name
    pub(crate) role: String,
    /// A key, or a key prefix followed by *: /dir/* matches everything under /dir
    #[arg(long, value_name = "KEY|KEY*")]
    pub(crate) path: String,
    #[command(flatten)]
    pub(crate) access: AccessArgs,
}

/// Access type: read, write or both.
#[derive(Debug, Clone, Copy, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct AccessArgs {
    /// Read and watch access
    #[arg(long)]
    pub(crate) read: bool,
    /// Write and delete access
    #[arg(long)]
    pub(crate) write: bool,
    /// Read and write access
    #[arg(long, visible_alias = "rw")]
    pub(crate) readwrite: bool,
}

/// Enable or disable authentication.
#[derive(Debug, Clone, Args)]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    pub(crate) command: AuthCommand,
}

/// Subcommands of `berth auth`.
#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum AuthCommand {
    /// Check every request against its user's permissions; requires a user named root
    ///
    /// The role guest keeps the keys that you have granted it, unless it may read and write all.
    Enable,
    /// Disable authentication and allow all requests
    Disable,
}
