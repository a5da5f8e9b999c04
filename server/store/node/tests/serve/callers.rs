//! Every kind of caller against every route and v3 method of a host's store. `callers.txt` has the table.

use crate::client::{Client, HttpResponse, Server};
use crate::identities::{container, person};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use berth_access::{LocalUser, LocalUsers};
use berth_wire::access::{ClientInfo, Identity, Role};
use serde_json::{Value, json};
use std::io::Read as _;
use std::net::SocketAddr;
use std::sync::Arc;

/// Debian's user `daemon` has the group with the same ID, which stands for that of the engine's socket.
const SOCKET_GROUP: u32 = 1;
const NOBODY: u32 = 65_534;

/// The routes that the connection dispatches itself, beside those of the router.
const DISPATCHED_ROUTES: [&str; 3] = ["/v2/keys/x", "/berth/transaction", "/berth/feed"];

/// How a caller reaches the store.
enum Connection {
    /// At the client port, from a socket of this user.
    Port(u32),
    /// Through a host that has accepted and identified it.
    Forwarded(ClientInfo),
}

struct Caller {
    name: &'static str,
    /// The words of the table that include this caller.
    groups: &'static str,
    connection: Connection,
    headers: &'static str,
}

fn callers() -> Vec<Caller> {
    let remote = |identity: Identity, local_user: Option<LocalUser>| ClientInfo {
        identity,
        url: "http://192.0.2.1:2379".to_owned(),
        address: Some([192, 0, 2, 9].into()),
        local_user,
    };
    let program = |name, groups, connection| Caller {
        name,
        groups,
        connection,
        headers: "Host: localhost\r\n",
    };
    let forwarded = |name, groups, client| program(name, groups, Connection::Forwarded(client));
    // Even root's browser gets nothing for them.
    let page = |name, headers| Caller {
        headers,
        ..program(name, "", Connection::Port(0))
    };

    let (certificate, unknown) = (Identity::Certified("app".to_owned()), LocalUser { uid: None });
    vec![
        forwarded("Berth", "all trusted berth", ClientInfo::host()),
        program("root", "all trusted", Connection::Port(0)),
        program("the socket's group", "all trusted", Connection::Port(SOCKET_GROUP)),
        forwarded("another machine", "all trusted", remote(Identity::Anonymous, None)),
        forwarded("a certificate", "all trusted", remote(certificate, None)),
        forwarded("an admin", "all trusted", person(Role::Admin)),
        program("nobody", "all user", Connection::Port(NOBODY)),
        forwarded(
            "a gateway's user",
            "all user",
            remote(Identity::Anonymous, Some(unknown)),
        ),
        forwarded("a container", "all container", container("shop")),
        forwarded("a reader", "all reader", person(Role::ReadOnly)),
        page("a form", "Host: localhost\r\nOrigin: http://other.example\r\n"),
        page("an image", "Host: localhost\r\nSec-Fetch-Site: cross-site\r\n"),
        page("a rebound name", "Host: other.example:2379\r\n"),
    ]
}

impl Caller {
    fn is_in(&self, cell: &str) -> bool {
        self.groups
            .split_whitespace()
            .any(|group| cell.split_whitespace().any(|word| word == group))
    }

    /// Sends a request on a new connection. Of a stream, the response has only the first chunk.
    fn send(&self, server: &Server, line: &str, content_type: &str, body: &[u8]) -> HttpResponse {
        let mut client: Client = match &self.connection {
            Connection::Forwarded(info) => server.client_as(info),
            Connection::Port(uid) => connect_as(*uid, server.address()),
        };
        let (headers, length) = (self.headers, body.len());
        let head =
            format!("{line} HTTP/1.1\r\n{headers}Content-Type: {content_type}\r\nContent-Length: {length}\r\n\r\n");
        client.send(&[head.as_bytes(), body].concat());

        let mut response = client.read_headers();
        if line.starts_with("POST /v3/") && response.header("Transfer-Encoding").is_some() {
            response.body = client.read_chunk().unwrap_or_default();
        }
        response
    }
}

