//! Feeds and watches of a real member.

use std::sync::Arc;

use berth_node::NodeConfig;
use berth_sdk::SetOptions;
use berth_wire::access::ClientInfo;
use berth_wire::transaction::{Transaction, Write};
use tempfile::TempDir;

use super::*;

const REQUEST: FeedRequest<'static> = FeedRequest {
    key: "/d",
    idle_timeout: Duration::from_secs(60),
    quorum: true,
};

struct Member {
    host: EtcdClient,
    client: EtcdClient,
    node: berth_node::Node,
    _data: TempDir,
}

impl Member {
    async fn start() -> Self {
        let data = tempfile::tempdir().unwrap();
        let config = NodeConfig {
            client_listen: vec!["127.0.0.1:0".parse().unwrap()],
            ..NodeConfig::new("test", data.path())
        };
        let node = berth_node::Node::start(config).await.unwrap();
        let client = EtcdClient::from_list(&node.client_urls().join(",")).unwrap();
        let connector = node.connector();
        let host = client.clone().with_connector(move || {
            let connector = Arc::clone(&connector);
            async move { connector.connect(ClientInfo::host()).await }
        });
        Self {
            host,
            client,
            node,
            _data: data,
        }
    }

    async fn set(&self, key: &str, value: &str) -> u64 {
        self.host.set(key, value, &SetOptions::default()).await.unwrap().index
    }

    /// Writes a key 100 times in each transaction, and returns the last index.
    async fn churn(&self, key: &str, transactions: usize) -> u64 {
        let hundred = Transaction {
            writes: vec![Write::set(key, "v"); 100],
            ..Transaction::default()
        };
        let mut index = 0;
        for _ in 0..transactions {
            index = self.host.transaction(&hundred).await.unwrap().index;
        }
        index
    }

    async fn open(&self, from: Option<Position>) -> Feed {
        REQUEST.open(&self.host, from).await.unwrap().unwrap()
    }

    async fn first_batch(&self, from: Option<Position>) -> Batch {
        self.open(from).await.next(&AtomicU64::default()).await.unwrap()
    }

    async fn end(&self, from: Position) -> FeedEnd {
        REQUEST.read_end(&self.host, Some(from)).await.unwrap().unwrap()
    }
}

fn keys(batch: Batch) -> Vec<String> {
    batch.snapshot.unwrap().into_iter().map(|file| file.key).collect()
}

#[tokio::test]
async fn snapshot_that_outlasts_the_history_is_followed_by_every_event_in_whole_transactions() {
    let member = Member::start().await;
    for key in ["/d/a", "/d/a-", "/d/b/c"] {
        member.set(key, &"x".repeat(500_000)).await;
    }
    for key in ["/d/_hidden/a", "/d0"] {
        member.set(key, "v").await;
    }
    let (mut feed, received) = (member.open(None).await, AtomicU64::default());
    member.churn("/d/z", 12).await;
    let last = member.set("/d/a", &"y".repeat(100_000)).await;
    assert_eq!(keys(feed.next(&received).await.unwrap()), ["/d/a", "/d/a-", "/d/b/c"]);
    let mut events = Vec::new();
    while events.len() <= 1_200 {
        assert_eq!(events.len() % 100, 0);
        events.extend(feed.next(&received).await.unwrap().events);
    }
    assert!(events.iter().map(|event| event.index).eq(last - 1_200..=last));
    assert!(events.iter().all(|response| response.event.prev_node.is_none()));
    member.node.shutdown().await;
}

#[tokio::test]
async fn feed_resumes_only_within_the_history_of_the_same_store() {
    let (member, other) = (Member::start().await, Member::start().await);
    assert_eq!(member.set("/d/a", "v").await, other.set("/d/b", "v").await);
    let position = member.first_batch(None).await.position;
    assert_eq!(other.end(position).await, FeedEnd::Snapshot);
    assert_eq!(keys(other.first_batch(Some(position)).await), ["/d/b"]);

    member.set("/elsewhere", "v").await;
    assert_eq!(member.end(position).await, FeedEnd::Index(position.index));
    let changed = member.churn("/d/a", 3).await;
    member.set("/d/_hidden", "v").await;
    assert_eq!(member.end(position).await, FeedEnd::Index(changed));
    let resumed = member.first_batch(Some(position)).await;
    assert_eq!((resumed.snapshot, resumed.events.len()), (None, 300));

    let last = member.churn("/elsewhere", 7).await;
    assert_eq!(member.end(position).await, FeedEnd::Index(last));
    assert_eq!(keys(member.first_batch(Some(position)).await), ["/d/a"]);
    tokio::join!(member.node.shutdown(), other.node.shutdown());
}

#[tokio::test]
async fn other_clients_get_no_feed_but_catch_up_with_two_requests() {
    let member = Member::start().await;
    assert!(if_supported(member.client.feed("key=/d").await).unwrap().is_none());
    assert_eq!(REQUEST.read_end(&member.client, None).await.unwrap(), None);
    let last = member.churn("/d/a", 1).await;
    for (store, expected) in [(&member.client, 2), (&member.host, 1)] {
        let requests = Arc::new(AtomicU64::default());
        let counted = Arc::clone(&requests);
        let store = store.clone().with_observer(move |_, _, _| {
            counted.fetch_add(1, Ordering::Relaxed);
        });
        let (mut feed, received) = (REQUEST.watch(&store, last - 100), AtomicU64::default());
        while feed.next(&received).await.unwrap().position.index < last {}
        assert_eq!(
            (received.into_inner(), requests.load(Ordering::Relaxed)),
            (100, expected)
        );
    }
    member.node.shutdown().await;
}
