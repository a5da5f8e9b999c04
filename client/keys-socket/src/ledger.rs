//! Records what each container has registered, and deletes it when the container stops, is renamed or loses the
//! address. Each container has a file with its keys and addresses, so that a later engine process can do that too.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use berth_access::CallingContainer;
use berth_discovery::announce::self_document_key;
use berth_sdk::{DeleteOptions, EtcdClient, GetOptions, SdkError};
use futures_util::StreamExt;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::lock;

/// The longest TTL, and so the longest time that a lost host's registrations remain.
pub(crate) const MAX_TTL_SECONDS: u64 = 3600;
/// How often records are checked and failed deletions retried.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long after its expiry a record is kept, so that the store's own `expire` event comes first.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);
/// How long a shutdown tries to delete registrations. The next engine process deletes the rest.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_CONCURRENT_SWEEPS: usize = 16;

type Container = watch::Receiver<Arc<CallingContainer>>;

/// A key that may be in the store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Record {
    pub(crate) address: IpAddr,
    pub(crate) expires: Instant,
    /// Which start of the container wrote it; 0 for one before this process.
    pub(crate) run: u64,
}

pub(crate) type Records = BTreeMap<String, Record>;

/// The registrations of one container.
#[derive(Debug)]
pub(crate) struct Account {
    file: PathBuf,
    /// Locked during each write to the store, so that a deletion cannot overtake one.
    pub(crate) records: tokio::sync::Mutex<Records>,
    /// The latest run, and the container while its socket is served.
    run: Mutex<(u64, Weak<Container>)>,
}

/// One run of a container, as the writer of its registrations.
#[derive(Debug, Clone)]
pub(crate) struct Registrant {
    pub(crate) account: Arc<Account>,
    pub(crate) run: u64,
}

/// Keeps a container's registrations until it is dropped.
pub(crate) struct Run {
    registrant: Registrant,
    container: Option<Arc<Container>>,
    ended: Arc<Notify>,
}

impl Run {
    pub(crate) fn registrant(&self) -> Registrant {
        self.registrant.clone()
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        drop(self.container.take());
        self.ended.notify_one();
    }
}

#[derive(Debug)]
pub(crate) struct Ledger {
    directory: PathBuf,
    store: EtcdClient,
    accounts: Mutex<BTreeMap<String, Arc<Account>>>,
    ended: Arc<Notify>,
}

impl Ledger {
    pub(crate) fn open(directory: PathBuf, store: EtcdClient) -> Self {
        let files = fs::read_dir(&directory).into_iter().flatten().flatten();
        let accounts = files.filter(|file| file.path().extension().is_none()).map(|file| {
            let records = load(&file.path()).unwrap_or_else(|error| {
                tracing::warn!(file = %file.path().display(), %error, "self-registrations are left to their TTL");
                Records::new()
            });
            (
                file.file_name().to_string_lossy().into_owned(),
                Account::new(file.path(), records),
            )
        });
        Self {
            accounts: Mutex::new(accounts.collect()),
            directory,
            store,
            ended: Arc::default(),
        }
    }

    pub(crate) fn begin_run(&self, container: Container) -> Run {
        let (current, container) = (Arc::clone(&container.borrow()), Arc::new(container.clone()));
        let mut accounts = lock(&self.accounts);
        let account = accounts.entry(current.id.clone());
        let account = account.or_insert_with(|| Account::new(self.directory.join(&current.id), Records::new()));
        let mut run = lock(&account.run);
        *run = (run.0 + u64::from(!current.is_adopted), Arc::downgrade(&container));
        Run {
            registrant: Registrant {
                account: Arc::clone(account),
                run: run.0,
            },
            container: Some(container),
            ended: Arc::clone(&self.ended),
        }
    }

    pub(crate) async fn sweep_forever(&self) {
        loop {
            self.sweep(false).await;
            drop(timeout(SWEEP_INTERVAL, self.ended.notified()).await);
        }
    }

    /// Sweeps a last time.
    pub(crate) async fn close(&self, deletes_all: bool) {
        drop(timeout(CLOSE_TIMEOUT, self.sweep(deletes_all)).await);
    }

