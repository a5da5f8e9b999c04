//! Memory stress test: a seeded random mix of greedy, slow, stalled and oversized v2 and v3 requests against
//! a member in a memory cgroup.

use std::future::pending;
use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{choose_random_seed, eventually, short_or_full, until};
use bytes::Bytes;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::grpc::{GrpcConnection, encode_grpc_frame, put_request, range_request, watch_request};
use crate::memory::{HTTP2_WINDOW, MemoryLimitedStore, TIMEOUT, txn_with_repeated_op};

const LARGE_VALUE_BYTES: usize = 1_000_000;
const ROUND_DURATION: Duration = Duration::from_secs(6);

/// How a client reads the response after sending its request.
#[derive(Clone, Copy)]
enum ReadMode {
    All,
    Slowly,
    Nothing,
}

/// A kind of abusive client. The first field is its maximum number of connections or calls in each round of the test.
enum AbusiveClient {
    Http(usize, Bytes, ReadMode),
    /// A well-behaved gRPC client that reads every response to the end.
    Calls(usize, &'static str, Bytes),
    /// gRPC calls whose requests are never finished and whose responses are never read.
    Abandoned(usize, &'static str, Bytes),
}

fn raw_http_request(request_line: &str, content_length: usize, body: &str) -> Bytes {
    format!(
        "{request_line} HTTP/1.1\r\nHost: a\r\nContent-Type: \
     application/x-www-form-urlencoded\r\nContent-Length: {content_length}\r\n\r\n{body}"
    )
    .into()
}

fn abusive_client_kinds() -> Vec<AbusiveClient> {
    let complete_request = |line: &str, body: &str| raw_http_request(line, body.len(), body);
    let (form, large) = (
        format!("value={}", "v".repeat(LARGE_VALUE_BYTES)),
        encode_grpc_frame(&put_request("hot", LARGE_VALUE_BYTES)),
    );
    let everything = r#"{"key":"AA==","range_end":"AA=="}"#;
    vec![
        // Greedy clients: many or large requests.
        AbusiveClient::Http(24, complete_request("PUT /v2/keys/hot", &form), ReadMode::All),
        AbusiveClient::Calls(30, "KV/Put", large.clone()),
        AbusiveClient::Calls(3_000, "KV/Put", encode_grpc_frame(&put_request("small", 100))),
        AbusiveClient::Calls(300, "KV/Range", encode_grpc_frame(&range_request("cold/0", ""))),
        AbusiveClient::Abandoned(
            1_500,
            "Watch/Watch",
            encode_grpc_frame(&watch_request(vec![b'k'; 60_000])),
        ),
        // Clients that read their responses slowly.
        AbusiveClient::Http(40, complete_request("GET /v2/keys/cold", ""), ReadMode::Slowly),
        AbusiveClient::Http(20, complete_request("POST /v3/kv/range", everything), ReadMode::Slowly),
        // Stalled clients that stop sending or never read.
        AbusiveClient::Http(
            40,
            raw_http_request("PUT /v2/keys/never", 3 << 19, &form),
            ReadMode::Nothing,
        ),
        AbusiveClient::Http(
            100,
            complete_request("GET /v2/keys/hot?wait=true&stream=true", ""),
            ReadMode::Nothing,
        ),
        AbusiveClient::Http(2, complete_request("GET /berth/backup", ""), ReadMode::Nothing),
        AbusiveClient::Abandoned(2_000, "KV/Put", large.slice(..5)),
        AbusiveClient::Abandoned(600, "KV/Put", large.slice(..LARGE_VALUE_BYTES)),
        AbusiveClient::Abandoned(1_000, "KV/Range", encode_grpc_frame(&range_request("\0", "\0"))),
        AbusiveClient::Abandoned(1_000, "Watch/Watch", encode_grpc_frame(&watch_request("hot"))),
        // Clients that send oversized requests.
        AbusiveClient::Http(
            10,
            complete_request("PUT /v2/keys/never", &form.repeat(4)),
            ReadMode::All,
        ),
        AbusiveClient::Http(
            4,
            complete_request("POST /v3/kv/txn", &format!("[{}0]", r#"{"":0},"#.repeat(350_000))),
            ReadMode::All,
        ),
        AbusiveClient::Calls(
            10,
            "KV/Put",
            encode_grpc_frame(&put_request("never", 4 * LARGE_VALUE_BYTES)),
        ),
        AbusiveClient::Calls(
            4,
            "KV/Txn",
            encode_grpc_frame(&txn_with_repeated_op(
                64,
                txn_with_repeated_op(64, range_request("cold/0", "")),
            )),
        ),
    ]
}

/// Sends a raw request and reads the response as `read_mode` says. The member may close the connection at any time.
async fn send_http_request(address: SocketAddr, request: Bytes, read_mode: ReadMode) -> Option<()> {
    let mut socket = TcpStream::connect(address).await.ok()?;
    socket.write_all(&request).await.ok()?;
    let mut ticks = tokio::time::interval(Duration::from_millis(500));
    loop {
        match read_mode {
            ReadMode::All => {
                return tokio::io::copy(&mut socket, &mut tokio::io::sink())
                    .await
                    .ok()
                    .map(drop);
            }
            ReadMode::Slowly => drop(ticks.tick().await),
            ReadMode::Nothing => pending().await,
        }
        socket.read_exact(&mut [0; 4096]).await.ok()?;
    }
}

async fn run_concurrent_grpc_calls(
    address: SocketAddr,
    count: usize,
    method: &'static str,
    request: Bytes,
) -> Option<()> {
    GrpcConnection::connect(address, HTTP2_WINDOW)
        .await
        .concurrent_call_errors(count, method, request)
        .await;
    None
}

async fn start_abandoned_calls(address: SocketAddr, count: usize, method: &'static str, request: Bytes) -> Option<()> {
    let (client, mut open) = (GrpcConnection::connect(address, 0).await, Vec::new());
    for _ in 0..count {
        open.push(client.start_call(method, request.clone(), false).await.ok()?);
    }
    pending().await
}

/// Starts every kind of client in random order and number. Their connections close when the runtime is dropped.
fn run_round(address: SocketAddr, clients: &mut [AbusiveClient], random: &mut fastrand::Rng) {
    random.shuffle(clients);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let _entered = runtime.enter();
    let mut tasks = JoinSet::new();
    for client in clients {
        let (AbusiveClient::Http(max_count, ..)
        | AbusiveClient::Calls(max_count, ..)
        | AbusiveClient::Abandoned(max_count, ..)) = *client;
        let count = random.usize(max_count / 2..=max_count);
        match client {
            AbusiveClient::Http(_, request, read_mode) => {
                tasks.extend((0..count).map(|_| send_http_request(address, request.clone(), *read_mode)))
            }
            AbusiveClient::Calls(_, method, request) => {
                drop(tasks.spawn(run_concurrent_grpc_calls(address, count, method, request.clone())))
            }
            AbusiveClient::Abandoned(_, method, request) => {
                drop(tasks.spawn(start_abandoned_calls(address, count, method, request.clone())))
            }
        }
    }
    drop(runtime.block_on(tokio::time::timeout(ROUND_DURATION, tasks.join_all())));
}

#[test]
fn member_survives_abusive_clients_and_accepts_all_normal_writes() {
    let (mut member, mut random, mut clients) = (
        MemoryLimitedStore::start(),
        fastrand::Rng::with_seed(choose_random_seed(45)),
        abusive_client_kinds(),
    );
    let (address, value, mut written) = (member.store.address(), "v".repeat(LARGE_VALUE_BYTES), Vec::new());
    for number in 0..short_or_full(8, 30) {
        member.v3_client().put(&format!("cold/{number}"), &value).unwrap();
        assert_eq!(member.v2_request("PUT", &format!("cold/{number}"), &value).status, 201);
    }
    for _ in 0..short_or_full(2, 30) {
        let revision = std::thread::scope(|scope| {
            let load = scope.spawn(|| run_round(address, &mut clients, &mut random));
            until("the round to finish", 2 * TIMEOUT, || {
                let (key, value) = (
                    format!("own/{}", written.len()),
                    &value[..if written.len() % 20 == 19 { 100_000 } else { 500 }],
                );
                let response = member.v2_request("PUT", &key, value);
                assert_eq!(response.status, 201, "{}", response.text());
                let revision = member.v3_client().put(&key, value).unwrap();
                written.push((key, value));
                load.is_finished().then_some(revision)
            })
        });
        // Compact the v3 history to stay below the storage quota, above which the store would reject every
        // client's puts.
        member.v3_client().ok("kv/compaction", &json!({ "revision": revision }));
    }
    eventually("the memory to be released", TIMEOUT, || {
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
            member.v2_request("GET", &key, "").json()["node"]["value"] == value,
            "{key}"
        );
        assert!(member.v3_client().get(&key).unwrap().as_deref() == Some(value), "{key}");
    }
}
