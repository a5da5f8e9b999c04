//! The keys in v3, against a real store in this process.

use std::sync::atomic::Ordering;

use berth_etcd3::json::Json;
use berth_etcd3::kv::{DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse};
use berth_etcd3::lease::{LeaseId, LeaseLeasesResponse};
use berth_etcd3::{Done, Empty};
use berth_wire::transaction::Condition;

use super::transactions::{HANGS_IN_V3, LACKS_V3, PASSES, RealStore};
use super::*;

const ONE: &str = "/skydns/local/skydns/one/100020000000-80-tcp";
const TWO: &str = "/skydns/local/skydns/two/100030000000-80-tcp";
const RECORD: &str = r#"{"host":"10.0.0.2","port":80}"#;

fn both() -> [Registration; 2] {
    [container("one", "10.0.0.2"), container("two", "10.0.0.3")]
}

fn start(store: &RealStore, path: &KeysPath, ttl: u64) -> Bench {
    Bench::with(store.address, &path.0, RegistryLayout::Skydns, ttl)
}

/// Waits until v3 has these keys and no others.
async fn until_keys(store: &RealStore, wanted: &[&str]) -> Vec<KeyValue> {
    let all = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..RangeRequest::default()
    };
    let deadline = Instant::now() + PATIENCE;
    loop {
        let found: RangeResponse = store.client.v3("kv/range", &all).await.expect("an answer");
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

async fn call(store: &RealStore, path: &str, request: &impl Json) {
    let answer = store.client.v3::<Done>(path, request).await;
    answer.expect("an answer");
}

#[tokio::test]
async fn keys_in_v3_follow_the_containers_and_come_back() {
    let (store, path) = (RealStore::start("v3").await, KeysPath::new("v3"));
    let bench = start(&store, &path, 3);
    bench.runs(&both());
    let first = until_keys(&store, &[ONE, TWO]).await;
    assert_eq!(&first[0].value[..], RECORD.as_bytes());
    let id = first[0].lease;
    assert!(id != 0 && id == first[1].lease);

    let removal = DeleteRangeRequest {
        key: ONE.as_bytes().into(),
        ..Default::default()
    };
    call(&store, "kv/deleterange", &removal).await;
    let second = until_keys(&store, &[ONE, TWO]).await;
    assert_eq!(second[1], first[1], "a renewal writes no key that is there");
    call(&store, "lease/revoke", &LeaseId { id }).await;
    until_keys(&store, &[ONE, TWO]).await;

    bench.runs(&both()[..1]);
    until_keys(&store, &[ONE]).await;
    bench.stop().await;
    let leases = store.client.v3("lease/leases", &Empty {}).await;
    let leases: LeaseLeasesResponse = leases.expect("an answer");
    assert_eq!(leases.leases, []);
    store.end().await;
}

#[tokio::test]
async fn the_next_engine_finds_the_keys_in_v3_and_leaves_those_of_others() {
    let (store, path) = (RealStore::start("v3-next").await, KeysPath::new("v3-next"));
    let bench = start(&store, &path, 60);
    bench.runs(&both());
    let first = until_keys(&store, &[ONE, TWO]).await;
    bench.stop.send(KeysAtShutdown::LeaveKeys).expect("an announcer");
    bench.announcer.await.expect("an end");

    let bench = start(&store, &path, 60);
    bench.runs(&both()[..1]);
    let second = until_keys(&store, &[ONE]).await;
    assert_eq!(
        second[0].create_revision, first[0].create_revision,
        "it was never gone"
    );

    // As the host does to which the container has moved.
    let taken = PutRequest {
        key: ONE.as_bytes().into(),
        ..Default::default()
    };
    call(&store, "kv/put", &taken).await;
    bench.runs(&both()[1..]);
    until_keys(&store, &[ONE, TWO]).await;
    bench.stop().await;
    until_keys(&store, &[ONE]).await;
    store.end().await;
}

#[tokio::test]
async fn a_store_without_v3_does_not_hold_up_v2() {
    let (store, path) = (RealStore::start("v3-none").await, KeysPath::new("v3-none"));
    // A call that hangs is given up after five seconds.
    store.mode.store(HANGS_IN_V3, Ordering::SeqCst);
    let bench = start(&store, &path, 60);
    let began = Instant::now();
    for (containers, value) in [
        (&both()[..], Some(RECORD)),
        (&both()[1..], None),
        (&both()[..], Some(RECORD)),
    ] {
        bench.runs(containers);
        store.until(ONE, value).await;
    }
    assert!(began.elapsed() < ANSWER_LIMIT);
    bench.announcer.abort();
    drop(bench.announcer.await);

    store.mode.store(LACKS_V3, Ordering::SeqCst);
    let bench = start(&store, &path, 3);
    bench.runs(&both()[1..]);
    store.until(ONE, None).await;
    until_keys(&store, &[]).await;
    store.mode.store(PASSES, Ordering::SeqCst);
    until_keys(&store, &[TWO]).await;
    bench.stop().await;
    store.end().await;
}

#[tokio::test]
async fn a_container_whose_fence_does_not_hold_is_not_written_into_v3() {
    let store = RealStore::start("v3-fence").await;
    store.set("/place", "another host").await;
    let fence = Condition {
        key: "/place".to_owned(),
        prev_value: Some("this host".to_owned()),
        ..Condition::default()
    };
    let fences = Fences::from([(both()[0].container_id.clone(), Some(fence))]);
    let (_fences, fences) = watch::channel(Arc::new(fences));
    let fencing = Fencing {
        note: "/note".to_owned(),
        fences,
        registered: watch::Sender::new(None),
    };
    let announcer = Announcer::new(
        store.client.clone(),
        "services",
        3,
        None,
        RegisteredKeys::of_this_process(),
    )
    .with_layouts(vec![RegistryLayout::Skydns])
    .fenced(Some(fencing));
    let (_running, running) = watch::channel(Arc::new(both().map(Arc::new).to_vec()));
    let (stop, stopped) = oneshot::channel();
    let announcer = tokio::spawn(announcer.run(running, stopped));
    until_keys(&store, &[TWO]).await;
    drop(stop);
    announcer.await.expect("an end");
    store.end().await;
}
