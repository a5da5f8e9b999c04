//! Real Consul, as the reference for its API and the peer of its benchmarks.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

use crate::process::Process;
use crate::scratch::Scratch;
use crate::wait::until;

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// One server, which is also the agent.
#[derive(Debug)]
pub struct Consul(Process);

impl Consul {
    /// Starts Consul and waits until it has listed itself. It takes fixed ports, so use a namespace.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn start(program: &Path, scratch: &Scratch, address: SocketAddr) -> Self {
        let config = json!({
            "server": true,
            "bootstrap": true,
            "data_dir": scratch.join("consul"),
            "bind_addr": "127.0.0.1",
            "client_addr": address.ip(),
            "ports": {"http": address.port(), "dns": -1, "serf_wan": -1},
            "disable_update_check": true,
            "log_level": "err",
            "performance": {"raft_multiplier": 1},
            "limits": {"http_max_conns_per_client": 10_000},
        });
        let file = scratch.join("consul.json");
        std::fs::write(&file, config.to_string()).unwrap();
        let mut command = Command::new(program);
        command.args(["agent", "-config-file"]).arg(file);
        let mut process = Process::start(&mut command, &scratch.join("consul.log"));
        until("Consul's own service", START_TIMEOUT, || {
            if let Some(status) = process.exit_status() {
                panic!("Consul exited with {status}:\n{}", process.output());
            }
            let response = crate::request(address, "GET", "/v1/health/service/consul", &[], b"").ok()?;
            response.text().contains("passing").then_some(())
        });
        Self(process)
    }

    /// Consul's PID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.0.id()
    }
}
