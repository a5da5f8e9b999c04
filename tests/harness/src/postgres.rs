//! A real PostgreSQL as an image, and a client that remembers which rows the server has acknowledged.

mod session;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use self::session::Session;
use crate::{Hosts, Lan, run, until, write_busybox_rootfs};

/// Timeout for making the image, for a server to accept writes, and for loading a gigabyte.
const TIMEOUT: Duration = Duration::from_secs(180);
/// After this time the outcome of a write is unknown, and the writer connects again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two writes or attempts to connect.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Seven rows of `stock` fill a page of 8 KiB.
const ROWS_PER_MEBIBYTE: u64 = 7 * 128;

/// SIGINT is PostgreSQL's fast shutdown, which does not wait for clients.
const IMAGE_SETTINGS: [&str; 4] = [
    "USER app",
    "ENV PATH=/bin PGDATABASE=postgres TZ=UTC",
    "STOPSIGNAL SIGINT",
    r#"CMD ["start"]"#,
];
const HEALTH_CHECK: &str = r#"HEALTHCHECK --interval=200ms --retries=600 CMD ["pg_isready", "-h", "127.0.0.1"]"#;

/// Imports the installed PostgreSQL as the image `postgres` on the first host. It keeps its data in `/data`, and
/// trusts every client.
///
/// # Panics
/// If PostgreSQL is missing or the import fails.
pub fn import_postgres_image(hosts: &Hosts) {
    let directory = tempfile::tempdir().unwrap();
    let archive = write_busybox_rootfs(directory.path());
    let script = ["-c", include_str!("postgres/image.sh"), "bash"];
    run(Command::new("bash").args(script).arg(&archive), TIMEOUT).ok();
    import_archive(hosts, &archive, &["--change", HEALTH_CHECK]);
}

/// Like [`import_postgres_image`], but cheaper to make, start and move. It has no clients and no health check, and a
/// new database has the empty table `ledger (id int primary key)`.
///
/// # Panics
/// If PostgreSQL is missing or the import fails.
pub fn import_small_postgres_image(hosts: &Hosts) {
    let directory = tempfile::tempdir().unwrap();
    let cache = std::env::var_os("BERTH_TEST_CACHE").map_or_else(|| directory.path().to_owned(), PathBuf::from);
    let (base, archive) = (write_busybox_rootfs(directory.path()), cache.join("postgres.tar"));
    let script = ["-c", include_str!("postgres/small_image.sh"), "bash"];
    run(Command::new("bash").args(script).arg(base).arg(&archive), TIMEOUT).ok();
    import_archive(hosts, &archive, &[]);
}

fn import_archive(hosts: &Hosts, archive: &Path, flags: &[&str]) {
    let mut import = hosts.command(0, "berth.sock", &["import"]);
    import.args(IMAGE_SETTINGS.iter().flat_map(|setting| ["--change", *setting]));
    run(import.args(flags).arg(archive).arg("postgres"), TIMEOUT).ok();
}

/// Makes one attempt to run SQL at port 5432 of a host, and returns the first column of the rows.
///
/// # Errors
/// If the connection or a statement fails. The transaction may still have been committed.
pub fn query_postgres_at(lan: &Lan, host: u8, sql: &str) -> std::io::Result<Vec<String>> {
    let address = SocketAddr::new(lan.address(host), 5432);
    lan.run_in_bridge_netns(|| Session::open(address, WRITE_TIMEOUT)?.query(sql))
}

/// Runs SQL once on the primary at port 5432 of any of three hosts, and returns the first column of the rows.
///
/// # Panics
/// If no server becomes ready, or a statement fails.
pub fn query_postgres(lan: &Lan, sql: &str) -> Vec<String> {
    let connect = || {
        addresses(lan).into_iter().find_map(|address| {
            let mut session = Session::open(address, TIMEOUT).ok()?;
            (session.query("select pg_is_in_recovery()").ok()? == ["f"]).then_some(session)
        })
    };
    let mut session = lan.run_in_bridge_netns(|| until("a connection to PostgreSQL", TIMEOUT, connect));
    session.query(sql).unwrap_or_else(|error| panic!("{sql}: {error}"))
}

fn addresses(lan: &Lan) -> [SocketAddr; 3] {
    [0, 1, 2].map(|index| SocketAddr::new(lan.address(index), 5432))
}

