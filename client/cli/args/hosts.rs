//! Flags of the commands about hosts that belong together.

use clap::{Args, Subcommand, ValueEnum};

use super::machine::MachineCommand;

/// Commands about hosts that belong together.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    Up(HostsUpArgs),
    Join(JoinArgs),
    /// Have this host leave its cluster
    ///
    /// Its containers go on, and the other hosts too. It has a store of its own again, with the keys from before it joined. The keys of
    /// the cluster stay with the cluster; the last host keeps them.
    Leave {
        /// Also when the other hosts cannot be told: they have removed this one, or are gone
        #[arg(short, long)]
        force: bool,
    },
    Hosts(HostsArgs),
    Drain(DrainArgs),
    Rebalance(RebalanceArgs),
    /// Turn machines into hosts of the cluster, as docker-machine did
    #[command(subcommand)]
    Machine(MachineCommand),
}

/// Move the cluster's containers off a host, and place no new ones there
///
/// Each running container is stopped and then started on another host, one at a time, with those that it shares a network with. A
/// container with a named volume or a path of the host stays, and so do those of the host's own socket. The command lists them, and
/// ends with exit code 1 if one of them runs. Ctrl-C ends only the waiting.
///
/// Example: berth drain b
#[derive(Debug, Clone, Args)]
pub(crate) struct DrainArgs {
    /// Its name or id, as berth hosts shows it
    #[arg(value_name = "HOST")]
    pub(crate) name: String,
    /// Let the host have containers again; berth rebalance moves some back
    #[arg(long)]
    pub(crate) undo: bool,
}

/// Even out the number of containers on the hosts
///
/// It shows what it would move, asks if there is a terminal, and then moves one container at a time. It moves only containers that
/// would move if their host were lost.
#[derive(Debug, Clone, Args)]
pub(crate) struct RebalanceArgs {
    /// Only show what would move
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not ask
    #[arg(short, long)]
    pub(crate) force: bool,
}

/// Which of several hosts that fit gets a container.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum StrategyName {
    /// The host with the fewest copies of it, and then the emptiest
    Spread,
    /// The fullest host
    Binpack,
}

/// Make this host the first of a cluster, and print what lets others join it
///
/// Containers and keys of this host stay as they are. On a host that belongs to a cluster it prints the token again. A token holds for a
/// day from then on. The hosts reach each other at the ports 2377 and 2380.
#[derive(Debug, Clone, Args)]
pub(crate) struct HostsUpArgs {
    /// Where the other hosts reach this one: an address, or the name of an interface
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) advertise_addr: String,
    /// Where this host listens for the others; on all addresses, port 2377, unless given
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) listen_addr: String,
    /// Print a new token; the one before lets nobody in any more
    #[arg(long)]
    pub(crate) new_token: bool,
    /// Replace the cluster's authority, the hosts' keys and the token, which a removed host may have kept. Containers go on; hosts that
    /// are off have to join again
    #[arg(long)]
    pub(crate) new_authority: bool,
    /// Which of several hosts that fit gets a container, from now on; spread in a new cluster
    #[arg(long, value_enum)]
    pub(crate) strategy: Option<StrategyName>,
}

/// Have this host join a cluster
///
/// Its containers go on. Its store becomes the cluster's: apps find the keys of the cluster at the same addresses as before.
#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArgs {
    /// What `berth up` has printed on a host of the cluster; - reads it from standard input, where other users cannot see it
    #[arg(required = true, value_name = "TOKEN")]
    pub(crate) token: Vec<String>,
    /// Where the other hosts reach this one: an address, or the name of an interface
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) advertise_addr: String,
    /// Where this host listens for the others; on all addresses, port 2377, unless given
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) listen_addr: String,
    /// Where a host of the cluster is reached from here, in place of the addresses in the token; may be given several times
    #[arg(long, value_name = "ADDR[:PORT]")]
    pub(crate) remote_addr: Vec<String>,
    /// Write the keys of this host's own store to the cluster's, where they are free
    #[arg(long, conflicts_with = "drop_keys")]
    pub(crate) keep_keys: bool,
    /// Leave the keys of this host's own store behind; berth leave brings them back
    #[arg(long)]
    pub(crate) drop_keys: bool,
}

/// List the hosts of the cluster
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct HostsArgs {
    #[command(subcommand)]
    pub(crate) command: Option<HostsCommand>,
}

/// What can be done about other hosts.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum HostsCommand {
    /// Set or remove labels of a host, for the constraints of containers
    ///
    /// Example: berth hosts label b storage=ssd zone-
    Label {
        /// Its name or id, as berth hosts shows it
        #[arg(value_name = "HOST")]
        name: String,
        /// NAME=VALUE sets a label, NAME- removes one that was set here
        #[arg(required = true, value_name = "LABEL")]
        labels: Vec<String>,
    },
    /// Remove hosts that will not come back
    Rm {
        /// Names or ids, as berth hosts shows them
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
        /// Also hosts that are there
        #[arg(short, long)]
        force: bool,
    },
}
