//! Monitors the expiry of a listener's certificate: logs warnings from a month ahead and exposes the time as a metric.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustls_pki_types::CertificateDer;
use tokio::task::JoinHandle;

use crate::files::Pem;
use crate::names::parse;

/// How often the certificate file is reread, in case it was renewed.
const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);

/// Interval between expiry warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(86_400);

/// Start warning this many days before expiry.
const WARNING_DAYS: i64 = 30;

const DAY_SECONDS: i64 = 86_400;

/// Monitors one listener's certificate expiry until dropped.
#[derive(Debug)]
pub struct CertificateExpiry {
    port: &'static str,
    seconds: Arc<AtomicI64>,
    task: JoinHandle<()>,
}

impl Drop for CertificateExpiry {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl CertificateExpiry {
    /// Starts monitoring a certificate file's expiry time, reading it now and then hourly. `port` names the
    /// listener. Requires a Tokio runtime.
    #[must_use]
    pub fn watch(port: &'static str, file: &Path) -> Self {
        let seconds = Arc::new(AtomicI64::new(0));
        let mut watcher = ExpiryWatcher {
            port,
            file: file.to_owned(),
            seconds: Arc::clone(&seconds),
            last_warning: None,
        };
        watcher.check();
        let task = berth_futures::spawn(async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let checked = berth_futures::spawn_blocking(move || {
                    watcher.check();
                    watcher
                });
                let Ok(back) = checked.await else { return };
                watcher = back;
            }
        });
        Self { port, seconds, task }
    }

    /// The name of the listener that uses the certificate.
    #[must_use]
    pub fn port(&self) -> &'static str {
        self.port
    }

    /// The expiry time in Unix seconds; 0 while the file cannot be read.
    #[must_use]
    pub fn expiry_unix_seconds(&self) -> i64 {
        self.seconds.load(Ordering::Relaxed)
    }
}

struct ExpiryWatcher {
    port: &'static str,
    file: PathBuf,
    seconds: Arc<AtomicI64>,
    last_warning: Option<Instant>,
}

impl ExpiryWatcher {
    fn check(&mut self) {
        // Ignore errors: the code that loads the certificate for use reports them.
        let certificates = Pem::read(&self.file).and_then(|pem| pem.certificates());
        let expiry = certificates.ok().and_then(|all| earliest_expiry(&all)).unwrap_or(0);
        self.seconds.store(expiry, Ordering::Relaxed);
        // Treat a system clock before 1970 as zero; it only affects the expiry warning.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let remaining = expiry.saturating_sub(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
        let expires_soon = expiry != 0 && remaining < WARNING_DAYS * DAY_SECONDS;
        if !expires_soon
            || self
                .last_warning
                .is_some_and(|last_warning| last_warning.elapsed() < WARNING_INTERVAL)
        {
            return;
        }
        self.last_warning = Some(Instant::now());
        let (port, file, days) = (self.port, self.file.display(), remaining / DAY_SECONDS);
        if remaining > 0 {
            tracing::warn!(port, %file, days, "the certificate expires soon: replace the file, it is reloaded automatically");
        } else {
            tracing::error!(port, %file, "the certificate has expired and is no longer trusted: replace the file");
        }
    }
}

/// The earliest expiry time in a certificate chain.
fn earliest_expiry(certificates: &[CertificateDer<'_>]) -> Option<i64> {
    let ends = certificates.iter().filter_map(parse);
    ends.map(|parsed| parsed.validity().not_after.timestamp()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn earliest_expiry_in_chain_is_reported() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("chain.pem");
        let generate = |year| {
            let mut params = rcgen::CertificateParams::new(vec!["a".to_owned()]).expect("a name");
            params.not_after = rcgen::date_time_ymd(year, 1, 1);
            let key = rcgen::KeyPair::generate().expect("a key");
            params.self_signed(&key).expect("a certificate").pem()
        };
        std::fs::write(&file, generate(2101) + &generate(2099)).expect("written");
        let expiry = CertificateExpiry::watch("clients", &file);
        assert_eq!(
            (expiry.port(), expiry.expiry_unix_seconds()),
            ("clients", 4_070_908_800)
        );
        let none = CertificateExpiry::watch("clients", &dir.path().join("none"));
        assert_eq!(none.expiry_unix_seconds(), 0);
    }
}
