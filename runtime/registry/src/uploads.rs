//! Blobs on their way to a registry: what it has is not sent, what another repository there has is mounted.

use std::pin::Pin;
use std::task::{Context, Poll};

use berth_wire::oci::Descriptor;
use bytes::Bytes;
use futures_util::Stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{Method, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};

use crate::error::{RegistryError, RegistryErrorKind};
use crate::repository::Repository;
use crate::requests::{Ask, empty, joined};

/// What became of a blob that a registry is to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Upload {
    /// It was there.
    Known,
    /// It was there in another repository.
    Mounted,
    /// It was sent.
    Sent,
}

/// Pieces of a file that somebody reads.
struct Pieces<S>(S);

impl<S: Stream<Item = std::io::Result<Bytes>> + Unpin> Stream for Pieces<S> {
    type Item = std::io::Result<Frame<Bytes>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        Pin::new(&mut self.0)
            .poll_next(context)
            .map(|piece| piece.map(|piece| piece.map(Frame::data)))
    }
}

impl Repository {
    /// Makes sure that the repository has a blob. `from` are other repositories of the registry that may have it; `read` gives
    /// its bytes, once for each try.
    ///
    /// # Errors
    /// When the registry does not take it.
    pub async fn upload<S>(
        &self,
        blob: &Descriptor,
        from: &[String],
        read: impl Fn() -> S + Send + Sync,
    ) -> Result<Upload, RegistryError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + Unpin + 'static,
    {
        /// Tries of one blob.
        const TRIES: u32 = 3;
        let ask = Ask::new(Method::HEAD, format!("/blobs/{}", blob.digest), "pull,push");
        match self.ask(self.own(), &ask, empty()).await {
            Ok(_) => return Ok(Upload::Known),
            // Who may only push is not told what is there; whether that may be done is said by the upload.
            Err(RegistryError::Refused { .. }) => {}
            Err(error) => return Err(error),
        }
        for other in from.iter().filter(|other| **other != self.name) {
            if self.mount(blob, other).await? {
                return Ok(Upload::Mounted);
            }
        }
        let mut tries = 1;
        loop {
            match self.send(blob, read()).await {
                Err(error) if error.kind() == RegistryErrorKind::Temporary && tries < TRIES => tries += 1,
                sent => return sent.map(|()| Upload::Sent),
            }
        }
    }

    async fn mount(&self, blob: &Descriptor, other: &str) -> Result<bool, RegistryError> {
        let path = format!("/blobs/uploads/?mount={}&from={other}", blob.digest);
        let ask = Ask {
            from: Some(other.to_owned()),
            ..Ask::new(Method::POST, path, "pull,push").header(CONTENT_LENGTH, "0")
        };
        // A registry that does not do it, or not for this user, begins an upload instead, or refuses; either is no harm.
        match self.ask(self.own(), &ask, empty()).await {
            Ok(answer) => Ok(answer.status() == StatusCode::CREATED),
            Err(RegistryError::Refused { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn send<S>(&self, blob: &Descriptor, bytes: S) -> Result<(), RegistryError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + Unpin + 'static,
    {
        let place = self.own();
        let host = &place.host.authority;
        let ask = Ask::new(Method::POST, "/blobs/uploads/", "pull,push").header(CONTENT_LENGTH, "0");
        let begun = self.ask(place, &ask, empty()).await?;
        let to = begun
            .headers()
            .get(LOCATION)
            .and_then(|value| value.to_str().ok());
        let base = self.url_of(place, "/blobs/uploads/").await?;
        let to = to.and_then(|to| joined(&base, to));
        let to = to.ok_or_else(|| RegistryError::unexpected(host, "it does not say where a blob goes"))?;
        let sign = if to.query().is_some() { '&' } else { '?' };
        let ask = Ask::new(
            Method::PUT,
            format!("{to}{sign}digest={}", blob.digest),
            "pull,push",
        )
        .header(CONTENT_TYPE, "application/octet-stream")
        .header(CONTENT_LENGTH, &blob.size.to_string());
        let body = StreamBody::new(Pieces(bytes)).boxed_unsync();
        self.ask(place, &ask, body).await.map(drop)
    }
}
