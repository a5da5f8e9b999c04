//! `berth dev` on its fixed defaults: a day with it as the README tells it, a stop, and a second start on the same data.
//!
//! The defaults are one port, one socket and one directory for the whole host: the test gives `dev` a network and a mount
//! namespace of its own, and a control group, so that it meets nobody.

use std::process::Command;
use std::time::Duration;

use berth_harness::{Process, Scratch, busybox_rootfs, need_root, run, until};

use crate::berth;

/// Longest wait for something that should happen soon, on a busy machine.
const SOON: Duration = Duration::from_secs(30);
/// Longest time of one client command.
const COMMAND: Duration = Duration::from_secs(30);

/// A holder of namespaces with `lo` and with empty `/run` and `/var/lib`.
struct House {
    holder: Process,
}

impl House {
    fn new(scratch: &Scratch) -> Self {
        const SCRIPT: &str = "ip link set lo up && mount -t tmpfs house /run && mount -t tmpfs house /var/lib \
                              && echo furnished && exec tail -f /dev/null";
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "sh", "-c", SCRIPT]);
        let holder = Process::start(&mut command, &scratch.join("house.log"));
        until("the namespaces", SOON, || {
            holder.output().contains("furnished").then_some(())
        });
        Self { holder }
    }

    /// A command inside.
    fn command(&self, words: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--net", "--mount", "-t", &self.holder.id().to_string(), "--"]);
        command.args(words);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("BERTH_")) {
            command.env_remove(name);
        }
        command
    }

    /// What a command inside prints; it must succeed.
    fn ok(&self, words: &[&str]) -> String {
        run(&mut self.command(words), COMMAND).ok().to_owned()
    }

    fn docker(&self, words: &[&str]) -> String {
        let line = [&["docker", "-H", "unix:///run/berth/berth.sock"], words].concat();
        self.ok(&line)
    }

    fn dev(&self, scratch: &Scratch, log: &str, flags: &[&str]) -> Process {
        let program = berth().program().to_string_lossy().into_owned();
        let group = scratch.name();
        let line = [&[program.as_str(), "dev", "--cgroup-parent", &group], flags].concat();
        let mut dev = Process::start(&mut self.command(&line), &scratch.join(log));
        until("both halves", SOON, || {
            let output = dev.output();
            assert!(dev.ended().is_none(), "dev ended:\n{output}");
            (output.contains("store ready") && output.contains("engine ready")).then_some(())
        });
        dev
    }

    /// The address under which web is registered, once there is one other than `old`.
    fn registered(&self, old: &str) -> String {
        until("the key of web", SOON, || {
            let answer = self.ok(&[
                "curl",
                "-s",
                "http://127.0.0.1:2379/v2/keys/services/web?recursive=true",
            ]);
            let document: serde_json::Value = serde_json::from_str(&answer).unwrap();
            let node = document["node"]["nodes"][0].clone();
            let address = node["value"].as_str()?.to_owned();
            assert!((1..=30).contains(&node["ttl"].as_i64().unwrap()), "{node}");
            (address != old).then_some(address)
        })
    }

    fn is_gone(&self) {
        until("the end of the key", SOON, || {
            let answer = self.ok(&[
                "curl",
                "-s",
                "http://127.0.0.1:2379/v2/keys/services/web?recursive=true",
            ]);
            (answer.contains("\"errorCode\":100") || !answer.contains("\"nodes\"")).then_some(())
        });
    }
}

