//! The head of a request that another host sends to this one's engine.

use std::io;
use std::time::Duration;

use berth_upgrade::clients::release_of_client;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::time::timeout;

/// The rest of a longer head is passed on as it is.
const MAX_HEAD_BYTES: u64 = 1 << 20;
/// A connection without a request is closed after this time, as the engine would do.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Reads the start of a connection, and returns it without the release of a `berth` client.
///
/// The host that has forwarded the request has admitted its client, so the engine must not judge that again. A
/// client's request is always the only one on its connection.
pub(crate) async fn read_admitted(caller: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut reader = BufReader::new(caller.take(MAX_HEAD_BYTES));
    let reading = async {
        let mut head = Vec::new();
        loop {
            let start = head.len();
            reader.read_until(b'\n', &mut head).await?;

            let line = head[start..].trim_ascii();
            if line.is_empty() {
                return io::Result::Ok(head);
            }
            if names_release(line) {
                head.truncate(start);
            }
        }
    };

    let mut bytes = timeout(IDLE_TIMEOUT, reading).await??;
    bytes.extend_from_slice(reader.buffer());
    Ok(bytes)
}

fn names_release(line: &[u8]) -> bool {
    const NAME: &[u8] = b"user-agent:";
    line.split_at_checked(NAME.len())
        .is_some_and(|(name, value)| name.eq_ignore_ascii_case(NAME) && release_of_client(value.trim_ascii()).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_release_of_a_client_is_removed() {
        for (sent, passed_on) in [
            (
                "PUT /a HTTP/1.1\r\nuser-agent: berth/0.4.0\r\nHost: a\r\n\r\nuser-agent: berth/0.4.0\r\n",
                "PUT /a HTTP/1.1\r\nHost: a\r\n\r\nuser-agent: berth/0.4.0\r\n",
            ),
            (
                "GET /a HTTP/1.1\r\nUser-Agent: Docker-Client/28.1.1\r\n\r\n",
                "GET /a HTTP/1.1\r\nUser-Agent: Docker-Client/28.1.1\r\n\r\n",
            ),
            ("GET /a HT", "GET /a HT"),
            ("", ""),
        ] {
            let read = read_admitted(&mut sent.as_bytes()).await.unwrap();
            assert_eq!(String::from_utf8(read).unwrap(), passed_on);
        }
    }
}
