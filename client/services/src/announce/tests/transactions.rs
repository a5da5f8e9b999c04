//! Tests the announcer against a real in-process store behind a fault-injecting proxy.

use std::sync::atomic::{AtomicU8, Ordering};

use berth_node::{Node as Member, NodeConfig};
use tokio::io::copy_bidirectional;

use berth_sdk::DeleteOptions;

use super::*;

/// Test proxy mode that forwards all requests to the store.
pub(super) const PROXY_FORWARD_ALL: u8 = 0;
/// Test proxy mode that simulates a store without transaction support.
const PROXY_NO_TRANSACTIONS: u8 = 1;
/// Test proxy mode that forwards one transaction to the store but drops its response.
const PROXY_DROP_ONE_RESPONSE: u8 = 2;
/// Test proxy mode that simulates a store with v2 transactions but no v3 API.
pub(super) const PROXY_NO_V3_API: u8 = 3;
/// Test proxy mode that forwards v2 transactions to the store but lets v3 requests hang.
pub(super) const PROXY_STALL_V3_REQUESTS: u8 = 4;
/// Test proxy mode that denies every request, as after a change of password.
const PROXY_DENY_ALL: u8 = 5;

/// An in-process store and the address of the proxy in front of it.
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
        let (mode, upstream) = (Arc::new(AtomicU8::new(PROXY_FORWARD_ALL)), member.client_addrs()[0]);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let shared = Arc::clone(&mode);
        tokio::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.expect("a connection");
                tokio::spawn(proxy_with_faults(stream, upstream, Arc::clone(&shared)));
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
        let response = self.client.get(key, options).await.ok()?;
        Some(response.event.node)
    }

    async fn value(&self, key: &str) -> Option<String> {
        self.get(key).await?.value
    }

    pub(super) async fn set(&self, key: &str, value: &str) {
        let written = self.client.set(key, value, &berth_sdk::SetOptions::default()).await;
        written.expect("a key");
    }

    /// Waits until the key has this value, or is deleted if `value` is `None`.
    pub(super) async fn wait_for_value(&self, key: &str, value: Option<&str>) {
        let deadline = Instant::now() + TIMEOUT;
        while self.value(key).await.as_deref() != value {
            let found = self.get("/").await;
            assert!(Instant::now() < deadline, "no {value:?} in {key}: {found:#?}");
            sleep(Duration::from_millis(2)).await;
        }
    }

    pub(super) async fn shutdown(self) {
        self.member.shutdown().await;
        drop(std::fs::remove_dir_all(&self.data_dir));
    }
}