/// A connection from a socket that belongs to this user.
fn connect_as(uid: u32, address: SocketAddr) -> Client {
    let client = Client::connect(address);
    std::os::unix::fs::fchown(client.reader.get_ref(), Some(uid), None).unwrap();
    client
}

fn start_store_of_a_host() -> Server {
    Server::start_with_config(|config| {
        config.local_users = Some(Arc::new(LocalUsers::new(Some(SOCKET_GROUP)).unwrap()));
        config.peer_listen = vec!["127.0.0.1:0".parse().unwrap()];
    })
}

fn is_denied(response: &HttpResponse) -> bool {
    [401, 403, 421].contains(&response.status)
        || response.body.contains("permission denied")
        || response.header("Grpc-Status") == Some("7")
}

/// The rows of the table: a route or method, and its cells.
fn rows() -> impl Iterator<Item = (&'static str, Vec<&'static str>)> {
    let lines = include_str!("callers.txt").lines();
    lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| {
            let mut cells = line.split('|').map(str::trim);
            (cells.next().unwrap(), cells.collect())
        })
}

/// The quoted strings of a line of source code.
fn quoted(line: &str) -> impl Iterator<Item = &str> {
    line.split('"').skip(1).step_by(2)
}

/// The routes in the server's source, with `x` for a parameter.
fn routes() -> Vec<String> {
    let lines = include_str!("../../src/clients.rs").lines();
    let patterns = lines.filter(|line| line.contains(".route(")).flat_map(quoted);
    let example = |pattern: &str| {
        pattern
            .split_once('{')
            .map_or(pattern.to_owned(), |(start, _)| format!("{start}x"))
    };
    patterns.chain(DISPATCHED_ROUTES).map(example).collect()
}

/// The v3 methods in the server's source, as the table names them, and their paths: in JSON, or else in gRPC.
fn v3_methods() -> Vec<(String, String)> {
    let source = include_str!("../../src/v3/services.rs");
    let (_, table) = source.split_once("\nmethods! {").unwrap();
    let (table, _) = table.split_once("\n}").unwrap();

    let mut methods = Vec::new();
    let mut service = "";
    for line in table.lines() {
        let mut texts = quoted(line);
        if line.contains('{') {
            service = texts.next().unwrap();
        }
        if let Some(name) = texts.next() {
            let path = texts
                .next()
                .map_or(format!("/{service}/{name}"), |path| format!("/v3/{path}"));
            methods.push((format!("{}/{name}", service.rsplit('.').next().unwrap()), path));
        }
    }
    methods
}

#[test]
fn every_route_and_v3_method_has_a_row() {
    let (routes, methods) = (routes(), v3_methods());
    assert!(routes.len() > 30 && methods.len() > 45, "{routes:?} {methods:?}");

    let names = routes.iter().chain(methods.iter().map(|(name, _)| name));
    let missing: Vec<&String> = names.filter(|name| !rows().any(|(row, _)| row == *name)).collect();

    assert!(missing.is_empty(), "decide in callers.txt who may use {missing:?}");
}

#[test]
#[ignore = "needs root"]
fn each_caller_gets_exactly_its_rows() {
    let server = start_store_of_a_host();
    let (callers, methods) = (callers(), v3_methods());

    let mut wrong = Vec::new();
    for ((row, cells), caller) in rows().flat_map(|row| callers.iter().map(move |caller| (row.clone(), caller))) {
        let responses = match methods.iter().find(|(name, _)| name == row) {
            Some((_, path)) => call_v3(&server, caller, row, path, &cells),
            None => request_route(&server, caller, row, &cells),
        };
        for (request, cell, response) in responses {
            if is_denied(&response) == caller.is_in(cell) {
                wrong.push(format!(
                    "{}: {request}: {} {}",
                    caller.name, response.status, response.body
                ));
            }
        }
    }

    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
#[ignore = "needs root"]
fn ordinary_user_gets_no_handshake_at_the_peer_port() {
    let server = start_store_of_a_host();
    let about = json!({"name": "other", "peer_urls": [], "client_urls": []});
    let hello = json!({
        "protocol": "berth-peer", "versions": [1, 4], "cluster": 1, "from": 2, "to": 3, "birth": 4, "stream": "control",
        "about": about,
    });
    let (kind, hello) = (1, hello.to_string());
    let body = [&[kind], hello.as_bytes()].concat();
    let length = u32::try_from(hello.len()).unwrap();
    let frame = [&length.to_be_bytes()[..], &crc32c::crc32c(&body).to_be_bytes(), &body].concat();

    let gets_response = |uid| {
        let mut peer = connect_as(uid, server.node().peer_addr().unwrap());
        peer.send(&frame);
        peer.reader.read(&mut [0]).unwrap() > 0
    };

    assert_eq!([0, SOCKET_GROUP, NOBODY].map(gets_response), [true, true, false]);
}

/// What was requested, the cell that says who may, and the response.
type Attempt<'a> = (String, &'a str, HttpResponse);

