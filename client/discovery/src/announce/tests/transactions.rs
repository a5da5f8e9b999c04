//! The announcer against a real store in this process, behind a relay that spoils some of its answers.

use std::sync::atomic::{AtomicU8, Ordering};

use berth_node::{Node as Member, NodeConfig};
use tokio::io::copy_bidirectional;

use berth_sdk::DeleteOptions;

use super::*;

/// What the relay does with transactions.
pub(super) const PASSES: u8 = 0;
/// As a store that has none.
const KNOWS_NONE: u8 = 1;
/// Carries one out, and loses its answer.
const LOSES_ONE: u8 = 2;
/// Passes them, but is a store without v3.
pub(super) const LACKS_V3: u8 = 3;
/// Passes them, but never answers in v3.
pub(super) const HANGS_IN_V3: u8 = 4;

/// A store, and the address of the relay to it.
pub(super) struct RealStore {
    member: Member,
    pub(super) client: EtcdClient,
    pub(super) address: SocketAddr,
    pub(super) mode: Arc<AtomicU8>,
    data_dir: PathBuf,
}

impl RealStore {
    pub(super) async fn start(name: &str) -> Self {
        let data_dir = std::env::temp_dir().join(format!("berth-announced-{}-{name}", std::process::id()));
        drop(std::fs::remove_dir_all(&data_dir));
        let config = NodeConfig {
            client_listen: vec!["127.0.0.1:0".parse().expect("an address")],
            ..NodeConfig::new("test", &data_dir)
        };
        let member = Member::start(config).await.expect("a store");
        let client = EtcdClient::from_list(&member.client_urls().join(",")).expect("an address");
        let (mode, there) = (Arc::new(AtomicU8::new(PASSES)), member.client_addrs()[0]);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let shared = Arc::clone(&mode);
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.expect("a connection");
                tokio::spawn(relay(stream, there, Arc::clone(&shared)));
            }
        });
        Self {
            member,
            client,
            address,
            mode,
            data_dir,
        }
    }

    async fn get(&self, key: &str) -> Option<Node> {
        let options = GetOptions {
            recursive: true,
            ..GetOptions::default()
        };
        let answer = self.client.get(key, options).await.ok()?;
        Some(answer.event.node)
    }

    async fn value(&self, key: &str) -> Option<String> {
        self.get(key).await?.value
    }

    pub(super) async fn set(&self, key: &str, value: &str) {
        let written = self
            .client
            .set(key, value, &berth_sdk::SetOptions::default())
            .await;
        written.expect("a key");
    }

    /// Waits until a key has a value; none: until it is gone.
    pub(super) async fn until(&self, key: &str, value: Option<&str>) {
        let deadline = Instant::now() + PATIENCE;
        while self.value(key).await.as_deref() != value {
            let found = self.get("/").await;
            assert!(Instant::now() < deadline, "no {value:?} in {key}: {found:#?}");
            sleep(Duration::from_millis(2)).await;
        }
    }

    pub(super) async fn end(self) {
        self.member.shutdown().await;
        drop(std::fs::remove_dir_all(&self.data_dir));
    }
}

async fn relay(mut stream: TcpStream, there: SocketAddr, mode: Arc<AtomicU8>) -> Option<()> {
    let mut first = [0; 24];
    // A request comes in one piece.
    let length = stream.peek(&mut first).await.ok()?;
    let is_transaction = first[..length].starts_with(b"POST /berth/transaction ");
    let is_v3 = first[..length].starts_with(b"POST /v3/");
    let now = mode.load(Ordering::SeqCst);
    if is_v3 && now == HANGS_IN_V3 {
        return std::future::pending().await;
    }
    if is_transaction && now == KNOWS_NONE || is_v3 && now == LACKS_V3 {
        let answer = b"HTTP/1.1 404 Not StoredKey\r\nContent-Length: 4\r\nConnection: close\r\n\r\nnone";
        return stream.write_all(answer).await.ok();
    }
    let mut store = TcpStream::connect(there).await.ok()?;
    let loses = is_transaction
        && mode
            .compare_exchange(LOSES_ONE, PASSES, Ordering::SeqCst, Ordering::SeqCst)
            .is_ok();
    if loses {
        store.write_all(&request(&mut stream).await?).await.ok()?;
        // The answer says that it was carried out; nobody else hears of it.
        store.read_u8().await.ok()?;
        return None;
    }
    copy_bidirectional(&mut stream, &mut store).await.ok().map(drop)
}

