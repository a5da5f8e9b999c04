//! Black-box tests of TLS: what gets in, and what is kept out.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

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
