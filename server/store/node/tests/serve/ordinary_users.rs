//! A host's ordinary users do not reach the private keys through a directory, a range, a watch or a lease.

use crate::client::{Client, HttpResponse, Server};
use crate::identities::post;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use berth_access::LocalUser;
use berth_wire::access::ClientInfo;
use serde_json::{Value, json};

const SECRET: &str = "secret";
const KEYS: [&str; 6] = [
    "/a",
    "/containers/secret/k",
    "/d",
    "/projects/secret/k",
    "/projects-old",
    "/z",
];

fn user(server: &Server) -> Client {
    server.client_as(&ClientInfo {
        local_user: Some(LocalUser { uid: Some(1_000) }),
        ..ClientInfo::default()
    })
}

fn v3(mut client: Client, path: &str, request: &Value) -> HttpResponse {
    client.request("POST", &format!("/v3/{path}"), &request.to_string())
}

fn encode(key: &str) -> String {
    BASE64_STANDARD.encode(key)
}

/// A store with [`KEYS`] in v2 and v3.
fn server_with_keys() -> Server {
    let server = Server::start();
    for key in KEYS {
        server.request("PUT", &format!("/v2/keys{key}"), "value=1");
        v3(server.client(), "kv/put", &json!({"key": encode(key)}));
    }
    server
}

/// The decoded keys of a list of v3 key-values.
fn v3_keys<'a>(key_values: impl IntoIterator<Item = &'a Value>) -> String {
    let decode = |item: &Value| String::from_utf8(BASE64_STANDARD.decode(item["key"].as_str().unwrap()).unwrap());
    let keys: Vec<String> = key_values.into_iter().map(|item| decode(item).unwrap()).collect();
    keys.join(" ")
}

#[test]
fn v2_listings_omit_private_keys() {
    let server = server_with_keys();
    server.request("POST", "/mod/v2/lock/projects/secret/l?ttl=60", "");
    server.request("POST", "/mod/v2/lock/open?ttl=60", "");

    for (target, shown) in [
        ("/", "/projects-old"),
        ("/?recursive=true", "/z"),
        ("/_etcd?recursive=true", "lock/open"),
    ] {
        let listing = user(&server).request("GET", &format!("/v2/keys{target}"), "").body;
        assert!(listing.contains(shown), "{listing}");
        assert!(
            !listing.contains(SECRET) && !listing.contains("/containers"),
            "{listing}"
        );
    }

    // A large listing is rendered on another thread.
    (0..300).for_each(|name| drop(server.request("PUT", &format!("/v2/keys/many/{name}"), "value=1")));
    let listing = user(&server).request("GET", "/v2/keys/?recursive=true", "").body;
    assert!(listing.contains("/many/299") && !listing.contains(SECRET), "{listing}");
}

