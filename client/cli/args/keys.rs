//! Flags of the commands that speak to the store, and of rm, which speaks to both.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use berth_wire::duration::nanoseconds;
use clap::{Args, Subcommand};

use super::containers::ImportArgs;

/// How to speak to the store. These stand in front of the command, as etcdctl has them.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Store connections (in front of a key command)")]
pub(crate) struct StoreClientFlags {
    /// Members of the store, as --endpoints
    #[arg(short = 'C', long, value_name = "URL[,URL]")]
    pub(crate) peers: Option<String>,
    /// Stay with the members that were given; berth does that anyhow
    #[arg(long)]
    pub(crate) no_sync: bool,
    /// Longest wait for one member, such as 500ms or 10s
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) timeout: Option<std::time::Duration>,
    /// Longest wait for the whole command, except a watch
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) total_timeout: Option<std::time::Duration>,
    /// Print every request as a curl command line to standard error
    #[arg(long)]
    pub(crate) debug: bool,
    /// User of the store; the password is asked for if it is left out
    #[arg(
        short = 'u',
        long,
        env = "ETCDCTL_USERNAME",
        hide_env_values = true,
        value_name = "NAME[:PASSWORD]"
    )]
    pub(crate) username: Option<String>,
    /// Certificate that is shown to https members, PEM
    #[arg(long, env = "ETCDCTL_CERT_FILE", value_name = "FILE")]
    pub(crate) cert_file: Option<PathBuf>,
    /// Private key of --cert-file, PEM
    #[arg(long, env = "ETCDCTL_KEY_FILE", value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// Authorities of the members' certificates, PEM; those of the system without it
    #[arg(long, env = "ETCDCTL_CA_FILE", value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Take whatever certificate a member shows: anybody in between can read and change everything
    #[arg(long)]
    pub(crate) insecure_skip_tls_verify: bool,
}

/// As Go writes durations.
pub(crate) fn parse_duration(text: &str) -> Result<std::time::Duration, &'static str> {
    nanoseconds(text)
        .map(|nanos| std::time::Duration::from_nanos(nanos.unsigned_abs()))
        .ok_or("it must be a duration such as 500ms, 10s or 1m30s")
}

/// Write a key and print its value.
///
/// Exit codes are etcdctl's: 1 wrong use, 2 no store answers, 4 the store refuses.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// The key, such as /message
    pub(crate) key: String,
    /// The value; read from standard input when it is left out
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: Option<String>,
    /// Seconds until the key goes by itself
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
    /// Only if the key does not exist
    #[arg(long, conflicts_with_all = ["update", "swap_with_value", "swap_with_index", "refresh"])]
    pub(crate) create: bool,
    /// Only if the key exists
    #[arg(long)]
    pub(crate) update: bool,
    /// Make a directory; it takes no value
    #[arg(long, conflicts_with = "value")]
    pub(crate) dir: bool,
    /// Give the key a new time to live and leave its value; wakes no watcher
    #[arg(long, requires = "ttl", conflicts_with = "value")]
    pub(crate) refresh: bool,
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE")]
    pub(crate) swap_with_value: Option<String>,
    /// Only if the key was last changed at this index
    #[arg(long, value_name = "INDEX")]
    pub(crate) swap_with_index: Option<u64>,
}

/// Print the value of a key.
///
/// Exit codes are etcdctl's: 1 wrong use or a directory, 2 no store answers, 4 the store refuses (no such key).
#[derive(Debug, Clone, Args)]
pub(crate) struct GetArgs {
    /// The key
    pub(crate) key: String,
    /// Accepted for etcdctl's sake; a key is one value
    #[arg(short, long, hide = true)]
    pub(crate) sort: bool,
    /// Ask a majority of the members: the answer is not older than the question
    #[arg(short, long)]
    pub(crate) quorum: bool,
}

/// List the keys of a directory, sorted.
///
/// Exit codes are etcdctl's: 1 wrong use, 2 no store answers, 4 the store refuses.
#[derive(Debug, Clone, Args)]
pub(crate) struct LsArgs {
    /// The directory
    #[arg(default_value = "/")]
    pub(crate) key: String,
    /// Accepted for etcdctl's sake; listings are always sorted
    #[arg(short, long, hide = true)]
    pub(crate) sort: bool,
    /// All levels
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// A slash after each directory
    #[arg(short = 'p', long)]
    pub(crate) slash: bool,
    /// Ask a majority of the members: the answer is not older than the question
    #[arg(short, long)]
    pub(crate) quorum: bool,
}