/// An order that the server has acknowledged.
#[derive(Debug, Clone, Copy)]
struct Commit {
    id: u64,
    time: Instant,
}

/// A client outside the cluster that writes until it is dropped. Each transaction inserts an order and updates a
/// random row of a large table.
#[derive(Debug)]
pub struct PostgresWriter {
    commits: Arc<Mutex<Vec<Commit>>>,
    _stop: Sender<()>,
}

impl PostgresWriter {
    /// Loads a table of this size, and returns after the first commit.
    ///
    /// # Panics
    /// As [`query_postgres`].
    #[must_use]
    pub fn start(lan: &Lan, mebibytes: u64) -> Self {
        let rows = mebibytes * ROWS_PER_MEBIBYTE;
        let load = format!(
            "create table orders (id bigint primary key);
             create table stock as
                 select id, 0 as sold, repeat(md5(id::text), 31) as description from generate_series(1, {rows}) id;
             alter table stock add primary key (id)"
        );
        // Otherwise autovacuum would rewrite the whole table at some later time.
        for sql in [load.as_str(), "vacuum analyze stock", "checkpoint"] {
            query_postgres(lan, sql);
        }
        let (stop, stopped) = channel();
        let writer = Self {
            commits: Arc::default(),
            _stop: stop,
        };
        let (commits, addresses) = (Arc::clone(&writer.commits), addresses(lan));
        // A thread inherits the network namespace of its parent.
        lan.run_in_bridge_netns(move || {
            std::thread::spawn(move || write_until_stopped(addresses, rows, &commits, &stopped));
        });
        writer.commits_until_next();
        writer
    }

    /// Waits for one more commit, and returns all so far.
    fn commits_until_next(&self) -> Vec<Commit> {
        let now = Instant::now();
        until("PostgreSQL to commit a write", TIMEOUT, || {
            let commits = self.commits.lock().unwrap();
            (commits.last()?.time > now).then(|| commits.clone())
        })
    }

    /// The longest time between two commits, including the next one.
    ///
    /// # Panics
    /// If there is no further commit.
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        self.longest_gap_after(0)
    }

    /// Like [`Self::longest_gap`], from the last commit before `work`.
    #[must_use]
    pub fn longest_gap_during(&self, work: impl FnOnce()) -> Duration {
        let first = self.commits_until_next().len() - 1;
        work();
        self.longest_gap_after(first)
    }

    fn longest_gap_after(&self, first: usize) -> Duration {
        self.commits_until_next()[first..]
            .windows(2)
            .map(|pair| pair[1].time - pair[0].time)
            .max()
            .unwrap()
    }

    /// Waits for the next commit, and returns how many acknowledged rows the server lacks, and of how many.
    ///
    /// # Panics
    /// If there is no further commit, or the large table does not have exactly one update per order.
    #[must_use]
    pub fn count_lost_rows(&self, lan: &Lan) -> (usize, usize) {
        let commits = self.commits_until_next();
        let stored = BTreeSet::from_iter(query_postgres(lan, "select id from orders"));
        let balance = "select (select count(*) from orders) - (select sum(sold) from stock)";
        assert_eq!(query_postgres(lan, balance), ["0"], "orders without their update");
        let lost = commits.iter().filter(|commit| !stored.contains(&commit.id.to_string()));
        (lost.count(), commits.len())
    }
}

/// Never repeats an ID, since a write that has failed for the client may still have been committed.
fn write_until_stopped(addresses: [SocketAddr; 3], rows: u64, commits: &Mutex<Vec<Commit>>, stopped: &Receiver<()>) {
    let mut random = fastrand::Rng::with_seed(0);
    let mut session: Option<Session> = None;
    for (id, address) in (1..).zip(addresses.into_iter().cycle()) {
        if stopped.recv_timeout(WRITE_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        let row = random.u64(1..=rows);
        let sql = format!("insert into orders values ({id}); update stock set sold = sold + 1 where id = {row}");
        if let Some(mut open) = session.take().or_else(|| Session::open(address, WRITE_TIMEOUT).ok())
            && open.query(&sql).is_ok()
        {
            let time = Instant::now();
            commits.lock().unwrap().push(Commit { id, time });
            session = Some(open);
        }
    }
}
