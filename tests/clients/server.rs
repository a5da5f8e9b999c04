//! The server under test: either Berth or etcd.

use std::net::SocketAddr;
use std::path::Path;

use berth_harness::{Berth, Etcd, Response, Scratch, Store, request};

/// The default etcd client port.
pub(crate) const PORT: u16 = 2379;
/// Peer port of the reference etcd, chosen not to clash with members that tests start.
const PEER_PORT: u16 = 23_800;

/// Whether the tests run against real etcd instead of Berth.
pub(crate) fn is_testing_real_etcd() -> bool {
    std::env::var_os("REFERENCE").is_some()
}

/// A fresh single-member server on a fixed port in the test's network namespace.
#[derive(Debug)]
pub(crate) struct Server {
    // Declared before `scratch`, so the process stops before its files are deleted.
    program: ServerImplementation,
    scratch: Scratch,
}

#[derive(Debug)]
enum ServerImplementation {
    Berth(Store),
    Etcd(Etcd),
}

impl Server {
    /// Starts the server on the default port.
    pub(crate) fn start() -> Self {
        Self::start_on(PORT)
    }

    /// Starts the server on `port`.
    pub(crate) fn start_on(port: u16) -> Self {
        let scratch = Scratch::new();
        let program = if is_testing_real_etcd() {
            ServerImplementation::Etcd(Etcd::start_at(&scratch, port, PEER_PORT))
        } else {
            let berth = Berth::new(env!("CARGO_BIN_EXE_berth"));
            let listen = format!("127.0.0.1:{port}");
            ServerImplementation::Berth(Store::start_at(&berth, &scratch.join("store"), &listen, &[]))
        };
        Self { program, scratch }
    }

    /// The server's client address.
    pub(crate) fn address(&self) -> SocketAddr {
        match &self.program {
            ServerImplementation::Berth(store) => store.address(),
            ServerImplementation::Etcd(etcd) => etcd.address(),
        }
    }

    /// The server's client URL.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address())
    }

    /// The test's temporary directory.
    pub(crate) fn dir(&self) -> &Path {
        self.scratch.path()
    }

    /// Sends a request with `form` as its URL-encoded body.
    pub(crate) fn request(&self, method: &str, target: &str, form: &str) -> Response {
        form_request(self.address(), method, target, form).unwrap_or_else(|error| panic!("{method} {target}: {error}"))
    }

    /// The number of open watches.
    pub(crate) fn watch_count(&self) -> u64 {
        self.request("GET", "/v2/stats/store", "").json()["watchers"]
            .as_u64()
            .unwrap()
    }
}

/// Sends a request with a URL-encoded body to any address.
pub(crate) fn form_request(address: SocketAddr, method: &str, target: &str, form: &str) -> std::io::Result<Response> {
    let headers: &[(&str, &str)] = if form.is_empty() {
        &[]
    } else {
        &[("Content-Type", "application/x-www-form-urlencoded")]
    };
    request(address, method, target, headers, form.as_bytes())
}
