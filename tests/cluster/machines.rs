//! Tests of `berth machine`: provisioning cluster hosts over a real sshd in namespaces, and as local machines.

use std::fs;
use std::process::Command;
use std::time::Duration;

use berth_harness::{CommandOutput, DockerCli, Hosts, Lan, LeakedResources, Process, Scratch, need_root, run, until};

use crate::{
    TIMEOUT, berth, cluster_docker_cli, container_host_index, expect_key, host_list, put_key, run_sleep_container,
};

/// Timeout for a command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);

const SSHD_SANDBOX_SCRIPT: &str = include_str!("sshd.sh");

/// A simulated user on the first host, with a private home directory.
struct SimulatedUser<'a> {
    hosts: &'a Hosts,
    home: Scratch,
}

impl SimulatedUser<'_> {
    /// Runs a shell script in which `berth` talks to the first host.
    fn shell(&self, line: &str) -> CommandOutput {
        let bin_dir = std::path::Path::new(env!("CARGO_BIN_EXE_berth")).parent().unwrap();
        let mut command = Command::new("bash");
        command
            .args(["-ec", line])
            .env_clear()
            .env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", bin_dir.display()))
            .env("HOME", self.home.path())
            .env(
                "BERTH_HOST",
                format!("unix://{}", self.hosts.path(0, "berth.sock").display()),
            )
            .current_dir(self.home.path());
        self.hosts.lan.on_host(0, || run(&mut command, COMMAND_TIMEOUT))
    }
}

/// Runs a cleanup script on drop, even after a test failure.
struct CleanupGuard<'a>(&'a SimulatedUser<'a>, String);

impl Drop for CleanupGuard<'_> {
    fn drop(&mut self) {
        self.0.shell(&self.1);
    }
}

/// Starts sshd on a simulated host and creates the test user's SSH keys. Logins with two of the keys run
/// under `setarch`, to fake an i686 machine and a 2.6 kernel.
fn start_sshd(operator: &SimulatedUser<'_>, lan: &Lan, host_index: u8) -> Process {
    let keys = r#"
        for key in host-key key stranger i686 old; do ssh-keygen -q -t ed25519 -N '' -f $key; done
        cp key.pub authorized
        echo "command=\"setarch i686 sh -c \\\"\$SSH_ORIGINAL_COMMAND\\\"\" $(cat i686.pub)" >> authorized
        echo "command=\"setarch --uname-2.6 sh -c \\\"\$SSH_ORIGINAL_COMMAND\\\"\" $(cat old.pub)" >> authorized
        printf 'UserKnownHostsFile %s/known\nIdentitiesOnly yes\nHost box\nHostName 192.0.2.2\nUser admin\n' "$PWD" > config"#;
    operator.shell(keys).ok();
    let mut command = Command::new("unshare");
    command.args([
        "--uts",
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "--mount-proc",
        "sh",
        "-ec",
        SSHD_SANDBOX_SCRIPT,
        "sh",
    ]);
    let sshd = lan.on_host(host_index, || {
        Process::start(command.arg(operator.home.path()), &operator.home.join("sshd.log"))
    });
    until("sshd", TIMEOUT, || {
        sshd.output().contains("Server listening").then_some(())
    });
    sshd
}

fn expect_strict_host_key_checking(operator: &SimulatedUser<'_>, create: &str) {
    let create = create.replace("-config config", "-config strict");
    let line =
        format!("{{ echo StrictHostKeyChecking yes; cat config; }} > strict; {create} --generic-ssh-key key box");
    operator.shell(&line).assert_fails("rejects unknown host keys");
}