/// A whole request.
async fn request(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut request = Vec::new();
    loop {
        stream
            .read_buf(&mut request)
            .await
            .ok()
            .filter(|read| *read > 0)?;
        let text = String::from_utf8_lossy(&request).to_lowercase();
        let Some((head, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        if body.len() >= length?.parse::<usize>().ok()? {
            return Some(request);
        }
    }
}

fn short(container: &Registration) -> &str {
    &container.container_id[..12]
}

#[tokio::test]
async fn one_step_writes_a_container_and_one_write_keeps_all() {
    let store = RealStore::start("step").await;
    let place = KeysPath::new("step");
    let bench = Bench::lasting(store.address, &place.0);
    let mut web = container("web", "10.0.0.2");
    web.service_variables
        .extend([("SERVICE_NAME".to_owned(), "api".to_owned())]);
    bench.runs(std::slice::from_ref(&web));
    let document = format!("/services/_instances/api/{}", short(&web));
    store.until(WEB, Some("10.0.0.2:80")).await;
    let mut indexes = Vec::new();
    for key in ["/services/api/80-tcp", WEB, &document, "/services/_changes/api"] {
        let node = store.get(key).await.expect("a key of the same step");
        assert!(node.ttl.is_some(), "{node:?}");
        indexes.push(node.modified_index);
    }
    assert!(
        indexes.windows(2).all(|pair| pair[0] + 1 == pair[1]),
        "written one after the other: {indexes:?}"
    );
    let many: Vec<Registration> = (2..42)
        .map(|at| container(&format!("c{at}"), &format!("10.0.1.{at}")))
        .collect();
    bench.runs(&many);
    store.until("/services/c41/80-tcp", Some("10.0.1.41:80")).await;
    store.until(WEB, None).await;
    // The clock is a key that lives longer than they would.
    let clock = berth_sdk::SetOptions {
        ttl: Some(4),
        ..berth_sdk::SetOptions::default()
    };
    let before = store
        .client
        .set("/clock", "x", &clock)
        .await
        .expect("a clock")
        .index;
    store.until("/clock", None).await;
    assert!(store.value("/services/c41/80-tcp").await.is_some());
    let after = store
        .client
        .set("/clock", "x", &clock)
        .await
        .expect("a clock")
        .index;
    assert!(after - before < 40, "{} writes for 40 containers", after - before);
    bench.stop().await;
    assert_eq!(store.get("/services/c41").await, None);
    assert!(
        store
            .get("/_berth/leases")
            .await
            .is_none_or(|leases| leases.nodes.is_empty())
    );
    store.end().await;
}

#[tokio::test]
async fn who_comes_back_late_finds_its_place_taken() {
    let store = RealStore::start("late").await;
    let (place, other_place) = (KeysPath::new("late"), KeysPath::new("replacement"));
    let late = Bench::lasting(store.address, &place.0);
    let (old, new) = (container("web", "10.0.0.2"), container("web", "10.0.1.2"));
    late.runs(std::slice::from_ref(&old));
    store.until(WEB, Some("10.0.0.2:80")).await;
    // As a host that stands still for longer than its keys live.
    late.announcer.abort();
    store.until(WEB, None).await;
    let replacement = Bench::lasting(store.address, &other_place.0);
    replacement.runs(std::slice::from_ref(&new));
    store.until(WEB, Some("10.0.1.2:80")).await;
    let late = Bench::lasting(store.address, &place.0);
    late.runs(std::slice::from_ref(&old));
    store
        .until(&format!("{WEB}.{}", short(&old)), Some("10.0.0.2:80"))
        .await;
    assert_eq!(store.value(WEB).await.as_deref(), Some("10.0.1.2:80"));
    // The first place is left in one step, and given back its name by whoever gets it.
    replacement.stop().await;
    store.until(WEB, Some("10.0.0.2:80")).await;
    store.until(&format!("{WEB}.{}", short(&old)), None).await;
    late.stop().await;
    store.end().await;
}

#[tokio::test]
async fn a_copied_data_directory_does_not_fight() {
    let store = RealStore::start("copy").await;
    let (place, copy) = (KeysPath::new("original"), KeysPath::new("copy"));
    let original = Bench::lasting(store.address, &place.0);
    let (web, other) = (container("web", "10.0.0.2"), container("other", "10.0.1.2"));
    original.runs(std::slice::from_ref(&web));
    store.until(WEB, Some("10.0.0.2:80")).await;
    std::fs::copy(&place.0, &copy.0).expect("a copy");
    let copied = Bench::lasting(store.address, &copy.0);
    copied.runs(std::slice::from_ref(&other));
    store.until("/services/other/80-tcp", Some("10.0.1.2:80")).await;
    store.until(WEB, Some("10.0.0.2:80")).await;
    let leases = || async {
        store
            .get("/_berth/leases")
            .await
            .map_or(0, |leases| leases.nodes.len())
    };
    let deadline = Instant::now() + PATIENCE;
    while leases().await != 2 {
        assert!(Instant::now() < deadline, "no lease for each");
        sleep(Duration::from_millis(2)).await;
    }
    copied.stop().await;
    store.until("/services/other/80-tcp", None).await;
    store.until(WEB, Some("10.0.0.2:80")).await;
    original.stop().await;
    store.end().await;
}

#[tokio::test]
async fn transactions_begin_when_the_store_has_learned_them() {
    let store = RealStore::start("learns").await;
    store.mode.store(KNOWS_NONE, Ordering::SeqCst);
    let place = KeysPath::new("learns");
    let bench = Bench::lasting(store.address, &place.0);
    let web = container("web", "10.0.0.2");
    bench.runs(std::slice::from_ref(&web));
    store.until(WEB, Some("10.0.0.2:80")).await;
    assert_eq!(store.get("/_berth/leases").await, None);
    assert_eq!(store.get("/services/_instances").await, None);
    store.mode.store(PASSES, Ordering::SeqCst);
    let document = format!("/services/_instances/web/{}", short(&web));
    let deadline = Instant::now() + PATIENCE;
    while store.value(&document).await.is_none() {
        assert!(Instant::now() < deadline, "no document");
        sleep(Duration::from_millis(2)).await;
    }
    // The key hangs on the lease by now: it goes with that, and comes back.
    let leases = store.get("/_berth/leases").await.expect("a lease").nodes;
    bench.announcer.abort();
    let deleted = store
        .client
        .delete(&leases[0].key, &DeleteOptions::default())
        .await;
    deleted.expect("the lease");
    store.until(WEB, None).await;
    let bench = Bench::lasting(store.address, &place.0);
    bench.runs(std::slice::from_ref(&web));
    store.until(WEB, Some("10.0.0.2:80")).await;
    bench.stop().await;
    store.end().await;
}

#[tokio::test]
async fn lost_answers_and_foreign_hands_are_made_up_for() {
    let store = RealStore::start("hands").await;
    let place = KeysPath::new("hands");
    let bench = Bench::lasting(store.address, &place.0);
    bench.runs(&[container("one", "10.0.0.2")]);
    store.until("/services/one/80-tcp", Some("10.0.0.2:80")).await;
    store.mode.store(LOSES_ONE, Ordering::SeqCst);
    let mut web = container("web", "10.0.0.3");
    bench.runs(std::slice::from_ref(&web));
    store.until(WEB, Some("10.0.0.3:80")).await;
    store.until("/services/one/80-tcp", None).await;
    store.mode.store(LOSES_ONE, Ordering::SeqCst);
    web.endpoints[0].address = Some("10.0.0.4:80".to_owned());
    bench.runs(std::slice::from_ref(&web));
    store.until(WEB, Some("10.0.0.4:80")).await;
    let beside = format!("{WEB}.{}", short(&web));
    store.set(WEB, "mine").await;
    store.until(&beside, Some("10.0.0.4:80")).await;
    assert_eq!(store.value(WEB).await.as_deref(), Some("mine"));
    store
        .client
        .delete(WEB, &DeleteOptions::default())
        .await
        .expect("a key");
    store.until(WEB, Some("10.0.0.4:80")).await;
    store.until(&beside, None).await;
    // What is no list of changes is left alone, and costs nobody the key.
    let list = "/services/_changes/web";
    store
        .client
        .delete(list, &DeleteOptions::default())
        .await
        .expect("a list");
    store.set(&format!("{list}/x"), "x").await;
    bench.stop().await;
    store.until(WEB, None).await;
    store.end().await;
}
