//! Black-box TLS tests: which connections are accepted and which are rejected.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod balancer;
mod certificates;
mod cipher_suites;
mod client_auth;
mod commands;
mod engine;
mod engine_reload;
mod flags;
mod gateway;
mod grpc;
mod hostile;
mod kubeadm;
mod member;
mod openssl_certs;
mod peer_tls;
mod reload;
mod server_verification;
mod test_ca;
mod users;

use berth_harness::Berth;

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}
