//! Tests `berth serve` with its defaults: a stop, and a restart on the same data.
//!
//! The default port, socket and directory are host-wide, so the test isolates `dev` in its own network
//! namespace, mount namespace and cgroup.

use std::process::Command;
use std::time::Duration;

use berth_harness::{Process, Scratch, need_root, run, until, write_busybox_rootfs};

use crate::berth;

/// Timeout for expected events on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// A process that keeps private namespaces alive, with `lo` up and empty `/run` and `/var/lib`.
struct Sandbox {
    holder: Process,
}

impl Sandbox {
    fn new(scratch: &Scratch) -> Self {
        const SANDBOX_SETUP_SCRIPT: &str = "ip link set lo up && mount -t tmpfs house /run && mount -t tmpfs house /var/lib \
                              && echo furnished && exec tail -f /dev/null";
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-c", SANDBOX_SETUP_SCRIPT]);
        let holder = Process::start(&mut command, &scratch.join("house.log"));
        until("the namespaces", TIMEOUT, || {
            holder.output().contains("furnished").then_some(())
        });
        Self { holder }
    }

    /// Builds a command that runs in the sandbox's namespaces.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "-t", &self.holder.id().to_string(), "--"]);
        command.args(args);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("BERTH_")) {
            command.env_remove(name);
        }
        command
    }

    /// Runs a command in the sandbox, asserts success, and returns its output.
    fn run_ok(&self, args: &[&str]) -> String {
        run(&mut self.command(args), COMMAND_TIMEOUT).ok().to_owned()
    }

    fn docker(&self, args: &[&str]) -> String {
        let line = [&["docker", "-H", "unix:///run/berth/berth.sock"], args].concat();
        self.run_ok(&line)
    }

    fn start_berth_dev(&self, scratch: &Scratch, log: &str, flags: &[&str]) -> Process {
        let program = berth().program().to_string_lossy().into_owned();
        let group = scratch.name();
        let line = [&[program.as_str(), "serve", "--cgroup-parent", &group], flags].concat();
        let mut dev = Process::start(&mut self.command(&line), &scratch.join(log));
        until("the store and the engine", TIMEOUT, || {
            let output = dev.output();
            assert!(dev.exit_status().is_none(), "dev exited:\n{output}");
            (output.contains("store ready") && output.contains("engine ready")).then_some(())
        });
        dev
    }

    /// Waits until `web` is registered with an address other than `old`, and returns it.
    fn wait_for_registration(&self, old: &str) -> String {
        until("the key of web", TIMEOUT, || {
            let response = self.run_ok(&[
                "curl",
                "-s",
                "http://127.0.0.1:2379/v2/keys/services/web?recursive=true",
            ]);
            let document: serde_json::Value = serde_json::from_str(&response).unwrap();
            let node = document["node"]["nodes"][0].clone();
            let address = node["value"].as_str()?.to_owned();
            assert!((1..=30).contains(&node["ttl"].as_i64().unwrap()), "{node}");
            (address != old).then_some(address)
        })
    }

    fn wait_for_deregistration(&self) {
        until("removal of the key", TIMEOUT, || {
            let response = self.run_ok(&[
                "curl",
                "-s",
                "http://127.0.0.1:2379/v2/keys/services/web?recursive=true",
            ]);
            (response.contains("\"errorCode\":100") || !response.contains("\"nodes\"")).then_some(())
        });
    }
}

