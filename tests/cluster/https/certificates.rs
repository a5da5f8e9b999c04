//! Orders and renewals under faults, the user's own certificates, and recovery.

use std::fs;

use berth_harness::{PausePoint, Repository};

use super::*;
use crate::power::{boot, kill_host};

const LATE: &str = "late.example.com";

/// <https://github.com/Dokploy/dokploy/issues/3724>: there was no retry after DNS was corrected.
#[test]
fn failing_name_shows_its_cause_and_recovers_beside_a_working_route() {
    let mut site = Site::start(1);
    site.open_shop("");
    let socket = WebSocket::open(&site, 0, SHOP);
    let notices = site.hosts().path(0, "notices");
    let append = format!("cat >> {}", notices.display());
    let mut command = site.hosts().command(0, "berth.sock", &["notify", "--command", &append]);
    let notify = site.hosts().lan.on_host(0, || Process::start(&mut command, &notices));
    expect_that(|| notify.output(), |output| output.contains("are followed"));

    // Nothing listens there.
    let elsewhere = site.hosts().lan.bridge_address();
    site.resolver.point(LATE, &[elsewhere]);
    let file = format!("services: {{web: {{image: web, environment: [PAGE=late], labels: [berth.https={LATE}]}}}}");
    let cause = format!("{elsewhere}:80");
    let project = Project::new(site.hosts(), "late", &file);
    assert_prints(&project.compose("up -d"), 0, &[LATE, &cause]);
    let route = site.expect_route(LATE, |route| route["problem"].is_string());
    assert_eq!([&route["is_served"], &route["is_pending"]], [false; 2], "{route}");
    assert_prints(&site.berth("https"), 1, &["valid until", "none: ", &cause]);
    assert_prints(&site.berth("why late_web"), 0, &["is not served", &cause]);
    until("the notice", 4 * TIMEOUT, || {
        let is_notice = |line: &str| line.contains(LATE) && line.contains(&cause);
        notify.output().lines().any(is_notice).then_some(())
    });

    // Neither clients nor a restart cause an order.
    expect_eq(|| site.ca.failed_validation_count(), 1);
    assert_eq!(site.curl(0, &format!("-k https://{LATE}/")).code, CURL_HANDSHAKE_FAILED);
    assert!(site.hosts_mut().process(0).stop().success());
    site.hosts_mut().start_host(0, "host0");
    site.point(LATE, 0);
    site.expect_page(0, LATE, "late");
    site.expect_status(0);
    assert_eq!([site.ca.order_count(), site.ca.failed_validation_count()], [3, 1]);

    serve_behind_a_cdn(&site);
    socket.assert_open();
}

/// <https://github.com/basecamp/kamal-proxy/issues/26>: there was no certificate behind a CDN.
fn serve_behind_a_cdn(site: &Site) {
    const NAME: &str = "cdn.example.com";
    let (front, origin) = (site.hosts().lan.bridge_address(), site.hosts().lan.address(0));
    site.resolver.point(NAME, &[front]);
    site.create("cdn", NAME, "").ok();
    site.expect_route(NAME, |route| route["problem"].to_string().contains("The CA said"));

    // DNS stays the same, so only a check that follows the redirect can cause the next order.
    let [certificate, key] = site.ca.api_identity_files().map(|file| file.display().to_string());
    let cdn = site.spawn_web(
        &format!("cdn {front} {origin} {certificate} {key}"),
        &site.ca.root_file(),
    );
    expect_eq(|| cdn.output(), "listening\n");
    site.expect_page(0, NAME, "cdn");

    let terminated = format!("-H X-Forwarded-Proto:https -H X-Forwarded-For:203.0.113.7 http://{NAME}/");
    assert_eq!(site.status(0, &terminated), format!("308 https://{NAME}/"));
    let with_proxy_header = format!("--haproxy-protocol https://{NAME}/");
    assert_ne!(site.curl(0, &with_proxy_header).code, 0);
    site.berth(&format!("cluster set --https-trust {front}/32")).ok();
    expect_eq(|| site.status(0, &terminated), "200");
    let headers = site.seen_request(0, &terminated)["headers"].take();
    let clients = headers["X-Forwarded-For"][0].as_str().unwrap();
    assert!(clients.starts_with("203.0.113.7"), "{headers}");
    assert_eq!(headers["X-Forwarded-Proto"], json!(["https"]));
    assert_eq!(site.seen_request(0, &with_proxy_header)["page"], "cdn");
}

