//! `berth access`: real clients use a grant from a machine outside the cluster.

mod deployers;
mod routes;

use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_harness::{CommandOutput, Hosts, Process, base64, is_full_run, need_root, request_unix, run, until};
use serde_json::Value;

use crate::{TIMEOUT, berth, cluster_docker_cli, expect_voters, run_shell_on_host, run_sleep_container};

const MEMBER: u8 = 0;
/// It also has `--privilege-split`.
const GATEWAY: u8 = 3;
const SECRET: &str = "not-for-readers";

/// A machine outside the cluster, with a grant and the host that it uses.
struct Laptop<'a> {
    hosts: &'a Hosts,
    name: &'a str,
    host: u8,
}

impl Laptop<'_> {
    /// A shell with the grant's `env`. `c` is curl, and `$K` and `$D` are the URLs of the two ports.
    fn command(&self, script: &str) -> Command {
        let prelude = r#". "$1/env"; K=$BERTH_ENDPOINTS; D=https://$BERTH_ACCESS_HOST:3377
            berth() { "$PROGRAM" "$@"; }
            c() { curl -sSN --cacert "$ETCDCTL_CACERT" --cert "$ETCDCTL_CERT" --key "$ETCDCTL_KEY" "$@"; }"#;
        let mut command = Command::new(if self.host == MEMBER { "bash" } else { "dash" });
        command
            .args(["-ec", &format!("{prelude}\n{script}"), "sh"])
            .arg(copied_directory(self.hosts, self.name))
            .env("PROGRAM", berth().program())
            .env("no_proxy", "*")
            .env("NO_PROXY", "*")
            .env("DOCKER_CONFIG", self.hosts.path(0, "laptop"))
            .env("BERTH_ACCESS_HOST", self.hosts.lan.address(self.host).to_string());
        command
    }

    fn run(&self, script: &str) -> CommandOutput {
        let mut command = self.command(script);
        self.hosts.lan.run_in_bridge_netns(|| run(&mut command, 2 * TIMEOUT))
    }

    fn ok(&self, script: &str) -> String {
        self.run(script).ok().trim().to_owned()
    }

    fn expect(&self, script: &str, expected: &str) {
        let output = self.ok(script);
        assert!(output.contains(expected), "{script}: {output}");
    }

    /// Starts a stream, and waits for its first output.
    fn follow(&self, script: &str, expected: &str) -> Process {
        let (mut command, log) = (self.command(script), format!("stream-{}", fastrand::u64(..)));
        let log = self.hosts.path(self.host, &log);
        let mut process = self
            .hosts
            .lan
            .run_in_bridge_netns(|| Process::start(&mut command, &log));
        until(script, TIMEOUT, || {
            assert!(process.exit_status().is_none(), "{script}: {}", process.output());
            process.output().contains(expected).then_some(())
        });
        process
    }
}

fn copied_directory(hosts: &Hosts, name: &str) -> PathBuf {
    hosts.path(0, &format!("copy of {name}"))
}

/// Creates a grant at the last host, and moves its directory. Further flags may follow the role.
fn grant(hosts: &Hosts, name: &str, role: &str) -> CommandOutput {
    let dir = hosts.path(0, name);
    let mut arguments = vec!["access", "grant", name, "--dir", dir.to_str().unwrap(), "--role"];
    arguments.extend(role.split_whitespace());
    let output = hosts.run_berth(hosts.count() - 1, &arguments);
    assert_eq!(dir.exists(), output.code == 0, "{}", output.stderr);
    if dir.exists() {
        std::fs::rename(dir, copied_directory(hosts, name)).unwrap();
    }
    output
}

pub(crate) fn expect_ports(hosts: &Hosts, host: u8, are_open: bool) {
    for port in [3377, 3379] {
        until(&format!("port {port} of host{host}"), TIMEOUT, || {
            let connected = hosts
                .lan
                .run_in_bridge_netns(|| TcpStream::connect((hosts.lan.address(host), port)));
            (connected.is_ok() == are_open).then_some(())
        });
    }
}