/// Wait for a change of a key and print the new value.
///
/// A removal prints the value that the key had. Exit codes are etcdctl's: 1 wrong use, 2 no store answers, 4 the
/// store refuses.
#[derive(Debug, Clone, Args)]
pub(crate) struct WatchArgs {
    /// The key
    pub(crate) key: String,
    /// Everything below the key too; each change is printed with its action and key
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Every change until Ctrl-C, not just the next one
    #[arg(short, long)]
    pub(crate) forever: bool,
    /// Begin with the first change after this index
    #[arg(long, value_name = "INDEX")]
    pub(crate) after_index: Option<u64>,
}

/// Remove keys or containers: what begins with a slash is a key.
///
/// `berth rm /message` removes a key of the store, `berth rm web` a container of the engine. Exit codes are etcdctl's for keys (2
/// no store answers, 4 the store refuses), docker's for containers (1).
#[derive(Debug, Clone, Args)]
pub(crate) struct RmArgs {
    /// Keys (with a slash in front) or containers
    #[arg(required = true, value_name = "KEY|CONTAINER")]
    pub(crate) names: Vec<String>,
    /// Kill a running container first
    #[arg(short, long, help_heading = "Containers")]
    pub(crate) force: bool,
    /// Its anonymous volumes too
    #[arg(short, long, help_heading = "Containers")]
    pub(crate) volumes: bool,
    /// A directory with everything in it
    #[arg(short, long, help_heading = "Keys")]
    pub(crate) recursive: bool,
    /// An empty directory too
    #[arg(long, help_heading = "Keys")]
    pub(crate) dir: bool,
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE", help_heading = "Keys")]
    pub(crate) with_value: Option<String>,
    /// Only if the key was last changed at this index
    #[arg(long, value_name = "INDEX", help_heading = "Keys")]
    pub(crate) with_index: Option<u64>,
}

/// Make a key that is not there yet and print its value.
#[derive(Debug, Clone, Args)]
pub(crate) struct MkArgs {
    /// The key; a directory with --in-order
    pub(crate) key: String,
    /// The value; read from standard input when it is left out
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: Option<String>,
    /// Let the store choose a name below the key, in the order of the requests
    #[arg(long)]
    pub(crate) in_order: bool,
    /// Seconds until the key goes by itself
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
}

/// A directory and its time to live.
#[derive(Debug, Clone, Args)]
pub(crate) struct DirArgs {
    /// The directory
    pub(crate) key: String,
    /// Seconds until the directory goes with everything in it
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
}

/// Change the value of a key that is there, and print it.
#[derive(Debug, Clone, Args)]
pub(crate) struct UpdateArgs {
    /// The key
    pub(crate) key: String,
    /// The value; read from standard input when it is left out
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: Option<String>,
    /// Seconds until the key goes by itself
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
}

/// Remove a key or an empty directory.
#[derive(Debug, Clone, Args)]
pub(crate) struct RmdirArgs {
    /// The directory
    pub(crate) key: String,
}

/// Show a directory with everything below it as a tree.
#[derive(Debug, Clone, Args)]
pub(crate) struct TreeArgs {
    /// The directory
    #[arg(default_value = "/")]
    pub(crate) key: String,
    /// The value of each key too
    #[arg(long)]
    pub(crate) values: bool,
    /// Ask a majority of the members: the answer is not older than the question
    #[arg(short, long)]
    pub(crate) quorum: bool,
}

/// Print the addresses of a service, one ip:port a line.
///
/// NAME is that of a container, or of a service named by its variables or labels. Exit code 1 means that there is no instance, 2
/// that no store answers.
///
/// Example: curl "http://$(berth lookup web --port 80 | head -n 1)/"
#[derive(Debug, Clone, Args)]
pub(crate) struct LookupArgs {
    /// Only this port of the containers
    #[arg(short, long, value_name = "PORT[/PROTO]", value_parser = parse_port_filter)]
    pub(crate) port: Option<PortFilter>,
    /// Only instances with this tag, such as the project of a compose file
    #[arg(long)]
    pub(crate) tag: Option<String>,
    /// Print the list now and at each change, with an empty line after it, until Ctrl-C
    #[arg(short, long)]
    pub(crate) watch: bool,
    /// A template for each address, or json; the fields are port, protocol, address and, if known, container
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
    /// Directory of the store that engines register containers in
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// The name
    #[arg(value_name = "NAME")]
    pub(crate) service: String,
}

/// Explain why clients find a service or a container, or why not.
///
/// One line for each instance, then the last changes. In a cluster it first tells why a container is on its host, what it waits for,
/// or why no host took it. It asks the store and, if it answers, the engine (--host). Exit code 1 means
/// that clients find nothing under that name.
///
/// Example: berth why web
#[derive(Debug, Clone, Args)]
pub(crate) struct WhyArgs {
    /// Directory of the store that engines register containers in
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// The name of a service or of a container, or a container's id
    #[arg(value_name = "NAME")]
    pub(crate) service: String,
}

