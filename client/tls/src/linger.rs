//! Closes a server's connection without losing its last response (RFC 9112, section 9.6).

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, copy, sink};
use tokio::time::timeout;

/// A client that still sends after this long gets a reset.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// Ends the output, and discards input until the client closes too. Closing with unread input would reset the
/// connection, which can discard the response.
pub async fn close_lingering(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let drain = async {
        drop(stream.shutdown().await);
        copy(&mut stream, &mut sink()).await
    };
    drop(timeout(LINGER_TIMEOUT, drain).await);
}