/// Two different hosts reach the CA in turn, so at least one of them does not schedule.
#[test]
fn any_host_reaches_the_ca_with_one_account_also_for_a_name_with_only_ipv6() {
    let site = Site::start(3);
    let outside = |script: &str| {
        site.run_outside(Command::new("sh").args(["-ec", script])).ok();
    };
    let admit_only = |host: u8| {
        let rule = format!("INPUT ! -s {} -p tcp --dport 14000", site.hosts().lan.address(host));
        outside(&format!("iptables -F INPUT; iptables -A {rule} -j REJECT"));
    };
    admit_only(1);
    site.open_shop("");

    admit_only(2);
    site.berth("cluster set --acme-email ops@example.com").ok();
    let bridge = site.hosts().lan.bridge_address();
    outside(&format!(
        "set -- $(ip -o address show to {bridge}); ip address add 2001:db8:1::fe/64 dev $2 nodad"
    ));
    crate::run_shell_on_host(site.hosts(), 1, "ip address add 2001:db8:1::2/64 dev eth0 nodad");
    site.resolver.point(LATE, &["2001:db8:1::2".parse().unwrap()]);
    site.create("late", LATE, "").ok();
    site.expect_page(0, LATE, "late");
    assert_eq!([site.ca.account_count(), site.ca.order_count()], [1, 2]);
}

/// Creates a self-signed certificate for `names` in the file `LABEL.pem`. Returns it and its key.
fn create_certificate(site: &Site, label: &str, names: &str) -> [String; 2] {
    let line = format!(
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={label} -days 90 \
         -addext basicConstraints=CA:FALSE -addext subjectAltName={names} -out {label}.pem -keyout {label}.key"
    );
    let mut openssl = Command::new("openssl");
    openssl.args(line.split(' ')).current_dir(site.hosts().path(0, ""));
    run(&mut openssl, TIMEOUT).ok();
    ["pem", "key"].map(|kind| fs::read_to_string(site.hosts().path(0, &format!("{label}.{kind}"))).unwrap())
}

#[test]
fn own_wildcard_certificate_is_replaced_only_by_a_valid_one() {
    let site = Site::start(1);
    let names = "DNS:example.com,DNS:*.example.com";
    let [first, second, other] = [("first", names), ("second", names), ("other", "DNS:example.org")]
        .map(|(label, names)| create_certificate(&site, label, names));
    for (secret, data) in [
        ("first", first.concat()),
        ("second", second.concat()),
        ("other-name", other.concat()),
        ("other-key", format!("{}{}", second[0], first[1])),
        ("no-key", second[0].clone()),
        ("no-pem", "text".to_owned()),
    ] {
        site.cluster.create_data("secret", secret, &data).ok();
    }
    let trusting = |label: &str, name: &str| {
        let file = site.hosts().path(0, &format!("{label}.pem"));
        format!("{name} --cacert {}", file.display())
    };
    site.create("own", "example.com,*.example.com", "-l berth.https.certificate=first")
        .ok();
    for name in ["example.com", "a.example.com", SHOP] {
        site.expect_page(0, &trusting("first", name), "own");
    }
    assert_eq!(site.curl(0, "-k https://a.b.example.com/").code, CURL_HANDSHAKE_FAILED);
    assert_prints(&site.expect_status(0), 0, &["*.example.com", "valid until"]);

    let replace = |secret: &str| {
        let flags = format!("-d --label-add berth.https.certificate={secret}");
        site.cluster.update("own", &flags)
    };
    for secret in ["other-name", "other-key", "no-key", "no-pem", "missing"] {
        replace(secret).assert_fails(secret);
    }
    site.cluster.docker("secret rm first").assert_fails("own");
    site.cluster
        .update("own", "-d --label-rm berth.https.certificate")
        .assert_fails("needs berth.https.certificate");
    assert_eq!(site.page(0, &trusting("first", SHOP)), "own");

    let tasks = site.cluster.expect_running("own", 1);
    replace("second").ok();
    site.expect_page(0, &trusting("second", SHOP), "own");
    site.cluster.expect_kept("own", &tasks);
    assert_eq!(site.ca.order_count(), 0);

    // An exact name comes before the wildcard, and has its own certificate.
    site.open_shop("");
    assert_eq!(site.page(0, &trusting("second", "a.example.com")), "own");
}

fn pause_all(site: &Site, point: &str) -> [PausePoint; 3] {
    [0, 1, 2].map(|host| site.hosts().pause_at(host, point))
}

/// Starts a renewal, and cuts the power of the scheduling host at `point`. Returns that host.
fn lose_the_scheduling_host(site: &mut Site, point: &str) -> u8 {
    // The first point shows which host schedules, before the CA resolves the name.
    let first = pause_all(site, "https-ordered");
    let later = (point != "https-ordered").then(|| pause_all(site, point));
    let url = site.ca.other_directory_url(&site.resolver, point);
    site.set_directory(0, &url).ok();
    let host = until("an order", 2 * TIMEOUT, || {
        (0..3).find(|host| first[usize::from(*host)].is_reached())
    });
    site.point(SHOP, (host + 1) % 3);
    if let Some(later) = &later {
        drop(first);
        later[usize::from(host)].wait_until_reached();
    }
    site.hosts_mut().power_off(host);
    host
}