async fn proxy_with_faults(mut stream: TcpStream, upstream: SocketAddr, mode: Arc<AtomicU8>) -> Option<()> {
    let mut first = [0; 24];
    // Assumes that the request line arrives in a single read.
    let length = stream.peek(&mut first).await.ok()?;
    let is_transaction = first[..length].starts_with(b"POST /berth/transaction ");
    let is_v3 = first[..length].starts_with(b"POST /v3/");
    let current_mode = mode.load(Ordering::SeqCst);
    if is_v3 && current_mode == PROXY_STALL_V3_REQUESTS {
        return std::future::pending().await;
    }
    if is_transaction && current_mode == PROXY_NO_TRANSACTIONS || is_v3 && current_mode == PROXY_NO_V3_API {
        let response = b"HTTP/1.1 404 Not StoredKey\r\nContent-Length: 4\r\nConnection: close\r\n\r\nnone";
        return stream.write_all(response).await.ok();
    }
    if current_mode == PROXY_DENY_ALL {
        let body = r#"{"errorCode":110,"message":"The request requires user authentication","index":0}"#;
        let response = format!(
            "HTTP/1.1 401 Unauthorized\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(response.as_bytes()).await.ok()?;
        // Closing with an unread request would reset the connection.
        return stream.read_to_end(&mut Vec::new()).await.ok().map(drop);
    }
    let mut store = TcpStream::connect(upstream).await.ok()?;
    let drop_response = is_transaction
        && mode
            .compare_exchange(
                PROXY_DROP_ONE_RESPONSE,
                PROXY_FORWARD_ALL,
                Ordering::SeqCst,
                Ordering::SeqCst,
            )
            .is_ok();
    if drop_response {
        store.write_all(&read_http_request(&mut stream).await?).await.ok()?;
        // Wait for the response, which proves that the transaction was applied, but do not forward it.
        store.read_u8().await.ok()?;
        return None;
    }
    copy_bidirectional(&mut stream, &mut store).await.ok().map(drop)
}

/// Reads a complete HTTP request.
async fn read_http_request(stream: &mut TcpStream) -> Option<Vec<u8>> {
    let mut request = Vec::new();
    loop {
        stream.read_buf(&mut request).await.ok().filter(|read| *read > 0)?;
        let text = String::from_utf8_lossy(&request).to_lowercase();
        let Some((headers, body)) = text.split_once("\r\n\r\n") else {
            continue;
        };
        let length = headers.lines().find_map(|line| line.strip_prefix("content-length: "));
        if body.len() >= length?.parse::<usize>().ok()? {
            return Some(request);
        }
    }
}

fn short_id(container: &Registration) -> &str {
    &container.container_id[..12]
}

#[tokio::test]
async fn container_registers_atomically_and_one_renewal_covers_all_keys() {
    let store = RealStore::start("step").await;
    let keys_path = TempStateFile::new("step");
    let harness = AnnouncerHarness::with_long_ttl(store.address, &keys_path.0);
    let mut web = test_container("web", "10.0.0.2");
    web.service_variables
        .extend([("SERVICE_NAME".to_owned(), "api".to_owned())]);
    harness.set_containers(std::slice::from_ref(&web));
    let document = format!("/services/_instances/api/{}", short_id(&web));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    let mut indexes = Vec::new();
    for key in [
        "/services/api/80-tcp",
        WEB_SERVICE_KEY,
        &document,
        "/services/_changes/api",
    ] {
        let node = store.get(key).await.expect("a key of the same transaction");
        assert!(node.ttl.is_some(), "{node:?}");
        indexes.push(node.modified_index);
    }
    assert!(
        indexes.windows(2).all(|pair| pair[0] + 1 == pair[1]),
        "written one after the other: {indexes:?}"
    );
    let many: Vec<Registration> = (2..42)
        .map(|at| test_container(&format!("c{at}"), &format!("10.0.1.{at}")))
        .collect();
    harness.set_containers(&many);
    store.wait_for_value("/services/c41/80-tcp", Some("10.0.1.41:80")).await;
    store.wait_for_value(WEB_SERVICE_KEY, None).await;
    // Wait longer than the registrations' TTL, by waiting for a key with a longer TTL to expire.
    let clock = berth_sdk::SetOptions {
        ttl: Some(4),
        ..berth_sdk::SetOptions::default()
    };
    let before = store.client.set("/clock", "x", &clock).await.expect("a clock").index;
    store.wait_for_value("/clock", None).await;
    assert!(store.value("/services/c41/80-tcp").await.is_some());
    let after = store.client.set("/clock", "x", &clock).await.expect("a clock").index;
    assert!(after - before < 40, "{} writes for 40 containers", after - before);
    harness.stop().await;
    assert_eq!(store.get("/services/c41").await, None);
    assert!(
        store
            .get("/_berth/leases")
            .await
            .is_none_or(|leases| leases.nodes.is_empty())
    );
    store.shutdown().await;
}

#[tokio::test]
async fn host_returning_after_expiry_gets_secondary_key() {
    let store = RealStore::start("late").await;
    let (keys_path, other_keys_path) = (TempStateFile::new("late"), TempStateFile::new("replacement"));
    let late = AnnouncerHarness::with_long_ttl(store.address, &keys_path.0);
    let (old, new) = (test_container("web", "10.0.0.2"), test_container("web", "10.0.1.2"));
    late.set_containers(std::slice::from_ref(&old));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    // Simulate a host that stalls for longer than its TTL.
    late.announcer.abort();
    store.wait_for_value(WEB_SERVICE_KEY, None).await;
    let replacement = AnnouncerHarness::with_long_ttl(store.address, &other_keys_path.0);
    replacement.set_containers(std::slice::from_ref(&new));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.1.2:80")).await;
    let late = AnnouncerHarness::with_long_ttl(store.address, &keys_path.0);
    late.set_containers(std::slice::from_ref(&old));
    store
        .wait_for_value(&format!("{WEB_SERVICE_KEY}.{}", short_id(&old)), Some("10.0.0.2:80"))
        .await;
    assert_eq!(store.value(WEB_SERVICE_KEY).await.as_deref(), Some("10.0.1.2:80"));
    // When the replacement stops, the service's primary key passes atomically to the returning host, whose
    // `.ID` key is removed.
    replacement.stop().await;
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    store
        .wait_for_value(&format!("{WEB_SERVICE_KEY}.{}", short_id(&old)), None)
        .await;
    late.stop().await;
    store.shutdown().await;
}

#[tokio::test]
async fn engine_with_copied_data_directory_gets_own_lease() {
    let store = RealStore::start("copy").await;
    let (keys_path, copy) = (TempStateFile::new("original"), TempStateFile::new("copy"));
    let original = AnnouncerHarness::with_long_ttl(store.address, &keys_path.0);
    let (web, other) = (test_container("web", "10.0.0.2"), test_container("other", "10.0.1.2"));
    original.set_containers(std::slice::from_ref(&web));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    std::fs::copy(&keys_path.0, &copy.0).expect("a copy");
    let copied = AnnouncerHarness::with_long_ttl(store.address, &copy.0);
    copied.set_containers(std::slice::from_ref(&other));
    store
        .wait_for_value("/services/other/80-tcp", Some("10.0.1.2:80"))
        .await;
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    let leases = || async { store.get("/_berth/leases").await.map_or(0, |leases| leases.nodes.len()) };
    let deadline = Instant::now() + TIMEOUT;
    while leases().await != 2 {
        assert!(Instant::now() < deadline, "no lease for each");
        sleep(Duration::from_millis(2)).await;
    }
    copied.stop().await;
    store.wait_for_value("/services/other/80-tcp", None).await;
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    original.stop().await;
    store.shutdown().await;
}

#[tokio::test]
async fn switches_to_transactions_once_store_supports_them() {
    let store = RealStore::start("learns").await;
    store.mode.store(PROXY_NO_TRANSACTIONS, Ordering::SeqCst);
    let keys_path = TempStateFile::new("learns");
    let harness = AnnouncerHarness::with_long_ttl(store.address, &keys_path.0);
    let web = test_container("web", "10.0.0.2");
    harness.set_containers(std::slice::from_ref(&web));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    assert_eq!(store.get("/_berth/leases").await, None);
    assert_eq!(store.get("/services/_instances").await, None);
    store.mode.store(PROXY_FORWARD_ALL, Ordering::SeqCst);
    let document = format!("/services/_instances/web/{}", short_id(&web));
    let deadline = Instant::now() + TIMEOUT;
    while store.value(&document).await.is_none() {
        assert!(Instant::now() < deadline, "no document");
        sleep(Duration::from_millis(2)).await;
    }
    // Verify that the service key is now attached to the lease: deleting the lease must delete it. A restart
    // then registers it again.
    let leases = store.get("/_berth/leases").await.expect("a lease").nodes;
    harness.announcer.abort();
    let deleted = store.client.delete(&leases[0].key, &DeleteOptions::default()).await;
    deleted.expect("the lease");
    store.wait_for_value(WEB_SERVICE_KEY, None).await;
    let harness = AnnouncerHarness::with_long_ttl(store.address, &keys_path.0);
    harness.set_containers(std::slice::from_ref(&web));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.2:80")).await;
    harness.stop().await;
    store.shutdown().await;
}

#[tokio::test]
async fn recovers_from_lost_responses_and_external_writes() {
    let store = RealStore::start("hands").await;
    let keys_path = TempStateFile::new("hands");
    let harness = AnnouncerHarness::with_long_ttl(store.address, &keys_path.0);
    harness.set_containers(&[test_container("one", "10.0.0.2")]);
    store.wait_for_value("/services/one/80-tcp", Some("10.0.0.2:80")).await;
    store.mode.store(PROXY_DROP_ONE_RESPONSE, Ordering::SeqCst);
    let mut web = test_container("web", "10.0.0.3");
    harness.set_containers(std::slice::from_ref(&web));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.3:80")).await;
    store.wait_for_value("/services/one/80-tcp", None).await;
    store.mode.store(PROXY_DROP_ONE_RESPONSE, Ordering::SeqCst);
    web.endpoints[0].address = Some("10.0.0.4:80".to_owned());
    harness.set_containers(std::slice::from_ref(&web));
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.4:80")).await;
    let secondary_key = format!("{WEB_SERVICE_KEY}.{}", short_id(&web));
    store.set(WEB_SERVICE_KEY, "mine").await;
    store.wait_for_value(&secondary_key, Some("10.0.0.4:80")).await;
    assert_eq!(store.value(WEB_SERVICE_KEY).await.as_deref(), Some("mine"));
    store
        .client
        .delete(WEB_SERVICE_KEY, &DeleteOptions::default())
        .await
        .expect("a key");
    store.wait_for_value(WEB_SERVICE_KEY, Some("10.0.0.4:80")).await;
    store.wait_for_value(&secondary_key, None).await;
    // A directory at the change log's key is left alone and does not block updates to the service key.
    let list = "/services/_changes/web";
    store
        .client
        .delete(list, &DeleteOptions::default())
        .await
        .expect("a list");
    store.set(&format!("{list}/x"), "x").await;
    harness.stop().await;
    store.wait_for_value(WEB_SERVICE_KEY, None).await;
    store.shutdown().await;
}

#[tokio::test]
async fn large_directory_is_listed_again_only_when_an_own_key_is_missing() {
    const DIRECTORY: &str = "/services/_instances/api";
    let (store, keys_path) = (RealStore::start("large").await, TempStateFile::new("large"));
    for replica in 0..20 {
        store.set(&format!("{DIRECTORY}/{replica}"), "{}").await;
    }
    let listings = Arc::new(AtomicU8::new(0));
    let counted = Arc::clone(&listings);
    let client = store.client.clone().with_observer(move |_, url, _| {
        counted.fetch_add(u8::from(url.contains(&format!("{DIRECTORY}?"))), Ordering::SeqCst);
    });
    let registered = RegisteredKeys::open(&keys_path.0).expect("the registered keys file");
    let mut announcer = Announcer::new(client, "services/", 600, None, registered);
    let mut web = test_container("web", "10.0.0.2");
    web.service_variables
        .insert("SERVICE_NAME".to_owned(), "api".to_owned());
    let document = format!("{DIRECTORY}/{}", short_id(&web));
    let running = [Arc::new(web)];
    assert!(announcer.reconcile(&running).await.is_ok());
    assert!(announcer.resync_next_batch().await.is_ok());
    listings.store(0, Ordering::SeqCst);

    assert!(announcer.resync_next_batch().await.is_ok());
    assert_eq!(listings.load(Ordering::SeqCst), 0);
    store
        .client
        .delete(&document, &DeleteOptions::default())
        .await
        .expect("a document");
    assert!(announcer.resync_next_batch().await.is_ok());
    assert!(announcer.reconcile(&running).await.is_ok());
    assert!(store.value(&document).await.is_some());
    store.shutdown().await;
}

/// An announcer that the test drives round by round.
fn manual_announcer(store: &RealStore, keys_path: &Path) -> Announcer {
    let client = EtcdClient::from_list(&store.address.to_string()).expect("an address");
    let registered = RegisteredKeys::open(keys_path).expect("the registered keys file");
    Announcer::new(client, "services/", 600, None, registered)
}

#[tokio::test]
async fn an_old_delete_event_does_not_orphan_a_key_whose_response_was_lost() {
    let (store, keys_path) = (RealStore::start("orphan").await, TempStateFile::new("orphan"));
    let mut announcer = manual_announcer(&store, &keys_path.0);
    let running = [Arc::new(test_container("web", "10.0.0.2"))];
    assert!(announcer.reconcile(&running).await.is_ok());
    assert!(announcer.reconcile(&[]).await.is_ok());
    // The proxy looks only at the first request of a connection.
    announcer.store = EtcdClient::from_list(&store.address.to_string()).expect("an address");
    store.mode.store(PROXY_DROP_ONE_RESPONSE, Ordering::SeqCst);
    assert!(announcer.reconcile(&running).await.is_err());
    assert!(store.value(WEB_SERVICE_KEY).await.is_some());
    drop(timeout(Duration::from_millis(300), announcer.wait_for_external_change()).await);
    assert!(announcer.reconcile(&[]).await.is_ok());
    assert_eq!(store.value(WEB_SERVICE_KEY).await, None);
    store.shutdown().await;
}

#[tokio::test]
async fn keys_that_the_saved_list_has_lost_do_not_outlive_a_restart() {
    for is_reboot in [true, false] {
        let (store, directory) = (
            RealStore::start("lost").await,
            tempfile::tempdir().expect("a directory"),
        );
        let path = directory.path().join("registered.json");
        let [web, gone] = ["web", "gone"].map(|name| Arc::new(test_container(name, "10.0.0.2")));
        let document = format!("/services/_instances/web/{}", short_id(&web));
        let mut both = [Arc::clone(&web), gone];
        both.sort_by_key(|one| one.container_id.clone());
        let mut first = manual_announcer(&store, &path);
        assert!(first.reconcile(&[Arc::clone(&web)]).await.is_ok());
        first.save_confirmed_writes();
        if !is_reboot {
            // Every write of the journal fails.
            std::fs::create_dir(path.with_extension("journal")).expect("a directory");
        }
        assert!(first.reconcile(&both).await.is_ok());
        if is_reboot {
            assert!(!RegisteredKeys::open(&path).expect("a list").may_lack_keys);
            std::fs::remove_file(path.with_extension("journal")).expect("a journal");
            std::fs::write(path.with_extension("boot"), "earlier").expect("a file");
        }
        assert!(manual_announcer(&store, &path).reconcile(&[web]).await.is_ok());
        store.wait_for_value("/services/gone/80-tcp", None).await;
        assert!(store.value(WEB_SERVICE_KEY).await.is_some() && store.value(&document).await.is_some());
        store.shutdown().await;
    }
}

#[tokio::test]
async fn a_failed_save_is_repeated_so_that_a_restart_keeps_the_lease() {
    let (store, keys_path) = (RealStore::start("resave").await, TempStateFile::new("resave"));
    let mut announcer = manual_announcer(&store, &keys_path.0);
    assert!(
        announcer
            .reconcile(&[Arc::new(test_container("web", "10.0.0.2"))])
            .await
            .is_ok()
    );
    let may_lack_keys = || RegisteredKeys::open(&keys_path.0).expect("a list").may_lack_keys;
    let obstacle = keys_path.0.with_extension("next");
    std::fs::create_dir(&obstacle).expect("a directory");
    announcer.save_confirmed_writes();
    std::fs::remove_dir(&obstacle).expect("a directory");
    assert!(may_lack_keys());
    announcer.save_confirmed_writes();
    assert!(!may_lack_keys());
    store.shutdown().await;
}

#[tokio::test]
async fn a_start_without_access_orphans_no_key() {
    let (store, keys_path) = (RealStore::start("denied").await, TempStateFile::new("denied"));
    let [web, other] = ["web", "other"].map(|name| [Arc::new(test_container(name, "10.0.0.2"))]);
    let mut first = manual_announcer(&store, &keys_path.0);
    assert!(first.reconcile(&web).await.is_ok());
    first.save_confirmed_writes();
    store.mode.store(PROXY_DENY_ALL, Ordering::SeqCst);
    assert!(matches!(
        manual_announcer(&store, &keys_path.0).acquire_lease().await,
        Ok(false)
    ));
    store.mode.store(PROXY_FORWARD_ALL, Ordering::SeqCst);
    assert!(manual_announcer(&store, &keys_path.0).reconcile(&other).await.is_ok());
    store.wait_for_value(WEB_SERVICE_KEY, None).await;
    store.shutdown().await;
}
