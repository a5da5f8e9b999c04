//! What containers and read-only people may do. Authentication is disabled, so only their connection limits them.

use crate::client::{Client, HttpResponse, Server};
use berth_wire::access::{ClientInfo, Identity, KEYS_URL, KeyScope, Person, Role};

pub(crate) fn container(project: &str) -> ClientInfo {
    ClientInfo::container(KeyScope {
        name: format!("{project}-web"),
        read: vec![
            "/config/".to_owned(),
            "/flag".to_owned(),
            "/tree".to_owned(),
            "/_berth/".to_owned(),
        ],
        write: vec![format!("/projects/{project}/")],
    })
}

pub(crate) fn person(role: Role) -> ClientInfo {
    ClientInfo {
        identity: Identity::Person(Person {
            name: "ops".to_owned(),
            role,
            scope: berth_wire::grants::GrantScope::default(),
        }),
        url: "https://192.0.2.1:3379".to_owned(),
        ..ClientInfo::default()
    }
}

pub(crate) fn post(mut client: Client, target: &str, headers: &str, body: &[u8]) -> HttpResponse {
    let head = format!(
        "POST {target} HTTP/1.1\r\nHost: test\r\n{headers}Content-Length: {}\r\n\r\n",
        body.len()
    );
    client.send(&[head.as_bytes(), body].concat());
    let mut response = client.read_headers();
    if response.header("Transfer-Encoding").is_some() {
        response.body = client.read_chunk().unwrap_or_default();
    }
    response
}

#[test]
fn container_reaches_only_its_scope_and_learns_the_missing_label() {
    let server = Server::start();
    for key in ["config/a", "flag", "tree/secret", "_berth/x"] {
        server.request("PUT", &format!("/v2/keys/{key}"), "value=1");
    }
    for (method, target, status, text) in [
        ("PUT", "/v2/keys/projects/shop/a?value=1", 201, ""),
        ("GET", "/v2/keys/projects/shop?recursive=true", 200, ""),
        ("GET", "/v2/keys/config/a", 200, ""),
        ("GET", "/v2/keys/flag", 200, ""),
        ("POST", "/mod/v2/lock/projects/shop/l?ttl=9", 200, ""),
        ("GET", "/v2/machines", 200, KEYS_URL),
        (
            "PUT",
            "/v2/keys/config/a?value=2",
            401,
            "cannot write /config/a: add the label berth.keys.write=/config/ ",
        ),
        (
            "PUT",
            "/v2/keys/projects/shopping?value=2",
            401,
            "berth.keys.write=/projects/shopping",
        ),
        (
            "DELETE",
            "/v2/keys/projects?recursive=true",
            401,
            "berth.keys.write=/projects/",
        ),
        (
            "GET",
            "/v2/keys/",
            401,
            "=/DIRECTORY/ (its own keys are in /projects/shop/)",
        ),
        ("GET", "/v2/keys/tree", 401, "berth.keys.read=/tree/"),
        (
            "GET",
            "/v2/keys/flag?wait=true&recursive=true",
            401,
            "berth.keys.read=/flag/",
        ),
        ("GET", "/v2/keys/_berth/x", 401, "/_berth is reserved"),
    ] {
        let response = server.client_as(&container("shop")).request(method, target, "");
        assert!(
            response.status == status && response.body.contains(text),
            "{target}: {response:?}"
        );
    }
    let password = "Authorization: Basic cm9vdDpwdw==\r\n";
    assert_eq!(
        post(
            server.client_as(&container("shop")),
            "/v2/keys/projects/shop",
            password,
            b""
        )
        .status,
        401
    );
    assert_eq!(
        server
            .request("PUT", "/v2/keys/_berth/access/containers", "value=on")
            .status,
        401
    );
}

#[test]
fn client_port_neither_removes_the_setting_nor_stores_an_empty_registration() {
    let server = Server::start();
    server
        .client_as(&ClientInfo::host())
        .request("PUT", "/v2/keys/_berth/access/containers", "value=on");
    assert_eq!(
        server.request("DELETE", "/v2/keys/_berth?recursive=true", "").status,
        401
    );
    let mut client = server.client();
    client.send(b"PUT /v2/keys/services/a/80-tcp?ttl=9 HTTP/1.1\r\nHost: keys.berth.internal:2379\r\n\r\n");
    assert!(client.read_response(false).body.contains("needs value=IP:PORT"));
}

