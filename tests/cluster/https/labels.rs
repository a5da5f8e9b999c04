//! Labels, names and ports that are wrong, and Compose projects with routes.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, MetadataExt};

use berth_harness::{Hosts, need_root};

use super::*;

/// The specs of all services, and the routes.
fn state(site: &Site) -> [Value; 2] {
    let column =
        |rows: &Value, name: &str| Value::from_iter(rows.as_array().unwrap().iter().map(|row| row[name].clone()));
    [
        column(&site.cluster.get("/services").json(), "Spec"),
        column(&site.report(0)["routes"], "route"),
    ]
}

/// <https://github.com/lucaslorentz/caddy-docker-proxy/issues/153>: one bad label broke other sites.
/// <https://github.com/coollabsio/coolify/issues/7942>: one restart dropped other applications' WebSockets.
#[test]
fn mistakes_are_rejected_and_disturb_no_other_route() {
    need_root();
    let hosts = Hosts::start(&crate::berth(), 1);
    hosts.join_all_with_network("off");
    let site = Site::without_directory(hosts);
    site.set_directory(0, &site.ca.directory_url()).ok();
    reject_the_first_route(&site);
    wait_for_a_port_of_another_program(&site);

    let socket = WebSocket::open(&site, 0, SHOP);
    site.create("blog", &format!("{SHOP}/blog"), "").ok();
    site.expect_page(0, &format!("{SHOP}/blog"), "blog");
    let before = state(&site);
    reject_bad_labels(&site);
    assert_eq!(state(&site), before);
    site.cluster.update("blog", "--env-add PAGE=new").ok();
    site.expect_page(0, &format!("{SHOP}/blog"), "new");
    site.cluster.update("blog", "-d --label-rm berth.https").ok();
    site.expect_page(0, &format!("{SHOP}/blog"), "shop");
    check_confinement(&site);
    check_keys_of_the_proxy(&site);
    socket.assert_open();
    assert_eq!(site.ca.order_count(), 1);
}

fn reject_the_first_route(site: &Site) {
    let refused = site.create("shop", SHOP, "");
    refused.assert_fails("berth.https need the cluster network");
    refused.assert_fails("cluster set --network encrypted");
    site.berth("cluster set --network encrypted").ok();
    crate::network::expect_healthy(site.hosts());

    site.cluster.create("traefik", "--replicas 0 -p 443:8080 web").ok();
    site.create("shop", SHOP, "")
        .assert_fails("berth.https: port 443 is published by service traefik");
    site.cluster.docker("service rm traefik").ok();
    for socket in ["berth.sock", "cluster.sock"] {
        let label = format!("berth.https={SHOP}");
        let mut command = site.hosts().command(0, socket, &["run", "-d", "-l", &label, "web"]);
        run(&mut command, TIMEOUT).assert_fails("berth.https needs a service");
    }
    assert_eq!(site.cluster.docker("ps -aq").ok(), "");

    let dockerfile = format!("FROM web\nEXPOSE 9000\nLABEL berth.https={SHOP}\n");
    fs::write(site.hosts().path(0, "web/Dockerfile"), dockerfile).unwrap();
    site.berth(&format!("build -t two:1 {}", site.hosts().path(0, "web").display()))
        .ok();
    // An image's labels never count.
    site.cluster.run_service("labelled", 1, "two:1");
    assert_eq!(state(site)[1], json!([]));
    site.expect_closed();
}

fn wait_for_a_port_of_another_program(site: &Site) {
    let listener = site.hosts().lan.on_host(0, || TcpListener::bind("0.0.0.0:443"));
    let listener = listener.unwrap();
    site.point(SHOP, 0);
    site.create("shop", SHOP, "").ok();
    expect_that(
        || site.report(0)["problems"].to_string(),
        |problems| problems.contains("host0") && problems.contains("443"),
    );
    assert_prints(&site.berth("https"), 1, &["host0", "443"]);
    drop(listener);
    site.expect_page(0, SHOP, "shop");
    site.expect_status(0);
}

fn reject_bad_labels(site: &Site) {
    let taken = "berth.https: shop.example.com is already routed to service shop";
    for (routes, flags, message) in [
        (SHOP, "", taken),
        ("a.example.com,SHOP.example.com", "", taken),
        (
            "a.example.com",
            "-l berth.https.redirect=shop.example.com",
            "shop.example.com",
        ),
        (
            "*.example.com",
            "",
            "berth.https: *.example.com needs berth.https.certificate",
        ),
        ("https://a.example.com", "", "berth.https"),
        ("a.example.com:8443", "", "berth.https"),
        ("a..example.com", "", "berth.https"),
        ("a.example.com", "-l berth.https.port=70000", "berth.https.port"),
        ("a.example.com", "-l berth.https.protocol=spdy", "berth.https.protocol"),
        ("a.example.com", "-l berth.https.prot=80", "berth.https.prot"),
        ("a.example.com", "-l berth.https.certificate=missing", "missing"),
    ] {
        site.create("bad", routes, flags).assert_fails(message);
    }
    let cluster = &site.cluster;
    cluster
        .create("bad", "-l berth.https=a.example.com two:1")
        .assert_fails("exposes 8080 and 9000; set berth.https.port");
    cluster
        .create("bad", "-l berth.https=a.example.com app true")
        .assert_fails("berth.https.port");
    cluster.create("bad", "-p 443:8080 web").assert_fails("443");
    cluster
        .update("blog", &format!("-d --label-add berth.https={SHOP}"))
        .assert_fails(taken);
    cluster
        .update("shop", "-d --label-add berth.https=a..example.com")
        .assert_fails("berth.https");
}

