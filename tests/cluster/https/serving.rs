//! Three hosts serve five names to real clients.

use std::fs;

use super::*;

const BLOG: &str = "blog.example.com";
const STORE: &str = "store.example.com";
const WWW: &str = "www.shop.example.com";
const NAMES: [&str; 5] = [SHOP, WWW, BLOG, "news.example.org", STORE];

/// By how much an upload may raise the proxy's peak memory, in KiB.
const MAX_UPLOAD_KIBIBYTES: u64 = 24 * 1_024;

fn create_services(site: &Site) {
    let redirect = format!("--replicas 3 -l berth.https.redirect={WWW}");
    site.create("shop", SHOP, &redirect).ok();
    site.create("blog", &format!("{BLOG},news.example.org/today,{SHOP}/blog"), "")
        .ok();
    // Berth's own store is the gRPC server.
    let program = site.hosts().binary().program().to_str().unwrap();
    let binds = [(program, "/berth"), ("/lib", "/lib"), ("/lib64", "/lib64")]
        .map(|(source, target)| format!("--mount type=bind,src={source},dst={target},ro"));
    let labels = format!("-l berth.https={STORE} -l berth.https.port=2379 -l berth.https.protocol=h2c");
    let command = "/berth store --data-dir /tmp/store --listen-client 0.0.0.0:2379";
    let arguments = format!("{labels} {} --stop-signal KILL app {command}", binds.join(" "));
    site.cluster.create("store", &arguments).ok();
}

/// Waits until all hosts have the same valid certificate for each name, and returns the serial numbers.
fn expect_shared_certificates(site: &Site) -> [String; 5] {
    site.expect_status(0);
    NAMES.map(|name| {
        let serials = || [0, 1, 2].map(|host| site.serial(host, name));
        let [serial, ..] = expect_that(serials, |[a, b, c]| a.is_some() && a == b && a == c);
        serial.unwrap()
    })
}

/// Each name leads the CA to one host, so most challenges arrive at a host that has not ordered.
///
/// <https://github.com/psviderski/uncloud/issues/31>: challenges reached the wrong host.
/// <https://github.com/traefik/traefik/issues/6772>: instances could not share certificates.
#[test]
fn three_hosts_serve_five_names_to_real_clients() {
    let mut site = Site::start(3);
    site.expect_closed();
    site.berth("https").ok();
    for (name, host) in NAMES.into_iter().zip([0, 1, 2, 1, 2]) {
        site.point(name, host);
    }
    create_services(&site);
    let serials = expect_shared_certificates(&site);
    // No certificate had to wait for a second attempt.
    assert_eq!([site.ca.order_count(), site.ca.failed_validation_count()], [5, 0]);

    check_status(&site);
    check_routing(&site);
    check_forwarded_headers(&site);
    check_streams(&site);
    check_browser(&site);
    check_grpc(&site);
    check_upload(&site);
    check_metrics(&mut site);
    check_readiness(&site);

    site.cluster.docker("service rm shop blog store").ok();
    site.expect_closed();
    create_services(&site);
    assert_eq!(expect_shared_certificates(&site), serials);
    assert_eq!([site.ca.order_count(), site.ca.failed_validation_count()], [5, 0]);
}

fn check_status(site: &Site) {
    let route = site.expect_route(SHOP, |route| route["ready_tasks"] == 3 && route["serving_hosts"] == 3);
    assert_eq!((&route["service"], &route["problem"]), (&json!("shop"), &Value::Null));
    site.expect_route(WWW, |route| route["redirects_to"] == SHOP);
    let expected = format!("{SHOP} shop 3/3 3/3 valid until 20");
    let is_row = |row: &str| Vec::from_iter(row.split_whitespace()).join(" ").starts_with(&expected);
    for host in 0..3 {
        expect_that(
            || site.berth_on(host, "https"),
            |output| output.code == 0 && output.stdout.lines().any(is_row),
        );
    }
}

