//! Flags of the cluster management commands.

use std::path::PathBuf;

use berth_wire::alerts::AlertFormat;
use berth_wire::backups::Keep;
use berth_wire::network::Cidr;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};

use super::access::AccessCommand;
use super::machine::MachineCommand;

/// `berth cluster set` needs one of these flags.
const SETTINGS: [&str; 15] = [
    "strategy",
    "network",
    "range",
    "log_opt",
    "acme_directory",
    "acme_ca",
    "acme_email",
    "https_trust",
    "backup_to",
    "backup_env",
    "backup_key",
    "backup_keep",
    "notify_url",
    "heartbeat_url",
    "notify_details",
];

/// Cluster management commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Create a cluster, and manage its join token, CA and settings
    ///
    /// To add, remove and list hosts, use berth join, berth leave and berth hosts.
    #[command(subcommand)]
    Cluster(ClusterAction),
    Join(JoinArgs),
    /// Remove this host from its cluster
    ///
    /// The leaving host's containers keep running, as do the other hosts. The host returns to its standalone
    /// store, with the keys it had before joining. The cluster's keys stay in the cluster; the last host to
    /// leave keeps them, and also the services, overlays, secrets and configs, for its next berth cluster init.
    Leave {
        /// Leave even if the other hosts cannot be notified, or services will wait for this host's volumes
        #[arg(short, long)]
        force: bool,
        /// On the last host: delete the services, overlays, secrets and configs
        #[arg(long)]
        discard_services: bool,
    },
    Hosts(HostsArgs),
    /// List the HTTPS routes with their tasks, hosts and certificates
    ///
    /// A service gets a route from the label berth.https=NAME. Point that name at any of the hosts, and open their
    /// ports 80 and 443. Exit code 1 means that a route is not served by every running host, or that a renewal is
    /// failing or due. A name without a certificate shows the cause, and the time of its next order.
    Https {
        #[command(subcommand)]
        action: Option<HttpsAction>,
    },
    Drain(DrainArgs),
    Rebalance(RebalanceArgs),
    Recover(RecoverArgs),
    /// Provision machines as cluster hosts, like docker-machine
    #[command(subcommand)]
    Machine(MachineCommand),
    /// Manage who may use the cluster
    #[command(subcommand)]
    Access(AccessCommand),
}

/// Subcommands of `berth https`.
#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum HttpsAction {
    /// Order the certificates that have failed again, without waiting
    ///
    /// Use it after a correction that Berth cannot see, such as opening port 80 at your provider. Let's Encrypt allows
    /// five failures for a name, and one more every 12 minutes. Berth keeps the last one for this command. If that is
    /// used too, the order follows as soon as it is allowed.
    Retry,
}

/// Move the cluster's containers off a host, and place no new ones there
///
/// Each running container is stopped and then started on another host, one at a time, together with the
/// containers that it shares a bridge network with. Containers with a named volume or a bind mount stay, as do those
/// created through the host's local socket. The command lists them, and exits with code 1 if any is running.
/// Ctrl-C stops waiting but does not cancel the drain.
///
/// With --volumes, local volumes move too, with the containers and tasks that use them. They are copied while in
/// use, and their users stop only for the last changes. The old copy stays as NAME.moved-ID until you remove it.
///
/// Example: berth drain b
#[derive(Debug, Clone, Args)]
pub(crate) struct DrainArgs {
    /// Host name or ID, as shown by berth hosts
    #[arg(value_name = "HOST")]
    pub(crate) name: String,
    /// Allow containers on the host again; berth rebalance moves some back
    #[arg(long)]
    pub(crate) undo: bool,
    /// Also move the host's volumes, and exit with code 1 if one stays
    #[arg(long, conflicts_with = "undo")]
    pub(crate) volumes: bool,
}