/// The proxy has its own user, which reaches tasks but not the keys API of its host.
fn check_confinement(site: &Site) {
    let user = site.proxy_status(0, "Uid");
    assert!(!["0", "65534"].contains(&user.as_str()), "{user}");
    assert_eq!(site.proxy_status(0, "CapEff"), "0000000000000000");
    assert_eq!(site.proxy_status(0, "Seccomp"), "2");
    let get_as = |user: &str, url: &str| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid", user, "--regid", user, "--clear-groups"]);
        command.args(["curl", "-q", "-fsS", "--max-time", "5", url]);
        site.hosts().lan.on_host(0, || run(&mut command, TIMEOUT))
    };
    let keys = "http://127.0.0.1:2379/v2/keys/";
    get_as("65534", keys).ok();
    let denied = get_as(&user, keys);
    assert!(denied.code != 0 && denied.stdout.is_empty(), "{denied:?}");
}

/// The memory that a process can write, with U+FFFD for whatever is not text.
fn writable_memory(pid: i32) -> String {
    let memory = fs::File::open(format!("/proc/{pid}/mem")).unwrap();
    let maps = fs::read_to_string(format!("/proc/{pid}/maps")).unwrap();
    let read = |line: &str| {
        let (start, end) = line.split_once(" rw")?.0.split_once('-')?;
        let [start, end] = [start, end].map(|address| u64::from_str_radix(address, 16).unwrap());
        let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
        // The process may have unmapped it since.
        memory.read_exact_at(&mut bytes, start).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    };
    maps.lines().filter_map(read).collect()
}

/// The proxy holds its routes, but neither the ACME account nor the cluster's keys.
fn check_keys_of_the_proxy(site: &Site) {
    let read = |name: &str| fs::read_to_string(site.hosts().path(0, "data/cluster").join(name)).unwrap();
    let host: Value = serde_json::from_str(&read("host.json")).unwrap();
    let ca_key = read("ca-key.pem");
    let memory = writable_memory(site.proxy_pid(0));
    assert!(memory.contains(SHOP));
    for (what, text) in [
        ("the field with the account's key", "key_pkcs8"),
        ("the hosts' key", host["key"].as_str().unwrap()),
        ("the CA's key", ca_key.lines().nth(1).unwrap()),
    ] {
        assert!(!memory.contains(text), "the proxy holds {what}");
    }
}

const STACK: &str = "
networks:
  default: {internal: true}
services:
  web:
    image: web
    environment: {PAGE: $PAGE}
    labels: {berth.https: $NAME}
  api:
    image: web
    environment: {PAGE: api}
    deploy:
      labels: {berth.https: $NAME/api}
      update_config: {monitor: 200ms}
";

#[test]
fn releases_of_a_stack_with_an_internal_network_bring_their_routes() {
    const NEW: &str = "new.example.com";
    let site = Site::start(1);
    let project = Project::new(site.hosts(), "shop", STACK);
    let deploy = |name: &str, page: &str| {
        site.point(name, 0);
        project.write(".env", &format!("NAME={name}\nPAGE={page}\n"));
        let urls = [format!("https://{name}"), format!("https://{name}/api")];
        assert_prints(&project.compose("up -d"), 0, &[&urls[0], &urls[1]]);
        // The printed URLs work at once.
        assert_eq!(
            [site.page(0, name), site.page(0, &format!("{name}/api"))],
            [page, "api"]
        );
    };
    let expect_gone = |name: &str| expect_eq(|| site.curl(0, &format!("https://{name}/")).code, CURL_HANDSHAKE_FAILED);
    deploy(SHOP, "one");
    let serial = site.serial(0, SHOP).unwrap();
    deploy(NEW, "two");
    expect_gone(SHOP);

    assert_prints(&project.compose("rollback"), 0, &["rollback to 1"]);
    site.expect_page(0, SHOP, "one");
    site.expect_page(0, &format!("{SHOP}/api"), "api");
    expect_gone(NEW);

    project.compose("down").ok();
    site.expect_closed();
    deploy(SHOP, "three");
    assert_eq!((site.serial(0, SHOP), site.ca.order_count()), (Some(serial), 2));
}

