//! Test helpers: a `berth store` process with custom flags, and a curl wrapper.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{CommandOutput, Process, Scratch, free_port, run, until};

use crate::berth;
use crate::test_ca::CertPair;

/// Timeout for startup and all other waits; allows for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(40);

/// A store process, killed on drop.
pub(crate) struct Member {
    pub(crate) client: SocketAddr,
    pub(crate) peer: SocketAddr,
    process: Process,
}

/// A loopback address with a free port.
pub(crate) fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port()))
}

/// Builds `--NAME FILE` arguments from (name, path) pairs.
pub(crate) fn file_flags(files: &[(&str, &Path)]) -> Vec<String> {
    let args = files
        .iter()
        .map(|(name, path)| [format!("--{name}"), path.display().to_string()]);
    args.flatten().collect()
}

impl Member {
    /// Spawns the store. `extra_args` are added to the address and data directory flags.
    pub(crate) fn spawn(
        scratch: &Scratch,
        name: &str,
        addresses: (SocketAddr, SocketAddr),
        extra_args: &[String],
    ) -> Member {
        let (client, peer) = addresses;
        let mut command = berth().command(&["store", "--name", name]);
        command
            .arg("--data-dir")
            .arg(scratch.join(name))
            .args(["--listen-client", &client.to_string()])
            .args(["--listen-peer", &peer.to_string()])
            .args(extra_args);
        let process = Process::start(&mut command, &scratch.join(&format!("{name}.log")));
        Member { client, peer, process }
    }

    /// Spawns the store on free ports and waits until it is ready.
    pub(crate) fn start(scratch: &Scratch, name: &str, extra_args: &[String]) -> Member {
        let mut member = Member::spawn(scratch, name, (free_address(), free_address()), extra_args);
        member.wait_ready();
        member
    }

    pub(crate) fn wait_ready(&mut self) {
        until("the store's ready line", TIMEOUT, || {
            let log = self.process.output();
            if let Some(status) = self.process.exit_status() {
                panic!("the store exited with {status}:\n{log}");
            }
            log.contains("store ready").then_some(())
        });
    }

    /// Waits for the store to exit and returns its exit code.
    pub(crate) fn wait_exit(&mut self) -> i32 {
        self.process.wait(TIMEOUT).code().unwrap()
    }

    pub(crate) fn log(&self) -> String {
        self.process.output()
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }

    /// Waits until the log contains `text`.
    pub(crate) fn wait_log(&self, text: &str) {
        until(&format!("{text:?} in the log"), TIMEOUT, || {
            self.log().contains(text).then_some(())
        });
    }

    /// A URL on the client port.
    pub(crate) fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.client)
    }

    /// The URL of the peer port.
    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}", self.peer)
    }
}

/// Runs curl with a CA and an optional client certificate. The last output line is the HTTP status, or 000
/// without a response.
pub(crate) fn curl(ca: &Path, client_cert: Option<&CertPair>, args: &[&str]) -> CommandOutput {
    let mut command = Command::new("curl");
    command
        .args(["-sS", "--max-time", "30", "-w", "\n%{http_code}", "--cacert"])
        .arg(ca);
    if let Some(pair) = client_cert {
        command.arg("--cert").arg(&pair.cert).arg("--key").arg(&pair.key);
    }
    run(command.args(args), TIMEOUT)
}

/// Extracts the HTTP status from curl's output.
pub(crate) fn curl_http_status(finished: &CommandOutput) -> &str {
    finished.stdout.rsplit('\n').next().unwrap_or_default()
}
