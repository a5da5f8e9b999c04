//! Flags of the store commands, and of `rm`, which uses both the store and the engine.

use std::ffi::OsString;
use std::fmt;
use std::path::PathBuf;

use berth_wire::duration::nanoseconds;
use clap::{ArgGroup, Args, Subcommand};

use super::containers::ImportArgs;

/// Store connection flags. They go before the subcommand, as in etcdctl.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Store connections (before a key command)")]
pub(crate) struct StoreClientFlags {
    /// Store endpoints; same as --endpoints
    #[arg(short = 'C', long, value_name = "URL[,URL]", hide = true)]
    pub(crate) peers: Option<String>,
    /// Use only the given endpoints, without syncing the member list; berth always does this
    #[arg(long, hide = true)]
    pub(crate) no_sync: bool,
    /// Timeout for a request to one store member, such as 500ms or 10s
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) timeout: Option<std::time::Duration>,
    /// Timeout for the whole command; does not apply to watches, or to export and import without --v3
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(crate) total_timeout: Option<std::time::Duration>,
    /// Print every request as a curl command line to standard error
    #[arg(long)]
    pub(crate) debug: bool,
    /// Store user; prompts for the password if it is omitted
    #[arg(
        short = 'u',
        long,
        env = "ETCDCTL_USERNAME",
        hide_env_values = true,
        value_name = "NAME[:PASSWORD]"
    )]
    pub(crate) username: Option<String>,
    /// Client certificate for https endpoints, PEM
    #[arg(long, env = "ETCDCTL_CERT_FILE", value_name = "FILE")]
    pub(crate) cert_file: Option<PathBuf>,
    /// Private key of --cert-file, PEM
    #[arg(long, env = "ETCDCTL_KEY_FILE", value_name = "FILE")]
    pub(crate) key_file: Option<PathBuf>,
    /// CA bundle for verifying members' certificates, PEM; defaults to the system CAs
    #[arg(long, env = "ETCDCTL_CA_FILE", value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// Skip verification of members' certificates; a man in the middle can read and modify all traffic
    #[arg(long)]
    pub(crate) insecure_skip_tls_verify: bool,
}

/// Parses a duration in Go syntax.
pub(crate) fn parse_duration(text: &str) -> Result<std::time::Duration, &'static str> {
    nanoseconds(text)
        .map(|nanos| std::time::Duration::from_nanos(nanos.unsigned_abs()))
        .ok_or("it must be a duration such as 500ms, 10s or 1m30s")
}

/// Selects the keyspace of a key command.
#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct KeyspaceFlags {
    /// Use the v3 keyspace, which etcdctl 3 and Kubernetes write to; indexes are then revisions
    #[arg(long)]
    pub(crate) v3: bool,
    /// Give and list v3 keys in hexadecimal, for keys that are not text
    #[arg(long, requires = "v3")]
    pub(crate) hex: bool,
}

/// Write a key and print its value.
///
/// To add a key whose name the store numbers, as for a queue, use `berth mk --in-order DIR VALUE`.
///
/// Exit codes match etcdctl's: 1 usage error, 2 store unreachable, 4 request rejected.
#[derive(Debug, Clone, Args)]
pub(crate) struct SetArgs {
    /// The key, such as /message
    pub(crate) key: String,
    /// The value; read from standard input if omitted
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: Option<String>,
    /// Seconds until the key expires
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
    /// Write only if the key does not exist
    #[arg(long, conflicts_with_all = ["update", "swap_with_value", "swap_with_index", "refresh"])]
    pub(crate) create: bool,
    /// Write only if the key exists
    #[arg(long)]
    pub(crate) update: bool,
    /// Create a directory; takes no value
    #[arg(long, conflicts_with_all = ["value", "v3", "hex"])]
    pub(crate) dir: bool,
    /// Reset the key's TTL without changing its value or notifying watchers
    #[arg(long, requires = "ttl", conflicts_with_all = ["value", "v3", "hex"])]
    pub(crate) refresh: bool,
    /// Write only if the key currently has this value (compare-and-swap)
    #[arg(long, value_name = "VALUE")]
    pub(crate) swap_with_value: Option<String>,
    /// Write only if the key was last modified at this index (compare-and-swap)
    #[arg(long, value_name = "INDEX")]
    pub(crate) swap_with_index: Option<u64>,
    #[command(flatten)]
    pub(crate) keyspace: KeyspaceFlags,
}

