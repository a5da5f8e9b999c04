//! Three members with a million keys: how fast the keys are imported, and how long the largest requests delay other clients.

use std::cell::Cell;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_harness::{Berth, Cluster, Response, Scratch, Store, request_within};

use crate::figures::{cpu_seconds, table, wished};

/// Keys of 64 bytes, unless `BERTH_BENCH_KEYS` names another number, and the directories that they are spread over.
const KEYS: u32 = 1_000_000;
const DIRECTORIES: u32 = 100;

/// Longest wait for one answer.
const PATIENCE: Duration = Duration::from_secs(120);

/// Each kind of other request is due this often.
const PACE: Duration = Duration::from_millis(5);

/// Clients that take turns with one kind of request. A single one falls further and further behind as soon as each of its requests
/// takes longer than [`PACE`].
const MANY: u32 = 16;

/// The least time of a measurement. A request that takes less is repeated, or followed by quiet if it cannot be. In a
/// shorter time one slow flush of the disk would be the 99th percentile.
const WINDOW: Duration = Duration::from_secs(10);

/// The bytes of the largest value; a store takes a little more.
const LARGEST_VALUE: usize = 1 << 20;

/// The pause between two writes of that value, where they are not to take all that the members can do.
const APART: Duration = Duration::from_millis(200);

/// The requests of the other clients: method, target and body.
const OTHERS: [(&str, &str, &str); 2] = [
    ("PUT", "/v2/keys/other", "value=1"),
    ("GET", "/v2/keys/other?quorum=true", ""),
];

/// Prints the rates of the imports, then a row for each large request.
pub(crate) fn run(berth: &Berth) -> anyhow::Result<()> {
    let keys = wished("BERTH_BENCH_KEYS").unwrap_or(KEYS);
    let scratch = Scratch::new();
    let file = scratch.join("keys");
    write_keys(&file, keys)?;
    let alone = import(berth, Store::start(berth, &scratch).address(), &file, keys)?;
    let cluster = Cluster::start(berth, &scratch, 3, &[]);
    cluster.wait_all();
    let leader = cluster.client(cluster.leader());
    let first_term = term(leader)?;
    let together = import(berth, leader, &file, keys)?;
    table(
        &[&format!("import of {keys} keys"), "thousand a second"],
        &[("one member", alone), ("three members", together)]
            .map(|(into, rate)| vec![into.to_owned(), format!("{rate:.1}")]),
    );
    table(
        &[
            "request to the leader",
            "takes",
            "others: p99",
            "more than alone",
            "longest",
        ],
        &large_requests(berth, &cluster, &scratch)?,
    );
    println!(
        "\nelections since before the import: {}",
        term(leader)? - first_term
    );
    Ok(())
}

/// Writes leave snapshots running, which would count against the next request.
fn wait_for_quiet(cluster: &Cluster) -> anyhow::Result<()> {
    let spent = || cluster.ids().into_iter().map(cpu_seconds).sum::<f64>();
    let begun = Instant::now();
    loop {
        let before = spent();
        wait_until(Instant::now() + Duration::from_secs(1));
        if spent() - before < 0.1 {
            return Ok(());
        }
        ensure!(begun.elapsed() < PATIENCE, "the members do not come to rest");
    }
}

fn write_keys(file: &Path, keys: u32) -> anyhow::Result<()> {
    let mut out = BufWriter::new(File::create(file)?);
    for number in 0..keys {
        let directory = number % DIRECTORIES;
        writeln!(
            out,
            r#"{{"key":"/fill/{directory}/{number}","value":"{number:064}"}}"#
        )?;
    }
    Ok(out.flush()?)
}

/// Thousands of keys a second.
fn import(berth: &Berth, address: SocketAddr, file: &Path, keys: u32) -> anyhow::Result<f64> {
    let begun = Instant::now();
    command(berth, address, &["import", "--keys", &file.to_string_lossy()])?;
    Ok(f64::from(keys) / milliseconds(begun.elapsed()))
}

/// Runs a command without the harness's limit of time; each of its requests has one.
fn command(berth: &Berth, address: SocketAddr, words: &[&str]) -> anyhow::Result<()> {
    let url = format!("http://{address}");
    let ended = berth
        .command(&[&["--endpoints", &url], words].concat())
        .output()?;
    ensure!(
        ended.status.success(),
        "{words:?}: {}",
        String::from_utf8_lossy(&ended.stderr)
    );
    Ok(())
}