/// Uses an `ssh` wrapper to log the base64-encoded remote commands, and checks that they contain no secrets.
/// The UDP port is closed meanwhile, which `create` must report.
fn check_create_hides_secrets(operator: &SimulatedUser<'_>, create: &str) {
    let wrap = r#"mkdir spy; printf '#!/bin/sh\necho "$*" >> %s/arguments; exec /usr/bin/ssh "$@"\n' "$PWD" > spy/ssh; chmod +x spy/ssh"#;
    let rule = "INPUT -p udp --dport 2377 -j DROP";
    let created = operator.shell(&format!(
        "{wrap}; iptables -A {rule}; PATH=$PWD/spy:$PATH {create} --generic-ssh-key key box; iptables -D {rule}"
    ));
    assert!(
        created.code == 0 && created.stderr.contains("box: no response from host0"),
        "{created:?}"
    );
    let commands = operator
        .shell("grep -oE '[A-Za-z0-9+/=]{200,}' arguments | base64 -d")
        .stdout;
    let token = operator.shell("berth cluster token | cut -c12-60");
    assert!(commands.contains("berth join") && !commands.contains(token.ok()) && !commands.contains("storage=ssd"));
}

/// docker/machine#1890: without a working key, `create` hung forever.
fn expect_machine_create_errors(operator: &SimulatedUser<'_>, create: &str) {
    for (flags, expected_error, advice) in [
        (
            "--generic-ssh-key stranger",
            "Permission denied (publickey",
            "--generic-ssh-key",
        ),
        ("--generic-ssh-key missing", "--generic-ssh-key missing", "No such file"),
        (
            "--generic-ssh-key key --generic-ssh-user guest",
            "sudo: a password is required",
            "NOPASSWD",
        ),
        (
            "--generic-ssh-key key --generic-ssh-port 23",
            "Connection refused",
            "--generic-ssh-port",
        ),
        (
            "--generic-ssh-key i686",
            "the architecture i686",
            "Install berth for i686",
        ),
        ("--generic-ssh-key old", "has Linux 2.6", "upgrade its kernel"),
    ] {
        let failed = operator.shell(&format!("{create} {flags} box"));
        assert!(
            failed.code == 1 && failed.stderr.contains(expected_error) && failed.stderr.contains(advice),
            "{failed:?}"
        );
    }
    assert!(
        operator
            .shell(&format!("{create} --generic-ssh-key key host0"))
            .stderr
            .contains("has a host host0 already")
    );
    assert!(
        operator
            .shell(&format!("{create} 'a;b'"))
            .stderr
            .contains("is not a valid host name")
    );
    assert_eq!(operator.shell("berth machine ls -q").ok(), "");
}

/// Checks the docker-machine subcommands against the machine `box`, which runs the container `db`.
fn check_machine_subcommands(operator: &SimulatedUser<'_>) {
    for (line, expected) in [
        ("berth machine ssh box rm /run/open/.bashrc", "Welcome"),
        (
            "eval $(berth machine env box); berth machine active; eval $(berth machine env -u); echo $DOCKER_HOST-",
            "box\n-",
        ),
        ("eval docker $(berth machine config box) ps -q --filter name=none", ""),
        (
            "berth machine ls --filter label=storage=ssd -f '{{.Name}} {{.DriverName}} {{.State}} {{.URL}}'",
            "box generic Running tcp://192.0.2.2:2376",
        ),
        (
            "berth machine ip box; berth machine inspect -f '{{.Driver.SSHPort}}' box",
            "192.0.2.2\n22",
        ),
        ("berth machine ssh box uname -n", "box"),
        (
            "echo x > file; berth machine scp -q file 'box:/run/open/a b+'; berth machine scp -q 'box:/run/open/a b+' back; cat back",
            "x",
        ),
        // `berth machine env` gives a second user, with an empty home directory, the same TLS client key.
        (
            "export HOME=$PWD/other; eval $(berth machine env box); docker ps --format '{{.Names}}'",
            "db",
        ),
        (
            "berth machine regenerate-certs -f box; eval $(HOME=$PWD/other berth machine env box); docker ps 2>&- || echo void",
            "void",
        ),
    ] {
        assert_eq!(operator.shell(line).ok(), expected, "{line}");
    }
    assert!(
        operator
            .shell("berth machine stop box")
            .stderr
            .contains("generic driver does not support stop")
    );
}

