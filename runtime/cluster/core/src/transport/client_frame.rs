//! The first frame of `berth-store/2`, in which a gateway says who its client is: a 32-bit length, then JSON.

use std::io;

use berth_wire::access::ClientInfo;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Far above the largest scope that labels can give. A longer frame closes the connection.
const MAX_FRAME_BYTES: u32 = 1 << 20;

pub(crate) fn encode(client: &ClientInfo) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(client)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], &json].concat())
}

/// Reads exactly the frame. An unknown kind of identity is an error, never an anonymous client.
pub(crate) async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<ClientInfo> {
    let length = from.read_u32().await?;
    if length > MAX_FRAME_BYTES {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut json = vec![0; length as usize];
    from.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}

#[cfg(test)]
mod tests {
    use berth_wire::access::KeyScope;

    use super::*;

    const FRAME: &str = r#"{"identity":{"container":{"name":"web","read":[],"write":["/a/"]}},"url":"http://keys.berth.internal:2379","address":null}"#;

    #[tokio::test]
    async fn format_is_stable_and_an_unknown_identity_is_rejected() {
        let client = ClientInfo::container(KeyScope {
            name: "web".to_owned(),
            read: Vec::new(),
            write: vec!["/a/".to_owned()],
        });
        let frame = encode(&client).unwrap();
        assert_eq!(&frame[4..], FRAME.as_bytes());
        let mut stream = &[&frame[..], b"GET"].concat()[..];
        assert_eq!(read(&mut stream).await.unwrap(), client);
        assert_eq!(stream, b"GET");
        let unknown = [&frame[..4], FRAME.replace("container", "something").as_bytes()].concat();
        assert!(read(&mut &unknown[..]).await.is_err());
    }
}