/// Print the value of a key.
///
/// Exit codes match etcdctl's: 1 usage error or the key is a directory, 2 store unreachable, 4 request
/// rejected (no such key).
#[derive(Debug, Clone, Args)]
pub(crate) struct GetArgs {
    /// Key to read
    pub(crate) key: String,
    /// Accepted for etcdctl compatibility; has no effect on a single key
    #[arg(short, long, hide = true)]
    pub(crate) sort: bool,
    /// Use a quorum (linearizable) read, which never returns stale data
    #[arg(short, long)]
    pub(crate) quorum: bool,
    #[command(flatten)]
    pub(crate) keyspace: KeyspaceFlags,
}

/// List the keys of a directory, sorted.
///
/// Exit codes match etcdctl's: 1 usage error, 2 store unreachable, 4 request rejected.
#[derive(Debug, Clone, Args)]
pub(crate) struct LsArgs {
    /// Directory to list; with --v3 a key prefix, and all keys if omitted
    #[arg(default_value = "/", default_value_if("v3", "true", ""))]
    pub(crate) key: String,
    /// Accepted for etcdctl compatibility; listings are always sorted
    #[arg(short, long, hide = true)]
    pub(crate) sort: bool,
    /// List recursively
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Append a slash to directory names
    #[arg(short = 'p', long, conflicts_with_all = ["v3", "hex"])]
    pub(crate) slash: bool,
    /// Use a quorum (linearizable) read, which never returns stale data
    #[arg(short, long)]
    pub(crate) quorum: bool,
    #[command(flatten)]
    pub(crate) keyspace: KeyspaceFlags,
}

/// Wait for a key to change and print the new value.
///
/// A deletion prints the previous value. Exit codes match etcdctl's: 1 usage error, 2 store unreachable, 4
/// request rejected.
#[derive(Debug, Clone, Args)]
pub(crate) struct WatchArgs {
    /// Key to watch
    pub(crate) key: String,
    /// Watch recursively (with --v3: a key prefix); each change is printed with its action and key
    #[arg(short, long)]
    pub(crate) recursive: bool,
    /// Keep watching until Ctrl-C instead of exiting after one change
    #[arg(short, long)]
    pub(crate) forever: bool,
    /// Start with the first change after this index
    #[arg(long, value_name = "INDEX")]
    pub(crate) after_index: Option<u64>,
    #[command(flatten)]
    pub(crate) keyspace: KeyspaceFlags,
}

/// Remove keys or containers; a name with a leading slash is a key.
///
/// `berth rm /message` removes a key, `berth rm web` a container. Exit codes match etcdctl's for keys (2
/// store unreachable, 4 request rejected) and docker's for containers (1).
#[derive(Debug, Clone, Args)]
pub(crate) struct RmArgs {
    /// Keys (with a leading slash) or containers
    #[arg(required = true, value_name = "KEY|CONTAINER")]
    pub(crate) names: Vec<String>,
    /// Kill a running container first
    #[arg(short, long, help_heading = "Containers", conflicts_with_all = ["v3", "hex"])]
    pub(crate) force: bool,
    /// Also remove the container's anonymous volumes
    #[arg(short, long, help_heading = "Containers", conflicts_with_all = ["v3", "hex"])]
    pub(crate) volumes: bool,
    /// Remove a directory and its contents; with --v3, KEY and all keys that begin with KEY/
    #[arg(short, long, help_heading = "Keys")]
    pub(crate) recursive: bool,
    /// Allow removing an empty directory
    #[arg(long, help_heading = "Keys", conflicts_with_all = ["v3", "hex"])]
    pub(crate) dir: bool,
    /// Remove the key only if it has this value
    #[arg(long, value_name = "VALUE", help_heading = "Keys")]
    pub(crate) with_value: Option<String>,
    /// Remove the key only if it was last modified at this index
    #[arg(long, value_name = "INDEX", help_heading = "Keys")]
    pub(crate) with_index: Option<u64>,
    #[command(flatten)]
    pub(crate) keyspace: KeyspaceFlags,
}