/// Upgrades `box` from a configuration without a cluster port, by following the advice.
fn check_upgrade_to_cluster_port(operator: &SimulatedUser<'_>) {
    let remove = "berth machine ssh box sudo sed -i /listen-cluster/d /etc/berth/berth.toml";
    operator.shell(remove).ok();
    operator.shell("berth machine env --swarm box").assert_fails(
        r#"listen-cluster = "tcp://0.0.0.0:3376" in /etc/berth/berth.toml there, then run: berth machine upgrade box"#,
    );
    let advice = r#"
        echo 'listen-cluster = "tcp://0.0.0.0:4376"' | berth machine ssh box sudo tee -a /etc/berth/berth.toml
        berth machine upgrade box"#;
    operator.shell(advice).ok();
    let inspect = "eval docker $(berth machine config --swarm box) inspect -f {{.Node.Name}} db";
    assert_eq!(operator.shell(inspect).ok(), "box");
}

/// Checks that the cluster port of the rebooted `host1` reaches the container `web` on another host.
fn check_env_swarm(operator: &SimulatedUser<'_>) {
    let line =
        "eval $(berth machine env --swarm host1); echo $DOCKER_HOST | docker exec -i web cat; berth machine active";
    assert_eq!(operator.shell(line).ok(), "tcp://198.19.255.2:3376\nhost1");
    operator
        .shell("eval $(berth machine env host1); docker exec web true")
        .assert_fails("No such container");
}

#[test]
fn generic_driver_provisions_a_cluster_host_over_ssh() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    assert!(hosts.process(1).stop().success(), "only its network is needed");
    let operator = SimulatedUser {
        hosts: &hosts,
        home: Scratch::new(),
    };
    assert!(operator.shell("berth machine ls").stderr.contains("cluster init"));
    hosts.run_berth(0, &["cluster", "init"]).ok();
    let _sshd = start_sshd(&operator, &hosts.lan, 1);
    let cgroup = operator.home.name();
    let data = operator.home.join("data");
    let create = format!(
        "berth machine create -d generic --generic-ip-address box --generic-ssh-config config --engine-label storage=ssd \
         --engine-opt cgroup-parent={cgroup} --engine-opt data-dir={}",
        data.display()
    );
    let cleanup = CleanupGuard(
        &operator,
        format!(
            "ssh -F config -i key box 'sudo sh -c \"kill \\$(cat /run/berth-service.pid); until berth \
             engine --stop-containers --until-stdin-ends --listen-dns= --cgroup-parent {cgroup} --data-dir \
             {}/engine; do [ -e /usr/local/bin/berth ] || exit; sleep 0.2; done\"'",
            data.display()
        ),
    );
    expect_strict_host_key_checking(&operator, &create);
    expect_machine_create_errors(&operator, &create);
    check_create_hides_secrets(&operator, &create);
    assert!(
        operator
            .shell(&format!("{create} --generic-ssh-key key box"))
            .stderr
            .contains("already exists")
    );
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "db", "-e constraint:storage==ssd").ok();
    let started = "eval $(berth machine env box); docker inspect -f '{{.State.Running}} {{.State.StartedAt}}' db";
    let before = operator.shell(started).ok().to_owned();
    check_machine_subcommands(&operator);
    check_upgrade_to_cluster_port(&operator);
    assert_eq!(
        operator.shell(started).ok(),
        before,
        "containers keep running during the upgrade"
    );
    assert_eq!(
        operator.shell("berth machine rm -y box").ok(),
        "Successfully removed box"
    );
    until("one host", TIMEOUT, || (host_list(&hosts, 0).len() == 1).then_some(()));
    assert_eq!(fs::read_dir(operator.home.join(".berth/machines")).unwrap().count(), 0);
    drop(cleanup);
    LeakedResources::find_by_names(&[&cgroup]).expect_none();
}

