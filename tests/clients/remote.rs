//! Drives a cluster from a remote Docker CLI: through the cluster port with TLS, and through a real sshd.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use berth_harness::{Berth, CommandOutput, Hosts, Process, Scratch, need_root, run, until};

use crate::debian13::DockerClients;
use crate::programs::{LONG_TIMEOUT, command_with_clean_env};

const BERTH: &str = env!("CARGO_BIN_EXE_berth");

const CERTIFICATES_SCRIPT: &str = r"
    berth cert server --dir . --hosts 192.0.2.1,192.0.2.2
    for name in laptop stolen; do berth cert client --dir . --name $name; done
    printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n' > ca.conf
    touch index; echo 01 > number
    for action in '-revoke stolen.pem' '-gencrl -crldays 1 -out crl.pem'; do
        openssl ca -config ca.conf -cert ca.pem -keyfile ca-key.pem $action
    done";

/// Creates two SSH keys, one with a forced command. `ssh` needs a wrapper because it ignores `HOME`.
const SSH_KEYS_SCRIPT: &str = r#"
    for key in host-key shell forced; do ssh-keygen -q -t ed25519 -N '' -f $key; done
    { cat shell.pub; echo "restrict,command=\"berth -H unix://$socket system dial-stdio\" $(cat forced.pub)"; } > authorized
    printf '%s\n' "UserKnownHostsFile $PWD/known" 'StrictHostKeyChecking accept-new' 'HostName 192.0.2.1' 'User owner' \
        'Host shell' "IdentityFile $PWD/shell" 'Host forced' "IdentityFile $PWD/forced" > config
    printf '#!/bin/sh\nexec /usr/bin/ssh -F %s/config "$@"\n' "$PWD" > bin/ssh; chmod +x bin/ssh"#;

/// A user's home directory, with `docker` and `berth` in its `bin`.
struct Laptop(Scratch);

impl Laptop {
    fn new() -> Self {
        need_root();
        let (home, clients) = (Scratch::new(), DockerClients::for_this_run());
        clients.link_plugins(&home.join(".docker"));
        fs::create_dir(home.join("bin")).unwrap();
        symlink(clients.docker, home.join("bin/docker")).unwrap();
        symlink(BERTH, home.join("bin/berth")).unwrap();
        Self(home)
    }

    fn shell(&self, script: &str) -> CommandOutput {
        let mut command = command_with_clean_env("sh", self.0.path());
        run(
            command.args(["-ec", &format!("PATH=$HOME/bin:$PATH\n{script}")]),
            LONG_TIMEOUT,
        )
    }

    fn use_context(&self, name: &str, endpoint: &str) {
        self.shell(&format!(
            "docker context create {name} --docker host={endpoint}; docker context use {name}"
        ))
        .ok();
    }

    /// Checks streams in both directions, exit codes and uploads with containers on `host`.
    fn check_containers_on(&self, host: &str) {
        let script = format!(
            "echo in | docker run --rm -i -e constraint:node=={host} app sh -c 'cat; echo out; exit 7' || echo $?
             id=$(docker run -d --stop-signal KILL -e constraint:node=={host} app sleep 10000)
             docker inspect --type container -f '{{{{.Node.Name}}}}' $id
             head -c 500000 /dev/urandom > data
             docker exec -i $id cat < data | cmp - data
             docker cp -q data $id:/data; docker cp -q $id:/data back; cmp back data"
        );
        assert_eq!(self.shell(&script).ok(), format!("in\nout\n7\n{host}"));
    }
}

