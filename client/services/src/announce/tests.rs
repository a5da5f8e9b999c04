//! Tests the announcer against an in-process fake store that implements only the requests the announcer sends.

mod decisions;
mod documents;
mod hostile;
mod known_keys;
mod private_attributes;
mod services;
mod transactions;
mod v3;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Instant;

use berth_sdk::GetOptions;
use berth_wire::etcd::Node;
use berth_wire::registration::RegisteredPort;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::*;

/// Timeout for waiting on any condition.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The fake store's keys and a log of the requests it received.
#[derive(Debug, Default)]
struct FakeStoreState {
    keys: BTreeMap<String, String>,
    requests: Vec<String>,
}

#[derive(Debug)]
struct FakeStore {
    address: SocketAddr,
    state: Arc<Mutex<FakeStoreState>>,
    server: JoinHandle<()>,
}

impl FakeStore {
    async fn start(address: &str, state: Arc<Mutex<FakeStoreState>>) -> Self {
        let listener = TcpListener::bind(address).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let shared = Arc::clone(&state);
        let server = tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.expect("a connection");
                tokio::spawn(serve(stream, Arc::clone(&shared)));
            }
        });
        Self { address, state, server }
    }

    fn value(&self, key: &str) -> Option<String> {
        self.state.lock().expect("the state lock").keys.get(key).cloned()
    }

    fn put(&self, key: &str, value: Option<&str>) {
        let keys = &mut self.state.lock().expect("the state lock").keys;
        match value {
            Some(value) => drop(keys.insert(key.to_owned(), value.to_owned())),
            None => drop(keys.remove(key)),
        }
    }

    fn count_requests_containing(&self, fragment: &str) -> usize {
        let state = self.state.lock().expect("the state lock");
        state
            .requests
            .iter()
            .filter(|request| request.contains(fragment))
            .count()
    }
}

