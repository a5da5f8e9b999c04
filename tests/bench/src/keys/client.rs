//! A client that costs less than the servers that it measures: one request at a time, in one write.

use std::fmt;
use std::io::Write as _;
use std::net::SocketAddr;

use anyhow::{bail, ensure};
use berth_etcd3::kv::{PutRequest, RangeRequest};
use berth_etcd3::{Bytes, Message as _};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

pub(super) static VALUE: [u8; 256] = [b'v'; 256];

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// HTTP/2's frame types and flags.
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RESET: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
pub(super) const END_STREAM: u8 = 1;
const ACK: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Api {
    V2,
    V3,
}

impl fmt::Display for Api {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Api::V2 => "v2",
            Api::V3 => "v3",
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operation {
    Write,
    /// The API's default, which in v3 is a quorum read too.
    Read,
    QuorumRead,
}

pub(super) struct Frame<'a> {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
    pub(super) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Takes a frame from the start of `bytes`, if it is complete.
    pub(super) fn take(bytes: &mut &'a [u8]) -> Option<Self> {
        let (&[high, middle, low, kind, flags, stream @ ..], rest) = bytes.split_first_chunk::<9>()?;
        let (payload, rest) = rest.split_at_checked(u32::from_be_bytes([0, high, middle, low]) as usize)?;
        *bytes = rest;
        let stream = u32::from_be_bytes(stream);
        Some(Self {
            kind,
            flags,
            stream,
            payload,
        })
    }
}