#[test]
fn a_day_with_dev_on_its_defaults() {
    need_root();
    let scratch = Scratch::new();
    let house = House::new(&scratch);
    let mut dev = house.dev(&scratch, "first.log", &[]);
    let bridge = || house.ok(&["ip", "-4", "-br", "address", "show", "berth0"]);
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
    let set = house.ok(&["curl", "-s", "-L", "-X", "PUT", message, "-d", "value=Hello"]);
    assert!(
        set.starts_with(r#"{"action":"set","node":{"key":"/message","value":"Hello","modifiedIndex":4"#),
        "{set}"
    );
    let rootfs = busybox_rootfs(scratch.path()).to_string_lossy().into_owned();
    house.docker(&["import", &rootfs, "app"]);
    house.docker(&[
        "run", "-d", "--name", "web", "-p", "8000:80", "app", "httpd", "-f", "-p", "80",
    ]);
    let first = house.registered("");
    for url in [&format!("http://{first}/"), "http://127.0.0.1:8000/"] {
        let status = house.ok(&[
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
    house.docker(&["restart", "-t", "1", "web"]);
    let second = house.registered(&first);

    assert!(dev.stop().success(), "{}", dev.output());
    let mut dev = house.dev(&scratch, "second.log", &[]);
    assert!(house.ok(&["curl", "-s", message]).contains("\"Hello\""));
    assert_eq!(house.registered(""), second, "the container ran on");
    assert_eq!(bridge(), address, "the subnet is kept");
    assert!(house.docker(&["ps"]).contains("web"));
    house.docker(&["stop", "-t", "1", "web"]);
    house.is_gone();
    house.docker(&["rm", "web"]);
    assert!(dev.stop().success(), "{}", dev.output());
    let interfaces = house.ok(&["ls", "/sys/class/net"]);
    assert!(!interfaces.contains("berth0"), "{interfaces}");
    for hierarchy in std::fs::read_dir("/sys/fs/cgroup").unwrap() {
        let parent = hierarchy.unwrap().path().join(scratch.name());
        assert!(!parent.exists(), "{} is left", parent.display());
    }
}

/// The process that speaks with clients for `dev`.
fn front(dev: &Process) -> u32 {
    let id = dev.id();
    let children = std::fs::read_dir(format!("/proc/{id}/task")).unwrap();
    let children =
        children.filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("children")).ok());
    let children: Vec<String> = children.collect();
    let found: Vec<u32> = children
        .iter()
        .flat_map(|line| line.split_whitespace())
        .filter_map(|id| id.parse().ok())
        .filter(|id| {
            let words = std::fs::read(format!("/proc/{id}/cmdline")).unwrap_or_default();
            words.split(|byte| *byte == 0).nth(1) == Some(b"__front")
        })
        .collect();
    assert_eq!(found.len(), 1, "{found:?}");
    found[0]
}

#[test]
fn dev_with_a_front_without_rights() {
    need_root();
    let scratch = Scratch::new();
    let house = House::new(&scratch);
    let split = ["--privilege-split"];
    let help = berth().run(&["dev", "--help"]);
    assert!(
        help.ok().contains("--privilege-split") && help.stdout.contains("--front-user"),
        "{}",
        help.stdout
    );
    let mut dev = house.dev(&scratch, "first.log", &split);
    let status = std::fs::read_to_string(format!("/proc/{}/status", front(&dev))).unwrap();
    for line in [
        "CapEff:\t0000000000000000",
        "NoNewPrivs:\t1",
        "Seccomp:\t2",
        "Uid:\t65533\t65533\t65533\t65533",
    ] {
        assert!(status.contains(line), "{line}: {status}");
    }
    let rootfs = busybox_rootfs(scratch.path()).to_string_lossy().into_owned();
    house.docker(&["import", &rootfs, "app"]);
    house.docker(&[
        "run", "-d", "--name", "web", "-p", "8000:80", "app", "sleep", "1000",
    ]);
    let address = house.registered("");
    assert_eq!(house.docker(&["exec", "web", "echo", "in"]), "in");

    // Nobody could reach the engine any more: all of dev ends, and says why. The container runs on.
    let front = i32::try_from(front(&dev)).unwrap();
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(front),
        nix::sys::signal::Signal::SIGKILL,
    )
    .unwrap();
    let status = until("the end of dev", SOON, || dev.ended());
    assert_eq!(status.code(), Some(1), "{}", dev.output());
    let said = dev.output();
    assert!(
        said.contains("the process that clients talk to has ended"),
        "{said}"
    );
    let mut dev = house.dev(&scratch, "second.log", &split);
    assert_eq!(house.registered(""), address, "the container ran on");
    house.docker(&["rm", "-f", "web"]);
    house.is_gone();
    assert!(dev.stop().success(), "{}", dev.output());
}
