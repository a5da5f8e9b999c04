//! The two programs that the demo runs in containers, since the built-in image has no curl. They log each request
//! to the keys API as the curl command that would send it.

use std::convert::Infallible;
use std::process::exit;
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_cli::plumbing::terminal::{print_line, shell_line};
use berth_sdk::{Answer, Call, Endpoint, Method, StatusCode, Transport};
use berth_wire::access::{KEYS_ADDRESS, KEYS_PORT, KEYS_URL};
use serde_json::Value;
use tokio::time::sleep;

use crate::hello;

/// The hidden subcommand of the server that registers itself.
pub(crate) const SERVER_SUBCOMMAND: &str = "__demo-server";
/// The hidden subcommand of the client that follows it.
pub(crate) const CLIENT_SUBCOMMAND: &str = "__demo-client";

const REGISTRATION_PATH: &str = "/v2/keys/services/api/80-tcp";
const REGISTRATION_FORM: &str = "ttl=30";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a failure, as while the engine restarts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for the server's response. The client then looks it up again.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) fn run_server() -> ! {
    hello::run_with(|| retry_forever(stay_registered))
}

pub(crate) fn run_client() -> ! {
    retry_forever(follow_server)
}

fn retry_forever(work: impl AsyncFn() -> anyhow::Result<Infallible>) -> ! {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        exit(1)
    };
    loop {
        let Err(error) = runtime.block_on(work());
        drop(print_line(&format!("{error:#}")));
        std::thread::sleep(RETRY_INTERVAL);
    }
}

async fn stay_registered() -> anyhow::Result<Infallible> {
    loop {
        request_keys(REGISTRATION_PATH, Some(REGISTRATION_FORM)).await?;
        sleep(RENEWAL_INTERVAL).await;
    }
}

/// Looks the server up, calls it if it is there, and waits for the next change.
async fn follow_server() -> anyhow::Result<Infallible> {
    loop {
        let found = request_keys(REGISTRATION_PATH, None).await?;
        if let Some(address) = serde_json::from_slice::<Value>(&found.body)?["node"]["value"].as_str() {
            let server = Transport::new(Endpoint::parse(address, None)?);
            let greeting = server
                .send(Call::new(Method::GET, "/").within(GREETING_TIMEOUT))
                .await?;
            log_exchange(&[&format!("http://{address}/")], &greeting)?;
        }
        let index = found.headers.get("x-etcd-index").context("the response has no index")?;
        let next = index.to_str()?.parse::<u64>()? + 1;
        request_keys(&format!("{REGISTRATION_PATH}?wait=true&waitIndex={next}"), None).await?;
    }
}

/// Sends a GET, or with a form a PUT. A missing key is not an error.
async fn request_keys(path: &str, form: Option<&'static str>) -> anyhow::Result<Answer> {
    // By address, because the image lacks the libraries with which glibc before 2.34 resolves names.
    let keys = Transport::new(Endpoint::parse(&KEYS_ADDRESS.to_string(), Some(KEYS_PORT))?);
    let url = format!("{KEYS_URL}{path}");
    let (call, arguments) = match form {
        None => (Call::new(Method::GET, path), vec![url.as_str()]),
        Some(form) => (
            Call::new(Method::PUT, path).body("application/x-www-form-urlencoded", form),
            vec!["-X", "PUT", &url, "-d", form],
        ),
    };
    let response = keys.send(call).await?;
    log_exchange(&arguments, &response)?;
    let status = response.status;
    ensure!(
        status.is_success() || status == StatusCode::NOT_FOUND,
        "status {status}"
    );
    Ok(response)
}

fn log_exchange(curl_arguments: &[&str], response: &Answer) -> std::io::Result<()> {
    print_line(&format!(
        "$ curl -s {}\n{}",
        shell_line(curl_arguments),
        response.text().trim_end()
    ))
}