/// Create a new key and print its value.
#[derive(Debug, Clone, Args)]
pub(crate) struct MkArgs {
    /// Key to create; with --in-order, the directory to create it in
    pub(crate) key: String,
    /// The value; read from standard input if omitted
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: Option<String>,
    /// Create an in-order key: the store assigns a sequential name under KEY
    #[arg(long)]
    pub(crate) in_order: bool,
    /// Seconds until the key expires
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
}

/// A directory and its time to live.
#[derive(Debug, Clone, Args)]
pub(crate) struct DirArgs {
    /// Path of the directory in the store
    pub(crate) key: String,
    /// Seconds until the directory and its contents expire
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
}

/// Update an existing key and print its value.
#[derive(Debug, Clone, Args)]
pub(crate) struct UpdateArgs {
    /// Key to update
    pub(crate) key: String,
    /// The value; read from standard input if omitted
    #[arg(allow_hyphen_values = true)]
    pub(crate) value: Option<String>,
    /// Seconds until the key expires
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttl: Option<u64>,
}

/// Remove a key or an empty directory.
#[derive(Debug, Clone, Args)]
pub(crate) struct RmdirArgs {
    /// Empty directory or key to remove
    pub(crate) key: String,
}

/// Show a directory with everything below it as a tree.
#[derive(Debug, Clone, Args)]
pub(crate) struct TreeArgs {
    /// Directory at the root of the tree
    #[arg(default_value = "/")]
    pub(crate) key: String,
    /// Also show each key's value
    #[arg(long)]
    pub(crate) values: bool,
    /// Use a quorum (linearizable) read, which never returns stale data
    #[arg(short, long)]
    pub(crate) quorum: bool,
}

/// Print the addresses of a service, one ip:port per line.
///
/// NAME is a container name, or a service name set by environment variables or labels. Exit code 1 means that
/// there is no instance, 2 that the store is unreachable.
///
/// Example: curl "http://$(berth lookup web --port 80 | head -n 1)/"
#[derive(Debug, Clone, Args)]
pub(crate) struct LookupArgs {
    /// Show only this container port
    #[arg(short, long, value_name = "PORT[/PROTO]", value_parser = parse_port_filter)]
    pub(crate) port: Option<PortFilter>,
    /// Show only service instances with this tag, such as a Compose project name
    #[arg(long)]
    pub(crate) tag: Option<String>,
    /// Print the addresses now and again after each change, until Ctrl-C; an empty line ends each list
    #[arg(short, long)]
    pub(crate) watch: bool,
    /// Template for each address, or json; the fields are port, protocol, address and, if known, container
    #[arg(long = "format", value_name = "TEMPLATE")]
    pub(crate) template: Option<String>,
    /// Key prefix under which engines register containers
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// Service or container name
    #[arg(value_name = "NAME")]
    pub(crate) service: String,
}

/// Explain why a service or container is down, or why clients cannot find it.
///
/// Prints the problems that concern the name, one line per instance, and recent changes. In a cluster it also
/// explains why a container was placed on its host, what it is waiting for, or why no host was eligible. Queries
/// the store and, if reachable, the engine (--host).
///
/// Exits with 1 if clients cannot find NAME. A scheduled job exits with 0 during and between its runs, unless it has a
/// serious problem.
///
/// Example: berth why web
#[derive(Debug, Clone, Args)]
pub(crate) struct WhyArgs {
    /// Key prefix under which engines register containers
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// Explain instead whether this container or service reaches NAME; exit code 1 if it does not
    #[arg(long, value_name = "CONTAINER")]
    pub(crate) from: Option<String>,
    /// The name of a service or of a container, or a container's id
    #[arg(value_name = "NAME")]
    pub(crate) service: String,
}