/// Even out the number of containers on the hosts
///
/// Shows the planned moves, asks for confirmation on a terminal, then moves one container at a time. Only
/// containers that would be rescheduled after a host failure, and replicas of services without a volume, are moved.
#[derive(Debug, Clone, Args)]
pub(crate) struct RebalanceArgs {
    /// Only show what would move
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Do not prompt for confirmation; there is no prompt without a terminal
    #[arg(short, long, visible_alias = "yes", visible_short_alias = 'y')]
    pub(crate) force: bool,
}

/// Placement strategy for choosing among eligible hosts.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum StrategyName {
    /// Prefer the host with the fewest replicas of the container, then the least loaded
    Spread,
    /// Prefer the most loaded host that still fits the container
    Binpack,
}

/// How container traffic crosses hosts.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum NetworkModeName {
    /// Inside WireGuard
    Encrypted,
    /// Unencrypted, for trusted links without NAT
    Plain,
    /// Through published ports only
    Off,
}

/// Subcommands of `berth cluster`.
#[derive(Debug, Subcommand)]
pub(crate) enum ClusterAction {
    /// Create a cluster with this host as its first, and print the join command
    ///
    /// This host's containers and keys are kept. Open 2377/tcp, 2380/tcp and 2377/udp between the hosts, and run the
    /// printed command on each of the others. `berth -H cluster compose up -d` then deploys a project across them.
    Init(ClusterInitArgs),
    /// Print the command that joins another host to this cluster
    ///
    /// The token expires one day after it was last printed. Until then, this command prints the same token again.
    Token {
        /// Revoke the current token, and print a new one
        #[arg(long)]
        rotate: bool,
    },
    /// Replace the cluster's CA, the hosts' keys and the join token
    ///
    /// Use this if you do not trust a removed host, which may have kept them. Containers keep running. Offline hosts
    /// must join again, and all grants of berth access become void. Backups must be off, and then need a new
    /// repository with a new key and new credentials: every host knew the old ones.
    RotateCa,
    /// Continue with the surviving hosts after the loss of a majority
    ///
    /// Run it on a host that berth hosts shows as member or copy. It lists what is lost, and asks first. Containers
    /// keep running. The other hosts follow by themselves, also those that return later.
    RestoreQuorum {
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Let a machine with a copied disk take the place of its original
    ///
    /// Run it on the copy, once the original is switched off for good. The copy continues as that host, with its
    /// services and secrets. It lacks what the original has written to its volumes since the disk was copied.
    KeepCopy,
    /// List, show, replace or delete the cluster's documents that Berth cannot read
    ///
    /// Without KEY, it lists them. With KEY alone, it prints that document's text. Whatever depends on such a document
    /// keeps running, but neither changes nor heals until the document is replaced or deleted.
    Repair {
        /// The document's key, as berth status names it
        key: Option<String>,
        /// Replace the document with the text of this file
        #[arg(long, value_name = "FILE", requires = "key")]
        from: Option<std::path::PathBuf>,
        /// Delete the document; hosts write back what their running containers need
        #[arg(long, requires = "key", conflicts_with = "from")]
        delete: bool,
    },
    /// Show where alerts and heartbeats go, and whether they arrive
    ///
    /// It exits with 1 while a receiver fails. To change them, use berth cluster set.
    Alerts,
    /// Change the placement strategy, the cluster network, the limits of logs, HTTPS, the backups or the alerts
    ///
    /// Backups need restic 0.18 or later on every host. They save the cluster's state and all named volumes hourly.
    ///
    /// Example: berth cluster set --backup-to s3:https://s3.example.com/shop --backup-env s3.env --backup-key shop.key
    #[command(group = ArgGroup::new("setting").args(SETTINGS).multiple(true).required(true))]
    Set {
        #[command(flatten)]
        settings: ClusterSettingFlags,
        #[command(flatten)]
        backups: BackupSettingFlags,
        #[command(flatten)]
        alerts: Box<AlertSettingFlags>,
    },
}

/// Flags of a new cluster.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterInitArgs {
    /// Address advertised to the other hosts, or an interface name
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) advertise_addr: String,
    /// Listen address for the other hosts; defaults to port 2377 on all addresses
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) listen_addr: String,
    #[command(flatten)]
    pub(crate) settings: ClusterSettingFlags,
}

