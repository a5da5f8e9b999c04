//! Authentication timing leaks nothing: an unknown user, a wrong password and a correct password each cost one hash.
//!
//! The test compares the minimum CPU time of each case. A busy machine delays requests and adds some CPU
//! time, but never makes one cheaper than the hash.

use std::net::SocketAddr;
use std::time::Duration;

use berth_harness::{Response, request_within};
use nix::time::{ClockId, clock_gettime};
use nix::unistd::Pid;

use crate::{Member, print_summary, run_against_berth};

const TIMEOUT: Duration = Duration::from_secs(60);
const FORM_CONTENT_TYPE: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

/// Bounds on how often each kind of credentials is timed. The test fails if their CPU times still differ
/// after `MAX_ROUNDS`.
const MIN_ROUNDS: usize = 6;
const MAX_ROUNDS: usize = 250;
/// Maximum ratio between the minimum CPU times to authenticate any two of `CREDENTIAL_KINDS`. Tight enough to
/// detect a difference of less than one password hash.
const MAX_TIME_RATIO: f64 = 1.12;
/// Maximum CPU time of a request without credentials, as a fraction of that of a request with a password.
/// Verifies that the measurements are dominated by password hashing.
const MAX_NO_HASH_FRACTION: f64 = 0.5;

/// The kinds of credentials that are compared.
const CREDENTIAL_KINDS: [&str; 5] = [
    "an unknown user",
    "a wrong password",
    "the right password, for the first time",
    "an unknown user, with an empty password",
    "a wrong password that is too long",
];

fn send_request(address: SocketAddr, method: &str, target: &str, credentials: &[(&str, &str)], body: &str) -> Response {
    let headers = [&[FORM_CONTENT_TYPE], credentials].concat();
    request_within(address, method, target, &headers, body.as_bytes(), TIMEOUT)
        .unwrap_or_else(|error| panic!("{method} {target}: {error}"))
}

fn basic_auth(name: &str, password: &str) -> String {
    format!("Basic {}", berth_harness::base64(format!("{name}:{password}")))
}

fn assert_success(response: &Response) {
    assert!(matches!(response.status, 200 | 201), "{}", response.text());
}

/// Creates `root` and enables authentication.
fn enable_auth(address: SocketAddr) {
    let root = r#"{"user":"root","password":"pw"}"#;
    assert_success(&send_request(address, "PUT", "/v2/auth/users/root", &[], root));
    assert_success(&send_request(address, "PUT", "/v2/auth/enable", &[], ""));
}

/// Adds a new user, whose password is not in the verification cache yet.
fn add_user(address: SocketAddr, number: usize) {
    let user = format!(r#"{{"user":"u{number}","password":"pw{number}","roles":["root"]}}"#);
    let root = basic_auth("root", "pw");
    let credentials = [("Authorization", root.as_str())];
    assert_success(&send_request(
        address,
        "PUT",
        &format!("/v2/auth/users/u{number}"),
        &credentials,
        &user,
    ));
}

/// The CPU time of a process, including threads that have exited.
fn cpu_time(process: u32) -> Duration {
    let process = Pid::from_raw(process.cast_signed());
    let clock = ClockId::pid_cpu_clock_id(process).unwrap();
    clock_gettime(clock).unwrap().into()
}

/// Measures the server CPU time of one keys request.
fn request_cpu_time(member: &Member, authorization: Option<&str>, status: u16) -> Duration {
    let credentials = authorization.map(|value| ("Authorization", value));
    let before = cpu_time(member.pid());
    let response = send_request(member.address(), "GET", "/v2/keys/", credentials.as_slice(), "");
    let took = cpu_time(member.pid()) - before;
    assert_eq!(response.status, status, "{}", response.text());
    took
}

fn assert_uniform_auth_timing(member: &Member) {
    enable_auth(member.address());
    let mut min_times = [Duration::MAX; CREDENTIAL_KINDS.len()];
    let mut no_hash_time = Duration::MAX;
    for round in 0..MAX_ROUNDS {
        let name = format!("u{round}");
        add_user(member.address(), round);
        let long = "x".repeat(100);
        let attempts = [
            (basic_auth(&format!("n{round}"), "pw"), 401),
            (basic_auth(&name, "no"), 401),
            (basic_auth(&name, &format!("pw{round}")), 200),
            (basic_auth(&format!("n{round}"), ""), 401),
            (basic_auth(&name, &long), 401),
        ];
        // Rotate which case goes first, so that per-round warm-up costs do not bias any one case.
        for kind in (0..CREDENTIAL_KINDS.len()).map(|kind| (kind + round) % CREDENTIAL_KINDS.len()) {
            let (authorization, status) = &attempts[kind];
            min_times[kind] = min_times[kind].min(request_cpu_time(member, Some(authorization), *status));
        }
        no_hash_time = no_hash_time.min(request_cpu_time(member, None, 200));
        let [shortest, longest] = [min_times.iter().min().unwrap(), min_times.iter().max().unwrap()];
        assert!(
            round < MIN_ROUNDS || no_hash_time < shortest.mul_f64(MAX_NO_HASH_FRACTION),
            "{no_hash_time:?} without a hash, {min_times:?} with it"
        );
        if round + 1 >= MIN_ROUNDS && *longest <= shortest.mul_f64(MAX_TIME_RATIO) {
            return print_summary(&format!(
                "auth checks take {min_times:?}, and {no_hash_time:?} without a hash"
            ));
        }
    }
    let report: Vec<String> = CREDENTIAL_KINDS
        .iter()
        .zip(min_times)
        .map(|(kind, took)| format!("{kind}: {took:?}"))
        .collect();
    panic!("timing reveals which users exist: {}", report.join(", "));
}

#[test]
fn auth_timing_does_not_reveal_whether_user_exists() {
    run_against_berth(assert_uniform_auth_timing);
}