#[test]
fn keys_and_registrations_with_default_settings() {
    need_root();
    let scratch = Scratch::new();
    let sandbox = Sandbox::new(&scratch);
    let mut dev = sandbox.start_berth_dev(&scratch, "first.log", &[]);
    let bridge = || sandbox.run_ok(&["ip", "-4", "-br", "address", "show", "berth0"]);
    let address = bridge();
    let second: u8 = address
        .split([' ', '.'])
        .filter_map(|part| part.parse().ok())
        .nth(1)
        .unwrap();
    assert!(
        address.contains(" 172.") && (24..32).contains(&second) && address.contains(".1/20"),
        "{address}"
    );

    let message = "http://127.0.0.1:4001/v2/keys/message";
    let set = sandbox.run_ok(&["curl", "-s", "-L", "-X", "PUT", message, "-d", "value=Hello"]);
    assert!(
        set.starts_with(r#"{"action":"set","node":{"key":"/message","value":"Hello","modifiedIndex":5"#),
        "{set}"
    );
    let rootfs = write_busybox_rootfs(scratch.path()).to_string_lossy().into_owned();
    sandbox.docker(&["import", &rootfs, "app"]);
    sandbox.docker(&[
        "run", "-d", "--name", "web", "-p", "8000:80", "app", "httpd", "-f", "-p", "80",
    ]);
    let first = sandbox.wait_for_registration("");
    for url in [&format!("http://{first}/"), "http://127.0.0.1:8000/"] {
        let status = sandbox.run_ok(&[
            "curl",
            "-s",
            "--retry",
            "5",
            "--retry-connrefused",
            "-w",
            "%{http_code}",
            url,
        ]);
        assert!(status.ends_with("404"), "{url}: {status}");
    }
    sandbox.docker(&["restart", "-t", "1", "web"]);
    let second = sandbox.wait_for_registration(&first);

    assert!(dev.stop().success(), "{}", dev.output());
    let mut dev = sandbox.start_berth_dev(&scratch, "second.log", &[]);
    assert!(sandbox.run_ok(&["curl", "-s", message]).contains("\"Hello\""));
    assert_eq!(sandbox.wait_for_registration(""), second, "the container kept running");
    assert_eq!(bridge(), address, "the subnet is kept");
    assert!(sandbox.docker(&["ps"]).contains("web"));
    sandbox.docker(&["stop", "-t", "1", "web"]);
    sandbox.wait_for_deregistration();
    sandbox.docker(&["rm", "web"]);
    assert!(dev.stop().success(), "{}", dev.output());
    let interfaces = sandbox.run_ok(&["ls", "/sys/class/net"]);
    assert!(!interfaces.contains("berth0"), "{interfaces}");
    for hierarchy in std::fs::read_dir("/sys/fs/cgroup").unwrap() {
        let parent = hierarchy.unwrap().path().join(scratch.name());
        assert!(!parent.exists(), "{} is left", parent.display());
    }
}

#[test]
fn dev_is_another_name_for_serve() {
    need_root();
    assert_eq!(
        berth().run(&["dev", "--help"]).ok(),
        berth().run(&["serve", "--help"]).ok()
    );
    // A bad flag value ends both after the point at which a warning about the name would appear.
    let [old, new] = ["dev", "serve"].map(|name| berth().run(&[name, "--discovery-fallback", "proxy"]));
    old.assert_fails("only with `berth store`");
    assert_eq!((old.code, old.stderr), (new.code, new.stderr));
}

/// The PID of the unprivileged front-end process that handles client connections for `berth serve`.
fn api_listener_pid(dev: &Process) -> u32 {
    let id = dev.id();
    let children = std::fs::read_dir(format!("/proc/{id}/task")).unwrap();
    let children = children.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("children")).ok());
    let children: Vec<String> = children.collect();
    let pids: Vec<u32> = children
        .iter()
        .flat_map(|line| line.split_whitespace())
        .filter_map(|id| id.parse().ok())
        .filter(|id| {
            let cmdline = std::fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
            cmdline.split(|byte| *byte == 0).nth(1) == Some(b"__front")
        })
        .collect();
    assert_eq!(pids.len(), 1, "{pids:?}");
    pids[0]
}

#[test]
fn dev_runs_its_api_listener_unprivileged() {
    need_root();
    let scratch = Scratch::new();
    let sandbox = Sandbox::new(&scratch);
    let split = ["--privilege-split"];
    let help = berth().run(&["serve", "--help"]);
    assert!(
        help.ok().contains("--privilege-split") && help.stdout.contains("--front-user"),
        "{}",
        help.stdout
    );
    let mut dev = sandbox.start_berth_dev(&scratch, "first.log", &split);
    let status = std::fs::read_to_string(format!("/proc/{}/status", api_listener_pid(&dev))).unwrap();
    for line in [
        "CapEff:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "Uid:\t65533\t65533\t65533\t65533",
    ] {
        assert!(status.contains(line), "{line}: {status}");
    }
    let rootfs = write_busybox_rootfs(scratch.path()).to_string_lossy().into_owned();
    sandbox.docker(&["import", &rootfs, "app"]);
    sandbox.docker(&["run", "-d", "--name", "web", "-p", "8000:80", "app", "sleep", "1000"]);
    let address = sandbox.wait_for_registration("");
    assert_eq!(sandbox.docker(&["exec", "web", "echo", "in"]), "in");

    // Killing the front-end process, which accepts client connections, makes the engine unreachable, so
    // `berth serve` exits and logs why. The container keeps running.
    let front = i32::try_from(api_listener_pid(&dev)).unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(front), nix::sys::signal::Signal::SIGKILL).unwrap();
    let status = until("dev to exit", TIMEOUT, || dev.exit_status());
    assert_eq!(status.code(), Some(1), "{}", dev.output());
    let output = dev.output();
    assert!(output.contains("the API front-end process has exited"), "{output}");
    let mut dev = sandbox.start_berth_dev(&scratch, "second.log", &split);
    assert_eq!(sandbox.wait_for_registration(""), address, "the container kept running");
    sandbox.docker(&["rm", "-f", "web"]);
    sandbox.wait_for_deregistration();
    assert!(dev.stop().success(), "{}", dev.output());
}
