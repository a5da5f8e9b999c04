//! A server that responds to every read with the same bytes: the most that the client and the kernel allow.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use super::client::{Api, DATA, END_HEADERS, END_STREAM, Frame, HEADERS, PREFACE, VALUE, put_frame};

/// Stops when it is dropped.
pub(super) struct IdleServer {
    pub(super) address: SocketAddr,
    _runtime: Runtime,
}

pub(super) fn start(api: Api) -> anyhow::Result<IdleServer> {
    let runtime = Runtime::new()?;
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
    let address = listener.local_addr()?;
    runtime.spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve(socket, api));
        }
    });
    Ok(IdleServer {
        address,
        _runtime: runtime,
    })
}

async fn serve(mut socket: TcpStream, api: Api) -> std::io::Result<()> {
    socket.set_nodelay(true)?;
    let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", VALUE.len());
    let (mut received, mut out) = (Vec::with_capacity(4096), Vec::new());
    // The client writes each small request at once, so it arrives in one read.
    while socket.read_buf(&mut received).await? > 0 {
        let mut rest = received.strip_prefix(PREFACE).unwrap_or(&received);
        if api == Api::V2 {
            out.extend_from_slice(head.as_bytes());
            out.extend_from_slice(&VALUE);
        } else if let Some(request) = std::iter::from_fn(|| Frame::take(&mut rest)).last() {
            put_frame(&mut out, HEADERS, END_HEADERS, request.stream, &[0x88]);
            put_frame(&mut out, DATA, 0, request.stream, &VALUE);
            put_frame(&mut out, HEADERS, END_HEADERS | END_STREAM, request.stream, &[]);
        }
        socket.write_all(&out).await?;
        received.clear();
        out.clear();
    }
    Ok(())
}