#[test]
fn one_grant_serves_every_client_at_every_host_until_it_ends() {
    need_root();
    let exposed = ["--listen-client", "0.0.0.0:2379"];
    let mut hosts = Hosts::start_with(&berth(), &[&[], &[], &exposed, &["--privilege-split"]]);
    grant(&hosts, "ops", "admin").assert_fails("berth cluster init");
    hosts.join_all();
    expect_voters(&hosts, 3);
    first_grant_opens_the_ports(&hosts);
    grant(&hosts, "ci", "deployer --project shop").assert_fails("could change all keys");
    hosts.process(GATEWAY).stop();
    hosts.start_host_with(GATEWAY, "host3", &["--privilege-split"]);
    grant(&hosts, "eve", "read-only").ok();

    let hosts = &hosts;
    let at = |name, host| Laptop { hosts, name, host };
    run_sleep_container(&hosts.docker(1)[0], "web", "--expose 80").ok();
    let create = format!("for kind in secret config; do printf {SECRET} | docker $kind create web -; done");
    at("ops", MEMBER).expect(&format!("{create}; c $D/configs/web"), &base64(SECRET));
    for host in [MEMBER, GATEWAY] {
        admin_changes_everything(&at("ops", host));
        reader_changes_nothing(&at("eve", host));
        routes::walk(hosts, &at("eve", host));
    }
    run_shell_on_host(hosts, GATEWAY, "ip addr add 192.0.2.99/24 dev eth0");
    let label = |names| {
        hosts.run_berth(
            MEMBER,
            &["hosts", "label", "host3", &format!("berth.access.names={names}")],
        )
    };
    label("*.test").assert_fails("DNS names or IP addresses");
    label("berth.test").ok();
    until("a certificate for the new address and name", TIMEOUT, || {
        let script =
            "c -f https://192.0.2.99:3377/_ping; c -f --connect-to ::192.0.2.99: https://berth.test:3377/_ping";
        let output = at("eve", GATEWAY).run(script);
        (output.code == 0).then_some(())
    });
    if is_full_run() {
        let mut events = at("eve", GATEWAY).follow("c -v $D/events", "200 OK");
        hosts.lan.isolate(GATEWAY);
        events.wait(Duration::from_secs(31));
        expect_ports(hosts, GATEWAY, false);
        hosts.lan.heal();
        expect_ports(hosts, GATEWAY, true);
    }
    revocation_and_expiry_end_streams(hosts);

    let rotated = hosts.run_berth(MEMBER, &["cluster", "rotate-ca"]);
    assert!(rotated.stderr.contains("all grants are void"), "{}", rotated.stderr);
    (0..4).for_each(|host| expect_ports(hosts, host, false));
    for script in ["berth ls", "berth hosts"] {
        at("eve", MEMBER).run(script).assert_fails("a host closes this port");
    }
    grant(hosts, "new", "admin").ok();
    at("new", GATEWAY).ok("berth ls; docker ps");
    at("eve", GATEWAY).expect("c -k $K/version", "revoked");
    hosts.lan.isolate(GATEWAY);
    let warnings = hosts.run_berth(MEMBER, &["access", "revoke", "new"]).stderr;
    assert!(warnings.contains("\"host3\": has not confirmed"), "{warnings}");
}

fn first_grant_opens_the_ports(hosts: &Hosts) {
    expect_ports(hosts, MEMBER, false);
    let docker = cluster_docker_cli(hosts, MEMBER);
    let service = |line: &str| docker.run(&line.split(' ').collect::<Vec<_>>());
    service("service create -d --no-resolve-image --replicas 0 --name web -p 3379:80 app sleep 1").ok();
    grant(hosts, "ops", "admin").assert_fails("port 3379, which service \"web\" publishes");
    service("service update -d --publish-rm 80 web").ok();

    let other_program = hosts.lan.on_host(1, || TcpListener::bind("0.0.0.0:3377")).unwrap();
    let warnings = grant(hosts, "ops", "admin").stderr;
    assert!(
        warnings.contains("host \"host1\": cannot listen on port 3377"),
        "{warnings}"
    );
    assert!(warnings.contains("host \"host2\": serves keys without"), "{warnings}");
    let line = "who=host action=access.grant object=\"ops role=admin fingerprint=";
    assert!(hosts.log(GATEWAY).contains(line));
    assert_eq!(warnings.lines().count(), 2, "{warnings}");
    drop(other_program);
    expect_ports(hosts, 1, true);
    service("service update -d --publish-add 3377:80 web").assert_fails("has a grant");
    run_sleep_container(&hosts.docker(1)[0], "clash", "-p 3379:80").assert_fails("3379");

    let dir = copied_directory(hosts, "ops");
    let again = [
        "access",
        "grant",
        "ops",
        "--role",
        "admin",
        "--dir",
        dir.to_str().unwrap(),
    ];
    hosts.run_berth(MEMBER, &again).assert_fails("exists");
}

fn admin_changes_everything(admin: &Laptop<'_>) {
    admin.expect("stat -c %a \"$1\" \"$1/key.pem\"", "700\n600");
    admin.expect("c -f -XPUT $K/v2/keys/a -d value=one >&2; berth get /a", "one");
    admin.expect("berth set /a two >&2; ETCDCTL_API=2 etcdctl get /a", "two");
    admin.expect("etcdctl put /b three; etcdctl get /b", "three");
    assert_eq!(admin.run("etcdctl get /b").stderr, "");
    admin.expect("printenv BERTH_PREFIX", "/services");
    admin
        .run("docker swarm ca --rotate -d")
        .assert_fails("berth cluster rotate-ca");
    admin.expect("berth -H cluster ps", "web");
    admin.expect("BERTH_HOST=cluster berth ps", "web");
    admin.expect("berth lookup web 2>&1", "this machine has no route");
    admin.ok("berth access grant two --role admin --dir \"$1/$$\"; berth access revoke two");
    admin.expect("head -c 3000000 /dev/zero | docker exec -i web cat | wc -c", "3000000");
    admin.expect("docker tag app team/app; berth access ls", "read-only");
    admin.run("berth cluster rotate-ca").assert_fails("on the host itself");
    for header in ["Origin: https://example.com", "Sec-Fetch-Site: same-site"] {
        admin.expect(&format!("c -H '{header}' -XPOST $D/containers/web/kill"), "other sites");
    }
    for url in ["$K/v2/keys/a", "$D/info"] {
        admin.expect(&format!("curl -s --cacert \"$1/ca.pem\" {url}"), "access grant NAME");
    }
    let log = admin.hosts.log(admin.host);
    let line =
        r#"who=person:ops from=192.0.2.254 action=docker.post object="/containers/web/exec" service=web result=ok"#;
    assert!(log.contains(line) && !log.contains("action=docker.get"), "{log}");
    for action in ["grant", "revoke"] {
        let line = format!("who=person:ops from=192.0.2.254 action=access.{action} object=\"two role=admin");
        assert!(log.contains(&line), "{log}");
    }
}