/// A port of containers, for one protocol or for all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortFilter {
    pub(crate) port: u16,
    pub(crate) protocol: Option<String>,
}

impl PortFilter {
    /// Whether a port is meant.
    pub(crate) fn matches(&self, port: u16, protocol: &str) -> bool {
        let expected = self.protocol.as_deref();
        self.port == port && expected.is_none_or(|expected| expected == protocol)
    }
}

impl fmt::Display for PortFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.protocol {
            Some(protocol) => write!(f, "{}/{protocol}", self.port),
            None => write!(f, "{}", self.port),
        }
    }
}

/// Reads a port such as 80 or 53/udp.
pub(crate) fn parse_port_filter(text: &str) -> Result<PortFilter, &'static str> {
    let (port, protocol) = match text.split_once('/') {
        Some((port, protocol)) => (port, Some(protocol)),
        None => (text, None),
    };
    let valid_protocol = protocol.is_none_or(|protocol| ["tcp", "udp", "sctp"].contains(&protocol));
    let port = port.parse().ok().filter(|port| *port > 0 && valid_protocol);
    let port = port.ok_or("it must be a port such as 80 or 53/udp")?;
    Ok(PortFilter {
        port,
        protocol: protocol.map(str::to_owned),
    })
}

/// Run a command at every change of a key, or of the addresses of a service.
///
/// The command gets the change in ETCD_WATCH_ACTION, ETCD_WATCH_MODIFIED_INDEX, ETCD_WATCH_KEY and ETCD_WATCH_VALUE.
///
/// With --service the command runs at once and then at each change of the addresses, one run at a time. It gets the name in
/// BERTH_SERVICE and all ip:port in BERTH_ADDRESSES, separated by spaces.
///
/// Example: berth exec-watch --service web -- sh -c 'echo "$BERTH_ADDRESSES"'
#[derive(Debug, Clone, Args)]
#[command(override_usage = "berth exec-watch [OPTIONS] <KEY> <COMMAND>...\n       \
                            berth exec-watch [OPTIONS] --service <NAME> -- <COMMAND>...")]
pub(crate) struct ExecWatchArgs {
    /// Begin with the first change after this index
    #[arg(long, value_name = "INDEX", conflicts_with = "service")]
    pub(crate) after_index: Option<u64>,
    /// Everything below the key too
    #[arg(short, long, conflicts_with = "service")]
    pub(crate) recursive: bool,
    /// Watch the addresses of this service instead of a key
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Only this port of the service
    #[arg(long, value_name = "PORT[/PROTO]", value_parser = parse_port_filter, requires = "service")]
    pub(crate) port: Option<PortFilter>,
    /// Directory of the store that engines register containers in
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// The key; with --service the command begins here
    pub(crate) key: OsString,
    /// The command and its arguments
    #[arg(
        required_unless_present = "service",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    pub(crate) command: Vec<OsString>,
}

/// Hold a lock while a command runs, or until Ctrl-C.
///
/// Prints the index of the lock when it holds it. Waiting clients get the lock in the order of their requests. The exit code is
/// that of the command.
///
/// If the lock cannot be renewed, the command ends before another client can hold it: it gets SIGTERM after three quarters of
/// --ttl, and SIGKILL after nine tenths. All processes that it has started end with it, daemons too. It also ends if this process
/// is killed, or suspended (Ctrl-Z) for that long.
///
/// The command finds the index of its lock in BERTH_LOCK_INDEX. Each holder has a larger one than those before it, so a database can
/// refuse a write that comes with a smaller index than the last one.
///
/// A store with the lock module has the lock at /mod/v2/lock/KEY; on other stores the queue is made of in-order keys below KEY.
#[derive(Debug, Clone, Args)]
pub(crate) struct LockArgs {
    /// Seconds until the lock is free after its holder is gone; the holder renews it after a third of that time
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(2..=86_400))]
    pub(crate) ttl: u64,
    /// The lock, a key of the store
    pub(crate) key: String,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<OsString>,
}