async fn serve(stream: TcpStream, state: Arc<Mutex<FakeStoreState>>) -> Option<()> {
    let mut stream = BufReader::new(stream);
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    let mut length = 0;
    loop {
        let mut header = String::new();
        stream.read_line(&mut header).await.ok()?;
        if header.trim().is_empty() {
            break;
        }
        if let Some(value) = header.to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().ok()?;
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.ok()?;
    if line.contains("wait=true") {
        // The fake store never responds to watches, so changes are detected only by periodic reconciliation.
        return std::future::pending().await;
    }
    let body = String::from_utf8_lossy(&body).replace("%3A", ":");
    let (status, document) = handle_request(
        &line.replace("%3A", ":"),
        &body,
        &mut state.lock().expect("the state lock"),
    );
    let response = format!(
        "HTTP/1.1 {status} X\r\nX-Etcd-Index: 1\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{document}",
        document.len()
    );
    stream.write_all(response.as_bytes()).await.ok()
}

fn handle_request(line: &str, body: &str, state: &mut FakeStoreState) -> (u16, String) {
    let mut parts = line.split(' ');
    let (method, target) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    if !path.starts_with("/v2/keys") {
        // Mimic etcd, which returns this 404 for Berth's transaction endpoint.
        return (404, "404 page not found".to_owned());
    }
    let key = path.trim_start_matches("/v2/keys").to_owned();
    state.requests.push(format!("{method} {target} {body}"));
    let field = |name: &str| {
        let pairs = query.split('&').chain(body.split('&'));
        pairs
            .filter_map(|pair| pair.split_once('='))
            .find(|(found, _)| *found == name)
            .map(|(_, value)| value)
    };
    let refuse = |status, code: u16| {
        (
            status,
            format!(r#"{{"errorCode":{code},"message":"m","cause":"{key}","index":1}}"#),
        )
    };
    let old = state.keys.get(&key).cloned();
    if method == "GET" {
        return build_get_response(&key, old, state).map_or_else(|| refuse(404, 100), |document| (200, document));
    }
    if field("dir").is_some() {
        return refuse(403, 108);
    }
    match (field("prevValue"), field("prevExist"), &old) {
        (Some(_), _, None) => return refuse(404, 100),
        (Some(wanted), _, Some(have)) if wanted != have => return refuse(412, 101),
        (_, Some("false"), Some(_)) => return refuse(412, 105),
        (_, Some("true"), None) => return refuse(404, 100),
        _ => {}
    }
    if method == "DELETE" {
        state.keys.remove(&key);
    } else if field("refresh").is_none() {
        state
            .keys
            .insert(key.clone(), field("value").unwrap_or_default().to_owned());
    }
    (200, format!(r#"{{"action":"x","node":{{"key":"{key}"}}}}"#))
}

/// Builds the GET response for a key or a directory.
fn build_get_response(key: &str, value: Option<String>, state: &FakeStoreState) -> Option<String> {
    let node = |key: &str, value: &str| serde_json::json!({"key": key, "value": value});
    let below: Vec<_> = state
        .keys
        .iter()
        .filter(|(found, _)| found.starts_with(&format!("{key}/")))
        .map(|(found, value)| node(found, value))
        .collect();
    let found = match value {
        Some(value) => node(key, &value),
        None if below.is_empty() => return None,
        None => serde_json::json!({"key": key, "dir": true, "nodes": below}),
    };
    Some(serde_json::json!({"action": "get", "node": found}).to_string())
}

fn test_container(name: &str, address: &str) -> Registration {
    Registration {
        // Derive a unique container ID from the address.
        container_id: format!("{:0<64}", address.replace('.', "")),
        name: name.to_owned(),
        image: "app".to_owned(),
        service_variables: BTreeMap::new(),
        labels: BTreeMap::new(),
        endpoints: vec![RegisteredPort {
            port: 80,
            protocol: "tcp".to_owned(),
            address: Some(format!("{address}:80")),
            published: Vec::new(),
        }],
        ..Registration::default()
    }
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "no {description} within {TIMEOUT:?}");
        tokio::task::yield_now().await;
        sleep(Duration::from_millis(2)).await;
    }
}

/// A running announcer with the channels that control it.
struct AnnouncerHarness {
    running: watch::Sender<Registrations>,
    stop: oneshot::Sender<KeysAtShutdown>,
    announcer: JoinHandle<()>,
}

impl AnnouncerHarness {
    fn start(address: SocketAddr, registered_keys: &Path) -> Self {
        Self::with_layout(address, registered_keys, RegistryLayout::Plain)
    }

    /// Starts an announcer with a 3 s TTL, so that keys do not expire on a busy machine.
    fn with_long_ttl(address: SocketAddr, registered_keys: &Path) -> Self {
        Self::with_layout_and_ttl(address, registered_keys, RegistryLayout::Plain, 3)
    }

    fn with_layout(address: SocketAddr, registered_keys: &Path, layout: RegistryLayout) -> Self {
        Self::with_layout_and_ttl(address, registered_keys, layout, 1)
    }

    fn with_layout_and_ttl(address: SocketAddr, registered_keys: &Path, layout: RegistryLayout, ttl: u64) -> Self {
        let store = EtcdClient::from_list(&address.to_string()).expect("an address");
        let registered_keys = RegisteredKeys::open(registered_keys).expect("the registered keys file");
        let announcer = Announcer::new(store, "services/", ttl, None, registered_keys).with_layouts(vec![layout]);
        let (running, published) = watch::channel(Arc::default());
        let (stop, stopped) = oneshot::channel();
        let announcer = tokio::spawn(announcer.run(published, stopped));
        Self {
            running,
            stop,
            announcer,
        }
    }

    fn set_containers(&self, containers: &[Registration]) {
        let containers = containers.iter().cloned().map(Arc::new);
        self.running.send_replace(Arc::new(containers.collect()));
    }

    async fn stop(self) {
        self.stop.send(KeysAtShutdown::Delete).expect("an announcer");
        self.announcer.await.expect("a clean exit");
    }
}

/// Path of a temporary state file for `RegisteredKeys`. The file is removed on drop.
struct TempStateFile(PathBuf);

impl TempStateFile {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("berth-book-{}-{name}.json", std::process::id()));
        drop(std::fs::remove_file(&path));
        Self(path)
    }
}

