//! Downloads the URL sources of `ADD`.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use berth_exec::RootfsMount;
use berth_images::{DigestWriter, SPACE_CHECK_INTERVAL_BYTES, check_free_space};
use berth_registry::FileDownload;
use berth_wire::clock::parse_http_date;
use rustix::fs::{Mode, Timespec, Timestamps};
use tokio::time::timeout;

use super::Builder;
use super::sources::ResolvedSource;
use crate::model::error::Failure;
use crate::service::engine_handle::deployers::Target;

/// Size limit of a downloaded file.
const MAX_DOWNLOAD_BYTES: u64 = 64 << 30;

const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(4 * 3600);

/// Downloaded files are owner-only, since HTTP carries no permissions.
const DOWNLOADED_FILE_MODE: u32 = 0o600;

/// File name for a URL that has none.
const FALLBACK_FILE_NAME: &str = "__unnamed__";

/// Whether a source is an HTTP or HTTPS URL.
pub(super) fn is_url(source: &str) -> bool {
    source.starts_with("http://") || source.starts_with("https://")
}

/// Whether a source is a git repository, which is not supported.
pub(super) fn is_git_repository(source: &str) -> bool {
    let path = source.split(['#', '?']).next().unwrap_or_default();
    let schemes = ["git://", "ssh://", "git@"];
    schemes.iter().any(|scheme| source.starts_with(scheme)) || is_url(source) && path.ends_with(".git")
}

impl Builder {
    /// Downloads a URL into the build's workspace. Fails if the digest differs from `checksum`, or if the destination
    /// is a directory and the URL has no file name.
    pub(super) async fn download(
        &self,
        url: &str,
        checksum: Option<&str>,
        into_directory: bool,
    ) -> Result<ResolvedSource, Failure> {
        let failed = Failure::NoSuchThing;
        if let Some(checksum) = checksum.filter(|checksum| !checksum.starts_with("sha256:")) {
            return Err(failed(format!("--checksum={checksum}: only sha256: is supported")));
        }

        let fetching = async {
            let is_deployer = self.request.deployer.is_some();
            let registries = self.engine.registries_for(is_deployer, Target::File).await?;
            let file = registries.download(url, MAX_DOWNLOAD_BYTES).await;
            let file = file.map_err(|error| failed(error.to_string()))?;
            let name = file.name.clone();
            if name.is_none() && into_directory {
                return Err(failed(format!("cannot determine filename from url: {url}")));
            }

            let path = self
                .create_temp_dir("fetched")?
                .join(name.as_deref().unwrap_or(FALLBACK_FILE_NAME));
            let digest = self.save_download(url, file, &path).await?;
            Ok((path, digest))
        };
        let fetched = timeout(DOWNLOAD_TIMEOUT, fetching).await;
        let (path, digest) = fetched.map_err(|_| failed(format!("{url}: download timed out")))??;

        if let Some(expected) = checksum.filter(|checksum| *checksum != digest) {
            return Err(failed(format!("{url}: digest mismatch {digest}: {expected}")));
        }

        let directory = path.parent().unwrap_or(&path);
        let name = Path::new("/").join(path.file_name().unwrap_or_default());
        let found = ResolvedSource::find(&Arc::new(RootfsMount::from_host_path(directory)?), &name)?;
        found.ok_or_else(|| failed(format!("{url}: downloaded file is missing")))
    }

    /// Streams a download to disk and returns its digest.
    async fn save_download(&self, url: &str, file: FileDownload, path: &Path) -> Result<String, Failure> {
        let modified = file.modified.as_deref().and_then(parse_http_date);
        let (reader, path) = (file.into_reader(), path.to_owned());
        let written = self
            .engine
            .actions
            .run_blocking(move || write_file_with_digest(reader, &path, modified));
        written
            .await?
            .map_err(|error| Failure::NoSuchThing(format!("{url}: {error}")))
    }
}

fn write_file_with_digest(mut reader: impl Read, path: &Path, modified: Option<i64>) -> io::Result<String> {
    let mut writer = DigestWriter::new(File::create(path)?);
    loop {
        check_free_space(File::open(path)?)?;
        if io::copy(&mut (&mut reader).take(SPACE_CHECK_INTERVAL_BYTES), &mut writer)? < SPACE_CHECK_INTERVAL_BYTES {
            break;
        }
    }

    let (digest, _, file) = writer.finish();
    rustix::fs::fchmod(&file, Mode::from_raw_mode(DOWNLOADED_FILE_MODE))?;
    let time = Timespec {
        tv_sec: modified.unwrap_or_default(),
        tv_nsec: 0,
    };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    rustix::fs::futimens(&file, &times)?;
    Ok(digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_sources() {
        for (source, url, repository) in [
            ("https://example.org/a.tar.gz", true, false),
            ("https://example.org/a.git#main", true, true),
            ("git@example.org:a", false, true),
            ("a.git", false, false),
            ("http", false, false),
        ] {
            assert_eq!(
                (is_url(source), is_git_repository(source)),
                (url, repository),
                "{source}"
            );
        }
    }
}