/// A container port filter, for one protocol or for all.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortFilter {
    pub(crate) port: u16,
    pub(crate) protocol: Option<String>,
}

impl PortFilter {
    /// Whether the port and protocol match this filter.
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

/// Parses a port such as 80 or 53/udp.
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

/// Run a command whenever a key or a service's addresses change.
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
    /// Start with the first change after this index
    #[arg(long, value_name = "INDEX", conflicts_with = "service")]
    pub(crate) after_index: Option<u64>,
    /// Watch recursively
    #[arg(short, long, conflicts_with = "service")]
    pub(crate) recursive: bool,
    /// Watch the addresses of this service instead of a key
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Watch only this port of the service
    #[arg(long, value_name = "PORT[/PROTO]", value_parser = parse_port_filter, requires = "service")]
    pub(crate) port: Option<PortFilter>,
    /// Key prefix under which engines register containers
    #[arg(long, env, value_name = "KEY", default_value = "/services")]
    pub(crate) prefix: String,
    /// Key to watch; with --service there is no key, and this is the command's first argument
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
/// Prints the lock index once the lock is acquired. Waiters acquire the lock in FIFO order. Exits with the
/// command's exit code.
///
/// If the lock cannot be renewed, the command is stopped before another client can acquire it: SIGTERM after
/// 75% of --ttl, SIGKILL after 90%. All processes that it started are stopped too, including daemons. The
/// command is also stopped if this process is killed, or suspended (Ctrl-Z) for that long.
///
/// The command gets the lock index in BERTH_LOCK_INDEX. The index increases with each holder, so it works as
/// a fencing token: a database can reject writes with a lower index than the last one seen.
///
/// Berth's store serves the lock at /mod/v2/lock/KEY. On a store without that API, waiters queue as in-order keys
/// under KEY.
#[derive(Debug, Clone, Args)]
pub(crate) struct LockArgs {
    /// Seconds until the lock is released after its holder dies; the holder renews it after a third of that time
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(2..=86_400))]
    pub(crate) ttl: u64,
    /// Key of the lock
    pub(crate) key: String,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub(crate) command: Vec<OsString>,
}

/// Campaign in a leader election, or observe one.
///
/// Prints each leader's name on its own line. With NAME, campaigns and then stays leader until Ctrl-C. If
/// leadership cannot be renewed, reports this on standard error after 75% of --ttl, before any other
/// candidate can become leader.
///
/// On a store with the leader module the election is at /mod/v2/leader/KEY: GET returns the leader's name,
/// and candidates become leader in FIFO order. Give each candidate a unique name: a second client that uses
/// the leader's name is also treated as leader. On other stores KEY holds the leader's name.
#[derive(Debug, Clone, Args)]
pub(crate) struct ElectArgs {
    /// Seconds until another candidate can take over from a dead leader; the leader renews after a third of that time
    #[arg(long, value_name = "SECONDS", default_value_t = 10,
        value_parser = clap::value_parser!(u64).range(2..=86_400))]
    pub(crate) ttl: u64,
    /// Only print the leaders; do not campaign
    #[arg(long, conflicts_with = "name")]
    pub(crate) listen: bool,
    /// The key of the election
    pub(crate) key: String,
    /// Candidate name
    #[arg(required_unless_present = "listen")]
    pub(crate) name: Option<String>,
}

/// Write keys as JSON lines, for `berth import --keys`.
///
/// Each line is {"key":…,"value":…} or {"key":…,"dir":true}, with ttl, createdIndex and modifiedIndex.
/// Directories are read one at a time, so concurrent changes may be missing. Hidden keys (_name) are exported
/// only if given as arguments.
///
/// With --v3, writes the v3 keys of one revision with their leases, for `berth import --v3`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArgs {
    /// Keys or directories, with a leading slash; with --v3 key prefixes, and all keys if omitted
    #[arg(default_value = "/", default_value_if("v3", "true", ""), value_name = "KEY")]
    pub(crate) keys: Vec<String>,
    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) keyspace: KeyspaceFlags,
}