/// The settings that all hosts of a cluster share.
#[derive(Debug, Clone, Args)]
pub(crate) struct ClusterSettingFlags {
    /// Set the placement strategy for choosing among eligible hosts; a new cluster uses spread
    #[arg(long, value_enum)]
    pub(crate) strategy: Option<StrategyName>,
    /// Set the mode of the cluster network, in which containers reach each other across hosts over 2377/udp; a
    /// new cluster is encrypted
    #[arg(long, value_enum, value_name = "MODE")]
    pub(crate) network: Option<NetworkModeName>,
    /// Addresses of the cluster network, a /8 to /16; defaults to an unused /13 of 10.0.0.0/8. Can change only
    /// while the network is off
    #[arg(long, value_name = "CIDR")]
    pub(crate) range: Option<Cidr>,
    /// Default log option of new containers and tasks, such as max-size=50m; may be repeated. These replace all earlier
    /// ones, and '' leaves none. A host's --log-opt and a container's own options override them
    #[arg(long, value_name = "NAME=VALUE")]
    pub(crate) log_opt: Vec<String>,
    #[command(flatten)]
    pub(crate) https: HttpsSettingFlags,
}

/// Where the certificates of HTTPS routes come from, and which proxies stand before the hosts.
#[derive(Debug, Clone, Args)]
pub(crate) struct HttpsSettingFlags {
    /// Order the certificates of HTTPS routes at this ACME directory; '' returns to Let's Encrypt
    #[arg(long, value_name = "URL")]
    pub(crate) acme_directory: Option<String>,
    /// Also trust the PEM certificates in this file for the ACME directory; '' leaves only the system's
    #[arg(long, value_name = "FILE")]
    pub(crate) acme_ca: Option<String>,
    /// Contact address of the ACME account; '' leaves none
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) acme_email: Option<String>,
    /// Believe the X-Forwarded and PROXY headers of peers in these subnets, such as a load balancer. These replace all
    /// earlier ones, and '' leaves none
    #[arg(long, value_name = "CIDR[,..]", value_delimiter = ',')]
    pub(crate) https_trust: Option<Vec<String>>,
}

/// Where the cluster reports its problems.
#[derive(Debug, Clone, Args)]
pub(crate) struct AlertSettingFlags {
    /// Send alerts to this webhook of a chat or a program, and send a test alert now; - reads the URL from standard
    /// input, and '' stops alerts
    #[arg(long, value_name = "URL")]
    pub(crate) notify_url: Option<String>,
    /// Name the chat behind --notify-url, if the URL does not show it
    #[arg(long, value_name = "FORMAT", requires = "notify_url", value_parser = AlertFormat::NAMES)]
    pub(crate) notify_format: Option<String>,
    /// Fetch this URL every minute while the cluster has quorum, so that an outside service notices an outage; - reads
    /// it from standard input, and '' stops that
    #[arg(long, value_name = "URL")]
    pub(crate) heartbeat_url: Option<String>,
    /// Quote logs and errors in alerts, although they may hold secrets; --notify-details=false stops that
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) notify_details: Option<bool>,
}

/// The cluster's backup repository.
#[derive(Debug, Clone, Args)]
pub(crate) struct BackupSettingFlags {
    /// Back up to s3:URL, sftp:USER@HOST:PATH, rest:URL or a directory that all hosts mount; off stops backups, and
    /// still allows restores
    #[arg(long, value_name = "REPOSITORY")]
    pub(crate) backup_to: Option<String>,
    /// Read the repository's credentials from this file of NAME=VALUE lines
    #[arg(long, value_name = "FILE")]
    pub(crate) backup_env: Option<PathBuf>,
    /// Encrypt backups with the key in this file, which is created if it does not exist
    #[arg(long, value_name = "FILE")]
    pub(crate) backup_key: Option<PathBuf>,
    /// Keep all snapshots of some hours, plus daily and weekly ones, and delete the others now; at first 24h,7d,4w
    #[arg(long, value_name = "PERIODS")]
    pub(crate) backup_keep: Option<Keep>,
}