    async fn sweep(&self, deletes_all: bool) {
        let mut accounts = Vec::new();
        lock(&self.accounts).retain(|_, account| {
            let is_in_use = Arc::strong_count(account) > 1;
            let has_records = !account.records.try_lock().is_ok_and(|records| records.is_empty());
            accounts.extend(has_records.then(|| Arc::clone(account)));
            is_in_use || has_records
        });
        let sweeps =
            futures_util::stream::iter(accounts).for_each_concurrent(MAX_CONCURRENT_SWEEPS, |account| async move {
                account.sweep(&self.store, deletes_all).await;
            });
        sweeps.await;
    }
}

impl Account {
    fn new(file: PathBuf, records: Records) -> Arc<Self> {
        Arc::new(Self {
            file,
            records: records.into(),
            run: Mutex::default(),
        })
    }

    /// The container, unless this run has ended.
    pub(crate) fn container_in_run(&self, run: u64) -> Option<Arc<CallingContainer>> {
        let current = lock(&self.run);
        let container = current.1.upgrade().filter(|_| current.0 == run)?;
        Some(Arc::clone(&container.borrow()))
    }

    fn is_valid(&self, key: &str, record: &Record) -> bool {
        self.container_in_run(record.run).is_some_and(|container| {
            container.addresses.contains(&record.address)
                && container
                    .service_names
                    .iter()
                    .any(|name| key.rsplit('/').nth(1) == Some(name))
                && Instant::now() < record.expires + EXPIRY_MARGIN
        })
    }

    async fn sweep(&self, store: &EtcdClient, deletes_all: bool) {
        let mut records = self.records.lock().await;
        let stale = records
            .iter()
            .filter(|(key, record)| deletes_all || !self.is_valid(key, record));
        let stale: Vec<String> = stale.map(|(key, _)| key.clone()).collect();
        let count = records.len();
        for key in stale {
            if let Err(error) = delete(store, &key).await {
                tracing::debug!(key, error = error.chain(), "cannot delete a self-registration yet");
                break;
            }
            records.remove(&key);
        }
        if records.len() < count
            && let Err(error) = self.save(&records).await
        {
            tracing::warn!(file = %self.file.display(), %error, "cannot record self-registrations");
        }
    }

    pub(crate) async fn save(&self, records: &Records) -> io::Result<()> {
        let addresses = records
            .iter()
            .map(|(key, record)| (key.clone(), record.address))
            .collect();
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || save(&file, &addresses)).await?
    }
}

/// Deletes a key, its document, and their directories if they are empty.
async fn delete(store: &EtcdClient, key: &str) -> Result<(), SdkError> {
    let options = DeleteOptions {
        dir: true,
        ..DeleteOptions::default()
    };
    let unless_rejected = |error: SdkError| if error.is_store_refusal() { Ok(None) } else { Err(error) };
    for key in [key.to_owned(), self_document_key(key).unwrap_or_else(|| key.to_owned())] {
        store
            .delete(&key, &DeleteOptions::default())
            .await
            .map(Some)
            .or_else(unless_rejected)?;
        // `dir=true` would also delete an operator's key of that name.
        let directory = key.rsplit_once('/').unwrap_or_default().0;
        let listing = store
            .get(directory, GetOptions::default())
            .await
            .map(Some)
            .or_else(unless_rejected)?;
        if listing.is_some_and(|listing| listing.event.node.dir && listing.event.node.nodes.is_empty()) {
            store
                .delete(directory, &options)
                .await
                .map(Some)
                .or_else(unless_rejected)?;
        }
    }
    Ok(())
}

fn load(file: &Path) -> io::Result<Records> {
    let addresses: BTreeMap<String, IpAddr> = serde_json::from_slice(&fs::read(file)?)?;
    let expires = Instant::now() + Duration::from_secs(MAX_TTL_SECONDS);
    Ok(addresses
        .into_iter()
        .map(|(key, address)| {
            (
                key,
                Record {
                    address,
                    expires,
                    run: 0,
                },
            )
        })
        .collect())
}

fn save(file: &Path, addresses: &BTreeMap<String, IpAddr>) -> io::Result<()> {
    if addresses.is_empty() {
        return fs::remove_file(file);
    }
    let (directory, temporary) = (file.with_file_name(""), file.with_extension("new"));
    fs::create_dir_all(&directory)?;
    let mut new = File::create(&temporary)?;
    new.write_all(&serde_json::to_vec(addresses)?)?;
    new.sync_data()?;
    fs::rename(temporary, file)?;
    File::open(directory)?.sync_all()
}