/// Import an image from a tar archive, or keys with --keys, --v3 or --etcd.
///
/// Example: tar -C rootfs -c . | berth import - app
///
/// Example: berth export > keys.json; berth import --keys keys.json
///
/// Example: berth import --etcd http://old:2379 --follow
#[derive(Debug, Clone, Args)]
#[command(group(ArgGroup::new("key_file_format").args(["keys", "v3"]).multiple(true)))]
pub(crate) struct ImportCommandArgs {
    #[command(flatten)]
    pub(crate) image: ImportArgs,
    /// Import keys, from `berth export` output or a /v2/keys response
    #[arg(long, help_heading = "Keys", conflicts_with_all = ["reference", "change", "message"])]
    pub(crate) keys: bool,
    /// Import v3 keys and their leases, from `berth export --v3` output
    #[arg(long, help_heading = "Keys", conflicts_with_all = ["reference", "change", "message"])]
    #[arg(conflicts_with_all = ["etcd", "follow", "etcd_user", "etcd_cacert", "etcd_cert", "etcd_key"])]
    pub(crate) v3: bool,
    /// Prefix to add to every key
    #[arg(long, value_name = "KEY", requires = "key_file_format", help_heading = "Keys")]
    pub(crate) prefix: Option<String>,
    /// Keep existing keys as they are
    #[arg(long, requires = "key_file_format", help_heading = "Keys")]
    pub(crate) skip_existing: bool,
    /// Copy the v3 keys and leases of a running etcd; give its client URLs instead of the archive
    #[arg(long, help_heading = "From etcd 3", conflicts_with_all = ["reference", "change", "message", "keys"])]
    pub(crate) etcd: bool,
    /// After the initial copy, keep replicating etcd's changes until Ctrl-C
    #[arg(long, requires = "etcd", help_heading = "From etcd 3")]
    pub(crate) follow: bool,
    /// etcd user with read access to all keys; prompts for the password if it is omitted
    #[arg(
        long,
        value_name = "NAME[:PASSWORD]",
        requires = "etcd",
        help_heading = "From etcd 3"
    )]
    pub(crate) etcd_user: Option<String>,
    /// CA certificate for verifying etcd
    #[arg(long, value_name = "FILE", requires = "etcd", help_heading = "From etcd 3")]
    pub(crate) etcd_cacert: Option<PathBuf>,
    /// A client certificate for etcd
    #[arg(long, value_name = "FILE", requires_all = ["etcd", "etcd_key"], help_heading = "From etcd 3")]
    pub(crate) etcd_cert: Option<PathBuf>,
    /// Private key of --etcd-cert
    #[arg(long, value_name = "FILE", requires = "etcd_cert", help_heading = "From etcd 3")]
    pub(crate) etcd_key: Option<PathBuf>,
}

/// List, add, remove and update store members, and transfer leadership.
///
/// A new member is promoted to voter automatically once it has caught up.
#[derive(Debug, Clone, Args)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    pub(crate) command: MemberCommand,
}

/// Subcommands of `berth member`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members
    List,
    /// Add a member; start it afterwards with the settings printed
    Add {
        /// Member name
        name: String,
        /// Peer URL of the new member
        peer_url: String,
    },
    /// Remove a member permanently
    Remove {
        /// Member ID
        id: String,
    },
    /// Change a member's peer URLs
    Update {
        /// Member ID
        id: String,
        /// New peer URLs, comma-separated
        peer_urls: String,
    },
    /// Transfer leadership to another member
    MoveLeader {
        /// ID or name of the new leader; defaults to the member with the most up-to-date log
        #[arg(value_name = "ID|NAME")]
        member: Option<String>,
    },
}

/// Check the members of a store that runs without engines.
///
/// Exit code 5 means that at least one member is unhealthy. For hosts that run `berth serve`, use `berth status`.
#[derive(Debug, Clone, Args)]
pub(crate) struct HealthArgs {
    /// Repeat the health check every ten seconds until Ctrl-C
    #[arg(short, long)]
    pub(crate) forever: bool,
}
