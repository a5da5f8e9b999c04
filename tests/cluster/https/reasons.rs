//! What an operator learns about the responses that the proxies make themselves.

use super::*;

#[test]
fn the_reasons_of_one_proxy_show_on_another_host() {
    let site = Site::start(3);
    site.open_shop("");
    // Nothing listens on this port.
    site.create("mute", &format!("{SHOP}/mute"), "-l berth.https.port=9")
        .ok();
    site.expect_route(&format!("{SHOP}/mute"), |route| route["serving_hosts"] == 3);

    expect_eq(|| site.status(1, &format!("https://{SHOP}/mute")), "503".to_owned());
    for _ in 0..2 {
        let refused = site.curl(2, &format!("--path-as-is https://{SHOP}/a/../b"));
        assert_eq!(refused.ok().trim(), "400 Bad Request: the path has a . or .. segment");
    }

    let has_row = |line: &str, start: &str, end: &str| {
        let is_row = |row: &str| {
            let row = Vec::from_iter(row.split_whitespace()).join(" ");
            row.contains(start) && row.ends_with(end)
        };
        expect_that(|| site.berth(line), |output| output.stdout.lines().any(is_row))
    };
    let (bad_request, failure) = (format!("2 400 {SHOP} - host2"), format!("503 {SHOP}/mute mute.1."));
    has_row("https", &bad_request, "the path has a . or .. segment");
    has_row("https", &failure, "no task accepted a connection");
    let why = has_row("why mute", &failure, "no task accepted a connection");
    assert!(!why.stdout.contains("segment"), "{why:?}");

    // A load balancer that sends no name.
    let unnamed = format!("-k -H Host:{SHOP} https://192.0.2.1/");
    assert_eq!(site.curl(1, &unnamed).code, CURL_HANDSHAKE_FAILED);
    site.berth("cluster set --https-trust 0.0.0.0/0").ok();
    expect_that(
        || site.curl(1, &unnamed),
        |output| output.stdout.contains(r#""page":"shop""#),
    );
}