/// Tries each method that the route has. An empty cell stands for methods that change and reveal nothing.
fn request_route<'a>(server: &Server, caller: &Caller, route: &str, cells: &[&'a str]) -> Vec<Attempt<'a>> {
    let transaction = br#"{"writes":[{"action":"set","key":"/transacted"}]}"#;
    let body: &[u8] = if route == "/berth/transaction" {
        transaction
    } else {
        b""
    };

    let methods = [
        ("GET", cells[0]),
        ("PUT", cells[1]),
        ("POST", cells[1]),
        ("DELETE", cells[1]),
    ];
    let attempts = methods
        .into_iter()
        .filter(|(_, cell)| !cell.is_empty())
        .map(|(method, cell)| {
            let line = format!("{method} {route}");
            let response = caller.send(server, &line, "application/json", body);
            (line, cell, response)
        });
    attempts.filter(|(.., response)| response.status != 405).collect()
}

/// Calls a method once for each of its cells.
fn call_v3<'a>(server: &Server, caller: &Caller, method: &str, path: &str, cells: &[&'a str]) -> Vec<Attempt<'a>> {
    let attempts = cells.iter().zip(["x", "/projects/shop/x"]).map(|(cell, key)| {
        let line = format!("POST {path}");
        let response = if path.starts_with("/v3/") {
            let request = prepare_v3_request(server, method, key);
            caller.send(server, &line, "application/json", request.to_string().as_bytes())
        } else {
            let empty_message = [0; 5];
            caller.send(server, &line, "application/grpc", &empty_message)
        };
        (format!("{method} {key}"), *cell, response)
    });
    attempts.collect()
}

/// Creates a new lease and a leader of the election `key`, and returns a request for the method that uses them.
fn prepare_v3_request(server: &Server, method: &str, key: &str) -> Value {
    let as_root = |path: &str, request: Value| server.request("POST", path, &request.to_string()).json();
    let lease = as_root("/v3/lease/grant", json!({"TTL": 600}))["ID"].clone();
    let [leader, free_name] = ["leader".to_owned(), lease.to_string()].map(|name| format!("{key}/{name}"));
    let [key, leader, free_name] = [key, &leader, &free_name].map(|key| BASE64_STANDARD.encode(key));
    as_root("/v3/kv/put", json!({"key": leader, "lease": lease}));

    match method.rsplit('/').next().unwrap() {
        "Range" | "Put" | "DeleteRange" | "Unlock" => json!({"key": key}),
        "Txn" => json!({"success": [{"request_put": {"key": key}}]}),
        "Watch" => json!({"create_request": {"key": key}}),
        "Lock" | "Campaign" => json!({"name": free_name}),
        "Leader" | "Observe" => json!({"name": key}),
        "Proclaim" | "Resign" => json!({"leader": {"name": key, "key": leader, "rev": 2}}),
        "LeaseRevoke" | "LeaseKeepAlive" => json!({"ID": lease}),
        "LeaseTimeToLive" => json!({"ID": lease, "keys": true}),
        "RoleGrantPermission" => json!({"name": "role", "perm": {"key": key}}),
        _ => json!({}),
    }
}
