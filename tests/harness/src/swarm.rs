//! Three joined hosts of Berth or of dockerd in swarm mode, so that the same assertions run on both.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use serde_json::{Value, json};

use crate::docker::running_container_pids;
use crate::{
    DockerCli, Dockerd, Hosts, Lan, Scratch, import_app_image, installed_docker_clis, reference_command, request_unix,
    run, until,
};

/// The smallest cluster that survives the loss of a host.
const HOST_COUNT: u8 = 3;

/// Timeout for a build, and for all nodes to become ready.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The server drops its connections on SIGTERM, so only draining can save a request.
const APP_DOCKERFILE: &str = r#"FROM app
COPY index.html /www/index.html
EXPOSE 80
CMD ["sh", "-c", "trap 'exit 0' TERM; httpd -f -h /www & wait"]
"#;

/// Joined hosts named `host0` to `host2`, each with the image `app`. All their resources are removed on drop.
#[derive(Debug)]
pub struct Swarm(Backend);

#[derive(Debug)]
enum Backend {
    Berth(Hosts),
    Dockerd(Managers),
}

impl Swarm {
    /// Takes three joined hosts with the cluster network on.
    #[must_use]
    pub fn berth(hosts: Hosts) -> Self {
        Self(Backend::Berth(hosts))
    }

    /// Starts three Swarm managers.
    ///
    /// # Errors
    /// With the reason, if dockerd is missing or cannot form a swarm on this machine.
    pub fn dockerd() -> Result<Self, String> {
        let version = reference_command("dockerd").arg("--version").output();
        if !version.is_ok_and(|output| output.status.success()) {
            return Err("dockerd is not installed".to_owned());
        }
        let managers = Managers::start()?;
        managers.join_all()?;
        Ok(Self(Backend::Dockerd(managers)))
    }

    /// Whether the hosts run Berth.
    #[must_use]
    pub fn is_berth(&self) -> bool {
        self.berth_hosts().is_some()
    }

    /// Whether virtual addresses and ingress ports work. dockerd needs a kernel with IPVS for them.
    #[must_use]
    pub fn has_mesh(&self) -> bool {
        self.is_berth() || Path::new("/proc/net/ip_vs").exists()
    }

    /// Berth's hosts; `None` for dockerd.
    #[must_use]
    pub fn berth_hosts(&self) -> Option<&Hosts> {
        match &self.0 {
            Backend::Berth(hosts) => Some(hosts),
            Backend::Dockerd(_) => None,
        }
    }

    /// Berth's hosts, to stop and start them.
    ///
    /// # Panics
    /// For dockerd.
    pub fn hosts(&mut self) -> &mut Hosts {
        match &mut self.0 {
            Backend::Berth(hosts) => hosts,
            Backend::Dockerd(_) => panic!("these hosts run dockerd"),
        }
    }

    /// The network that connects the hosts.
    #[must_use]
    pub fn lan(&self) -> &Lan {
        match &self.0 {
            Backend::Berth(hosts) => &hosts.lan,
            Backend::Dockerd(managers) => &managers.lan,
        }
    }

    /// The path of a file in a host's scratch directory.
    #[must_use]
    pub fn path(&self, index: u8, name: &str) -> PathBuf {
        match &self.0 {
            Backend::Berth(hosts) => hosts.path(index, name),
            Backend::Dockerd(managers) => managers.daemons[usize::from(index)].1.join(name),
        }
    }

    /// A host's own socket.
    #[must_use]
    pub fn socket(&self, index: u8) -> PathBuf {
        match &self.0 {
            Backend::Berth(hosts) => hosts.path(index, "berth.sock"),
            Backend::Dockerd(managers) => managers.daemon(index).socket(),
        }
    }

    /// A Docker client for a host's own socket.
    #[must_use]
    pub fn docker(&self, index: u8) -> DockerCli {
        installed_docker_clis(&self.socket(index), &self.path(index, "")).remove(0)
    }

    /// A host's address.
    #[must_use]
    pub fn address(&self, index: u8) -> Ipv4Addr {
        match self.lan().address(index) {
            IpAddr::V4(address) => address,
            IpAddr::V6(_) => unreachable!("the LAN has only IPv4"),
        }
    }

    /// The name of a host's network namespace, for `ip netns exec`.
    #[must_use]
    pub fn namespace(&self, index: u8) -> String {
        self.lan().host_netns(index)
    }

