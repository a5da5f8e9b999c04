//! Takes a backup from a running Berth store member.

use std::io;
use std::time::Duration;

use berth_wire::message::Message;
use bytes::Bytes;
use http::{Method, StatusCode};
use hyper::body::Incoming;
use tokio::time::timeout;

use super::{EtcdClient, OutgoingRequest};
use crate::error::SdkError;
use crate::streams::next_chunk;
use crate::transport::{Answer, Transport};

/// Timeout for the next backup chunk. The member produces chunks as fast as they are read.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// A backup being downloaded.
#[derive(Debug)]
pub struct BackupStream {
    body: Incoming,
    /// The member that serves the backup.
    pub from: String,
}

impl BackupStream {
    /// The next chunk of the backup; `None` at its end.
    ///
    /// # Errors
    /// If the connection breaks or no data arrives for a minute.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        let chunk = timeout(CHUNK_TIMEOUT, next_chunk(&mut self.body)).await;
        chunk.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }
}

impl EtcdClient {
    /// Starts a backup from the first member that can serve one. It contains all previously acknowledged
    /// writes; with `stale`, no quorum is needed but recent writes may be missing.
    ///
    /// # Errors
    /// If no member can serve a backup; includes each member's error.
    pub async fn backup(&self, stale: bool) -> Result<BackupStream, SdkError> {
        let path = if stale {
            "/berth/backup?stale=true"
        } else {
            "/berth/backup"
        };
        let outgoing = OutgoingRequest {
            method: &Method::GET,
            path,
            body: None,
        };

        let mut errors = Vec::new();
        for member in self.members.iter() {
            let response = match member.open(self.build_call(member, &outgoing)).await {
                Ok(response) => response,
                Err(error) => {
                    errors.push(error);
                    continue;
                }
            };

            if response.status() == StatusCode::OK {
                return Ok(BackupStream {
                    body: response.into_body(),
                    from: member.endpoint().to_string(),
                });
            }
            match member.collect(response).await {
                Ok(reply) => errors.push(response_error(member, &reply)),
                Err(error) => errors.push(error),
            }
        }

        if errors.len() == 1 {
            return Err(errors.remove(0));
        }
        Err(SdkError::NoEndpoint(errors.iter().map(Message::from).collect()))
    }
}

/// The error for a member's unsuccessful response.
fn response_error(member: &Transport, reply: &Answer) -> SdkError {
    match serde_json::from_slice::<Box<Message>>(&reply.body) {
        Ok(message) if !message.is_empty() => SdkError::Refused {
            endpoint: member.endpoint().clone(),
            status: reply.status.as_u16(),
            message,
        },
        Ok(_) | Err(_) => member.unexpected_response_error(reply),
    }
}