impl Drop for TempStateFile {
    fn drop(&mut self) {
        for extension in ["json", "journal", "boot"] {
            drop(std::fs::remove_file(self.0.with_extension(extension)));
        }
    }
}

const WEB_SERVICE_KEY: &str = "/services/web/80-tcp";

#[tokio::test]
async fn keys_follow_the_containers_and_are_refreshed() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let keys_path = TempStateFile::new("follow");
    let harness = AnnouncerHarness::start(store.address, &keys_path.0);
    harness.set_containers(&[test_container("web", "10.0.0.2")]);
    wait_until("key", || store.value(WEB_SERVICE_KEY).as_deref() == Some("10.0.0.2:80")).await;
    wait_until("refresh", || store.count_requests_containing("refresh=true") > 1).await;
    harness.set_containers(&[test_container("web", "10.0.0.3")]);
    wait_until("new address", || {
        store.value(WEB_SERVICE_KEY).as_deref() == Some("10.0.0.3:80")
    })
    .await;
    harness.set_containers(&[]);
    wait_until("removal", || store.value(WEB_SERVICE_KEY).is_none()).await;
    harness.set_containers(&[test_container("web", "10.0.0.4")]);
    wait_until("key", || store.value(WEB_SERVICE_KEY).is_some()).await;
    harness.stop().await;
    assert_eq!(store.value(WEB_SERVICE_KEY), None, "a clean shutdown deletes the keys");
}

#[tokio::test]
async fn foreign_key_is_neither_refreshed_nor_removed() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let keys_path = TempStateFile::new("foreign");
    let harness = AnnouncerHarness::start(store.address, &keys_path.0);
    harness.set_containers(&[test_container("web", "10.0.0.2")]);
    wait_until("key", || store.value(WEB_SERVICE_KEY).is_some()).await;
    store.put(WEB_SERVICE_KEY, Some("other"));
    let before = store.count_requests_containing("refresh=true");
    wait_until("refresh", || {
        store.count_requests_containing("refresh=true") > before + 1
    })
    .await;
    assert_eq!(store.value(WEB_SERVICE_KEY).as_deref(), Some("other"));
    store.put(WEB_SERVICE_KEY, None);
    wait_until("key again", || {
        store.value(WEB_SERVICE_KEY).as_deref() == Some("10.0.0.2:80")
    })
    .await;
    store.put(WEB_SERVICE_KEY, Some("other"));
    harness.stop().await;
    assert_eq!(store.value(WEB_SERVICE_KEY).as_deref(), Some("other"));
}

#[tokio::test]
async fn two_hosts_can_register_the_same_name() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let (keys_path, other_keys_path) = (TempStateFile::new("one"), TempStateFile::new("two"));
    let one = AnnouncerHarness::start(store.address, &keys_path.0);
    one.set_containers(&[test_container("web", "10.0.0.2")]);
    wait_until("first key", || store.value(WEB_SERVICE_KEY).is_some()).await;
    let two = AnnouncerHarness::start(store.address, &other_keys_path.0);
    two.set_containers(&[test_container("web", "10.0.1.2")]);
    let secondary_key = format!("{WEB_SERVICE_KEY}.100120000000");
    wait_until("second key", || {
        store.value(&secondary_key).as_deref() == Some("10.0.1.2:80")
    })
    .await;
    assert_eq!(store.value(WEB_SERVICE_KEY).as_deref(), Some("10.0.0.2:80"));
    one.set_containers(&[]);
    wait_until("move", || {
        store.value(WEB_SERVICE_KEY).as_deref() == Some("10.0.1.2:80")
    })
    .await;
    wait_until("one key", || store.value(&secondary_key).is_none()).await;
    // A change of address must overwrite the service key, not delete and recreate it.
    two.set_containers(&[test_container("web", "10.0.1.3")]);
    wait_until("change", || {
        store.value(WEB_SERVICE_KEY).as_deref() == Some("10.0.1.3:80")
    })
    .await;
    let deleted = store.count_requests_containing(&format!("DELETE /v2/keys{WEB_SERVICE_KEY}?"));
    assert_eq!(
        deleted,
        0,
        "{:#?}",
        store.state.lock().expect("the state lock").requests
    );
    one.set_containers(&[test_container("web", "10.0.0.3")]);
    wait_until("second key", || {
        store.value(&format!("{WEB_SERVICE_KEY}.100030000000")).is_some()
    })
    .await;
    two.stop().await;
    wait_until("move back", || {
        store.value(WEB_SERVICE_KEY).as_deref() == Some("10.0.0.3:80")
    })
    .await;
    one.stop().await;
    assert_eq!(store.value(WEB_SERVICE_KEY), None);
}

