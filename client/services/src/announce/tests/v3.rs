//! Tests v3 registrations against a real in-process store.

use std::sync::atomic::Ordering;

use berth_etcd3::json::Json;
use berth_etcd3::kv::{DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse};
use berth_etcd3::lease::{LeaseId, LeaseLeasesResponse};
use berth_etcd3::{Done, Empty};
use berth_wire::transaction::Condition;

use super::transactions::{PROXY_FORWARD_ALL, PROXY_NO_V3_API, PROXY_STALL_V3_REQUESTS, RealStore};
use super::*;

const FIRST_KEY: &str = "/skydns/local/skydns/one/100020000000-80-tcp";
const SECOND_KEY: &str = "/skydns/local/skydns/two/100030000000-80-tcp";
const SKYDNS_RECORD_JSON: &str = r#"{"host":"10.0.0.2","port":80}"#;

fn two_containers() -> [Registration; 2] {
    [test_container("one", "10.0.0.2"), test_container("two", "10.0.0.3")]
}

fn start_with_skydns_layout(store: &RealStore, path: &TempStateFile, ttl: u64) -> AnnouncerHarness {
    AnnouncerHarness::with_layout_and_ttl(store.address, &path.0, RegistryLayout::Skydns, ttl)
}

/// Waits until the v3 keyspace contains exactly these keys.
async fn wait_for_v3_keys(store: &RealStore, wanted: &[&str]) -> Vec<KeyValue> {
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let found: RangeResponse = store.client.v3("kv/range", &all).await.expect("a response");
        if found
            .kvs
            .iter()
            .map(|kv| &kv.key[..])
            .eq(wanted.iter().map(|key| key.as_bytes()))
        {
            return found.kvs;
        }
        assert!(Instant::now() < deadline, "{:?} instead of {wanted:?}", found.kvs);
        sleep(Duration::from_millis(2)).await;
    }
}

async fn call_v3(store: &RealStore, path: &str, request: &impl Json) {
    let response = store.client.v3::<Done>(path, request).await;
    response.expect("a response");
}

#[tokio::test]
async fn v3_keys_track_containers_and_are_restored() {
    let (store, path) = (RealStore::start("v3").await, TempStateFile::new("v3"));
    let harness = start_with_skydns_layout(&store, &path, 3);
    harness.set_containers(&two_containers());
    let first = wait_for_v3_keys(&store, &[FIRST_KEY, SECOND_KEY]).await;
    assert_eq!(&first[0].value[..], SKYDNS_RECORD_JSON.as_bytes());
    let id = first[0].lease;
    assert!(id != 0 && id == first[1].lease);

    let removal = DeleteRangeRequest {
        key: FIRST_KEY.as_bytes().into(),
        ..Default::default()
    };
    call_v3(&store, "kv/deleterange", &removal).await;
    let second = wait_for_v3_keys(&store, &[FIRST_KEY, SECOND_KEY]).await;
    assert_eq!(second[1], first[1], "a renewal does not rewrite existing keys");
    call_v3(&store, "lease/revoke", &LeaseId { id }).await;
    wait_for_v3_keys(&store, &[FIRST_KEY, SECOND_KEY]).await;

    harness.set_containers(&two_containers()[..1]);
    wait_for_v3_keys(&store, &[FIRST_KEY]).await;
    harness.stop().await;
    let leases = store.client.v3("lease/leases", &Empty {}).await;
    let leases: LeaseLeasesResponse = leases.expect("a response");
    assert_eq!(leases.leases, []);
    store.shutdown().await;
}

#[tokio::test]
async fn restarted_engine_adopts_own_v3_keys_and_keeps_foreign_ones() {
    let (store, path) = (RealStore::start("v3-next").await, TempStateFile::new("v3-next"));
    let harness = start_with_skydns_layout(&store, &path, 60);
    harness.set_containers(&two_containers());
    let first = wait_for_v3_keys(&store, &[FIRST_KEY, SECOND_KEY]).await;
    harness.stop.send(KeysAtShutdown::Keep).expect("an announcer");
    harness.announcer.await.expect("a clean exit");

    let harness = start_with_skydns_layout(&store, &path, 60);
    harness.set_containers(&two_containers()[..1]);
    let second = wait_for_v3_keys(&store, &[FIRST_KEY]).await;
    assert_eq!(
        second[0].create_revision, first[0].create_revision,
        "the key was never deleted"
    );

    // Simulate the container's new host overwriting the key.
    let taken = PutRequest {
        key: FIRST_KEY.as_bytes().into(),
        ..Default::default()
    };
    call_v3(&store, "kv/put", &taken).await;
    harness.set_containers(&two_containers()[1..]);
    wait_for_v3_keys(&store, &[FIRST_KEY, SECOND_KEY]).await;
    harness.stop().await;
    wait_for_v3_keys(&store, &[FIRST_KEY]).await;
    store.shutdown().await;
}

#[tokio::test]
async fn store_without_v3_does_not_block_v2() {
    let (store, path) = (RealStore::start("v3-none").await, TempStateFile::new("v3-none"));
    // Make v3 requests hang. Each takes five seconds to time out, which must not delay the v2 keys.
    store.mode.store(PROXY_STALL_V3_REQUESTS, Ordering::SeqCst);
    let harness = start_with_skydns_layout(&store, &path, 60);
    let started = Instant::now();
    for (containers, value) in [
        (&two_containers()[..], Some(SKYDNS_RECORD_JSON)),
        (&two_containers()[1..], None),
        (&two_containers()[..], Some(SKYDNS_RECORD_JSON)),
    ] {
        harness.set_containers(containers);
        store.wait_for_value(FIRST_KEY, value).await;
    }
    assert!(started.elapsed() < MAX_REQUEST_TIMEOUT);
    harness.announcer.abort();
    drop(harness.announcer.await);

    store.mode.store(PROXY_NO_V3_API, Ordering::SeqCst);
    let harness = start_with_skydns_layout(&store, &path, 3);
    harness.set_containers(&two_containers()[1..]);
    store.wait_for_value(FIRST_KEY, None).await;
    wait_for_v3_keys(&store, &[]).await;
    store.mode.store(PROXY_FORWARD_ALL, Ordering::SeqCst);
    wait_for_v3_keys(&store, &[SECOND_KEY]).await;
    harness.stop().await;
    store.shutdown().await;
}

#[tokio::test]
async fn fenced_off_container_is_not_written_to_v3() {
    let store = RealStore::start("v3-fence").await;
    store.set("/place", "another host").await;
    let fence = Condition {
        key: "/place".to_owned(),
        prev_value: Some("this host".to_owned()),
        ..Condition::default()
    };
    let fences = FencingConditions::from([(two_containers()[0].container_id.clone(), Some(fence))]);
    let (_fences, fences) = watch::channel(Arc::new(fences));
    let fencing = Fencing {
        lease_pointer_key: "/note".to_owned(),
        fences,
        registered: watch::Sender::new(None),
        self_registered: watch::Sender::default(),
        running: watch::Sender::default(),
    };
    let announcer = Announcer::new(store.client.clone(), "services", 3, None, RegisteredKeys::in_memory())
        .with_layouts(vec![RegistryLayout::Skydns])
        .with_fencing(Some(fencing));
    let (_running, running) = watch::channel(Arc::new(two_containers().map(Arc::new).to_vec()));
    let (stop, stopped) = oneshot::channel();
    let announcer = tokio::spawn(announcer.run(running, stopped));
    wait_for_v3_keys(&store, &[SECOND_KEY]).await;
    drop(stop);
    announcer.await.expect("a clean exit");
    store.shutdown().await;
}
