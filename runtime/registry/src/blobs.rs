//! Blobs on their way here: a connection that breaks off is made again, and what was read stays.

use std::time::Duration;

use berth_wire::oci::{Descriptor, MAX_DOCUMENT};
use bytes::Bytes;
use http::header::{CONTENT_RANGE, RANGE};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use tokio::sync::mpsc::{self, Sender};
use tokio::time::{sleep, timeout};

use crate::error::{RegistryError, RegistryErrorKind};
use crate::repository::{RegistryEndpoint, Repository, digest_of};
use crate::requests::{RegistryRequest, empty_body};

/// How long a registry may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Pieces that may wait to be taken.
const CHUNK_QUEUE_CAPACITY: usize = 16;

/// Tries in a row that bring nothing new.
const MAX_STALLED_ATTEMPTS: u32 = 5;

/// The wait after the first such try; it doubles each time.
const RETRY_BASE_DELAY: Duration = Duration::from_millis(500);

impl Repository {
    /// A short blob as a whole, such as the configuration of an image.
    ///
    /// # Errors
    /// When it is not there, is longer than any that makes sense, or is another one.
    pub async fn fetch_small_blob(&self, blob: &Descriptor) -> Result<Vec<u8>, RegistryError> {
        let host = &self.upstream().host.authority;
        if blob.size > MAX_DOCUMENT as u64 {
            let reason = format!(
                "blob {} has {} bytes, the limit is {MAX_DOCUMENT}",
                blob.digest, blob.size
            );
            return Err(RegistryError::unexpected(host, reason));
        }
        let (chunks, mut receiver) = mpsc::channel::<Bytes>(CHUNK_QUEUE_CAPACITY);
        let collecting = async {
            let mut bytes = Vec::new();
            while let Some(chunk) = receiver.recv().await {
                bytes.extend_from_slice(&chunk);
            }
            bytes
        };
        let downloading = async {
            let done = self.download(blob, 0, &chunks).await;
            drop(chunks);
            done
        };
        let (done, bytes) = tokio::join!(downloading, collecting);
        done?;
        let actual = digest_of(&bytes);
        if actual != blob.digest {
            let reason = format!("blob {} came with the digest {actual}", blob.digest);
            return Err(RegistryError::unexpected(host, reason));
        }
        Ok(bytes)
    }

    /// Reads a blob from a place in it to its end; `to` gets the pieces in order, each once.
    ///
    /// # Errors
    /// When it is not there, breaks off again and again, or nobody takes it any more. What was taken before is right.
    pub async fn download(
        &self,
        blob: &Descriptor,
        from: u64,
        to: &Sender<Bytes>,
    ) -> Result<(), RegistryError> {
        let mut offset = from;
        let mut tries = 0;
        loop {
            let before = offset;
            let mut failed = None;
            for endpoint in &self.endpoints {
                match self.read_from(endpoint, blob, &mut offset, to).await {
                    Ok(()) => return Ok(()),
                    Err(error @ RegistryError::Local(_)) => return Err(error),
                    Err(error) => failed = Some(error),
                }
                if offset > before {
                    break;
                }
            }
            tries = if offset > before { 0 } else { tries + 1 };
            let failed = failed.expect("the registry itself is always there");
            let is_final = failed.kind() != RegistryErrorKind::Temporary;
            if is_final || tries == MAX_STALLED_ATTEMPTS {
                return Err(failed);
            }
            tracing::debug!(blob = blob.digest, offset, error = %failed, "a download goes on after a break");
            sleep(RETRY_BASE_DELAY * 2_u32.saturating_pow(tries)).await;
        }
    }

    async fn read_from(
        &self,
        endpoint: &RegistryEndpoint,
        blob: &Descriptor,
        offset: &mut u64,
        to: &Sender<Bytes>,
    ) -> Result<(), RegistryError> {
        if *offset == blob.size {
            return Ok(());
        }
        let host = &endpoint.host.authority;
        let mut request = RegistryRequest::new(Method::GET, format!("/blobs/{}", blob.digest), "pull");
        if *offset > 0 {
            request = request.header(RANGE, &format!("bytes={offset}-"));
        }
        let response = self.request(endpoint, &request, empty_body()).await?;
        // Who knows no ranges sends all of it again.
        let mut skip = if response.status() == StatusCode::PARTIAL_CONTENT {
            0
        } else {
            *offset
        };
        let range = response
            .headers()
            .get(CONTENT_RANGE)
            .and_then(|value| value.to_str().ok());
        if skip == 0
            && *offset > 0
            && !range.is_some_and(|range| range.starts_with(&format!("bytes {offset}-")))
        {
            return Err(RegistryError::unexpected(
                host,
                "it sends another part of a blob than was asked for",
            ));
        }
        let mut body = response.into_body();
        loop {
            let frame = timeout(IDLE_TIMEOUT, body.frame()).await;
            let frame = frame.map_err(|_| RegistryError::unreachable(host, "it has stopped sending"))?;
            let Some(frame) = frame else { break };
            let frame = frame.map_err(|error| RegistryError::unreachable(host, error))?;
            let Ok(mut chunk) = frame.into_data() else {
                continue;
            };
            let skipped = skip.min(chunk.len() as u64);
            skip -= skipped;
            drop(chunk.split_to(usize::try_from(skipped).unwrap_or(usize::MAX)));
            if *offset + chunk.len() as u64 > blob.size {
                let reason = format!("blob {} is longer than {} bytes", blob.digest, blob.size);
                return Err(RegistryError::unexpected(host, reason));
            }
            *offset += chunk.len() as u64;
            if !chunk.is_empty() && to.send(chunk).await.is_err() {
                return Err(std::io::Error::from(std::io::ErrorKind::BrokenPipe).into());
            }
        }
        if *offset < blob.size {
            return Err(RegistryError::unreachable(host, "it broke off"));
        }
        Ok(())
    }
}