#[test]
fn renewal_completes_although_the_scheduling_host_dies_at_each_step() {
    let mut site = Site::start(3);
    site.open_shop("--mode global");
    let mut serial = site.serial(0, SHOP).unwrap();
    for step in ["ordered", "stored", "validating", "finalized", "issued"] {
        let before = [site.ca.order_count(), site.ca.certificate_count()];
        let lost = lose_the_scheduling_host(&mut site, &format!("https-{step}"));
        serial = site.expect_renewed((lost + 1) % 3, &serial);

        site.hosts().lan.heal();
        boot(site.hosts_mut(), lost);
        crate::network::expect_published_paths(site.hosts(), 3);
        expect_eq(
            || [0, 1, 2].map(|host| site.serial(host, SHOP).unwrap_or_default()),
            [&*serial; 3],
        );
        site.expect_status(0);
        // No successor can know an order that was never stored.
        let orders = if step == "ordered" { 2 } else { 1 };
        let after = [site.ca.order_count(), site.ca.certificate_count()];
        assert_eq!(after, [before[0] + orders, before[1] + 1], "{step}");
    }
    assert_eq!(site.ca.failed_validation_count(), 0);
}

#[test]
fn renewal_begins_after_two_thirds_of_the_lifetime_and_outlasts_an_outage_of_the_ca() {
    const LIFETIME: Duration = Duration::from_secs(60);
    let site = Site::start_with_lifetime(1, LIFETIME);
    site.open_shop("");
    let serial = site.serial(0, SHOP).unwrap();
    let socket = WebSocket::open(&site, 0, SHOP);
    site.ca.set_reachable(&site.hosts().lan, false);

    let route = site.expect_route(SHOP, |route| route["problem"].is_string());
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let remaining = route["not_after"].as_u64().unwrap().saturating_sub(now);
    assert!((1..=LIFETIME.as_secs() / 3 + 1).contains(&remaining), "{now}: {route}");
    assert_eq!(route["is_served"], true, "{route}");
    assert_eq!(site.berth("https").code, 1);
    assert_eq!(site.serial(0, SHOP).as_ref(), Some(&serial));

    site.ca.set_reachable(&site.hosts().lan, true);
    site.expect_renewed(0, &serial);
    site.expect_status(0);
    socket.assert_open();
    assert_eq!(site.ca.order_count(), 2);
}

#[test]
fn rate_limit_and_renewal_information_of_the_ca_are_obeyed() {
    // Berth would renew after 60 s, and at the CA's request no earlier than after 30 s.
    let site = Site::start_with_lifetime(1, Duration::from_secs(90));
    let address = format!("{}:14001", site.hosts().lan.bridge_address());
    let [certificate, key] = site.ca.api_identity_files().map(|file| file.display().to_string());
    let line = format!("acme {address} {} {certificate} {key}", site.ca.directory_url());
    let front = site.spawn_web(&line, &site.ca.api_ca_file());
    expect_eq(|| front.output(), "listening\n");
    site.set_directory(0, &format!("https://{address}/dir")).ok();
    site.point(SHOP, 0);
    site.create("shop", SHOP, "").ok();
    site.expect_route(SHOP, |route| route["problem"].to_string().contains("too many orders"));
    let first = site.expect_renewed(0, "");
    site.expect_renewed(0, &first);

    let log = front.output();
    let times = |request: &str| -> Vec<u64> {
        let lines = log.lines().filter_map(|line| line.strip_prefix(request));
        lines.map(|time| time.trim().parse().unwrap()).collect()
    };
    let [limited, accepted, renewal] = times("order")[..] else {
        panic!("{log}")
    };
    assert_eq!(times("replaces").len(), 1, "{log}");
    // Berth stores whole seconds.
    assert!(accepted - limited >= 19_000, "{log}");
    assert!(
        (34_000..55_000).contains(&(renewal - times("renewal-info")[0])),
        "{log}"
    );
}

#[test]
fn recovery_brings_back_routes_and_certificates_without_an_order() {
    let mut site = Site::start(1);
    site.open_shop("");
    let serial = site.serial(0, SHOP).unwrap();
    let stored = crate::join::cluster_key_request(site.hosts(), "GET", "?recursive=true", "").text();
    assert!(stored.contains(&format!("https-names/{SHOP}")) && !stored.contains("PRIVATE KEY"));
    let repository = Repository::empty();
    site.hosts().install_restic(0);
    site.berth(&format!("cluster set --backup-to {}", repository.arguments()))
        .ok();
    site.berth("volume backup").ok();
    kill_host(site.hosts_mut(), 0);
    site.hosts().kill_proxies(0);

    let host = site.hosts_mut().add_host();
    site.hosts().install_restic(host);
    site.point(SHOP, host);
    site.berth_on(host, &format!("recover {}", repository.arguments())).ok();
    site.expect_page(host, SHOP, "shop");
    expect_that(|| site.berth_on(host, "https"), |output| output.code == 0);
    assert_eq!(site.serial(host, SHOP).as_ref(), Some(&serial));
    assert_eq!(site.ca.order_count(), 1);

    assert_eq!(site.report(host)["setting"]["acme_directory"], site.ca.directory_url());
    site.point(LATE, host);
    let line = format!("service update -d --no-resolve-image --label-add berth.https={SHOP},{LATE} shop");
    site.cluster.docker_on(host, &line).ok();
    site.expect_page(host, LATE, "shop");
}
