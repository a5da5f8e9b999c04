//! Black-box tests of the keys API (case files, watches and TTLs), run against Berth and real etcd 3.4.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod auth;
mod auth_timing;
mod cases;
mod curl;
mod differential;
mod stats;
mod transaction;
mod ttl;
mod upgrade;
mod v3;
mod v3_differential;
mod v3_errors;
mod watch;
mod watch_lifecycle;
mod wire;
mod wire_bodies;

use std::io::Write as _;
use std::net::SocketAddr;

use berth_harness::{Berth, Etcd, Response, Scratch, Store, request};

/// A freshly started Berth or etcd member. The scratch directory lives as long as the member.
#[derive(Debug)]
struct Member {
    program: ServerProcess,
    _scratch: Scratch,
}

#[derive(Debug)]
enum ServerProcess {
    Berth(Store),
    Etcd(Etcd),
}

impl Member {
    fn start_berth() -> Self {
        let scratch = Scratch::new();
        let store = Store::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), &scratch);
        Self {
            program: ServerProcess::Berth(store),
            _scratch: scratch,
        }
    }

    fn start_etcd() -> Self {
        let scratch = Scratch::new();
        Self {
            program: ServerProcess::Etcd(Etcd::start(&scratch)),
            _scratch: scratch,
        }
    }

    fn name(&self) -> &'static str {
        match &self.program {
            ServerProcess::Berth(_) => "berth",
            ServerProcess::Etcd(_) => "etcd",
        }
    }

    fn address(&self) -> SocketAddr {
        match &self.program {
            ServerProcess::Berth(store) => store.address(),
            ServerProcess::Etcd(etcd) => etcd.address(),
        }
    }

    /// The server's PID.
    fn pid(&self) -> u32 {
        match &self.program {
            ServerProcess::Berth(store) => store.id(),
            ServerProcess::Etcd(etcd) => etcd.id(),
        }
    }

    /// Sends one request; `form` is the body, with curl's default form content type.
    fn request(&self, method: &str, target: &str, form: &str) -> Response {
        let headers: &[(&str, &str)] = if form.is_empty() {
            &[]
        } else {
            &[("Content-Type", "application/x-www-form-urlencoded")]
        };
        request(self.address(), method, target, headers, form.as_bytes())
            .unwrap_or_else(|error| panic!("{method} {target}: {error}"))
    }
}

/// Prints a summary line directly to stderr, because the test runner captures the print macros.
fn print_summary(text: &str) {
    let mut out = std::io::stderr();
    writeln!(out, "etcd_api: {text}").unwrap();
}

/// Whether `REFERENCE` is set, so that only etcd is tested.
fn is_etcd_only_run() -> bool {
    std::env::var_os("REFERENCE").is_some()
}

/// Runs a test against etcd and Berth, or only etcd if `REFERENCE` is set.
fn run_against_etcd_and_berth(test: impl Fn(&Member)) {
    test(&Member::start_etcd());
    run_against_berth(test);
}

/// Runs a test of Berth-specific behaviour.
fn run_against_berth(test: impl Fn(&Member)) {
    if !is_etcd_only_run() {
        test(&Member::start_berth());
    }
}
