//! Greedy, slow, silent and oversized clients of v2 and v3 at once, against a member in a cgroup. A seed chooses them.

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{eventually, rounds, seed, until};
use bytes::Bytes;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::grpc::{Grpc, framed, put, range, watch};
use crate::memory::{Limited, TIMEOUT, WINDOW, txn_of};

const LARGE: usize = 1_000_000;
const ROUND: Duration = Duration::from_secs(6);

/// What a client does after it has sent its bytes.
#[derive(Clone, Copy)]
enum Reading {
    All,
    Slowly,
    Nothing,
}

/// A kind of client, and the most connections or calls of it in one round.
enum Client {
    Http(usize, Bytes, Reading),
    /// Calls that are read to their end.
    Calls(usize, &'static str, Bytes),
    /// Calls that are neither finished nor read.
    Abandoned(usize, &'static str, Bytes),
}

fn http(line: &str, announced: usize, body: &str) -> Bytes {
    format!("{line} HTTP/1.1\r\nHost: a\r\nContent-Type: application/x-www-form-urlencoded\r\nContent-Length: {announced}\r\n\r\n{body}").into()
}

fn clients() -> Vec<Client> {
    let whole = |line: &str, body: &str| http(line, body.len(), body);
    let (form, large) = (format!("value={}", "v".repeat(LARGE)), framed(&put("hot", LARGE)));
    let everything = r#"{"key":"AA==","range_end":"AA=="}"#;
    vec![
        // Greedy.
        Client::Http(24, whole("PUT /v2/keys/hot", &form), Reading::All),
        Client::Calls(30, "KV/Put", large.clone()),
        Client::Calls(3_000, "KV/Put", framed(&put("small", 100))),
        Client::Calls(300, "KV/Range", framed(&range("cold/0", ""))),
        Client::Abandoned(1_500, "Watch/Watch", framed(&watch(vec![b'k'; 60_000]))),
        // Slow.
        Client::Http(40, whole("GET /v2/keys/cold", ""), Reading::Slowly),
        Client::Http(20, whole("POST /v3/kv/range", everything), Reading::Slowly),
        // Silent.
        Client::Http(40, http("PUT /v2/keys/never", 3 << 19, &form), Reading::Nothing),
        Client::Http(
            100,
            whole("GET /v2/keys/hot?wait=true&stream=true", ""),
            Reading::Nothing,
        ),
        Client::Http(2, whole("GET /berth/backup", ""), Reading::Nothing),
        Client::Abandoned(2_000, "KV/Put", large.slice(..5)),
        Client::Abandoned(600, "KV/Put", large.slice(..LARGE)),
        Client::Abandoned(1_000, "KV/Range", framed(&range("\0", "\0"))),
        Client::Abandoned(1_000, "Watch/Watch", framed(&watch("hot"))),
        // Oversized.
        Client::Http(10, whole("PUT /v2/keys/never", &form.repeat(4)), Reading::All),
        Client::Http(
            4,
            whole("POST /v3/kv/txn", &format!("[{}0]", r#"{"":0},"#.repeat(350_000))),
            Reading::All,
        ),
        Client::Calls(10, "KV/Put", framed(&put("never", 4 * LARGE))),
        Client::Calls(4, "KV/Txn", framed(&txn_of(64, txn_of(64, range("cold/0", ""))))),
    ]
}

/// The member may close any of these connections.
async fn send(address: SocketAddr, request: Bytes, reading: Reading) -> Option<()> {
    let mut socket = TcpStream::connect(address).await.ok()?;
    socket.write_all(&request).await.ok()?;
    let mut ticks = tokio::time::interval(Duration::from_millis(500));
    loop {
        match reading {
            Reading::All => {
                return tokio::io::copy(&mut socket, &mut tokio::io::sink())
                    .await
                    .ok()
                    .map(drop);
            }
            Reading::Slowly => drop(ticks.tick().await),
            Reading::Nothing => pending().await,
        }
        socket.read_exact(&mut [0; 4096]).await.ok()?;
    }
}

async fn call(address: SocketAddr, count: usize, method: &'static str, request: Bytes) -> Option<()> {
    Grpc::connect(address, WINDOW)
        .await
        .errors_of(count, method, request)
        .await;
    None
}

async fn abandon(address: SocketAddr, count: usize, method: &'static str, request: Bytes) -> Option<()> {
    let (client, mut open) = (Grpc::connect(address, 0).await, Vec::new());
    for _ in 0..count {
        open.push(client.begin(method, request.clone(), false).await.ok()?);
    }
    pending().await
}

/// Starts all kinds in a random order and number. Their connections end with the runtime.
fn round(address: SocketAddr, clients: &mut [Client], random: &mut fastrand::Rng) {
    random.shuffle(clients);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _entered = runtime.enter();
    let mut tasks = JoinSet::new();
    for client in clients {
        let (Client::Http(most, ..) | Client::Calls(most, ..) | Client::Abandoned(most, ..)) = *client;
        let count = random.usize(most / 2..=most);
        match client {
            Client::Http(_, request, reading) => {
                tasks.extend((0..count).map(|_| send(address, request.clone(), *reading)))
            }
            Client::Calls(_, method, request) => {
                drop(tasks.spawn(call(address, count, method, request.clone())))
            }
            Client::Abandoned(_, method, request) => {
                drop(tasks.spawn(abandon(address, count, method, request.clone())))
            }
        }
    }
    drop(runtime.block_on(tokio::time::timeout(ROUND, tasks.join_all())));
}

#[test]
fn a_member_survives_bad_clients_and_takes_every_ordinary_write() {
    let (mut member, mut random, mut clients) =
        (Limited::start(), fastrand::Rng::with_seed(seed(45)), clients());
    let (address, value, mut written) = (member.store.address(), "v".repeat(LARGE), Vec::new());
    for number in 0..rounds(8, 30) {
        member.v3().put(&format!("cold/{number}"), &value).unwrap();
        assert_eq!(member.v2("PUT", &format!("cold/{number}"), &value).status, 201);
    }
    for _ in 0..rounds(2, 30) {
        let revision = std::thread::scope(|scope| {
            let storm = scope.spawn(|| round(address, &mut clients, &mut random));
            until("the end of the round", 2 * TIMEOUT, || {
                let (key, value) = (
                    format!("own/{}", written.len()),
                    &value[..if written.len() % 20 == 19 { 100_000 } else { 500 }],
                );
                let response = member.v2("PUT", &key, value);
                assert_eq!(response.status, 201, "{}", response.text());
                let revision = member.v3().put(&key, value).unwrap();
                written.push((key, value));
                storm.is_finished().then_some(revision)
            })
        });
        // A full store refuses every client's puts.
        member.v3().ok("kv/compaction", &json!({ "revision": revision }));
    }
    eventually("the memory to be given back", TIMEOUT, || {
        (member.metric("berth_memory_clients_bytes") < 256 << 10).then_some(())
    });
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.store.id())).unwrap();
    println!(
        "{} writes; {}",
        2 * written.len(),
        status.lines().find(|line| line.starts_with("VmHWM")).unwrap()
    );
    member.store.kill();
    member.store.restart();
    for (key, value) in written {
        assert!(
            member.v2("GET", &key, "").json()["node"]["value"] == value,
            "{key}"
        );
        assert!(member.v3().get(&key).unwrap().as_deref() == Some(value), "{key}");
    }
}
