//! Every credential on every path to the store, in a cluster with client certificates and authentication.

use std::process::Command;

use berth_harness::{Hosts, Process, Scratch, need_root, run, until};
use serde_json::Value;

use crate::{TIMEOUT, berth, cluster_docker_cli, run_sleep_container};

const MEMBER: u8 = 1;
const GATEWAY: u8 = 3;
const PLAIN: &str = "http://127.0.0.1:2379";

struct Fixture {
    hosts: Hosts,
    files: Scratch,
}

impl Fixture {
    /// The certificate is only for servers, and `ops` is a user with the role root.
    fn start() -> Self {
        need_root();
        let files = Scratch::new();
        let directory = files.path().display().to_string();
        for kind in [
            "server --hosts 192.0.2.2,192.0.2.4",
            "client --name ops",
            "client --name nobody",
        ] {
            berth()
                .run(&format!("cert {kind} --dir {directory}").split(' ').collect::<Vec<_>>())
                .ok();
        }
        let flags = format!(
            "--listen-client {PLAIN},https://0.0.0.0:4001 --client-cert-auth --trusted-ca-file {directory}/ca.pem \
             --cert-file {directory}/server.pem --key-file {directory}/server-key.pem"
        );
        let flags: Vec<&str> = flags.split(' ').collect();
        let hosts = Hosts::start_with(&berth(), &[&flags[..]; 4]);
        hosts.join_all();
        let fixture = Self { hosts, files };
        let script =
            "set -e; berth set /k 1; berth user add root:pw; berth user add ops:pw; berth user grant ops --roles root
            berth auth enable; berth -u root:pw role remove guest; berth access grant viewer --role read-only
            printf '\\0\\0\\0\\0\\4\\n\\2/k' > range; echo done";
        assert!(fixture.shell(MEMBER, script).ends_with("done\n"));
        fixture
    }

    fn shell(&self, host: u8, script: &str) -> String {
        let (program, socket) = (self.hosts.binary().program(), self.hosts.path(host, "berth.sock"));
        let script = format!(
            "berth() {{ {} -H unix://{} \"$@\"; }}\n{script}",
            program.display(),
            socket.display()
        );
        let mut command = Command::new("sh");
        command.args(["-c", &script]).current_dir(self.files.path());
        let output = self.hosts.lan.on_host(host, || run(&mut command, TIMEOUT));
        output.stderr + &output.stdout
    }

    /// Whether `/k` may be read by the fast path, v2 through hyper, the JSON gateway and gRPC.
    fn reads(&self, host: u8, curl: &str) -> [bool; 4] {
        let grpc = "/etcdserverpb.KV/Range --no-alpn --http2-prior-knowledge -HContent-Type:application/grpc --data-binary @range";
        [
            ("/v2/keys/k", &["200 OK"][..], &["401 Unauthorized"][..]),
            ("/v2/keys/k -HConnection:close", &["200 OK"], &["401 Unauthorized"]),
            (
                r#"/v3/kv/range -d '{"key":"L2s="}'"#,
                &["200 OK"],
                &["1.1 400", "1.1 401", "1.1 403"],
            ),
            (
                grpc,
                &["grpc-status: 0"],
                &["grpc-status: 3", "grpc-status: 7", "grpc-status: 16"],
            ),
        ]
        .map(|(request, allowed, denied)| {
            let response = self.shell(host, &format!("{curl}{request} -sS -o /dev/null -D -"));
            let has = |texts: &[&str]| texts.iter().any(|text| response.contains(text));
            assert_ne!(has(allowed), has(denied), "{curl}{request}: {response}");
            has(allowed)
        })
    }

    /// curl in the network namespace of a new container.
    fn container_curl(&self, host: u8, name: &str, flags: &str) -> String {
        let (docker, name) = (cluster_docker_cli(&self.hosts, host), format!("{name}{host}"));
        run_sleep_container(&docker, &name, &format!("-e constraint:node==host{host} {flags}")).ok();
        let pid = docker.ok(&["inspect", "-f", "{{.State.Pid}}", &name]);
        format!("nsenter -n -t {} curl", pid.trim())
    }
}