/// Take part in the election of a leader, or watch one.
///
/// Prints the name of each leader, one in a line. With NAME, waits to lead, and leads until Ctrl-C. If the leadership cannot be
/// renewed, it says so on standard error after three quarters of --ttl, while no other candidate can lead yet.
///
/// A store with the leader module has the election at /mod/v2/leader/KEY: GET returns the name of the leader, and candidates lead
/// in the order of their requests. Give each candidate its own name: a second client that uses the leader's name also counts as
/// leader. On other stores KEY holds the name of the leader.
#[derive(Debug, Clone, Args)]
pub(crate) struct ElectArgs {
    /// Seconds until another candidate can lead after the leader is gone; the leader renews after a third of that time
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(2..=86_400))]
    pub(crate) ttl: u64,
    /// Print the leaders and do not stand for election
    #[arg(long, conflicts_with = "name")]
    pub(crate) listen: bool,
    /// The key of the election
    pub(crate) key: String,
    /// The name to lead under
    #[arg(required_unless_present = "listen")]
    pub(crate) name: Option<String>,
}

/// Write keys as JSON lines, for `berth import --keys`.
///
/// Each line is {"key":…,"value":…} or {"key":…,"dir":true}, with ttl, createdIndex and modifiedIndex. It reads the store one
/// directory after the other, so changes made meanwhile may be missing. Listings have no hidden keys (_name): name them to export
/// them.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// Keys or directories, with a slash in front
    #[arg(default_value = "/", value_name = "KEY")]
    pub(crate) keys: Vec<String>,
    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
}

/// Make an image from a tar archive, or keys with --keys or --etcd.
///
/// Example: tar -C rootfs -c . | berth import - app
///
/// Example: berth export > keys.json; berth import --keys keys.json
///
/// Example: berth import --etcd http://old:2379 --follow
#[derive(Debug, Clone, Args)]
pub(crate) struct ImportCommandArgs {
    #[command(flatten)]
    pub(crate) image: ImportArgs,
    /// The file holds keys, as `berth export` writes them or /v2/keys answers
    #[arg(long, help_heading = "Keys", conflicts_with_all = ["reference", "change", "message"])]
    pub(crate) keys: bool,
    /// Put this in front of every key
    #[arg(long, value_name = "KEY", requires = "keys", help_heading = "Keys")]
    pub(crate) prefix: Option<String>,
    /// Keep existing keys as they are
    #[arg(long, requires = "keys", help_heading = "Keys")]
    pub(crate) skip_existing: bool,
    /// Copy the v3 keys and leases of a running etcd, whose client URLs stand in the place of the archive
    #[arg(long, help_heading = "From etcd 3", conflicts_with_all = ["reference", "change", "message", "keys"])]
    pub(crate) etcd: bool,
    /// Go on copying its changes until Ctrl-C
    #[arg(long, requires = "etcd", help_heading = "From etcd 3")]
    pub(crate) follow: bool,
    /// A user of etcd that may read all keys; without a password it is asked for
    #[arg(
        long,
        value_name = "NAME[:PASSWORD]",
        requires = "etcd",
        help_heading = "From etcd 3"
    )]
    pub(crate) etcd_user: Option<String>,
    /// The authority that signed etcd's certificate
    #[arg(long, value_name = "FILE", requires = "etcd", help_heading = "From etcd 3")]
    pub(crate) etcd_cacert: Option<PathBuf>,
    /// A client certificate for etcd
    #[arg(long, value_name = "FILE", requires_all = ["etcd", "etcd_key"], help_heading = "From etcd 3")]
    pub(crate) etcd_cert: Option<PathBuf>,
    /// Its key
    #[arg(
        long,
        value_name = "FILE",
        requires = "etcd_cert",
        help_heading = "From etcd 3"
    )]
    pub(crate) etcd_key: Option<PathBuf>,
}

/// List, add, remove and change members of the store, and choose the one that leads.
///
/// A member that is added gets its vote by itself when it has caught up.
#[derive(Debug, Clone, Args)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    pub(crate) command: MemberCommand,
}

/// What can be done with members.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members
    List,
    /// Add a member; start it afterwards with the settings printed
    Add {
        /// Its name
        name: String,
        /// Where the other members will reach it
        peer_url: String,
    },
    /// Remove a member for good
    Remove {
        /// Its id
        id: String,
    },
    /// Give a member other peer URLs
    Update {
        /// Its id
        id: String,
        /// Where the other members will reach it, separated by commas
        peer_urls: String,
    },
    /// Make another member lead
    MoveLeader {
        /// Its id or name; the member that has most of the log if it is left out
        #[arg(value_name = "ID|NAME")]
        member: Option<String>,
    },
}

/// Ask every member for its health.
///
/// Exit code 5 says that not all of them are healthy.
#[derive(Debug, Clone, Args)]
pub(crate) struct HealthArgs {
    /// Again every ten seconds until Ctrl-C
    #[arg(short, long)]
    pub(crate) forever: bool,
}