const STAGING: &str = "
services:
  web:
    image: web
    environment: {PAGE: staging}
    labels: {berth.https: shop.example.com, berth.https.users: $USERS}
secrets:
  team: {file: ./team}
";

#[test]
fn a_password_follows_its_label_and_secret() {
    const FIRST: &str = "ann:open sesame";
    let site = Site::start(1);
    site.point(SHOP, 0);
    let project = Project::new(site.hosts(), "shop", STAGING);
    let deploy = |label: &str, users: &str| {
        project.write(".env", &format!("USERS={label}\n"));
        project.write("team", users);
        project.compose("up -d").ok();
    };
    // The statuses without a password, with the first, and with the second.
    let expect = |expected: [&str; 3]| {
        let status = |flags: &[&str]| {
            let mut curl = site.curl_command(0, &format!("-o /dev/null -w %{{http_code}} https://{SHOP}/"));
            site.run_outside(curl.args(flags)).stdout
        };
        let statuses = || [status(&[]), status(&["-u", FIRST]), status(&["-u", "ann:new"])];
        expect_that(statuses, |statuses| *statuses == expected);
    };
    let first = "ann:$apr1$HkXgQXiE$vePqfrdtkif0L9GDvQJ7x/\n";
    let second = "ann:$2y$04$oOHzrwkiPadLYYpIlyJ5Ae5jSvmJeOW83hp4mQ/DSkym/YqOEII7O\n";

    deploy("team", first);
    expect(["401", "200", "401"]);
    site.cluster.docker("secret rm shop_team").assert_fails("shop_web");
    deploy("team", "ann:new\n");
    expect(["503"; 3]);
    assert_prints(&site.expect_status(1), 1, &["shop_team", "line 1"]);
    deploy("team", second);
    expect(["401", "401", "200"]);

    deploy("typo", second);
    expect(["503"; 3]);
    assert_prints(&site.expect_status(1), 1, &["secret typo", "does not exist"]);
    project.compose("rollback").ok();
    expect(["401", "401", "200"]);

    // The password outlasts an empty variable, which changes nothing else either.
    let labels = || {
        let output = site.cluster.docker("service inspect -f {{.Spec.Labels}} shop_web");
        output.ok().to_owned()
    };
    let releases = || project.compose("releases").ok().lines().count();
    let before = (labels(), releases());
    project.write(".env", "");
    let unchanged = project.compose("up -d");
    assert!(unchanged.stderr.contains("keeps the passwords"), "{unchanged:?}");
    assert_eq!((labels(), releases()), before);
    site.cluster.docker("secret rm shop_team").assert_fails("shop_web");
    expect(["401", "401", "200"]);

    deploy("none", second);
    expect(["200"; 3]);
    site.cluster
        .update("shop_web", "-d --label-add berth.https.users=team")
        .ok();
    expect(["401", "401", "200"]);
    for line in ["rollback -d", "update -d --label-rm berth.https.users"] {
        let output = site.cluster.docker(&format!("service {line} shop_web"));
        assert!(output.stderr.contains("keeps the passwords"), "{line}: {output:?}");
        assert!(labels().contains("berth.https.users:team"));
    }
    expect(["401", "401", "200"]);

    let saved = site.hosts().path(0, "data/cluster/https-users.json");
    assert_eq!(fs::metadata(&saved).unwrap().mode() & 0o777, 0o600);
    project.compose("down").ok();
    site.expect_closed();
    expect_eq(|| saved.exists(), false);

    // Nothing names the secret now, so `up` does not create it.
    project.write(".env", "");
    project.compose("up -d").assert_fails("has had the passwords");
    deploy("team", second);
    expect(["401", "401", "200"]);
}

#[test]
fn a_host_that_has_missed_a_password_is_a_problem() {
    let mut site = Site::start(3);
    site.open_shop("--constraint node.hostname==host0");
    let file = site.hosts().path(0, "team");
    fs::write(&file, "ann:$apr1$HkXgQXiE$vePqfrdtkif0L9GDvQJ7x/\n").unwrap();
    site.cluster
        .docker(&format!("secret create team {}", file.display()))
        .ok();

    site.hosts_mut().process(2).kill();
    let add_label = || site.cluster.update("shop", "-d --label-add berth.https.users=team");
    expect_that(add_label, |output| output.code == 0);
    let problem = "host2 does not respond, and lacks the current passwords";
    expect_that(
        || site.berth("https"),
        |output| output.code == 1 && output.stdout.contains(problem),
    );

    expect_that(
        || site.berth("why shop"),
        |output| output.stdout.contains("lacks its current passwords"),
    );

    site.hosts_mut().start_host(2, "host2");
    site.expect_status(0);
    assert_eq!(site.status(2, &format!("https://{SHOP}/")), "401");
}