#[test]
fn v2_watches_skip_private_keys() {
    let server = server_with_keys();
    let watch = |query: &str| {
        let mut client = user(&server);
        client.send(format!("GET /v2/keys/?wait=true&recursive=true{query} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes());
        client.read_headers();
        client
    };
    let next_key = |client: &mut Client| client.read_event().map(|event| event["node"]["key"].clone());
    let private_index = &server.request("GET", "/v2/keys/containers/secret/k", "").json()["node"]["modifiedIndex"];
    let mut past_poll = watch(&format!("&waitIndex={private_index}"));
    let (mut poll, mut stream) = (watch(""), watch("&stream=true"));

    for key in ["projects/secret/k", "first", "containers/secret/k", "second"] {
        server.request("PUT", &format!("/v2/keys/{key}"), "value=2");
    }

    assert_eq!([(); 2].map(|()| next_key(&mut past_poll)), [Some(json!("/d")), None]);
    assert_eq!([(); 2].map(|()| next_key(&mut poll)), [Some(json!("/first")), None]);
    assert_eq!(
        [(); 2].map(|()| next_key(&mut stream)),
        [Some(json!("/first")), Some(json!("/second"))]
    );
}

#[test]
fn v2_lease_of_a_private_key_is_private() {
    let server = Server::start();
    let transact = |client: Client, writes: Value| {
        let (json, body) = ("Content-Type: application/json\r\n", json!({"writes": writes}));
        post(client, "/berth/transaction", json, body.to_string().as_bytes()).status
    };
    for (lease, key) in [
        ("/held/lease", "/projects/shop/k"),
        ("/held-open/lease", "/projects-old"),
    ] {
        let writes =
            json!([{"action": "set", "key": lease, "ttl": 600}, {"action": "set", "key": key, "lease": lease}]);
        assert_eq!(transact(server.client(), writes), 200);
    }

    for (method, target, status) in [
        ("DELETE", "held/lease", 401),
        ("PUT", "held/lease?ttl=1", 401),
        ("DELETE", "held?recursive=true", 401),
        ("PUT", "held?dir=true&prevExist=true&ttl=1", 401),
        ("PUT", "held/other", 201),
        ("DELETE", "held-open?recursive=true", 200),
    ] {
        let response = user(&server).request(method, &format!("/v2/keys/{target}"), "");
        assert_eq!(response.status, status, "{method} {target}: {response:?}");
    }
    let unclean = json!([{"action": "delete", "key": "/a/../projects//shop/k"}]);
    assert_eq!(transact(user(&server), unclean), 401);
}

#[test]
fn v3_ranges_and_watches_omit_private_keys() {
    let server = server_with_keys();
    let all = json!({"key": encode("/"), "range_end": encode("0")});
    let public = "/a /d /projects-old /z";

    let range = v3(user(&server), "kv/range", &all).json();
    assert_eq!(
        (&*v3_keys(range["kvs"].as_array().unwrap()), &range["count"]),
        (public, &json!("4"))
    );

    let nested = json!({"request_txn": {"success": [{"request_range": all}]}});
    for operations in [
        json!([nested]),
        json!([nested, {"request_put": {"key": encode("written")}}]),
    ] {
        let response = v3(user(&server), "kv/txn", &json!({"success": operations})).json();
        let range = &response["responses"][0]["response_txn"]["responses"][0]["response_range"];
        assert_eq!(v3_keys(range["kvs"].as_array().unwrap()), public);
    }

    let mut watch = user(&server);
    let request = json!({"create_request": {"key": all["key"], "range_end": all["range_end"], "start_revision": 1}});
    let length = request.to_string().len();
    watch
        .send(format!("POST /v3/watch HTTP/1.1\r\nHost: test\r\nContent-Length: {length}\r\n\r\n{request}").as_bytes());
    watch.read_headers();
    let mut text = String::new();
    while !text.contains(&encode("/z")) {
        text += &watch.read_chunk().unwrap();
    }
    let responses: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let events = responses
        .iter()
        .filter_map(|response| response["result"]["events"].as_array());
    assert_eq!(v3_keys(events.flatten().map(|event| &event["kv"])), public);
}

#[test]
fn v3_deletes_comparisons_and_leases_cannot_span_private_keys() {
    let server = server_with_keys();
    for (id, key) in [(7, "/projects/secret/k"), (8, "/a")] {
        v3(server.client(), "lease/grant", &json!({"ID": id, "TTL": 600}));
        v3(server.client(), "kv/put", &json!({"key": encode(key), "lease": id}));
    }
    let span = |key: &str, end: &str| json!({"key": encode(key), "range_end": encode(end)});

    for (path, request, status) in [
        ("kv/deleterange", span("/", "0"), 403),
        ("kv/deleterange", span("/e", "\0"), 403),
        ("kv/txn", json!({"compare": [span("/", "0")]}), 403),
        ("kv/put", json!({"key": encode("/d"), "lease": 7}), 403),
        ("kv/deleterange", span("/d", "/projects/"), 200),
        ("kv/deleterange", span("/projects0", "\0"), 200),
    ] {
        assert_eq!(v3(user(&server), path, &request).status, status, "{path} {request}");
    }
    assert_eq!(
        v3(user(&server), "lease/leases", &json!({})).json()["leases"],
        json!([{"ID": "8"}])
    );
}

#[test]
fn login_has_its_roles_but_the_guest_stays_an_ordinary_user() {
    let server = server_with_keys();
    let as_root = "Authorization: Basic cm9vdDpwdw==\r\n";
    let append = |headers: &str, key: &str| post(user(&server), &format!("/v2/keys/{key}"), headers, b"").status;
    assert_eq!(append(as_root, "projects/queue"), 401, "no password counts yet");

    v3(
        server.client(),
        "auth/user/add",
        &json!({"name": "root", "password": "pw"}),
    );
    v3(
        server.client(),
        "auth/user/grant",
        &json!({"user": "root", "role": "root"}),
    );
    assert_eq!(server.request("PUT", "/v2/auth/enable", "").status, 200);

    assert_eq!([append("", "queue"), append("", "projects/queue")], [201, 401]);
    assert_eq!(append(as_root, "projects/queue"), 201);
    let range = json!({"key": encode("/projects/secret/k")}).to_string();
    assert_eq!(
        post(user(&server), "/v3/kv/range", as_root, range.as_bytes()).status,
        200
    );
}