fn reader_changes_nothing(reader: &Laptop<'_>) {
    reader.expect("berth get /a; etcdctl get /b", "two\n/b\nthree");
    reader.ok("docker ps; docker logs web; docker image inspect app:latest; docker service ps web; docker node ls");
    reader.ok("docker inspect team/app; berth inspect team/app");
    reader.run("docker inspect nothing").assert_fails("such object");
    reader.ok("berth ps; berth hosts; berth compose ls; c -f --tls-max 1.2 $K/ui");
    reader.run("etcdctl put /b four").assert_fails("permission denied");
    reader.run("c -f -XDELETE $K/v2/keys/a").assert_fails("401");
    let denial = "person \"eve\": the role read-only cannot POST /containers/create";
    reader.run("docker create app true").assert_fails(denial);
    let line = r#"who=person:eve from=192.0.2.254 action=docker.post object="/containers/create" result=denied"#;
    assert!(reader.hosts.log(reader.host).contains(line));
}

fn revocation_and_expiry_end_streams(hosts: &Hosts) {
    let at = |name, host| Laptop { hosts, name, host };
    let mut unaffected = at("eve", GATEWAY).follow("c -v $D/events", "200 OK");
    // curl advances its handshakes in turn, so on a busy machine hundreds at once would all time out.
    let flood: [Process; 9] = std::array::from_fn(|_| {
        let batch = at("eve", GATEWAY).follow("c -v -Z --parallel-immediate \"$K/v2/keys/[1-30]?wait=true\"", "200 OK");
        until("30 responses", TIMEOUT, || {
            (batch.output().matches("< HTTP/1.1 ").count() == 30).then_some(())
        });
        batch
    });
    until("the limit", TIMEOUT, || {
        flood[8].output().contains("256 per person").then_some(())
    });
    let streams = [MEMBER, GATEWAY].map(|host| {
        [
            ("c -v $K/v2/keys/never?wait=true", "200 OK"),
            (r#"c $K/v3/watch -d '{"create_request":{"key":"AA=="}}'"#, "created"),
            ("c -v $D/events", "200 OK"),
            ("docker exec web sh -c 'echo attached; sleep 1000'", "attached"),
        ]
        .map(|(script, expected)| at("ops", host).follow(script, expected))
    });
    let grants: Value = serde_json::from_str(&at("ops", MEMBER).ok("berth -o json access ls")).unwrap();
    let explained = [
        ("etcdctl watch --rev 1 /b", "three"),
        ("berth exec web sh -c 'echo attached; sleep 1000'", "attached"),
    ]
    .map(|(script, expected)| at("ops", MEMBER).follow(script, expected));
    let revoked = hosts.run_berth(1, &["access", "revoke", "ops"]);
    assert_eq!(revoked.ok(), "ops");
    // The command warns about a host that is slow to confirm.
    assert!(revoked.stderr.is_empty() || !is_full_run(), "{revoked:?}");
    for mut stream in streams.into_iter().flatten() {
        stream.wait(if is_full_run() { Duration::from_secs(2) } else { TIMEOUT });
    }
    for mut stream in explained {
        stream.wait(TIMEOUT);
        assert!(stream.output().contains("revoked"), "{}", stream.output());
    }
    for script in ["docker ps", "etcdctl get /b"] {
        at("ops", GATEWAY).run(script).assert_fails("revoked");
    }
    at("ops", GATEWAY).run("berth ls").assert_fails("110: this certificate");
    hosts
        .run_berth(1, &["access", "revoke", "ops"])
        .assert_fails("no grant");

    // The CLI grants whole days.
    let mut brief = grants[1].clone();
    brief["expires"] = (SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() + 15).into();
    let socket = hosts.path(MEMBER, "berth.sock");
    request_unix(&socket, "POST", "/berth/grants", &[], brief.to_string().as_bytes()).unwrap();
    at("ops", MEMBER).follow("c -v $D/events", "200 OK").wait(TIMEOUT);
    assert!(hosts.run_berth(1, &["access", "ls"]).ok().contains("(expired)"));
    assert!(unaffected.exit_status().is_none());
}