pub(super) fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u64).to_be_bytes()[5..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// A port with TLS, and how to use it.
#[derive(Clone)]
pub(super) struct TlsPort {
    pub(super) address: SocketAddr,
    pub(super) connector: TlsConnector,
    /// Whether each request gets a new connection.
    pub(super) reconnects: bool,
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

async fn open_socket(address: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Opens a socket that leaves nothing behind. Otherwise the closed connections would use up the ports.
async fn open_brief_socket(address: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = open_socket(address).await?;
    rustix::net::sockopt::set_socket_linger(&socket, Some(std::time::Duration::ZERO))?;
    Ok(socket)
}

/// A connection to one API.
pub(super) struct Client {
    socket: Box<dyn Socket>,
    api: Api,
    stream: u32,
    /// The gRPC method whose headers HPACK remembers.
    method: Option<&'static str>,
    out: Vec<u8>,
    received: Vec<u8>,
}

impl Client {
    pub(super) async fn connect(address: SocketAddr, api: Api) -> anyhow::Result<Self> {
        Ok(Self::new(Box::new(open_socket(address).await?), api))
    }

    /// Like `connect`, for one of very many connections.
    pub(super) async fn connect_briefly(address: SocketAddr, api: Api) -> anyhow::Result<Self> {
        Ok(Self::new(Box::new(open_brief_socket(address).await?), api))
    }

    pub(super) async fn connect_over_tls(port: &TlsPort, api: Api) -> anyhow::Result<Self> {
        let socket = open_brief_socket(port.address).await?;
        let socket = port
            .connector
            .connect(ServerName::from(port.address.ip()), socket)
            .await?;
        Ok(Self::new(Box::new(socket), api))
    }

    fn new(socket: Box<dyn Socket>, api: Api) -> Self {
        let mut out = Vec::new();
        if api == Api::V3 {
            out.extend_from_slice(PREFACE);
            put_frame(&mut out, SETTINGS, 0, 0, &[]);
            put_frame(&mut out, WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        }
        let received = Vec::with_capacity(16 << 10);
        Self {
            socket,
            api,
            stream: 1,
            method: None,
            out,
            received,
        }
    }

    /// Fails unless the request succeeds, and a read returns a value.
    pub(super) async fn send(&mut self, operation: Operation, key: &str) -> anyhow::Result<()> {
        match (self.api, operation) {
            (Api::V2, Operation::Write) => self.put(key, &[b"value=", &VALUE]).await,
            (Api::V2, Operation::Read) => self.get(key, "").await,
            (Api::V2, Operation::QuorumRead) => self.get(key, "?quorum=true").await,
            (Api::V3, Operation::Write) => {
                let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), Bytes::from_static(&VALUE));
                let put = PutRequest {
                    key,
                    value,
                    ..PutRequest::default()
                };
                self.call("Put", &put.encode_to_vec(), 1).await
            }
            (Api::V3, Operation::Read | Operation::QuorumRead) => {
                let key = Bytes::copy_from_slice(key.as_bytes());
                let range = RangeRequest {
                    key,
                    ..RangeRequest::default()
                };
                self.call("Range", &range.encode_to_vec(), VALUE.len()).await
            }
        }
    }

    /// A v2 PUT whose form is made of these parts.
    pub(super) async fn put(&mut self, key: &str, form: &[&[u8]]) -> anyhow::Result<()> {
        let length: usize = form.iter().map(|part| part.len()).sum();
        write!(
            self.out,
            "PUT /v2/keys{key} HTTP/1.1\r\nHost: bench\r\nContent-Type: application/x-www-form-urlencoded\r\n\
             Content-Length: {length}\r\n\r\n"
        )?;
        form.iter().for_each(|part| self.out.extend_from_slice(part));
        self.exchange().await
    }

    async fn get(&mut self, key: &str, query: &str) -> anyhow::Result<()> {
        write!(self.out, "GET /v2/keys{key}{query} HTTP/1.1\r\nHost: bench\r\n\r\n")?;
        self.exchange().await
    }

    async fn exchange(&mut self) -> anyhow::Result<()> {
        self.flush().await?;
        self.received.clear();
        loop {
            self.receive().await?;
            let mut headers = [httparse::EMPTY_HEADER; 16];
            let mut response = httparse::Response::new(&mut headers);
            let httparse::Status::Complete(head) = response.parse(&self.received)? else {
                continue;
            };
            let mut headers = response.headers.iter();
            let is_complete = match headers.find(|one| one.name.eq_ignore_ascii_case("content-length")) {
                Some(length) => self.received.len() - head >= str::from_utf8(length.value)?.parse()?,
                None => self.received.ends_with(b"\r\n0\r\n\r\n"),
            };
            if is_complete {
                let is_success = matches!(response.code, Some(200 | 201));
                ensure!(is_success, "{}", String::from_utf8_lossy(&self.received));
                return Ok(());
            }
        }
    }

    /// A call that fails has no message, so its status needs no decoding.
    async fn call(&mut self, method: &'static str, message: &[u8], min_bytes: usize) -> anyhow::Result<()> {
        if self.method.replace(method) != Some(method) {
            put_frame(
                &mut self.out,
                HEADERS,
                END_HEADERS,
                self.stream,
                &first_headers(method)?,
            );
        } else {
            let remembered = [0x83, 0x86, 0xc1, 0xc0, 0xbf, 0xbe];
            put_frame(&mut self.out, HEADERS, END_HEADERS, self.stream, &remembered);
        }
        let framed = [&(message.len() as u64).to_be_bytes()[3..], message].concat();
        put_frame(&mut self.out, DATA, END_STREAM, self.stream, &framed);
        self.stream += 2;
        self.flush().await?;
        let (mut bytes, mut has_ended) = (0, false);
        while !has_ended {
            self.receive().await?;
            let mut rest = &self.received[..];
            while let Some(frame) = Frame::take(&mut rest) {
                match frame.kind {
                    DATA => bytes += frame.payload.len(),
                    HEADERS => has_ended |= frame.flags & END_STREAM != 0,
                    SETTINGS if frame.flags & ACK == 0 => put_frame(&mut self.out, SETTINGS, ACK, 0, &[]),
                    PING if frame.flags & ACK == 0 => put_frame(&mut self.out, PING, ACK, 0, frame.payload),
                    RESET | GO_AWAY => bail!("{method} was cut off: {:?}", frame.payload),
                    _ => {}
                }
            }
            let taken = self.received.len() - rest.len();
            self.received.drain(..taken);
        }
        ensure!(bytes >= min_bytes, "{method} has returned {bytes} bytes");
        Ok(())
    }

    async fn flush(&mut self) -> anyhow::Result<()> {
        self.socket.write_all(&self.out).await?;
        self.socket.flush().await?;
        self.out.clear();
        Ok(())
    }

    async fn receive(&mut self) -> anyhow::Result<()> {
        let count = self.socket.read_buf(&mut self.received).await?;
        ensure!(count > 0, "the server has closed the connection");
        Ok(())
    }
}

/// `POST`, `http`, and four fields that HPACK remembers, as gRPC's clients do.
fn first_headers(method: &str) -> anyhow::Result<Vec<u8>> {
    let path = format!("/etcdserverpb.KV/{method}");
    let fields: [(&[u8], &str); 4] = [
        (b"\x44", &path),
        (b"\x41", "bench"),
        (b"\x5f", "application/grpc"),
        (b"\x40\x02te", "trailers"),
    ];
    let mut block = vec![0x83, 0x86];
    for (name, value) in fields {
        block.extend_from_slice(name);
        block.push(value.len().try_into()?);
        block.extend_from_slice(value.as_bytes());
    }
    Ok(block)
}
