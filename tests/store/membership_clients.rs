//! Tests adding, updating and removing members and transferring leadership, with Debian's etcdctl, berth
//! invoked as `etcdctl`, and berth.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{Cluster, CommandOutput, Process, Scratch, free_port, run, until};

use crate::{FAST_ELECTION_FLAGS, berth};

const TIMEOUT: Duration = Duration::from_secs(60);

/// An etcdctl implementation: Debian's or berth's.
struct EtcdctlClient {
    program: PathBuf,
    url: String,
}

impl EtcdctlClient {
    fn run(&self, args: &[&str]) -> CommandOutput {
        let mut command = Command::new(&self.program);
        command
            // Raise etcdctl's timeouts, because a response on a busy machine may take longer than the default 2 s.
            .args(["--endpoints", &self.url, "--timeout", "30s", "--total-timeout", "60s"])
            .args(args)
            .env("ETCDCTL_API", "2")
            .stdin(Stdio::null());
        run(&mut command, TIMEOUT)
    }

    fn ok(&self, args: &[&str]) -> String {
        self.run(args).ok().to_owned()
    }
}

fn berth_symlink(scratch: &Scratch, name: &str) -> PathBuf {
    let link = scratch.join(name);
    symlink(berth().program(), &link).unwrap();
    link
}

/// Parses `member add` output into normalized text, the member ID and the printed environment variables.
fn parse_member_add(output: &str, name: &str, url: &str) -> (String, String, BTreeMap<String, String>) {
    let (first, rest) = output.split_once('\n').unwrap();
    let id = first.split_whitespace().nth(6).unwrap_or_default().to_owned();
    let plain = output.replace(&id, "ID").replace(url, "URL").replace(name, "NAME");
    let settings = rest.lines().filter_map(|line| {
        let (key, value) = line.split_once('=')?;
        Some((key.to_owned(), value.trim_matches('"').to_owned()))
    });
    (plain, id, settings.collect())
}

/// Starts berth as `etcd` with the environment variables printed by `member add`, as etcd's documentation describes.
fn start_as_etcd(scratch: &Scratch, etcd: &Path, peer: &str, settings: &BTreeMap<String, String>) -> Process {
    let client = format!("http://127.0.0.1:{}", free_port());
    let name = &settings["ETCD_NAME"];
    let mut command = Command::new(etcd);
    command
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
        .args(["--heartbeat-interval", "50", "--election-timeout", "500"])
        .arg("--data-dir")
        .arg(scratch.join(name))
        .envs(settings);
    Process::start(&mut command, &scratch.join(&format!("{name}.log")))
}

