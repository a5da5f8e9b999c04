//! `berth ambassador` and `berth ui` on the laptop, through ssh and with grants.

use berth_harness::{Project, request_unix, until};

use super::connections::FUNCTIONS;
use super::{Site, TIMEOUT};

/// The laptop talks to host0, and `db` publishes nothing.
const SHOP: &str = "services:
  db:
    image: app
    command: [sh, -c, 'mkdir -p /site; head -c 3000000 /dev/zero > /site/dump; httpd -f -p 5432 -h /site']
    stop_signal: SIGKILL
    expose: [5432]
    deploy: {replicas: 1, update_config: {monitor: 500ms}, placement: {constraints: [node.hostname == host1]}}";

/// Shell functions: `ambassador ARGUMENTS` and `ui` start those commands; `status ARGUMENTS` prints curl's.
const STARTERS: &str = r#"
    ambassador() { : > log; berth ambassador "$@" >> log 2>&1 & eventually 'grep -q "ambassador ready" log'; }
    ui() { : > log; berth ui >> log 2>&1 & eventually 'grep -q ^http log'; page=$(grep ^http log); base=${page%/ui}; }
    status() { curl -s -o /dev/null -w '%{http_code} ' "$@"; }
"#;

const SSH: &str = "export BERTH_HOST=ssh://forced";

#[test]
fn a_laptop_reaches_unpublished_ports_and_the_web_ui_with_its_own_rights() {
    let site = Site::start(2);
    site.hosts.join_all_with_network("encrypted");
    Project::new(&site.hosts, "shop", SHOP).compose("up -d").ok();
    site.shell(&format!(
        "{SSH}; berth access grant ann --role admin; berth access grant eve --role read-only"
    ))
    .ok();
    until("the grants and the registration", TIMEOUT, || {
        (site.shell(". eve/env; berth why db").code == 0).then_some(())
    });
    check_tunnels(&site);
    check_targets(&site);
    check_ui(&site);
}

fn run(site: &Site, variables: &str, script: &str) -> String {
    let output = site.shell(&format!("{FUNCTIONS} {STARTERS} {variables}; {script}"));
    output.ok().to_owned()
}

fn check_tunnels(site: &Site) {
    for (variables, arguments, port) in [(SSH, "db", 5432), (". ann/env", "shop_db=127.0.0.1:15432", 15432)] {
        let script = format!("ambassador {arguments}; curl -sS http://127.0.0.1:{port}/dump | wc -c");
        assert_eq!(run(site, variables, &script).trim(), "3000000", "{variables}");
    }
    let script = "ambassador db; status http://127.0.0.1:5432/dump || eventually 'grep -q read-only log'";
    assert_eq!(run(site, ". eve/env", script).trim(), "000");
    let log = site.hosts.log(0);
    for (person, outcome) in [
        ("ann", "project=shop service=db result=started"),
        ("eve", "result=denied"),
    ] {
        let (who, end) = (format!("who=person:{person} "), format!("/tunnel/5432\" {outcome}"));
        assert!(
            log.lines().any(|line| line.contains(&who) && line.contains(&end)),
            "{log}"
        );
    }
    site.shell(&format!("{SSH}; berth ambassador nothing"))
        .assert_fails("nothing has no healthy instance");
}

/// The port of the host's store stands for any that is not the container's.
fn check_targets(site: &Site) {
    for (name, network) in [("shared", "host"), ("alone", "none"), ("stopped", "bridge")] {
        let line = format!("run -d --name {name} --network {network} --stop-signal KILL app sleep 1000");
        site.hosts.run_berth(0, &Vec::from_iter(line.split(' '))).ok();
    }
    site.hosts.run_berth(0, &["stop", "stopped"]).ok();
    let upgrade = [("Connection", "Upgrade"), ("Upgrade", "tcp")];
    for (path, status, error) in [
        ("shared/tunnel/2379", 409, "does not expose that port"),
        ("alone/tunnel/2379", 409, "it has no network"),
        ("stopped/tunnel/2379", 409, "is not running"),
        ("127.0.0.1/tunnel/2379", 404, "No such container"),
        ("shared/tunnel/0", 400, "invalid value"),
    ] {
        let (socket, target) = (site.hosts.path(0, "berth.sock"), format!("/containers/{path}"));
        let response = request_unix(&socket, "POST", &target, &upgrade, b"").unwrap();
        let text = response.text();
        assert!(response.status == status && text.contains(error), "{path}: {text}");
    }
}

fn check_ui(site: &Site) {
    let script = r#"ui; status $page; status -XPUT -d value=1 $base/v2/keys/note
        status ${base%/*}/ui; status -H 'Host: rebound.example' $page
        status -H 'Origin: http://127.0.0.1:1' -XPUT -d value=2 $base/v2/keys/note
        curl -s $base/berth/hosts/summary | grep -o '"logs":[a-z]*'"#;
    for (variables, write) in [(SSH, 201), (". ann/env", 200), (". eve/env", 401)] {
        let expected = format!("200 {write} 403 403 403 \"logs\":true");
        assert_eq!(run(site, variables, script).trim(), expected, "{variables}");
    }
    assert_eq!(site.hosts.run_berth(0, &["get", "/note"]).ok(), "1");
}
