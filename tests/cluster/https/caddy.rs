//! The same ordinary and odd requests through Berth and through Caddy. `docs/reference/https.md` lists the differences.

use std::fs;

use super::*;

/// The outcomes in HTTP/1.1 and HTTP/2: a status, with `changed` if a 200 lacks the expected text, or else `reset`.
type Outcomes = [&'static str; 2];

const SERVED: Outcomes = ["200", "200"];
const CHANGED: Outcomes = ["200 changed", "200 changed"];
const BAD: Outcomes = ["400", "400"];
/// h2 resets a stream whose target the `http` crate rejects.
const UNPARSED: Outcomes = ["400", "reset"];

/// A request's target, curl's options as lines of its configuration, and the text that the response must have. The
/// task responds with the request that it got.
type Request = (&'static str, &'static str, &'static str);

/// The requests that both serve.
const SAME: &[Request] = &[
    ("/a?b=c&d=%2F+e", "", "GET /a?b=c&d=%2F+e HTTP/1.1"),
    ("/?a[]=1&b={c}|d^e`f\\g'h", "", "/?a[]=1&b={c}|d^e`f\\g'h "),
    ("/?a=1;b=100%&c=%zz", "", "/?a=1;b=100%&c=%zz "),
    ("/?a=caf\u{e9}", "", "/?a=caf\u{e9} "),
    ("/?", "", "GET /? "),
    ("/a%2Fb//c;d=1/.e/f..g", "", "/a%2Fb//c;d=1/.e/f..g "),
    ("/", "request = PROPFIND", "PROPFIND / "),
    ("/", "data = body", "\r\n\r\nbody"),
    ("/", "data = body\nrequest = GET", "\r\n\r\nbody"),
    ("/", "data = body\nheader = Transfer-Encoding:chunked", "body"),
    ("/", "data = body\nheader = Expect:100-continue", "\r\n\r\nbody"),
    ("/", "header = authorization:a", "\nAuthorization: a"),
    ("/", "header = X-API-KEY:a", "\nX-Api-Key: a"),
    ("/", "header = api_key:a", "\nApi_key: a"),
    ("/", "header = A:1\nheader = A:2", "\nA: 1\r\nA: 2"),
    ("/", "header = A;", "\nA: \r\n"),
    ("/", "header = A:caf\u{e9}", "\nA: caf\u{e9}"),
    ("/", "header = Host:SHOP.example.com:443", "Host: SHOP.example.com:443"),
    ("/", "header = \"A: b \"", "\nA: b"),
    ("*", "request = OPTIONS", ""),
    ("/cookies", "", "last=1"),
    ("/folded", "", ": one two"),
    ("/misnamed", "", ": two"),
    ("/large", "", "aaa"),
    ("/old", "", "old"),
];

/// The requests for which the outcomes differ, or are no plain success: first Berth's, and then Caddy's.
const OTHERS: &[(Request, Outcomes, Outcomes)] = &[
    (("/?query=up{job=\"x\"}", "", "up{job=\"x\"}"), UNPARSED, SERVED),
    (("/?load>1", "", "load>1"), UNPARSED, SERVED),
    (("/a<b", "", "/a%3Cb"), UNPARSED, SERVED),
    (("/a/../b", "", "/a/../b"), BAD, SERVED),
    (("/a/%2e%2e/b", "", "/a/%2e%2e/b"), BAD, SERVED),
    (("/100%", "", "/100% "), SERVED, UNPARSED),
    (("/a|b", "", "/a|b "), SERVED, CHANGED),
    (
        ("/", "header = Host:other.example.com", "other"),
        ["421", "421"],
        CHANGED,
    ),
    (("/", "header = X-Real-Ip:192.0.2.1", "192.0.2.1"), CHANGED, SERVED),
    (("/", "header = Forwarded:for=192.0.2.1", "192.0.2.1"), CHANGED, SERVED),
    (
        ("/", "header = X-Forwarded-For:192.0.2.1", "192.0.2.1"),
        CHANGED,
        CHANGED,
    ),
    (
        ("/lower", "", "X-Request-Id"),
        ["200", "200 changed"],
        ["200", "200 changed"],
    ),
    (
        ("/", "data = body\nheader = Expect:100-continue", "Expect"),
        CHANGED,
        ["200", "200 changed"],
    ),
    (("/spaced", "", ": one"), SERVED, CHANGED),
    (("/hints", "", "a.css"), CHANGED, SERVED),
    (("/trailers", "", ": 42"), ["200 changed", "200"], SERVED),
    (("/trailers", "header = TE:trailers", ": 42"), SERVED, SERVED),
    (("/status", "", ""), ["599", "599"], ["599", "599"]),
    (("/fields", "", ""), ["502", "502"], SERVED),
];

/// Berth on a host, and Caddy with a task of its own beside the client.
struct Proxies {
    site: Site,
    _processes: [Process; 2],
}

impl Proxies {
    fn start() -> Self {
        let site = Site::start(1);
        site.point(SHOP, 0);
        let arguments = format!("-l berth.https={SHOP} web /web mirror");
        site.cluster.create("shop", &arguments).ok();

        let home = site.hosts().path(0, "caddy");
        let identity = rcgen::generate_simple_self_signed([SHOP.to_owned()]).unwrap();
        let options = "{\nadmin off\nauto_https off\n}";
        let config = format!("{options}\nhttps://{SHOP} {{\ntls chain.pem key.pem\nreverse_proxy 127.0.0.1:8080\n}}\n");
        fs::create_dir(&home).unwrap();
        fs::write(home.join("chain.pem"), identity.cert.pem()).unwrap();
        fs::write(home.join("key.pem"), identity.signing_key.serialize_pem()).unwrap();
        fs::write(home.join("Caddyfile"), config).unwrap();
        let mut caddy = Command::new("caddy");
        caddy.arg("run").current_dir(&home).env("HOME", &home);
        let processes = [
            site.spawn_web("mirror", &site.ca.root_file()),
            site.spawn_outside(&mut caddy),
        ];

        site.expect_status(0);
        let proxies = Self {
            site,
            _processes: processes,
        };
        expect_eq(
            || proxies.send("/", "", "GET"),
            [SERVED; 2].map(|both| both.map(String::from)),
        );
        proxies
    }

    /// Returns Berth's outcomes and Caddy's.
    fn send(&self, target: &str, options: &str, text: &str) -> [[String; 2]; 2] {
        let config = self.site.hosts().path(0, "curl.conf");
        fs::write(&config, options).unwrap();
        let send_to = |address: &str, version: &str| {
            let mut curl = Command::new("curl");
            curl.args(["-q", "-ski", "--max-time", "20", "-w", "%{http_code}", version])
                .args(["--connect-to", &format!("::{address}:"), "--request-target", target])
                .arg(format!("https://{SHOP}/"))
                .arg("--config")
                .arg(&config);
            let output = self.site.run_outside(&mut curl);
            match &output.stdout[output.stdout.len() - 3..] {
                "000" => "reset".to_owned(),
                "200" if !output.stdout.contains(text) => "200 changed".to_owned(),
                status => status.to_owned(),
            }
        };
        let addresses = [self.site.hosts().lan.address(0).to_string(), "127.0.0.1".to_owned()];
        addresses.map(|address| ["--http1.1", "--http2"].map(|version| send_to(&address, version)))
    }
}

#[test]
fn berth_and_caddy_differ_only_in_the_listed_requests() {
    let proxies = Proxies::start();
    let mut surprises = Vec::new();
    let mut check = |target: &str, options: &str, text: &str, expected: [Outcomes; 2]| {
        let outcomes = proxies.send(target, options, text);
        if outcomes != expected {
            surprises.push(format!("{target:.40} {options:.40}: {outcomes:?}, not {expected:?}"));
        }
    };

    for (target, options, text) in SAME {
        check(target, options, text, [SERVED; 2]);
    }
    for &((target, options, text), berth, caddy) in OTHERS {
        check(target, options, text, [berth, caddy]);
    }

    let headers = |count: usize, header: &str| format!("header = {header}\n").repeat(count);
    let cookies = headers(180, &format!("Cookie:a={}", "1".repeat(200)));
    check("/", &cookies, "a=1", [SERVED; 2]);
    check("/", &headers(600, "A:1"), "A: 1", [["431", "200"], SERVED]);
    check(&format!("/?{}", "a".repeat(30_000)), "", "aaa ", [SERVED; 2]);

    assert!(surprises.is_empty(), "{}", surprises.join("\n"));
}