#[test]
fn cluster_port_serves_all_hosts_to_clients_with_certificates() {
    let laptop = Laptop::new();
    laptop.shell(CERTIFICATES_SCRIPT).ok();
    let listen = "--listen-cluster=tcp://0.0.0.0:3376";
    let insecure = laptop.shell(&format!(
        "berth serve --data-dir unused --socket $PWD/unused.sock {listen}"
    ));
    insecure.assert_fails("--listen-cluster tcp://0.0.0.0:3376: it needs --tlsverify");
    let files = [
        ("cacert", "ca"),
        ("cert", "server"),
        ("key", "server-key"),
        ("crl", "crl"),
    ];
    let files = files.map(|(flag, file)| format!("--tls{flag}={}/{file}.pem", laptop.0.path().display()));
    let flags: Vec<&str> = files
        .iter()
        .map(String::as_str)
        .chain([listen, "--tlsverify"])
        .collect();
    let split = [&flags[..], &["--privilege-split", "--listen=tcp://0.0.0.0:2376"]].concat();
    let hosts = Hosts::start_with(&Berth::new(BERTH), &[&flags, &split]);
    let endpoint = |at| {
        format!(
            "tcp://{}:3376,ca=ca.pem,cert=laptop.pem,key=laptop-key.pem",
            hosts.lan.address(at)
        )
    };
    laptop.use_context("alone", &endpoint(0));
    hosts
        .lan
        .on_host(1, || laptop.shell("docker ps"))
        .assert_fails("Create one there: berth cluster init");
    hosts.join_all();
    for (at, other) in [(0, 1), (1, 0)] {
        laptop.use_context(&format!("host{at}"), &endpoint(at));
        let url = format!("https://{}:3376/containers/prune", hosts.lan.address(at));
        hosts.lan.on_host(other, || {
            laptop.check_containers_on(&format!("host{other}"));
            let build = "mkdir -p image; cp data image; printf 'FROM app\nCOPY data /' > image/Dockerfile";
            laptop.shell(&format!("{build}; docker buildx build image")).ok();
            let labels = "seq -f 'label%050000.0f=' 100 > labels";
            let oversized = laptop.shell(&format!("{labels}; docker create --label-file labels app true"));
            oversized.assert_fails("limit of 4194304 bytes");

            for (flags, status) in [
                ("", "000"),
                ("--cert stolen.pem --key stolen-key.pem", "000"),
                (
                    "--cert laptop.pem --key laptop-key.pem -H Origin:https://example.com",
                    "403",
                ),
            ] {
                let curl = format!("curl -s -o /dev/null -w %{{http_code}} --cacert ca.pem -X POST {flags} {url}");
                assert_eq!(laptop.shell(&curl).stdout, status, "{flags}");
            }
        });
    }
}

#[test]
fn ssh_context_reaches_all_hosts_without_a_docker_cli_there() {
    let laptop = Laptop::new();
    let hosts = Hosts::start(&Berth::new(BERTH), 2);
    hosts.join_all();
    let socket = hosts.path(0, "cluster.sock").display().to_string();
    laptop.shell(&format!("socket={socket}{SSH_KEYS_SCRIPT}")).ok();
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--fork", "--kill-child", "sh", "-ec"]);
    command
        .args([include_str!("../cluster/sshd.sh"), "sh"])
        .arg(laptop.0.path());
    let sshd = hosts
        .lan
        .on_host(0, || Process::start(&mut command, &laptop.0.join("sshd.log")));
    until("sshd", LONG_TIMEOUT, || {
        sshd.output().contains("Server listening").then_some(())
    });
    hosts.lan.on_host(1, || {
        let install = format!("rm /run/open/.bashrc; ln -s {BERTH} /usr/local/bin; ln -s berth /usr/local/bin/docker");
        laptop.shell(&format!("ssh shell '{install}'")).ok();
        let missing = laptop.shell(&format!("docker -H ssh://shell{socket}.missing ps"));
        missing.assert_fails(&format!("berth: cannot connect to {socket}.missing"));
        laptop.use_context("path", &format!("ssh://shell{socket}"));
        laptop.check_containers_on("host1");
        laptop.use_context("forced", "ssh://forced");
        assert_eq!(laptop.shell("docker ps --format '{{.Image}}'").ok(), "app");
    });
}