/// Join this host to a cluster
///
/// The joining host's containers keep running. Its key-value store is replaced by the cluster's, which
/// applications reach at the same endpoints as before.
#[derive(Debug, Clone, Args)]
pub(crate) struct JoinArgs {
    /// Join token printed by `berth cluster init` or `berth cluster token`; - reads it from standard input, which
    /// hides it from other users
    #[arg(required = true, value_name = "TOKEN")]
    pub(crate) token: Vec<String>,
    /// Address advertised to the other hosts, or an interface name
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) advertise_addr: String,
    /// Listen address for the other hosts; defaults to port 2377 on all addresses
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) listen_addr: String,
    /// Address of a cluster host, overriding the addresses in the token; may be repeated
    #[arg(long, value_name = "ADDR[:PORT]")]
    pub(crate) remote_addr: Vec<String>,
    /// Copy this host's local keys to the cluster store, skipping keys that already exist
    #[arg(long, conflicts_with = "drop_keys")]
    pub(crate) keep_keys: bool,
    /// Do not copy this host's local keys to the cluster; berth leave restores them
    #[arg(long)]
    pub(crate) drop_keys: bool,
}

/// Recreate a cluster from its backups, after the loss of all hosts
///
/// Run this on a new machine, which becomes the first host. Keys, users, services, releases, secrets, networks and
/// images return as of the cluster's last snapshot. The command names what is missing, and prints the join command.
/// Volumes follow with berth volume restore --lost. The repository is only read, and no old host is contacted.
///
/// Services and schedules start with their real secrets, and may send mail or take payments: in a drill, add --stopped.
///
/// Example: berth recover /mnt/backup --backup-key shop.key
#[derive(Debug, Clone, Args)]
pub(crate) struct RecoverArgs {
    /// The repository, as given to berth cluster set --backup-to
    pub(crate) repository: String,
    /// File with the repository's key
    #[arg(long, value_name = "FILE")]
    pub(crate) backup_key: PathBuf,
    /// File with the repository's credentials, as NAME=VALUE lines
    #[arg(long, value_name = "FILE")]
    pub(crate) backup_env: Option<PathBuf>,
    /// Use this snapshot of the cluster instead of the newest
    #[arg(long, value_name = "ID")]
    pub(crate) snapshot: Option<String>,
    /// Address advertised to the other hosts, or an interface name
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) advertise_addr: String,
    /// Listen address for the other hosts; defaults to port 2377 on all addresses
    #[arg(long, value_name = "ADDR[:PORT]", default_value = "")]
    pub(crate) listen_addr: String,
    /// Start nothing; plain containers then return only with their volumes
    #[arg(long)]
    pub(crate) stopped: bool,
    /// Continue although this host has keys; its store is kept as store.before-join
    #[arg(long)]
    pub(crate) drop_keys: bool,
    /// Continue without the images that cannot be loaded, and name them
    #[arg(long)]
    pub(crate) skip_damaged_images: bool,
}

/// List the hosts of the cluster
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct HostsArgs {
    #[command(subcommand)]
    pub(crate) command: Option<HostsCommand>,
}

/// Subcommands of `berth hosts`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum HostsCommand {
    /// Set or remove host labels, used by placement constraints
    ///
    /// Example: berth hosts label b storage=ssd zone-
    Label {
        /// Host name or ID, as shown by berth hosts
        #[arg(value_name = "HOST")]
        name: String,
        /// NAME=VALUE sets a label; NAME- removes one that was set with this command
        #[arg(required = true, value_name = "LABEL")]
        labels: Vec<String>,
    },
    /// Remove hosts permanently
    Rm {
        /// Names or ids, as berth hosts shows them
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
        /// Remove hosts even if they are up, or have volumes for which services will wait
        #[arg(short, long)]
        force: bool,
        /// Give up this volume of the host, so that its replicas start without their data; may be repeated
        #[arg(long, value_name = "NAME", requires = "force")]
        abandon_volume: Vec<String>,
    },
}