fn check_routing(site: &Site) {
    for host in 0..3 {
        for (flag, version) in [("--http1.1", "1.1"), ("--http2", "2")] {
            let line = format!("{flag} -f -o /dev/null -w %{{http_version}} https://{SHOP}/");
            assert_eq!(site.curl(host, &line).ok(), version);
            for (name, target, page) in [
                (SHOP, "/?a=%2F", "shop"),
                (SHOP, "/blog", "blog"),
                (SHOP, "/blog/post?id=1", "blog"),
                (SHOP, "/blogger", "shop"),
                (BLOG, "/", "blog"),
                ("news.example.org", "/today/", "blog"),
            ] {
                let seen = site.seen_request(host, &format!("{flag} https://{name}{target}"));
                assert_eq!([&seen["page"], &seen["host"], &seen["target"]], [page, name, target]);
            }
        }
        assert_eq!(site.status(host, "https://news.example.org/"), "404");
        for origin in [format!("http://{SHOP}"), format!("https://{WWW}")] {
            let status = site.status(host, &format!("{origin}/cart?id=1"));
            assert_eq!(status, format!("308 https://{SHOP}/cart?id=1"));
        }
        assert_eq!(site.seen_request(host, &format!("-L http://{WWW}/a"))["target"], "/a");
        let unknown = site.curl(host, "--insecure https://unknown.example.com/");
        assert_eq!(unknown.code, CURL_HANDSHAKE_FAILED, "{unknown:?}");
    }
    let mut ipv6 = Command::new("curl");
    ipv6.args(["-fsS", "--connect-to", "::[::1]:", "--cacert"])
        .arg(site.ca.root_file())
        .arg(format!("https://{SHOP}/"));
    let output = site.hosts().lan.on_host(1, || run(&mut ipv6, TIMEOUT));
    assert_prints(&output, 0, &[r#""X-Forwarded-For":["::1"]"#]);
}

/// <https://github.com/cloudflare/pingora/issues/892>: HTTP/2 cookies reached the application split.
fn check_forwarded_headers(site: &Site) {
    let claims = "-H X-Forwarded-For:203.0.113.7 -H X-Forwarded-Proto:http -H X-Real-IP:203.0.113.7";
    let line = format!("--http2 {claims} -H Forwarded:for=203.0.113.7 -H Cookie:a=1 -H Cookie:b=2 https://{BLOG}/");
    for host in 0..3 {
        let headers = site.seen_request(host, &line)["headers"].take();
        assert_eq!(headers["X-Forwarded-For"], json!([site.hosts().lan.bridge_address()]));
        assert_eq!(headers["X-Forwarded-Proto"], json!(["https"]));
        assert_eq!(headers["X-Forwarded-Host"], json!([BLOG]));
        assert_eq!(headers["Cookie"], json!(["a=1; b=2"]));
        assert!(!headers.to_string().contains("203.0.113.7"), "{headers}");
    }
}

/// <https://github.com/basecamp/kamal-proxy/issues/46>: server-sent events were buffered.
fn check_streams(site: &Site) {
    for (host, flag) in [(0, "--http1.1"), (1, "--http2"), (2, "--http2")] {
        WebSocket::open(site, host, BLOG);
        let line = format!("{flag} --no-buffer https://{BLOG}/events");
        let mut events = site.spawn_outside(&mut site.curl_command(host, &line));
        expect_eq(|| events.output(), "data: event\n\n");
        assert_eq!(events.exit_status(), None);
    }
}

/// Chromium resolves the name, follows the redirects and verifies the chain itself.
fn check_browser(site: &Site) {
    let home = site.hosts().path(0, "browser");
    let script = format!(
        r#"mkdir -p "$HOME/.pki/nssdb"
        certutil -d "sql:$HOME/.pki/nssdb" -A -n pebble -t C,, -i "$0"
        exec unshare --pid --fork --kill-child --mount-proc chromium --headless --no-sandbox --disable-gpu \
            --disable-background-networking --disable-component-update --no-first-run --enable-logging=stderr \
            --remote-debugging-port=0 --user-data-dir="$HOME/profile" http://{WWW}/page"#
    );
    let mut command = Command::new("sh");
    command.args(["-ec", &script]).arg(site.ca.root_file());
    let browser = site.spawn_outside(command.env("HOME", home));
    let results = until("the page's results", 3 * TIMEOUT, || {
        Some(
            browser
                .output()
                .split_once("results: ")?
                .1
                .split_once('"')?
                .0
                .to_owned(),
        )
    });
    assert_eq!(results, "h2, echo, event, a=1; b=2");
}

fn check_grpc(site: &Site) {
    let etcdctl = |line: &str| {
        let mut command = Command::new("etcdctl");
        command
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", &format!("https://{STORE}:443"), "--cacert"])
            .arg(site.ca.root_file())
            .args(["--dial-timeout=20s", "--command-timeout=20s"])
            .args(line.split(' '));
        command
    };
    expect_that(|| site.run_outside(&mut etcdctl("get key")), |output| output.code == 0);
    let watch = site.spawn_outside(&mut etcdctl("watch key --rev 1"));
    let mut events = String::new();
    for value in ["one", "two"] {
        assert_eq!(site.run_outside(&mut etcdctl(&format!("put key {value}"))).ok(), "OK");
        events += &format!("PUT\nkey\n{value}\n");
        expect_eq(|| watch.output(), events.as_str());
    }
    site.run_outside(&mut etcdctl("get key --rev 1000"))
        .assert_fails("future revision");
}

/// The task runs on another host than the proxy. In the full run, each upload takes over a minute.
///
/// <https://github.com/coollabsio/coolify/issues/5358>: uploads ended after 60 s.
fn check_upload(site: &Site) {
    let host = (site.cluster.expect_running("blog", 1)[0].host.unwrap() + 1) % 3;
    let file = site.hosts().path(0, "upload");
    let mut create = Command::new("sh");
    let script = format!(
        "head -c {}M /dev/urandom | tee $0 | sha256sum",
        short_or_full(64, 1_024)
    );
    let hash = site.run_outside(create.args(["-c", &script]).arg(&file)).ok()[..64].to_owned();
    let peak = || site.proxy_status(host, "VmHWM").parse::<u64>().unwrap();
    let before = peak();
    for flag in ["--http1.1", "--http2"] {
        let pace = short_or_full("", "--limit-rate 14M");
        let line = format!(
            "{flag} {pace} --max-time 480 -T {} https://{BLOG}/upload",
            file.display()
        );
        assert_eq!(site.curl(host, &line).ok(), hash, "{flag}");
    }
    assert!(peak() < before + MAX_UPLOAD_KIBIBYTES, "{before} KiB, then {}", peak());
    fs::remove_file(file).unwrap();
}

/// The proxy keeps its counters while `berth` restarts.
fn check_metrics(site: &mut Site) {
    assert!(site.hosts_mut().process(1).stop().success());
    site.hosts_mut()
        .start_host_with(1, "host1", &["--metrics-addr", "0.0.0.0:9323"]);
    let url = format!("http://{}:9323/metrics", site.hosts().lan.address(1));
    let count = || -> Option<u64> {
        let series = r#"berth_https_requests_total{route="news.example.org/today",status="200"} "#;
        let text = site.curl(1, &url).stdout;
        text.lines().find_map(|line| line.strip_prefix(series))?.parse().ok()
    };
    // `check_routing` has sent two requests.
    expect_eq(count, Some(2));
    let durations = r#"berth_https_request_duration_seconds_bucket{route="news.example.org/today",le="65.536"} 2"#;
    assert_prints(&site.curl(1, &url), 0, &[durations]);
    assert_eq!(site.page(1, "news.example.org/today"), "blog");
    expect_eq(count, Some(3));
}

/// A drained host keeps serving, but asks load balancers to avoid it.
fn check_readiness(site: &Site) {
    let ready = |host: u8| site.status(host, "http://balancer.example.com/.well-known/berth/ready");
    assert_eq!([0, 1, 2].map(ready), ["200"; 3]);
    site.cluster.docker("node update --availability drain host1").ok();
    expect_eq(|| [0, 1, 2].map(ready), ["200", "503", "200"]);
    assert_eq!(site.page(1, SHOP), "shop");
    site.cluster.docker("node update --availability active host1").ok();
    expect_eq(|| ready(1), "200");
}
