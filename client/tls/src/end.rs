//! When the certificate of a port ends. Whoever runs the server reads it a month before in the log, and at any time in the metrics.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustls_pki_types::CertificateDer;
use tokio::task::JoinHandle;

use crate::files::Pem;
use crate::names::parse;

/// How often the file is looked at: it may have been renewed.
const LOOK: Duration = Duration::from_secs(3_600);

/// How often the log tells of an end that is near.
const TELL: Duration = Duration::from_secs(86_400);

/// An end is near in so many days.
const NEAR_DAYS: i64 = 30;

const DAY_SECONDS: i64 = 86_400;

/// Looks after the certificate of one port, until this is dropped.
#[derive(Debug)]
pub struct CertificateEnd {
    port: &'static str,
    seconds: Arc<AtomicI64>,
    task: JoinHandle<()>,
}

impl Drop for CertificateEnd {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl CertificateEnd {
    /// Reads the file now, and again every hour. `port` says whose it is. It must run in a Tokio runtime.
    #[must_use]
    pub fn watch(port: &'static str, file: &Path) -> Self {
        let seconds = Arc::new(AtomicI64::new(0));
        let mut watcher = Watcher {
            port,
            file: file.to_owned(),
            seconds: Arc::clone(&seconds),
            told: None,
        };
        watcher.look();
        let task = tokio::spawn(async move {
            loop {
                tokio::time::sleep(LOOK).await;
                let looked = tokio::task::spawn_blocking(move || {
                    watcher.look();
                    watcher
                });
                let Ok(back) = looked.await else { return };
                watcher = back;
            }
        });
        Self { port, seconds, task }
    }

    /// Whose certificate it is.
    #[must_use]
    pub fn port(&self) -> &'static str {
        self.port
    }

    /// When it ends, in seconds since 1970; 0 while its file cannot be read.
    #[must_use]
    pub fn seconds(&self) -> i64 {
        self.seconds.load(Ordering::Relaxed)
    }
}

struct Watcher {
    port: &'static str,
    file: PathBuf,
    seconds: Arc<AtomicI64>,
    told: Option<Instant>,
}

impl Watcher {
    fn look(&mut self) {
        // Who reads the file to use it tells what is wrong with it.
        let certificates = Pem::read(&self.file).and_then(|pem| pem.certificates());
        let end = certificates.ok().and_then(|all| end(&all)).unwrap_or(0);
        self.seconds.store(end, Ordering::Relaxed);
        // A clock before 1970 is as good as any.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let left = end.saturating_sub(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        let is_near = end != 0 && left < NEAR_DAYS * DAY_SECONDS;
        if !is_near || self.told.is_some_and(|told| told.elapsed() < TELL) {
            return;
        }
        self.told = Some(Instant::now());
        let (port, file, days) = (self.port, self.file.display(), left / DAY_SECONDS);
        if left > 0 {
            tracing::warn!(port, %file, days, "the certificate ends soon: put a new one in its place, it is read by itself");
        } else {
            tracing::error!(port, %file, "the certificate has ended, nobody believes it: put a new one in its place");
        }
    }
}

/// The first end among a certificate and those between it and the authority.
fn end(certificates: &[CertificateDer<'_>]) -> Option<i64> {
    let ends = certificates.iter().filter_map(parse);
    ends.map(|parsed| parsed.validity().not_after.timestamp()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_first_end_of_a_chain_counts() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("chain.pem");
        let made = |year| {
            let mut params = rcgen::CertificateParams::new(vec!["a".to_owned()]).expect("a name");
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let key = rcgen::KeyPair::generate().expect("a key");
            params.self_signed(&key).expect("a certificate").pem()
        };
        std::fs::write(&file, made(2101) + &made(2099)).expect("written");
        let end = CertificateEnd::watch("clients", &file);
        assert_eq!((end.port(), end.seconds()), ("clients", 4_070_908_800));
        let none = CertificateEnd::watch("clients", &dir.path().join("none"));
        assert_eq!(none.seconds(), 0);
    }
}