/// Checks stop and restart of the local machine `host1`, which runs the container `db` with a volume.
fn expect_stop_and_restart(operator: &SimulatedUser<'_>, docker: &DockerCli) {
    assert_eq!(
        operator.shell("berth machine url host1").ok(),
        "tcp://198.19.255.2:2376"
    );
    let writes = "trap 'echo stopped >> /data/log; exit' TERM; echo started >> /data/log; sleep 10000 & wait";
    let flags = "run -d --name polite --restart always -v data:/data app sh -c".split(' ');
    docker.ok(&flags.chain([writes]).collect::<Vec<_>>());
    let expect_log = |expected: &str| {
        until(expected, TIMEOUT, || {
            let log = docker.run(&["exec", "polite", "cat", "/data/log"]).stdout;
            (log.split_whitespace().eq(expected.split(' '))).then_some(())
        });
    };
    expect_log("started");
    let stopped = operator.shell("berth machine stop host1; berth machine status host1; berth machine stop host1");
    assert_eq!(stopped.ok(), "Stopped");
    let refused = operator.shell("berth machine ssh host1 true");
    assert!(refused.stderr.contains("machine start host1"), "{refused:?}");
    operator.shell("berth machine restart host1").ok();
    expect_log("started stopped started");
    operator.shell("berth machine restart host1").ok();
    expect_log("started stopped started stopped started");
}

/// Checks that a failed VM creation leaves nothing behind. Successful creation is tested by
/// `cargo xtask hosts`, which boots real VMs.
fn expect_failed_vm_is_cleaned_up(operator: &SimulatedUser<'_>) {
    for (flags, expected_error) in [
        ("", "needs --qemu-image"),
        ("--qemu-image none", "No such file"),
        ("--qemu-image .", "qemu"),
    ] {
        let refused = operator.shell(&format!("berth machine create -d qemu --local-dir machines {flags} vm"));
        assert!(
            refused.code == 1 && refused.stderr.contains(expected_error),
            "{refused:?}"
        );
        assert!(!operator.home.join("machines/vm").exists());
    }
}

#[test]
fn local_machines_form_a_cluster_on_one_host() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    hosts.join_all();
    let operator = SimulatedUser {
        hosts: &hosts,
        home: Scratch::new(),
    };
    let _finally = CleanupGuard(
        &operator,
        "berth machine start host1 host2 || true; berth machine rm -f host1 host2".to_owned(),
    );
    let create = "berth machine create -d local --local-dir machines";
    let refused = operator.shell(&format!("{create} --engine-opt nonsense=1 host1"));
    assert!(
        refused.stderr.contains("nonsense") && !operator.home.join("machines/host1").exists(),
        "{refused:?}"
    );
    expect_failed_vm_is_cleaned_up(&operator);
    operator.shell(&format!("{create} host1; {create} host2")).ok();
    put_key(&hosts, 0, "shared", "yes");
    assert_eq!(
        operator
            .shell("berth machine ssh host2 berth get --quorum /shared")
            .ok(),
        "yes"
    );
    let copied = "echo x > file; berth machine scp file host1:/run/file; berth machine ssh host1 cat /run/file";
    assert_eq!(operator.shell(copied).ok(), "x");
    let docker = cluster_docker_cli(&hosts, 0);
    run_sleep_container(
        &docker,
        "db",
        "--restart always -v data:/data -e constraint:node==host1",
    )
    .ok();
    run_sleep_container(&docker, "web", "--restart always -e constraint:node==~host2").ok();
    assert_eq!(
        operator
            .shell("berth machine kill host1; berth machine status host1")
            .ok(),
        "Stopped"
    );
    operator.shell("berth machine start host1").ok();
    until("db after the power cut", TIMEOUT, || {
        (docker.run(&["exec", "db", "true"]).code == 0).then_some(())
    });
    expect_stop_and_restart(&operator, &docker);
    crate::expect_berth_why_contains(&hosts, 0, "web", "keeps its image ready");
    check_env_swarm(&operator);
    operator.shell("berth machine rm -y host2").ok();
    until("web on another host", TIMEOUT, || {
        (docker.run(&["exec", "web", "true"]).code == 0).then_some(())
    });
    assert_ne!(container_host_index(&docker, "web"), 2);
    operator.shell("berth machine rm -y host1").ok();
    expect_key(&hosts, 0, "shared", "yes");
    let leftovers = operator.shell(
        "ls machines; ip -o link | grep -c berth-m || true; find /sys/fs/cgroup -maxdepth 2 -name 'berth-host[12]-*'",
    );
    assert_eq!(leftovers.ok(), "0");
}
