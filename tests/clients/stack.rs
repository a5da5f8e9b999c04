//! Unmodified etcdctl, python-etcd and Patroni inside a three-host stack. They get only the containers' URL of the
//! keys API and their project's prefix.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_harness::{
    Berth, CommandOutput, Hosts, PostgresWriter, Process, Project, eventually, need_root, request, run, until,
};

use crate::etcdctl3::wait_for_output;
use crate::patroni::postgresql_bin_dir;
use crate::programs::{LONG_TIMEOUT, is_full_run_or_skip, require_package};

/// Timeout for initdb and two base backups, or for a failover, on a busy machine.
const PATRONI_TIMEOUT: Duration = Duration::from_secs(120);
const ETCDCTL_2: &str = "env ETCDCTL_API=2 etcdctl --timeout 15s --total-timeout 15s";
const ETCDCTL_3: &str = "etcdctl --dial-timeout 15s --command-timeout 15s";

/// The stack `shop`, with one task on each host that runs Patroni.
struct Stack {
    /// Followers of the tasks' logs, which a failed test prints.
    _logs: [Process; 3],
    containers: [String; 3],
    hosts: Hosts,
}

impl Stack {
    /// `api` is the section of Patroni's configuration: `etcd` or `etcd3`.
    fn deploy(api: &str) -> Self {
        need_root();
        require_package("/usr/bin/etcdctl", "etcd-client");
        require_package("/usr/lib/python3/dist-packages/etcd/client.py", "python3-etcd");
        let hosts = Hosts::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), 3);
        hosts.join_all();
        until("three voters and the cluster network", LONG_TIMEOUT, || {
            let members = hosts.run_berth(0, &["member", "list"]).stdout;
            let has_voters = members.matches("name=host").count() == 3 && !members.contains("isLearner=true");
            (has_voters && hosts.run_berth(0, &["network", "check"]).code == 0).then_some(())
        });
        let project = Project::new(&hosts, "shop", include_str!("stack/compose.yaml"));
        let loader_dir = if Path::new("/usr/lib64").exists() {
            "/usr/lib64"
        } else {
            "/usr/lib"
        };
        project.write(
            ".env",
            &format!(
                "LOADER_DIR={loader_dir}\nPOSTGRESQL_BIN={}",
                postgresql_bin_dir().display()
            ),
        );
        project.write(
            "patroni.yml",
            &include_str!("stack/patroni.yml").replace("STORE_API", api),
        );
        project.write("client.py", include_str!("stack/client.py"));
        project.compose("up -d").ok();
        let containers = [0, 1, 2].map(|host| {
            until(&format!("the task on host{host}"), LONG_TIMEOUT, || {
                hosts
                    .run_berth(host, &["ps", "-q"])
                    .ok()
                    .lines()
                    .next()
                    .map(str::to_owned)
            })
        });
        let logs = [0, 1, 2].map(|host| {
            let mut follow = hosts.command(host, "berth.sock", &["logs", "-f", &containers[usize::from(host)]]);
            Process::start(&mut follow, &hosts.path(host, "patroni.log"))
        });
        Self {
            _logs: logs,
            containers,
            hosts,
        }
    }

    fn command(&self, host: u8, script: &str) -> Command {
        self.hosts.command(
            host,
            "berth.sock",
            &["exec", &self.containers[usize::from(host)], "sh", "-c", script],
        )
    }

    /// Runs a script in a host's task.
    fn exec(&self, host: u8, script: &str) -> CommandOutput {
        run(&mut self.command(host, script), LONG_TIMEOUT)
    }

    /// Starts a program in a host's task, and writes its PID to `/tmp/NAME`.
    fn start(&self, host: u8, name: &str, line: &str) -> Process {
        let script = format!("echo $$ > /tmp/{name}; exec {line}");
        Process::start(&mut self.command(host, &script), &self.hosts.path(host, name))
    }

    /// Waits until one of these hosts passes a health check of Patroni, such as `/primary`, and returns it.
    fn find_role(&self, among: &[u8], check: &str) -> u8 {
        let lan = &self.hosts.lan;
        let passes = |host: &u8| {
            request(SocketAddr::new(lan.address(*host), 8008), "GET", check, &[], b"")
                .is_ok_and(|response| response.status == 200)
        };
        lan.run_in_bridge_netns(|| {
            eventually(&format!("{check} on one of {among:?}"), PATRONI_TIMEOUT, || {
                among.iter().copied().find(passes)
            })
        })
    }

    fn assert_etcdctl_2_works(&self) {
        let etcdctl = |host, line: &str| self.exec(host, &format!("{ETCDCTL_2} {line}"));
        let created = etcdctl(0, "-o json mk --ttl 600 /projects/shop/v2/leader a");
        let created: serde_json::Value = serde_json::from_str(created.ok()).unwrap();
        let line = format!(
            "{ETCDCTL_2} watch -r --after-index {} /projects/shop/v2",
            created["node"]["modifiedIndex"]
        );
        let watch = self.start(1, "watch2", &line);
        etcdctl(2, "set --swap-with-value a /projects/shop/v2/leader b").ok();
        wait_for_output(&watch, "[compareAndSwap] /projects/shop/v2/leader\nb\n");
        etcdctl(2, "set /projects/other/leader b").assert_fails("berth.keys.write=");
    }

    fn assert_etcdctl_3_works(&self) {
        let etcdctl = |host, line: &str| self.exec(host, &format!("{ETCDCTL_3} {line}"));
        let watch = self.start(
            1,
            "watch3",
            &format!("{ETCDCTL_3} watch --rev 1 --prefix /projects/shop/v3/"),
        );
        let granted = etcdctl(0, "lease grant 600");
        let lease = granted.ok().split(' ').nth(1).unwrap();
        etcdctl(0, &format!("put --lease {lease} /projects/shop/v3/a 1")).ok();
        assert_eq!(etcdctl(2, "get --print-value-only /projects/shop/v3/a").ok(), "1");
        let renewed = etcdctl(2, &format!("lease keep-alive --once {lease}"));
        assert_eq!(renewed.ok(), format!("lease {lease} keepalived with TTL(600)"));
        etcdctl(0, &format!("lease revoke {lease}")).ok();
        wait_for_output(&watch, "PUT\n/projects/shop/v3/a\n1\nDELETE\n/projects/shop/v3/a\n");
        etcdctl(2, "put /projects/other/a 1").assert_fails("permission denied");

        for (kind, proposal) in [("lock", ""), ("elect", "me")] {
            let key = format!("/projects/shop/v3/{kind}");
            let line = format!("{ETCDCTL_3} {kind} {key} {proposal}");
            let first = self.start(0, kind, &line);
            wait_for_output(&first, &key);
            let second = self.start(2, kind, &line);
            until("two contenders", LONG_TIMEOUT, || {
                (watch.output().matches(&key).count() == 2).then_some(())
            });
            assert_eq!(second.output(), "");
            self.exec(0, &format!("kill $(cat /tmp/{kind})")).ok();
            wait_for_output(&second, &key);
        }
    }

    fn assert_patroni_fails_over(&mut self) {
        let mut hosts = vec![0, 1, 2];
        self.find_role(&hosts, "/synchronous");
        let writer = PostgresWriter::start(&self.hosts.lan, 1);
        let leader = self.find_role(&hosts, "/primary");
        self.hosts.power_off(leader);
        hosts.retain(|host| *host != leader);
        let successor = self.find_role(&hosts, "/primary");
        let (lost, acknowledged) = writer.count_lost_rows(&self.hosts.lan);
        assert_eq!(lost, 0, "of {acknowledged} rows");
        println!(
            "host{successor} took over from host{leader} after {:?}, with all {acknowledged} rows",
            writer.longest_gap()
        );
    }
}

#[test]
fn etcd_clients_work_in_a_stack_and_patroni_survives_a_power_loss() {
    let mut stack = Stack::deploy("etcd3");
    stack.assert_etcdctl_2_works();
    stack.assert_etcdctl_3_works();
    for host in 0..3 {
        stack.find_role(&[host], "/health");
    }
    stack.exec(1, "python3 /client.py").ok();
    stack.assert_patroni_fails_over();
}

#[test]
fn patroni_on_v2_survives_a_power_loss() {
    if is_full_run_or_skip("a second failover of Patroni") {
        Stack::deploy("etcd").assert_patroni_fails_over();
    }
}