#[test]
fn members_and_gateways_give_each_credential_the_same_result_on_every_path() {
    let fixture = Fixture::start();
    let field = |json: String, name: &str| {
        serde_json::from_str::<Value>(&json).unwrap()[name]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let login = format!(r#"curl -s {PLAIN}/v3/auth/authenticate -d '{{"name":"ops","password":"pw"}}'"#);
    let token = field(fixture.shell(GATEWAY, &login), "token");
    let key = field(
        std::fs::read_to_string(fixture.hosts.path(0, "data/cluster/host.json")).unwrap(),
        "key",
    );
    for host in [MEMBER, GATEWAY] {
        let address = fixture.hosts.lan.address(host);
        let certificate = |name, flags| {
            format!("curl {flags} --cacert ca.pem -E {name}.pem --key {name}-key.pem https://{address}:4001")
        };
        let labelled = fixture.container_curl(host, "reader", "-l berth.keys.read=/k");
        let (other, socket) = (
            fixture.container_curl(host, "web", "--expose 80"),
            "http://127.0.0.12:2379",
        );
        for (curl, expected) in [
            (format!("curl {PLAIN}"), [false; 4]),
            (format!("curl -u ops:pw {PLAIN}"), [true; 4]),
            (format!("curl -u ops:wrong {PLAIN}"), [false; 4]),
            (
                format!("curl -HAuthorization:{token} {PLAIN}"),
                [false, false, true, true],
            ),
            (format!("curl -HAuthorization:x{token} {PLAIN}"), [false; 4]),
            (format!("curl -Hberth-hosts-key:{key} {PLAIN}"), [true; 4]),
            (format!("curl -Hberth-hosts-key:x{key} {PLAIN}"), [false; 4]),
            (certificate("ops", ""), [true; 4]),
            (certificate("ops", "-u ops:wrong"), [false; 4]),
            (certificate("nobody", ""), [false; 4]),
            (certificate("nobody", "-u ops:pw"), [true; 4]),
            (
                format!("curl --cacert viewer/ca.pem -E viewer/cert.pem --key viewer/key.pem https://{address}:3379"),
                [true; 4],
            ),
            (format!("{labelled} {socket}"), [true; 4]),
            (format!("{other} {socket}"), [false; 4]),
            (format!("{other} -u ops:pw {socket}"), [false; 4]),
            (format!("{other} -Hberth-hosts-key:{key} {socket}"), [false; 4]),
        ] {
            assert_eq!(fixture.reads(host, &curl), expected, "{curl} on host {host}");
        }
        let machines = fixture.shell(host, &format!("{}/v2/machines -s", certificate("ops", "")));
        assert_eq!(
            machines,
            "https://192.0.2.1:4001, https://192.0.2.2:4001, https://192.0.2.3:4001"
        );
        until("DNS to follow a container without a password", TIMEOUT, || {
            let answer = fixture.shell(host, &format!("dig @127.0.0.1 -p 8600 +short web{host}.berth"));
            answer.starts_with("10.").then_some(())
        });
    }
    let line = r#"who=container:web1 action=v3.Range object="/k" result=denied"#;
    let log = fixture.hosts.log(MEMBER);
    assert!(
        log.lines()
            .any(|logged| logged.contains(line) && logged.contains("berth.keys.read=/k")),
        "{log}"
    );
}

#[test]
fn host_that_serves_only_https_registers_containers_and_admits_hosts() {
    need_root();
    let hosts = Hosts::start_with(
        &berth(),
        &[&["--auto-tls", "--listen-client", "https://127.0.0.1:2379"], &[]],
    );
    hosts.join_all();
    run_sleep_container(
        &cluster_docker_cli(&hosts, 0),
        "web",
        "-e constraint:node==host0 -p 8000:80",
    )
    .ok();
    until("the registration", TIMEOUT, || {
        crate::registered_addresses(&hosts, 1, "web").pop()
    });
}

#[test]
fn host_stays_protected_and_current_while_it_becomes_a_member_and_restarts() {
    let mut fixture = Fixture::start();
    let poll = format!(
        "while :; do curl -s -m 9 -XPUT {PLAIN}/v2/keys/anonymous; curl -s -m 9 -u ops:pw {PLAIN}/v2/keys/k; [ -e stop ] && break; done"
    );
    let mut command = Command::new("sh");
    command.args(["-c", &poll]).current_dir(fixture.files.path());
    let mut polling = fixture.hosts.lan.on_host(GATEWAY, || {
        Process::start(&mut command, &fixture.files.join("responses"))
    });
    let wait_for_member = |fixture: &Fixture| {
        until("the new member", TIMEOUT, || {
            let script = format!("curl -s {PLAIN}/v2/stats/self; curl -s -u ops:pw {PLAIN}/v2/keys/k?quorum=true");
            let state = fixture.shell(GATEWAY, &script);
            (state.contains("host3") && state.contains(r#""value":"1""#)).then_some(())
        })
    };
    fixture
        .hosts
        .run_berth(2, &["-u", "ops:pw", "set", "/projects/shop/a", "1"])
        .ok();
    let left = fixture.hosts.run_berth(2, &["leave"]);
    assert!(left.stderr.contains("/containers/ stay in the cluster"), "{left:?}");
    wait_for_member(&fixture);
    assert!(fixture.hosts.process(GATEWAY).stop().success());
    fixture.hosts.start_host(GATEWAY, "host3");
    wait_for_member(&fixture);
    std::fs::write(fixture.files.join("stop"), "").unwrap();
    polling.wait(TIMEOUT);
    let responses = polling.output();
    assert!(
        responses.contains(r#""value":"1""#) && responses.contains("Insufficient"),
        "{responses}"
    );
    assert!(
        !responses.contains("/anonymous") && !responses.contains("Key not found"),
        "{responses}"
    );
}

#[test]
fn host_whose_own_certificate_is_not_allowed_registers_containers() {
    need_root();
    let files = Scratch::new();
    let dir = files.path().display();
    for line in [
        format!("cert server --hosts 127.0.0.1 --dir {dir}"),
        format!("cert client --name ops --dir {dir}/other"),
    ] {
        berth().run(&line.split(' ').collect::<Vec<_>>()).ok();
    }
    let flags = format!(
        "--listen-client https://127.0.0.1:2379 --cert-file {dir}/server.pem --key-file {dir}/server-key.pem \
         --trusted-ca-file {dir}/other/ca.pem --client-cert-auth --client-cert-allowed-cn ops"
    );
    let hosts = Hosts::start_with(&berth(), &[&flags.split(' ').collect::<Vec<_>>()]);
    run_sleep_container(&hosts.docker(0)[0], "web", "--expose 80").ok();
    let lookup = "-f --noproxy * --cacert ca.pem --cert other/ops.pem --key other/ops-key.pem \
                  https://127.0.0.1:2379/v2/keys/services/web/80-tcp";
    until("the registration", TIMEOUT, || {
        let mut curl = Command::new("curl");
        curl.args(lookup.split(' ')).current_dir(files.path());
        (hosts.lan.on_host(0, || berth_harness::run(&mut curl, TIMEOUT)).code == 0).then_some(())
    });
}