#[tokio::test]
async fn restarted_engine_removes_stale_keys() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let keys_path = TempStateFile::new("stale");
    let harness = AnnouncerHarness::start(store.address, &keys_path.0);
    harness.set_containers(&[test_container("web", "10.0.0.2"), test_container("old", "10.0.0.3")]);
    wait_until("keys", || {
        store.value(WEB_SERVICE_KEY).is_some() && store.value("/services/old/80-tcp").is_some()
    })
    .await;
    // Abort the task without cleanup, as if the engine had received SIGKILL.
    harness.announcer.abort();
    store.put("/services/other/80-tcp", Some("10.0.0.9:80"));
    let harness = AnnouncerHarness::start(store.address, &keys_path.0);
    harness.set_containers(&[test_container("web", "10.0.0.2")]);
    wait_until("removal", || store.value("/services/old/80-tcp").is_none()).await;
    wait_until("key", || store.value(WEB_SERVICE_KEY).is_some()).await;
    assert!(store.value("/services/other/80-tcp").is_some());
    harness.stop().await;
}

#[tokio::test]
async fn retries_until_store_is_available() {
    let state = Arc::new(Mutex::new(FakeStoreState::default()));
    let store = FakeStore::start("127.0.0.1:0", Arc::clone(&state)).await;
    let address = store.address;
    store.server.abort();
    drop(store.server.await);
    let keys_path = TempStateFile::new("away");
    let harness = AnnouncerHarness::start(address, &keys_path.0);
    harness.set_containers(&[test_container("web", "10.0.0.2")]);
    let store = FakeStore::start(&address.to_string(), state).await;
    wait_until("key", || store.value(WEB_SERVICE_KEY).is_some()).await;
    harness.stop().await;
}

#[test]
fn unknown_keys_file_version_is_rejected() {
    let keys_path = TempStateFile::new("version");
    std::fs::write(&keys_path.0, r#"{"version":99,"keys":{}}"#).expect("a file");
    let error = RegisteredKeys::open(&keys_path.0).expect_err("an error").to_string();
    assert!(
        error.contains("version 99") && error.contains("a newer berth"),
        "{error}"
    );
    // A file left empty by a power failure must not prevent the engine from starting.
    std::fs::write(&keys_path.0, "").expect("a file");
    assert!(RegisteredKeys::open(&keys_path.0).is_ok());
}

#[test]
fn one_key_for_each_port() {
    let mut web = test_container("web", "10.0.0.2");
    web.endpoints.push(RegisteredPort {
        port: 53,
        protocol: "udp".to_owned(),
        address: Some("10.0.0.2:53".to_owned()),
        published: vec![([0, 0, 0, 0], 53).into()],
    });
    let keys = desired_instances(&[web], "/services", None);
    let keys: Vec<_> = keys
        .iter()
        .map(|found| (found.key.as_str(), found.value.as_str()))
        .collect();
    assert_eq!(
        keys,
        [
            (WEB_SERVICE_KEY, "10.0.0.2:80"),
            ("/services/web/53-udp", "10.0.0.2:53")
        ]
    );
}

#[test]
fn prefix_is_normalized() {
    for prefix in ["a/b", "/a/b/", "//a//b"] {
        assert_eq!(super::services_directory(prefix), "/a/b");
    }
    assert_eq!(super::services_directory("/"), "");
}