#[test]
fn prefix_without_its_slash_shows_only_the_containers_directory() {
    let server = Server::start();
    // The second is `/projects/shopx`.
    for key in [SHOP_KEY, "L3Byb2plY3RzL3Nob3B4"] {
        post(
            server.client(),
            "/v3/kv/put",
            "",
            format!(r#"{{"key":"{key}"}}"#).as_bytes(),
        );
    }
    let range = r#"{"key":"L3Byb2plY3RzL3Nob3A=","range_end":"L3Byb2plY3RzL3Nob3E="}"#;
    let mut client = server.client_as(&container("shop"));
    assert_eq!(client.request("POST", "/v3/kv/range", range).json()["count"], "1");
    assert_eq!(call(&server, "blog", "kv/range", range).status, 403);
}

fn call(server: &Server, project: &str, path: &str, body: &str) -> HttpResponse {
    post(
        server.client_as(&container(project)),
        &format!("/v3/{path}"),
        "",
        body.as_bytes(),
    )
}

/// `/projects/shop/a`.
const SHOP_KEY: &str = "L3Byb2plY3RzL3Nob3AvYQ==";

#[test]
fn container_cannot_use_the_lease_of_another_project() {
    let server = Server::start();
    call(&server, "shop", "lease/grant", r#"{"ID":7,"TTL":600}"#);
    assert_eq!(
        call(
            &server,
            "shop",
            "kv/put",
            &format!(r#"{{"key":"{SHOP_KEY}","lease":7}}"#)
        )
        .status,
        200
    );
    for path in ["lease/keepalive", "lease/timetolive", "lease/revoke"] {
        let is_denied = |project| {
            let response = call(&server, project, path, r#"{"ID":7,"keys":true}"#);
            response.status != 200 || response.body.contains("permission denied")
        };
        assert_eq!(["blog", "shop"].map(is_denied), [true, false], "{path}");
    }
}

#[test]
fn containers_fill_only_half_of_the_quota_with_current_keys() {
    let server = Server::start_with_config(|config| config.clients.v3.quota_bytes = 1 << 20);
    let value = "AAAA".repeat(40 << 10);
    let put = |name| format!(r#"{{"key":"L3Byb2plY3RzL3Nob3Av{name}AAA","value":"{value}"}}"#);
    let status = |name| call(&server, "shop", "kv/put", &put(name)).status;
    assert_eq!(
        ['a', 'a', 'a', 'b', 'c', 'd', 'e'].map(status),
        [200; 7],
        "history does not count"
    );
    assert_eq!(status('f'), 429);
    let small = format!(r#"{{"key":"{SHOP_KEY}"}}"#);
    assert_eq!(call(&server, "shop", "kv/put", &small).status, 200);
    assert_eq!(post(server.client(), "/v3/kv/put", "", put('f').as_bytes()).status, 200);
}

#[test]
fn history_of_a_container_is_compacted_before_it_fills_the_store() {
    let server = Server::start_with_config(|config| config.clients.v3.quota_bytes = 1 << 20);
    let put = format!(r#"{{"key":"{SHOP_KEY}","value":"{}"}}"#, "AAAA".repeat(20 << 10));
    let is_written = || call(&server, "shop", "kv/put", &put).status == 200;
    assert_eq!((0..20).filter(|_| is_written()).count(), 14);
    let grant = |ttl| call(&server, "blog", "lease/grant", &format!(r#"{{"TTL":{ttl}}}"#)).status;
    assert_eq!(
        [30, 86_400].map(grant),
        [200, 429],
        "another project can still take a lock"
    );
    assert_eq!(post(server.client(), "/v3/kv/put", "", put.as_bytes()).status, 200);
    // The compactor needs two of its rounds.
    std::thread::sleep(std::time::Duration::from_secs(20));
    crate::client::wait_until("a compaction", || is_written().then_some(()));
}

#[test]
fn watches_of_one_container_are_limited() {
    let server = Server::start();
    let watches = format!(r#"{{"create_request":{{"key":"{SHOP_KEY}"}}}}"#).repeat(1_024);
    let mut flooding = server.client_as(&container("shop"));
    let length = watches.len();
    flooding
        .send(format!("POST /v3/watch HTTP/1.1\r\nHost: test\r\nContent-Length: {length}\r\n\r\n{watches}").as_bytes());
    flooding.read_headers();
    while !flooding.read_chunk().unwrap().contains("too many requests") {}
    assert_eq!(
        ["shop", "blog"].map(|project| call(&server, project, "maintenance/status", "{}").status),
        [429, 200]
    );
}

#[test]
fn another_site_cannot_use_the_certificate_of_a_browser() {
    let server = Server::start_with_config(|config| config.cors = vec!["*".to_owned()]);
    let from = |site| {
        post(
            server.client_as(&person(Role::Admin)),
            "/v2/keys/a",
            &format!("Origin: {site}\r\n"),
            b"",
        )
        .status
    };
    assert_eq!(["https://test", "https://other.example"].map(from), [201, 403]);
}

#[test]
fn remote_client_gets_its_own_url_unless_one_is_advertised() {
    let machines = |server: &Server, headers: &str| {
        let mut client = server.client();
        client.send(format!("GET /v2/machines HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes());
        client.read_response(false).body
    };
    let server = Server::start();
    assert_eq!(
        machines(&server, "Host: localhost:1"),
        format!("http://{}", server.address())
    );
    assert_eq!(machines(&server, "Host: [2001:db8::1]:79"), "http://[2001:db8::1]:79");
    let proxied = "Host: store\r\nX-Forwarded-For: 192.0.2.9\r\nX-Forwarded-Proto: https";
    assert_eq!(machines(&server, proxied), "https://store:443");
    let server =
        Server::start_with_config(|config| config.advertise_client_urls = vec!["http://127.0.0.1:9".to_owned()]);
    assert_eq!(machines(&server, "Host: store:79"), "http://127.0.0.1:9");
}
