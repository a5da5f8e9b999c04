//! Test harness: a node in a temporary directory, and a raw HTTP/1.1 client.

use berth_node::{Node, NodeConfig, NodeError};
use berth_wire::access::ClientInfo;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// The timeout for all waits in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A running node.
pub(crate) struct Server {
    node: Option<Node>,
    runtime: Runtime,
    pub(crate) dir: TempDir,
}

pub(crate) fn config(data_dir: &Path) -> NodeConfig {
    NodeConfig {
        client_listen: vec!["127.0.0.1:0".parse().unwrap()],
        ..NodeConfig::new("test", data_dir)
    }
}

pub(crate) fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
}

impl Server {
    pub(crate) fn start() -> Server {
        Server::start_with_config(|_| {})
    }

    pub(crate) fn start_with_config(change: impl FnOnce(&mut NodeConfig)) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path());
        change(&mut config);
        Server::start_in(dir, config).unwrap()
    }

    pub(crate) fn start_in(dir: TempDir, config: NodeConfig) -> Result<Server, NodeError> {
        let runtime = runtime();
        let node = runtime.block_on(Node::start(config))?;
        Ok(Server {
            node: Some(node),
            runtime,
            dir,
        })
    }

    pub(crate) fn node(&self) -> &Node {
        self.node.as_ref().unwrap()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.node().client_addrs()[0]
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.address())
    }

    /// A connection that a host has accepted for this client.
    pub(crate) fn client_as(&self, client: &ClientInfo) -> Client {
        self.runtime.block_on(async {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let connection = Client::connect(listener.local_addr().unwrap());
            let mut accepted = listener.accept().await.unwrap().0;
            let mut store = self.node().connector().connect(client.clone()).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut accepted, &mut store).await });
            connection
        })
    }

    /// Sends one request on a new connection.
    pub(crate) fn request(&self, method: &str, target: &str, form: &str) -> HttpResponse {
        self.client().request(method, target, form)
    }

    /// Shuts the node down gracefully and returns its data directory.
    pub(crate) fn stop(mut self) -> TempDir {
        self.runtime.block_on(self.node.take().unwrap().shutdown());
        self.dir
    }

    /// Starts shutdown in the background and returns its join handle.
    pub(crate) fn start_shutdown(&mut self) -> tokio::task::JoinHandle<()> {
        let node = self.node.take().unwrap();
        self.runtime.spawn(node.shutdown())
    }
}

/// A parsed HTTP response.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: String,
}

impl HttpResponse {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A raw HTTP/1.1 connection.
pub(crate) struct Client {
    pub(crate) reader: BufReader<TcpStream>,
}

impl Client {
    pub(crate) fn connect(address: SocketAddr) -> Client {
        let socket = TcpStream::connect(address).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Client {
            reader: BufReader::new(socket),
        }
    }

    pub(crate) fn send(&mut self, bytes: &[u8]) {
        self.reader.get_mut().write_all(bytes).unwrap();
    }

    pub(crate) fn request(&mut self, method: &str, target: &str, form: &str) -> HttpResponse {
        let form_type = "Content-Type: application/x-www-form-urlencoded\r\n";
        let kind = if form.is_empty() { "" } else { form_type };
        let length = form.len();
        let head = format!("{method} {target} HTTP/1.1\r\nHost: test\r\n{kind}Content-Length: {length}\r\n\r\n");
        self.send((head + form).as_bytes());
        self.read_response(method == "HEAD")
    }

    pub(crate) fn read_response(&mut self, head_only: bool) -> HttpResponse {
        let mut response = self.read_headers();
        if head_only {
            return response;
        }
        if response.header("Transfer-Encoding") == Some("chunked") {
            while let Some(chunk) = self.read_chunk() {
                response.body.push_str(&chunk);
            }
            return response;
        }
        let length = response
            .header("Content-Length")
            .map_or(0, |length| length.parse().unwrap());
        let mut body = vec![0; length];
        self.reader.read_exact(&mut body).unwrap();
        response.body = String::from_utf8(body).unwrap();
        response
    }

    pub(crate) fn read_headers(&mut self) -> HttpResponse {
        let mut head = String::new();
        loop {
            let mut line = String::new();
            let read = self.reader.read_line(&mut line).unwrap();
            assert!(read > 0, "closed before the end of a head: {head:?}");
            if line == "\r\n" {
                break;
            }
            head.push_str(&line);
        }
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        HttpResponse {
            status,
            head,
            body: String::new(),
        }
    }

    /// The next chunk; `None` at the end of the body.
    pub(crate) fn read_chunk(&mut self) -> Option<String> {
        let mut size = String::new();
        self.reader.read_line(&mut size).unwrap();
        let size = usize::from_str_radix(size.trim(), 16).unwrap_or_else(|_| panic!("not a chunk: {size:?}"));
        let mut data = vec![0; size + 2];
        self.reader.read_exact(&mut data).unwrap();
        data.truncate(size);
        (size > 0).then(|| String::from_utf8(data).unwrap())
    }

    pub(crate) fn read_event(&mut self) -> Option<serde_json::Value> {
        self.read_chunk().map(|line| serde_json::from_str(&line).unwrap())
    }

    /// Reads all complete events until the connection is closed or reset.
    pub(crate) fn remaining_events(&mut self) -> Vec<serde_json::Value> {
        let mut bytes = Vec::new();
        drop(self.reader.read_to_end(&mut bytes));
        let lines = bytes.split(|byte| *byte == b'\n');
        lines
            .filter_map(|line| serde_json::from_slice(line).ok())
            .filter(serde_json::Value::is_object)
            .collect()
    }

    /// Whether the server closes the connection within `time`.
    pub(crate) fn is_closed_within(&mut self, time: Duration) -> bool {
        self.reader.get_ref().set_read_timeout(Some(time)).unwrap();
        let mut rest = Vec::new();
        match self.reader.read_to_end(&mut rest) {
            Ok(_) => true,
            Err(error) => error.kind() == std::io::ErrorKind::ConnectionReset,
        }
    }
}

/// Polls until `check` returns a value; panics on timeout.
pub(crate) fn wait_until<T>(description: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
