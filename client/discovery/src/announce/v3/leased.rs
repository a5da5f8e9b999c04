//! Keeps a set of keys of v3 on one lease. The store lists the keys of a lease, so nothing has to be remembered between engines.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use berth_etcd3::Done;
use berth_etcd3::kv::{Compare, CompareTarget, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use berth_etcd3::lease::{
    LeaseGrantRequest, LeaseId, LeaseResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use berth_sdk::{EtcdClient, V3Error};

/// Keys in one transaction. Stores take 128 operations, those in nested transactions counted on top.
const MAX_TXN_WRITES: usize = 100;

/// Keys with their values.
pub(super) type DesiredValues<'a> = BTreeMap<&'a str, &'a str>;

/// A key, and its value or none for its removal.
type Write<'a> = (String, Option<&'a str>);

#[derive(Debug)]
pub(super) struct LeasedKeys {
    store: EtcdClient,
    ttl: i64,
    lease: i64,
    state: LeaseState,
    /// The keys on the lease, each with its value if that is known.
    written: BTreeMap<String, Option<String>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaseState {
    /// An earlier engine may have left the lease.
    Inherited,
    /// A call failed, and what it did is not known.
    Unknown,
    Absent,
    /// The lease had its whole time then.
    Renewed(Instant),
}

impl LeasedKeys {
    pub(super) fn new(store: EtcdClient, ttl: u64) -> Self {
        Self {
            store,
            ttl: i64::try_from(ttl).unwrap_or(i64::MAX),
            lease: 0,
            state: LeaseState::Inherited,
            written: BTreeMap::new(),
        }
    }

    /// Has the lease hold these keys and no others, and renews it if that was last done at least `renew_after` ago. Without keys
    /// there is no lease.
    pub(super) async fn sync(
        &mut self,
        lease: i64,
        wanted: &DesiredValues<'_>,
        renew_after: Duration,
    ) -> Result<(), V3Error> {
        if std::mem::replace(&mut self.lease, lease) != lease {
            self.state = LeaseState::Inherited;
            self.written.clear();
        }
        let mut result = self.try_sync(wanted, renew_after).await;
        if result.as_ref().is_err_and(V3Error::is_lease_missing) {
            self.mark_absent();
            result = self.try_sync(wanted, renew_after).await;
        }
        if result.is_err() && self.state != LeaseState::Inherited {
            self.state = LeaseState::Unknown;
        }
        result
    }

    async fn try_sync(&mut self, wanted: &DesiredValues<'_>, renew_after: Duration) -> Result<(), V3Error> {
        if wanted.is_empty() {
            return self.revoke().await;
        }
        match self.state {
            LeaseState::Absent => {}
            LeaseState::Renewed(at) if at.elapsed() < renew_after => {}
            LeaseState::Inherited | LeaseState::Unknown | LeaseState::Renewed(_) => self.renew().await?,
        }
        if self.state == LeaseState::Absent {
            self.grant().await?;
        }
        let writes = self.writes(wanted);
        let mut result = Ok(());
        // A user may have rights on the keys of one layout only, and the first byte tells the two apart.
        let layouts = writes.chunk_by(|(a, _), (b, _)| a.bytes().next() == b.bytes().next());
        for writes in layouts
            .flat_map(|writes| writes.chunks(MAX_TXN_WRITES))
            .collect::<Vec<_>>()
        {
            match self.write(writes).await {
                Err(error) if error.may_pass() || error.is_lease_missing() => return Err(error),
                written => result = result.and(written),
            }
        }
        result
    }

    /// What differs, in the order of the keys.
    fn writes<'a>(&self, wanted: &DesiredValues<'a>) -> Vec<Write<'a>> {
        let is_current =
            |key: &str, value: &str| self.written.get(key).and_then(Option::as_deref) == Some(value);
        let puts = wanted.iter().filter(|(key, value)| !is_current(key, value));
        let puts = puts.map(|(key, value)| ((*key).to_owned(), Some(*value)));
        let gone = self
            .written
            .keys()
            .filter(|key| !wanted.contains_key(key.as_str()));
        let mut writes: Vec<_> = puts.chain(gone.map(|key| (key.clone(), None))).collect();
        writes.sort();
        writes
    }

    async fn write(&mut self, writes: &[Write<'_>]) -> Result<(), V3Error> {
        for (key, _) in writes {
            self.written.insert(key.clone(), None);
        }
        let operations = writes.iter().map(|(key, value)| match value {
            Some(value) => put(key, value, self.lease),
            None => delete_own(key, self.lease),
        });
        let request = TxnRequest {
            success: operations.collect(),
            ..Default::default()
        };
        let _: Done = self.store.v3("kv/txn", &request).await?;
        for (key, value) in writes {
            match value {
                Some(value) => self.written.insert(key.clone(), Some((*value).to_owned())),
                None => self.written.remove(key),
            };
        }
        Ok(())
    }

    /// Renews the lease and learns its keys: one that somebody removed or wrote over is no longer among them.
    async fn renew(&mut self) -> Result<(), V3Error> {
        let (id, now) = (self.lease, Instant::now());
        let request = LeaseId { id };
        let renewed: LeaseResponse = self.store.v3("lease/keepalive", &request).await?;
        if renewed.ttl <= 0 {
            self.mark_absent();
            return Ok(());
        }
        if self.state == LeaseState::Inherited && renewed.ttl != self.ttl {
            return self.revoke().await;
        }
        let request = LeaseTimeToLiveRequest { id, keys: true };
        let listed: LeaseTimeToLiveResponse = self.store.v3("lease/timetolive", &request).await?;
        let mut before = std::mem::take(&mut self.written);
        for key in listed.keys.iter().filter_map(|key| str::from_utf8(key).ok()) {
            self.written.insert(key.to_owned(), before.remove(key).flatten());
        }
        self.state = LeaseState::Renewed(now);
        Ok(())
    }

    async fn grant(&mut self) -> Result<(), V3Error> {
        let (id, ttl, now) = (self.lease, self.ttl, Instant::now());
        let request = LeaseGrantRequest { ttl, id };
        let _: Done = self.store.v3("lease/grant", &request).await?;
        self.state = LeaseState::Renewed(now);
        Ok(())
    }

    async fn revoke(&mut self) -> Result<(), V3Error> {
        if self.state == LeaseState::Absent {
            return Ok(());
        }
        let request = LeaseId { id: self.lease };
        match self.store.v3::<Done>("lease/revoke", &request).await {
            Err(error) if !error.is_lease_missing() => return Err(error),
            Ok(_) | Err(_) => self.mark_absent(),
        }
        Ok(())
    }

    fn mark_absent(&mut self) {
        self.state = LeaseState::Absent;
        self.written.clear();
    }
}

fn put(key: &str, value: &str, lease: i64) -> RequestOp {
    RequestOp::from(PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        lease,
        ..PutRequest::default()
    })
}

/// The host to which a container has moved writes the same key on its own lease, and that one has to stay.
fn delete_own(key: &str, lease: i64) -> RequestOp {
    let is_own = Compare {
        key: key.to_owned().into(),
        target: CompareTarget::Lease as i32,
        lease: Some(lease),
        ..Compare::default()
    };
    let delete = DeleteRangeRequest {
        key: is_own.key.clone(),
        ..DeleteRangeRequest::default()
    };
    RequestOp::from(TxnRequest {
        compare: vec![is_own],
        ..TxnRequest::only(delete)
    })
}