#[test]
fn member_commands_match_debian_etcdctl_output() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 1, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let url = format!("http://{}", cluster.client(0));
    let [real, ours] =
        [PathBuf::from("/usr/bin/etcdctl"), berth_symlink(&scratch, "etcdctl")].map(|program| EtcdctlClient {
            program,
            url: url.clone(),
        });
    let etcd = berth_symlink(&scratch, "etcd");
    let mut members = Vec::new();
    let mut outputs = Vec::new();
    for (ctl, name) in [(&real, "added-1"), (&ours, "added-2")] {
        let peer = format!("http://127.0.0.1:{}", free_port());
        let (plain, id, settings) = parse_member_add(&ctl.ok(&["member", "add", name, &peer]), name, &peer);
        assert_eq!(settings["ETCD_INITIAL_CLUSTER_STATE"], "existing");
        let unstarted = format!("{id}[unstarted]: peerURLs={peer}");
        for ctl in [&real, &ours] {
            // Poll, because `member list` may reach a member that has not applied the `member add` yet.
            until(&unstarted, Duration::from_secs(30), || {
                let listed = ctl.ok(&["member", "list"]);
                listed.lines().any(|line| line == unstarted).then_some(())
            });
        }
        let process = start_as_etcd(&scratch, &etcd, &peer, &settings);
        until("a started member", TIMEOUT, || {
            let listed = real.ok(&["member", "list"]);
            listed.contains(&format!("name={name} ")).then_some(())
        });
        // Leave the `ETCD_INITIAL_CLUSTER` line out of the comparison: it lists one more member after the
        // second `member add`.
        outputs.push(
            plain
                .lines()
                .filter(|line| !line.contains("CLUSTER="))
                .collect::<Vec<_>>()
                .join("\n"),
        );
        members.push((id, peer, process));
    }
    assert_eq!(outputs[0], outputs[1]);
    assert_eq!(real.ok(&["member", "list"]), ours.ok(&["member", "list"]));
    until("a healthy cluster", TIMEOUT, || {
        let health = real.run(&["cluster-health"]);
        (health.code == 0 && health.stdout.ends_with("cluster is healthy\n")).then_some(())
    });
    let [(first, first_peer, mut first_process), (second, _, mut second_process)] =
        <[_; 2]>::try_from(members).unwrap();
    // With both Debian's etcdctl and Berth's, update a member to its current peer URL, then try to add a
    // member whose URL is already in use.
    for ctl in [&real, &ours] {
        let updated = ctl.ok(&["member", "update", &first, &first_peer]);
        assert_eq!(updated, format!("Updated member with ID {first} in cluster"));
    }
    let taken = |ctl: &EtcdctlClient| {
        let refused = ctl.run(&["member", "add", "x", &first_peer]);
        (refused.code, refused.stdout, refused.stderr)
    };
    assert_eq!(taken(&real), taken(&ours));
    for (ctl, id, process) in [
        (&real, &first, &mut first_process),
        (&ours, &second, &mut second_process),
    ] {
        let removed = ctl.ok(&["member", "remove", id]);
        assert_eq!(removed, format!("Removed member {id} from cluster"));
        assert_eq!(process.wait(TIMEOUT).code(), Some(1));
        assert!(process.output().contains("removed from the cluster permanently"));
    }
    let again = |ctl: &EtcdctlClient| {
        let refused = ctl.run(&["member", "remove", &first]);
        (refused.code, refused.stdout, refused.stderr)
    };
    assert_eq!(again(&real), again(&ours));
    // The last remaining member still accepts writes.
    assert_eq!(real.ok(&["set", "/k", "v"]), "v");
}

#[test]
fn move_leader_transfers_leadership() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 3, &FAST_ELECTION_FLAGS);
    cluster.wait_all_healthy();
    let follower = (cluster.leader() + 1) % 3;
    let url = format!("http://{}", cluster.client(follower));
    let name = &cluster.members()[follower].name;
    let id = cluster.member_id(follower, follower);
    let ctl = |args: &[&str]| berth().run(&[&["--endpoints", &url, "member"], args].concat());
    for target in [name.as_str(), id.as_str()] {
        assert_eq!(
            ctl(&["move-leader", target]).ok(),
            format!("Member {id} ({name}) leads")
        );
    }
    let other = ctl(&["move-leader"]);
    assert!(!other.ok().contains(&id), "{}", other.stdout);
    let unknown = ctl(&["move-leader", "nobody"]);
    assert_eq!(unknown.code, 1);
    assert!(
        unknown.stderr.contains("no member has the id or name \"nobody\""),
        "{}",
        unknown.stderr
    );
}

/// Patroni and etcd's proxy fetch the member list from the peer port.
#[test]
fn peer_port_serves_member_list() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&berth(), &scratch, 1, &[]);
    assert_eq!(cluster.leader(), 0);
    let member = &cluster.members()[0];
    let get = |path: &str| {
        let url = format!("http://{}{path}", member.peer);
        run(Command::new("curl").args(["-sS", "-i", &url]), TIMEOUT)
            .ok()
            .to_owned()
    };
    let members = get("/members");
    assert!(
        members.starts_with("HTTP/1.1 200 ") && members.contains("X-Etcd-Cluster-Id: "),
        "{members}"
    );
    let list: serde_json::Value = serde_json::from_str(members.lines().last().unwrap()).unwrap();
    assert_eq!(list[0]["name"], member.name.as_str());
    assert_eq!(list[0]["peerURLs"][0], format!("http://{}", member.peer));
    assert!(list[0]["id"].is_u64() && list[0]["clientURLs"][0].is_string(), "{list}");
    assert!(get("/version").contains("\"etcdserver\":\"3."));
    assert!(get("/v2/keys").starts_with("HTTP/1.1 501 "));
}
