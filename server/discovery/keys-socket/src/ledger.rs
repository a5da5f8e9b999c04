//! The ports that one container has registered itself. The ledger passes them to the engine, and drops each when its
//! TTL ends or the container loses the name or address. A file keeps them for the next engine process. It needs no
//! fsync, because no container survives a power failure.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use berth_access::{CallingContainer, OwnPorts, SelfRegistrations};
use berth_wire::registration::SelfRegisteredPort;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use crate::lock;

const FILE: &str = "self-registered.json";

/// One registration.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) port: SelfRegisteredPort,
    /// The engine registers this port anyway.
    pub(crate) is_automatic: bool,
    /// The PUT named no address, so another may replace one that the container loses.
    pub(crate) has_default_address: bool,
    /// In seconds.
    pub(crate) ttl: u32,
    /// The TTL starts again with the engine, since the container could not renew without one.
    #[serde(skip, default = "Instant::now")]
    pub(crate) renewed: Instant,
    /// The `modifiedIndex` that the last PUT returned; 0 until one has succeeded.
    pub(crate) index: u64,
    /// The `modifiedIndex` that the last lookup returned.
    #[serde(skip)]
    pub(crate) looked_up_index: u64,
}

impl Record {
    pub(crate) fn expires(&self) -> Instant {
        self.renewed + Duration::from_secs(self.ttl.into())
    }

    /// Adapts the record to the container. Returns whether it is still valid.
    fn revalidate(&mut self, container: &CallingContainer) -> bool {
        if self.has_default_address
            && !container.addresses.contains(&self.port.address.ip())
            && let Some(first) = container.addresses.iter().find(|address| address.is_ipv4())
        {
            self.port.address.set_ip(*first);
        }
        container.addresses.contains(&self.port.address.ip())
            && (self.is_automatic || container.service_names.contains(&self.port.service))
            && Instant::now() < self.expires()
    }
}

/// By `NAME/PORT-PROTOCOL`.
type Records = BTreeMap<String, Record>;

#[derive(Debug)]
pub(crate) struct Ledger {
    file: PathBuf,
    ports: watch::Sender<OwnPorts>,
    records: Mutex<Records>,
    /// Held from a write's check of its conditions until the store has it.
    pub(crate) turn: tokio::sync::Mutex<()>,
    written: Notify,
}

impl Ledger {
    pub(crate) fn open(engine: &SelfRegistrations, container: &CallingContainer) -> Self {
        let file = engine.directory.join(FILE);
        let ledger = Self {
            records: Mutex::new(load(&file, engine.is_adopted)),
            file,
            ports: engine.ports.clone(),
            turn: tokio::sync::Mutex::default(),
            written: Notify::new(),
        };
        ledger.retain(|_, record| record.revalidate(container));
        ledger
    }

    pub(crate) fn count(&self) -> usize {
        lock(&self.records).len()
    }

    pub(crate) fn get(&self, name: &str) -> Option<Record> {
        lock(&self.records).get(name).cloned()
    }

    pub(crate) fn note_lookup(&self, name: &str, index: u64) {
        if let Some(record) = lock(&self.records).get_mut(name) {
            record.looked_up_index = index;
        }
    }

    /// Changes nothing on an error. A plain renewal does not touch the disk, and no renewal needs it.
    pub(crate) fn put(&self, name: &str, record: Record) -> io::Result<()> {
        let mut records = lock(&self.records);
        if serde_json::to_vec(&records.get(name))? != serde_json::to_vec(&record)? {
            let mut planned = records.clone();
            planned.insert(name.to_owned(), record.clone());
            if let Err(error) = save(&self.file, &planned) {
                if records.get(name).is_none_or(|known| known.port != record.port) {
                    return Err(error);
                }
                tracing::warn!(file = %self.file.display(), %error, "cannot record a renewal");
            }
        }
        records.insert(name.to_owned(), record);
        self.publish(&records);
        self.written.notify_one();
        Ok(())
    }

    /// Works even on a full disk.
    pub(crate) fn retain(&self, keep: impl Fn(&str, &mut Record) -> bool) {
        let (mut records, file) = (lock(&self.records), &self.file);
        let count = records.len();
        records.retain(|name, record| keep(name, record));
        if records.len() < count
            && let Err(error) = save(file, &*records)
        {
            tracing::warn!(file = %file.display(), %error, "cannot record self-registrations");
            // The next engine process must not bring the dropped ones back.
            drop(fs::remove_file(file));
        }
        self.publish(&records);
    }

    fn publish(&self, records: &Records) {
        let own = records.values().filter(|record| !record.is_automatic);
        let ports: Vec<SelfRegisteredPort> = own.map(|record| record.port.clone()).collect();
        self.ports
            .send_if_modified(|known| std::mem::replace(&mut known.plain, ports) != known.plain);
    }

    pub(crate) async fn sweep_forever(&self, mut container: watch::Receiver<Arc<CallingContainer>>) {
        loop {
            let next = lock(&self.records).values().map(Record::expires).min();
            tokio::select! {
                () = sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
                () = self.written.notified() => {}
                Ok(()) = container.changed() => {}
            }
            let _turn = self.turn.lock().await;
            let current = Arc::clone(&container.borrow());
            self.retain(|_, record| record.revalidate(&current));
        }
    }
}

/// Reads what the previous engine has left for a container that it started. Any other run begins without a file.
pub(crate) fn load<T: DeserializeOwned + Default>(file: &Path, is_adopted: bool) -> T {
    let loaded = if is_adopted {
        fs::read(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
    } else {
        fs::remove_file(file).map(|()| T::default())
    };
    loaded.unwrap_or_else(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            tracing::warn!(file = %file.display(), %error, "cannot restore self-registrations");
        }
        T::default()
    })
}

pub(crate) fn save(file: &Path, records: &impl Serialize) -> io::Result<()> {
    let (temporary, bytes) = (file.with_extension("new"), serde_json::to_vec(records)?);
    let replaced = fs::write(&temporary, &bytes).and_then(|()| fs::rename(&temporary, file));
    replaced.or_else(|error| {
        drop(fs::remove_file(&temporary));
        overwrite(file, &bytes).ok_or(error)
    })
}

/// A full disk still takes what fits into the blocks that a file has.
fn overwrite(path: &Path, bytes: &[u8]) -> Option<()> {
    let mut file = fs::File::options().write(true).open(path).ok()?;
    let (size, room) = (u64::try_from(bytes.len()).ok()?, file.metadata().ok()?.blocks() * 512);
    (size <= room)
        .then(|| file.write_all(bytes).and_then(|()| file.set_len(size)))?
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_succeeds_without_the_file() {
        let record = |index| Record {
            port: SelfRegisteredPort {
                service: "a".to_owned(),
                protocol: "tcp".to_owned(),
                address: ([192, 0, 2, 1], 80).into(),
            },
            is_automatic: false,
            has_default_address: true,
            ttl: 9,
            renewed: Instant::now(),
            index,
            looked_up_index: 0,
        };
        let ledger = Ledger {
            file: "/dev/null/ledger".into(),
            ports: watch::Sender::default(),
            records: Mutex::new([("known".to_owned(), record(1))].into()),
            turn: tokio::sync::Mutex::default(),
            written: Notify::new(),
        };
        ledger.put("known", record(2)).unwrap();
        assert_eq!(ledger.get("known").unwrap().index, 2);
        ledger.put("new", record(3)).unwrap_err();
    }
}