    /// Builds a busybox image that serves exactly `text` at port 80 and exits at once on SIGTERM. Berth gets it
    /// on the first host only, and dockerd, which copies no images, on all.
    ///
    /// # Panics
    /// If the build fails.
    pub fn build_app(&self, tag: &str, text: &str) {
        let context = tempfile::tempdir().unwrap();
        std::fs::write(context.path().join("Dockerfile"), APP_DOCKERFILE).unwrap();
        std::fs::write(context.path().join("index.html"), text).unwrap();
        let builders = if self.is_berth() { 1 } else { HOST_COUNT };
        for index in 0..builders {
            let mut build = self.docker(index).command(&["build", "-q", "-t", tag]);
            run(build.arg(context.path()).env("DOCKER_BUILDKIT", "0"), TIMEOUT).ok();
        }
    }

    /// Simulates a power failure: isolates the host, and halts its daemon and containers.
    ///
    /// # Panics
    /// If the host is not running.
    pub fn power_off(&mut self, index: u8) {
        match &mut self.0 {
            Backend::Berth(hosts) => hosts.power_off(index),
            Backend::Dockerd(managers) => managers.power_off(index),
        }
    }
}

/// A dockerd on each host of a LAN.
#[derive(Debug)]
struct Managers {
    daemons: Vec<(Dockerd, Scratch)>,
    lan: Lan,
}

impl Managers {
    fn start() -> Result<Self, String> {
        let lan = Lan::new(&Scratch::new(), HOST_COUNT);
        let mut daemons = Vec::new();
        for index in 0..HOST_COUNT {
            let scratch = Scratch::new();
            let daemon = lan.on_host(index, || {
                unshare(CloneFlags::CLONE_NEWUTS).unwrap();
                nix::unistd::sethostname(format!("host{index}")).unwrap();
                Dockerd::start_in_current_netns(&scratch)
            })?;
            import_app_image(scratch.path(), &daemon.socket());
            daemons.push((daemon, scratch));
        }
        Ok(Self { daemons, lan })
    }

    fn daemon(&self, index: u8) -> &Dockerd {
        &self.daemons[usize::from(index)].0
    }

    fn request(&self, index: u8, method: &str, target: &str, body: &str) -> Result<Value, String> {
        let (socket, headers) = (self.daemon(index).socket(), [("Content-Type", "application/json")]);
        match request_unix(&socket, method, target, &headers, body.as_bytes()) {
            Ok(response) if response.status == 200 => Ok(serde_json::from_slice(&response.body).unwrap_or_default()),
            Ok(response) => Err(format!("{target} on host{index}: {}", response.text().trim_end())),
            Err(error) => Err(format!("{target} on host{index}: {error}")),
        }
    }

    fn join_all(&self) -> Result<(), String> {
        let address = |index| format!("{}:2377", self.lan.address(index));
        let init = json!({"ListenAddr": address(0)});
        self.request(0, "POST", "/swarm/init", &init.to_string())?;
        let token = self.request(0, "GET", "/swarm", "")?["JoinTokens"]["Manager"].clone();
        for index in 1..HOST_COUNT {
            let join = json!({"ListenAddr": address(index), "RemoteAddrs": [address(0)], "JoinToken": token});
            self.request(index, "POST", "/swarm/join", &join.to_string())?;
        }
        for index in 0..HOST_COUNT {
            until("all nodes to be ready", TIMEOUT, || {
                let nodes = self.request(index, "GET", "/nodes", "").ok()?;
                let ready = nodes
                    .as_array()?
                    .iter()
                    .filter(|node| node["Status"]["State"] == "ready");
                (ready.count() == usize::from(HOST_COUNT)).then_some(())
            });
        }
        Ok(())
    }

    fn power_off(&self, index: u8) {
        let pids = running_container_pids(&self.daemon(index).socket());
        self.lan.isolate(index);
        // Unlike a killed daemon, a suspended one can still remove its mounts and cgroups in the end.
        self.daemon(index).signal(Signal::SIGSTOP);
        for pid in pids {
            // The container may have exited meanwhile.
            let _ = kill(pid, Signal::SIGKILL);
        }
    }
}

impl Drop for Managers {
    fn drop(&mut self) {
        // While it is in a swarm, a daemon replaces the containers that its cleanup removes.
        std::thread::scope(|scope| {
            for (daemon, _) in &self.daemons {
                daemon.signal(Signal::SIGCONT);
                let socket = daemon.socket();
                scope.spawn(move || request_unix(&socket, "POST", "/swarm/leave?force=1", &[], b""));
            }
        });
    }
}
