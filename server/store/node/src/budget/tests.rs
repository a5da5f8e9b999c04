//! Unit tests for the memory budget, on a paused clock.

use super::{ConnectionClass, MemoryBudget, MemoryShares, RequestBodyMemory, UploadStalled, limit::cgroup_limit};
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;

const MIB: usize = 1 << 20;

fn new_test_budget() -> Arc<MemoryBudget> {
    Arc::new(MemoryBudget::new(MemoryShares::new(512 << 20, 0)))
}

#[test]
fn uses_lowest_limit_of_cgroup_and_ancestors() {
    let mounts = tempfile::tempdir().unwrap();
    for (file, text) in [
        ("a/memory.max", "700\n"),
        ("a/b/memory.max", "max\n"),
        ("a/c/memory.high", "600\n"),
        ("memory/memory.limit_in_bytes", "500\n"),
    ] {
        let path = mounts.path().join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let limits = ["0::/a/b", "0::/a/c", "0::/", "3:cpu:/a\n4:memory:/docker/1\n0::/"]
        .map(|own| cgroup_limit(mounts.path(), own));
    assert_eq!(limits, [Some(700), Some(600), None, Some(500)]);
}

#[test]
fn largest_non_host_connection_is_closed() {
    let budget = new_test_budget();
    let [host, greedy, modest] = [(); 3].map(|()| budget.open_account());
    host.raise_connection_class(ConnectionClass::Host);
    let charges = [
        host.track_memory(40 * MIB),
        greedy.track_memory(24 * MIB),
        modest.track_memory(1),
    ];
    assert_eq!(
        [&host, &greedy, &modest].map(|account| account.is_closed()),
        [false, true, false]
    );
    drop(charges);
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn unauthenticated_connections_are_closed_before_a_larger_user() {
    let budget = new_test_budget();
    budget.requires_login.store(true, Ordering::Relaxed);
    let user = budget.open_account();
    user.raise_connection_class(ConnectionClass::User);
    let _held = user.track_memory(30 * MIB);
    let unauthenticated: Vec<_> = (0..100).map(|_| budget.open_account().track_memory(MIB)).collect();
    assert!(!user.is_closed() && budget.used_bytes() <= 64 * MIB);
    assert!(!unauthenticated[0].account.is_closed());
}

#[tokio::test(start_paused = true)]
async fn interleaved_uploads_beyond_the_pools_all_finish() {
    let budget = new_test_budget();
    let account = budget.open_account();
    let send = async |_| {
        let mut upload = RequestBodyMemory::new(&account, MIB);
        for step in 1..=32 {
            upload.record_received(step * MIB / 32).await.unwrap();
            assert!(budget.used_bytes() < 24 * MIB);
            tokio::task::yield_now().await;
        }
    };
    join_all((0..150).map(send)).await;
    assert_eq!(budget.used_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_release_memory_under_contention() {
    let budget = new_test_budget();
    let stalled = async |_| {
        let mut upload = RequestBodyMemory::new(&budget.open_account(), MIB);
        upload.record_received(MIB - 1).await.unwrap();
        assert_eq!(upload.receive(std::future::pending::<()>()).await, Err(UploadStalled));
    };
    let active = async {
        let started = tokio::time::Instant::now();
        RequestBodyMemory::new(&budget.open_account(), MIB)
            .record_received(MIB)
            .await
            .unwrap();
        assert_eq!(started.elapsed().as_secs(), 2);
    };
    tokio::join!(biased; join_all((0..16).map(stalled)), active);
}

#[tokio::test(start_paused = true)]
async fn slow_reader_is_limited_to_quarter_of_pool_and_closed_under_contention() {
    let budget = new_test_budget();
    let readers = [(); 4].map(|()| budget.open_account());
    let mut unsent = Vec::new();
    for reader in &readers {
        unsent.push(reader.reserve(8 * MIB).await.attach_to_buffer(vec![0; 8 * MIB]));
        assert!(reader.try_reserve(MIB).is_none());
    }
    let other = budget.open_account();
    assert!(other.try_reserve(100 << 10).is_some(), "a short response does not wait");
    let mut waiting = std::pin::pin!(other.reserve(MIB));
    tokio::select! {
        _ = &mut waiting => panic!("the pool should be exhausted"),
        () = std::future::poll_fn(|context| readers[0].poll_closed(context)) => unsent.clear(),
    }
    assert!(waiting.now_or_never().is_some());
    assert_eq!(budget.used_bytes(), 0);
}

#[test]
fn pinning_reader_is_closed_only_under_memory_pressure() {
    let budget = new_test_budget();
    let (listing, value) = (budget.open_account(), budget.open_account());
    let _pins = [listing.pin_store_version(100 << 20), value.pin_store_version(1 << 20)];
    budget.limit_pinned_store_versions(40 << 20, 100 << 20);
    assert!(!listing.is_closed());
    budget.limit_pinned_store_versions(60 << 20, 100 << 20);
    assert!(listing.is_closed() && !value.is_closed());
}
