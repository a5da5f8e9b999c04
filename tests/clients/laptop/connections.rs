//! The ways to a cluster: ssh with and without a forced command, contexts and grants.

use berth_harness::until;

use super::{Site, TIMEOUT};

/// Shell functions: `eventually CONDITION`, and `follow HOST`, which starts a command and waits for twelve logs.
pub(super) const FUNCTIONS: &str = r#"
    eventually() {
        until eval "$1"; do ((SECONDS < 200)) || { echo "not reached: $1"; cat log; exit 1; }; sleep 0.1; done
    }
    follow() {
        : > log
        berth -H "ssh://$1" compose -p many logs -f >> log 2>&1 &
        eventually '[ "$(grep -c ready log)" = 12 ]'
    }
"#;

#[test]
fn commands_act_on_the_named_cluster_or_refuse() {
    let site = Site::start(2);
    let (a, b) = (site.url(0), site.url(1));
    site.shell(&format!("berth -H {a} hosts"))
        .assert_fails("belongs to no cluster");
    site.shell(&format!("join=$(berth -H {a} cluster init); BERTH_HOST={b} $join"))
        .ok();
    let run = "run -d --name web --expose 80 --stop-signal KILL -e constraint:node==host1 app httpd -f";
    until("host1", TIMEOUT, || {
        (site.hosts.run_berth(0, &["hosts"]).stdout.matches(" ready ").count() == 2).then_some(())
    });
    site.shell(&format!("berth -H {a} {run}")).ok();
    assert_eq!(site.shell(&format!("berth -H {a}/run/berth/berth.sock ps -q")).ok(), "");
    site.shell(&format!(
        "berth -H {a} access grant ann --role admin
         docker context create shell --docker host={a}
         files=ca=ann/ca.pem,cert=ann/cert.pem,key=ann/key.pem
         docker context create granted --docker host=tcp://192.0.2.1:3377,$files
         docker context create engine --docker host=tcp://192.0.2.1:3376
         docker context use shell"
    ))
    .ok();
    until("the grant and the registration", TIMEOUT, || {
        (site.shell(". ann/env; berth why web").code == 0).then_some(())
    });
    for (index, (variables, flags)) in [
        ("export BERTH_HOST=ssh://forced", "-H cluster"),
        ("export BERTH_ENDPOINTS=127.0.0.1:1", "--context shell"),
        ("export BERTH_HOST=ssh://stranger", "--context granted"),
        (". ann/env", ""),
        (":", "-H ssh://single"),
    ]
    .into_iter()
    .enumerate()
    {
        let script = format!(
            "{variables}; berth {flags} why web; berth {flags} set /way {index}; berth {flags} cluster-health
             head -c 3000000 /dev/urandom > data; berth {flags} exec -i web cat < data | cmp - data"
        );
        assert!(site.shell(&script).ok().contains("on host1"), "{flags}");
        assert_eq!(site.hosts.run_berth(0, &["get", "/way"]).ok(), index.to_string());
    }
    check_errors(&site);
    check_many_streams(&site);
    check_shared_connections(&site);
    check_interruptions(&site);
}

/// Berth's ssh does not become the master of the user's sessions. It uses one that runs, and leaves it running.
fn check_shared_connections(site: &Site) {
    let logins = || site.sshds[0].output().matches("Accepted publickey").count();
    let before = logins();
    site.shell(&format!(
        "{FUNCTIONS} printf '%s\\n' 'Host shared' 'HostName 192.0.2.1' 'User ops' 'IdentityFile /srv/shell' \\
             'ControlMaster auto' 'ControlPath /srv/master' >> config
         : > log; berth -H ssh://shared exec web sh -c 'echo ready; sleep 9999' >> log &
         eventually 'grep -q ready log'; test ! -e master
         ssh -T -N shared & eventually 'test -S master'
         berth -H ssh://shared ps; ssh -O check shared"
    ))
    .ok();
    assert_eq!(logins(), before + 2);
}

fn check_errors(site: &Site) {
    for (arguments, error) in [
        ("-H ssh://stranger hosts", "Permission denied (publickey"),
        ("-H ssh://forced:23 hosts", "port 23: Connection refused"),
        (
            "-H ssh://ops@192.0.2.1/run/none.sock ps",
            "cannot connect to /run/none.sock",
        ),
        (
            "-H ssh://forced store --data-dir unused",
            "run it on the host, without -H ssh://forced",
        ),
        (
            "--context shell machine create -d local --local-dir unused box",
            "managed on their host",
        ),
        ("--context engine get /way", "leads only to the Docker API"),
        ("--context none ps", "context \"none\" is not in"),
        ("--context shell -H cluster ps", "omit one"),
    ] {
        site.shell(&format!("berth {arguments}")).assert_fails(error);
    }
    // Docker's current context does not apply.
    site.shell("DOCKER_CONTEXT=shell BERTH_HOST=/srv/none.sock berth ps")
        .assert_fails("/srv/none.sock");
    site.shell("cd shop; berth -H ssh://stranger compose config").ok();
}

/// More streams than sshd allows sessions, and what a killed client leaves.
fn check_many_streams(site: &Site) {
    let service = "{image: app, network_mode: none, stop_signal: SIGKILL, command: [sh, -c, 'echo ready; sleep 9999']}";
    let services: String = (0..12).map(|index| format!("  s{index}: {service}\n")).collect();
    let logins = || site.sshds[0].output().matches("Accepted publickey").count();
    let before = logins();
    site.shell(&format!(
        "echo \"services:\n{services}\" > many.yaml
         berth -H ssh://ops@192.0.2.1/run/berth/berth.sock compose -p many -f many.yaml up -d"
    ))
    .ok();
    let kill = r#"test -z "$(find tmp -mindepth 1 -perm /077)"; kill -9 $!
        eventually '! grep -qsx ssh processes/*/comm && test -z "$(ls tmp)"'"#;
    site.shell(&format!("{FUNCTIONS} follow forced; {kill}")).ok();
    assert_eq!(logins(), before + 2);
    site.shell(&format!("{FUNCTIONS} follow single; {kill}")).ok();
}

fn check_interruptions(site: &Site) {
    // Ctrl-C goes to the whole process group, including ssh.
    let interrupted = site.shell(&format!(
        "{FUNCTIONS} set -m; : > log
         berth -H ssh://forced run --rm app sh -c 'trap \"exit 7\" INT; echo ready; sleep 9999 & wait' >> log &
         eventually 'grep -q ready log'; kill -INT -$!; wait $!"
    ));
    assert_eq!(interrupted.code, 7, "{}", interrupted.stderr);
    let script = format!("{FUNCTIONS} follow forced; touch following; wait $! || {{ cat log >&2; exit 1; }}");
    std::thread::scope(|scope| {
        let follower = scope.spawn(|| site.shell(&script));
        until("the logs", TIMEOUT, || {
            site.home.join("following").exists().then_some(())
        });
        site.hosts.lan.add_packet_loss(0, 100);
        follower
            .join()
            .unwrap()
            .assert_fails("the connection to ssh://forced broke");
    });
}