fn large_requests(berth: &Berth, cluster: &Cluster, scratch: &Scratch) -> anyhow::Result<Vec<Vec<String>>> {
    let leader = cluster.client(cluster.leader());
    let send = |method: &str, target: &str, body: &str| ask(leader, (method, target, body)).map(drop);
    let (backups, value) = (Cell::new(0), format!("value={}", "x".repeat(LARGEST_VALUE)));
    // They stay until the end: removing one would keep the disk busy too.
    let take_backup = || {
        let file = scratch.join(&format!("backup-{}", backups.replace(backups.get() + 1)));
        command(berth, leader, &["backup", &file.to_string_lossy()])
    };
    let put_large = || send("PUT", "/v2/keys/large", &value);
    let at_once = Some(Duration::ZERO);
    let requests: [(&str, Option<Duration>, Request<'_>); 7] = [
        ("none", None, &|| Ok(())),
        ("GET of all keys", at_once, &|| {
            send("GET", "/v2/keys/?recursive=true", "")
        }),
        ("the same, sorted and with quorum", at_once, &|| {
            send("GET", "/v2/keys/?recursive=true&sorted=true&quorum=true", "")
        }),
        ("backup", at_once, &take_backup),
        ("PUT of 1 MiB, 200 ms apart", Some(APART), &put_large),
        ("the same without a pause", at_once, &put_large),
        ("DELETE of all keys", None, &|| {
            send("DELETE", "/v2/keys/fill?recursive=true", "")
        }),
    ];
    let (mut rows, mut alone) = (Vec::new(), None);
    for (name, pause, request) in requests {
        wait_for_quiet(cluster)?;
        let (takes, waits) = beside_others(leader, pause, request).context(name.to_owned())?;
        let (p99, longest) = (waits[waits.len() * 99 / 100], waits[waits.len() - 1]);
        let figures = [takes, p99, p99 - *alone.get_or_insert(p99), longest];
        let figures = figures.map(|figure| format!("{figure:.1} ms"));
        rows.push(std::iter::once(name.to_owned()).chain(figures).collect());
    }
    Ok(rows)
}

type Request<'a> = &'a dyn Fn() -> anyhow::Result<()>;

/// The milliseconds of the slowest such request, and those that the other clients waited meanwhile, in rising order.
fn beside_others(
    leader: SocketAddr,
    pause: Option<Duration>,
    request: Request<'_>,
) -> anyhow::Result<(f64, Vec<f64>)> {
    ask(leader, OTHERS[0])?;
    let over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let begun = Instant::now();
        let others = (0..MANY).flat_map(|turn| {
            let rhythm = (begun + PACE * turn, PACE * MANY);
            OTHERS.map(|other| scope.spawn(move || keep_asking(leader, other, rhythm, over)))
        });
        let others: Vec<_> = others.collect();
        let takes = fill_window(pause, request);
        over.store(true, Ordering::Relaxed);
        let mut waits = Vec::new();
        for other in others {
            waits.extend(other.join().ok().context("a client failed")??);
        }
        ensure!(!waits.is_empty(), "the other clients sent nothing");
        waits.sort_by(f64::total_cmp);
        Ok((takes?, waits))
    })
}

/// Repeats the request after each pause; without one it is sent once.
fn fill_window(pause: Option<Duration>, request: Request<'_>) -> anyhow::Result<f64> {
    let (end, mut slowest) = (Instant::now() + WINDOW, Duration::ZERO);
    loop {
        let begun = Instant::now();
        request()?;
        slowest = slowest.max(begun.elapsed());
        wait_until(pause.map_or(end, |pause| Instant::now() + pause));
        if Instant::now() >= end {
            return Ok(milliseconds(slowest));
        }
    }
}

/// Each wait counts from the moment when its request was due: a stall then delays as many requests as it would for real clients.
fn keep_asking(
    leader: SocketAddr,
    request: (&str, &str, &str),
    (mut due, pace): (Instant, Duration),
    over: &AtomicBool,
) -> anyhow::Result<Vec<f64>> {
    let (mut waits, mut end) = (Vec::new(), None);
    while end.is_none_or(|end| due < end) {
        wait_until(due);
        if let Err(error) = ask(leader, request) {
            println!("another client's request failed: {error:#}");
        }
        waits.push(milliseconds(due.elapsed()));
        ensure!(
            due.elapsed() < PATIENCE,
            "the store does not keep up with the other clients"
        );
        due += pace;
        end = end.or_else(|| over.load(Ordering::Relaxed).then(Instant::now));
    }
    Ok(waits)
}

fn wait_until(moment: Instant) {
    while let Some(left) = moment.checked_duration_since(Instant::now()) {
        std::thread::park_timeout(left);
    }
}

fn ask(address: SocketAddr, (method, target, body): (&str, &str, &str)) -> anyhow::Result<Response> {
    let form = [("Content-Type", "application/x-www-form-urlencoded")];
    let answer = request_within(address, method, target, &form, body.as_bytes(), PATIENCE)?;
    ensure!(answer.status < 300, "{method} {target}: {}", answer.text());
    Ok(answer)
}

/// Raft's term, which each election raises.
fn term(address: SocketAddr) -> anyhow::Result<u64> {
    let answer = ask(address, OTHERS[0])?;
    Ok(answer.header("x-raft-term").context("no term")?.parse()?)
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
