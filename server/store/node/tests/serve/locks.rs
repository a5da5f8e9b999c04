//! Tests for the v2 lock and leader modules.

use crate::client::{Client, HttpResponse, Server, wait_until};
use std::time::{Duration, Instant};

const LOCK_PATH: &str = "/mod/v2/lock/l";

/// The indexes of a lock's queue entries, in order.
fn queue_indexes(server: &Server, name: &str) -> Vec<u64> {
    let listed = server.request("GET", &format!("/v2/keys/_etcd/mod/lock/{name}?sorted=true"), "");
    let nodes = listed.json()["node"]["nodes"].as_array().cloned();
    let index = |node: &serde_json::Value| {
        let key = node["key"].as_str().unwrap().to_owned();
        key.rsplit('/').next().unwrap().parse().unwrap()
    };
    nodes.unwrap_or_default().iter().map(index).collect()
}

fn acquired_index(response: &HttpResponse) -> u64 {
    assert_eq!(response.status, 200, "{response:?}");
    response.body.parse().unwrap()
}

/// Opens a connection that waits for the lock, and returns once it is queued.
fn start_lock_waiter(server: &Server, form: &str) -> Client {
    let before = queue_indexes(server, "l").len();
    let mut client = server.client();
    let head = format!("POST {LOCK_PATH}?{form} HTTP/1.1\r\nHost: test\r\nContent-Length: 0\r\n\r\n");
    client.send(head.as_bytes());
    wait_until("a queue entry", || {
        (queue_indexes(server, "l").len() > before).then_some(())
    });
    client
}

#[test]
fn lock_is_acquired_renewed_and_released() {
    let server = Server::start();
    let never = server.request("GET", LOCK_PATH, "");
    assert_eq!(
        (never.status, never.body.as_str()),
        (500, "100: Key not found (/_etcd/mod/lock/l) [3]\n")
    );
    let index = acquired_index(&server.request("POST", LOCK_PATH, "ttl=100&value=me"));
    assert_eq!(queue_indexes(&server, "l"), [index]);
    for (field, body) in [
        ("", "me".to_owned()),
        ("?field=value", "me".to_owned()),
        ("?field=index", index.to_string()),
    ] {
        let response = server.request("GET", &format!("{LOCK_PATH}{field}"), "");
        assert_eq!((response.status, response.body), (200, body), "{field}");
        assert_eq!(
            server
                .request("GET", &format!("{LOCK_PATH}{field}"), "")
                .header("Content-Type"),
            Some("text/plain; charset=utf-8")
        );
    }
    assert_eq!(
        acquired_index(&server.request("POST", LOCK_PATH, "ttl=200&value=me")),
        index,
        "the same value again"
    );
    let key = format!("/v2/keys/_etcd/mod/lock/l/{index:020}");
    let ttl = || server.request("GET", &key, "").json()["node"]["ttl"].as_u64().unwrap();
    assert!((190..=200).contains(&ttl()));
    for (query, min_ttl) in [(format!("index={index}"), 290), ("value=me".to_owned(), 390)] {
        let renewed = server.request("PUT", &format!("{LOCK_PATH}?ttl={}&{query}", min_ttl + 10), "");
        assert_eq!((renewed.status, renewed.body.as_str()), (200, ""), "{query}");
        assert!((min_ttl..=min_ttl + 10).contains(&ttl()), "{query}");
    }
    let released = server.request("DELETE", &format!("{LOCK_PATH}?value=me"), "");
    assert_eq!((released.status, released.body.as_str()), (200, ""));
    let unlocked = server.request("GET", LOCK_PATH, "");
    assert_eq!((unlocked.status, unlocked.body.as_str()), (200, ""));
    assert_eq!(
        server
            .request("PUT", &format!("{LOCK_PATH}?ttl=1&index={index}"), "")
            .status,
        500
    );
    assert_eq!(
        server.request("DELETE", &format!("{LOCK_PATH}?index=x"), "").status,
        500
    );
    acquired_index(&server.request("POST", LOCK_PATH, "ttl=100"));
    assert_eq!(server.request("GET", LOCK_PATH, "").body, "-");
}

#[test]
fn waiters_acquire_lock_in_fifo_order() {
    let server = Server::start();
    let mut holder = acquired_index(&server.request("POST", LOCK_PATH, "ttl=100"));
    let mut waiters: Vec<Client> = (0..5).map(|_| start_lock_waiter(&server, "ttl=100")).collect();
    let order = queue_indexes(&server, "l");
    assert_eq!(order.len(), 6);
    for (at, client) in waiters.iter_mut().enumerate() {
        assert_eq!(holder, order[at]);
        let response = server.request("GET", &format!("{LOCK_PATH}?field=index"), "");
        assert_eq!(response.body, holder.to_string());
        assert_eq!(
            server
                .request("DELETE", &format!("{LOCK_PATH}?index={holder}"), "")
                .status,
            200
        );
        holder = acquired_index(&client.read_response(false));
    }
    assert_eq!(queue_indexes(&server, "l"), [order[5]]);
}

#[test]
fn disconnected_waiter_leaves_queue() {
    let server = Server::start();
    let holder = acquired_index(&server.request("POST", LOCK_PATH, "ttl=100"));
    let first = start_lock_waiter(&server, "ttl=100");
    let mut second = start_lock_waiter(&server, "ttl=100");
    drop(first);
    wait_until("removal of the queue entry", || {
        (queue_indexes(&server, "l").len() == 2).then_some(())
    });
    assert_eq!(
        server
            .request("DELETE", &format!("{LOCK_PATH}?index={holder}"), "")
            .status,
        200
    );
    let next = acquired_index(&second.read_response(false));
    // An acquired lock survives its holder's disconnect.
    drop(second);
    assert_eq!(
        server.request("GET", &format!("{LOCK_PATH}?field=index"), "").body,
        next.to_string()
    );
}

#[test]
fn queue_entry_is_renewed_while_waiting() {
    let server = Server::start();
    let holder = acquired_index(&server.request("POST", LOCK_PATH, "ttl=100"));
    let mut client = start_lock_waiter(&server, "ttl=1&value=patient");
    let started = Instant::now();
    // Wait more than two TTLs; without renewals the entry would have expired.
    wait_until("two TTLs to pass", || {
        assert_eq!(queue_indexes(&server, "l").len(), 2);
        (started.elapsed() > Duration::from_millis(2_500)).then_some(())
    });
    assert_eq!(
        server
            .request("DELETE", &format!("{LOCK_PATH}?index={holder}"), "")
            .status,
        200
    );
    acquired_index(&client.read_response(false));
    wait_until("lock expiry", || queue_indexes(&server, "l").is_empty().then_some(()));
}

#[test]
fn timeout_removes_queue_entry() {
    let server = Server::start();
    acquired_index(&server.request("POST", LOCK_PATH, "ttl=100&timeout=0"));
    for timeout in [0, 1] {
        let started = Instant::now();
        let rejected = server.request("POST", LOCK_PATH, &format!("ttl=100&timeout={timeout}"));
        assert_eq!(
            (rejected.status, rejected.body.as_str()),
            (500, "the lock was not free in time\n")
        );
        assert!(started.elapsed() >= Duration::from_secs(timeout));
        assert_eq!(queue_indexes(&server, "l").len(), 1);
    }
}

#[test]
fn waiter_gets_error_when_its_entry_is_deleted() {
    let server = Server::start();
    let holder = acquired_index(&server.request("POST", LOCK_PATH, "ttl=100"));
    let mut client = start_lock_waiter(&server, "ttl=1");
    let entry = queue_indexes(&server, "l")[1];
    assert_eq!(
        server
            .request("DELETE", &format!("{LOCK_PATH}?index={entry}"), "")
            .status,
        200
    );
    let response = client.read_response(false);
    assert_eq!(response.status, 500);
    assert!(
        response.body.starts_with("100: Key not found (/_etcd/mod/lock/l/"),
        "{}",
        response.body
    );
    assert_eq!(queue_indexes(&server, "l"), [holder]);
}

#[test]
fn shutdown_fails_pending_lock_requests() {
    let mut server = Server::start();
    acquired_index(&server.request("POST", LOCK_PATH, "ttl=100"));
    let mut client = start_lock_waiter(&server, "ttl=100");
    server.start_shutdown();
    // At the drain timeout, the connection would be closed without a response.
    assert_eq!(client.read_response(false).status, 500);
}

#[test]
fn lock_with_zero_ttl_never_expires() {
    let server = Server::start();
    let index = acquired_index(&server.request("POST", LOCK_PATH, "ttl=0&value=me"));
    let queue = "/v2/keys/_etcd/mod/lock/l";
    let listed = server.request("GET", queue, "").json();
    let entry = &listed["node"]["nodes"][0];
    assert_eq!(entry["value"], "me", "{listed}");
    assert!(entry["ttl"].is_null(), "{listed}");
    // A renewal with both `index` and `value` must succeed, because some clients send both.
    let renewed = server.request("PUT", LOCK_PATH, &format!("ttl=100&index={index}&value=me"));
    assert_eq!(renewed.status, 200, "{renewed:?}");
    assert!(server.request("GET", queue, "").json()["node"]["nodes"][0]["ttl"].is_i64());
}

#[test]
fn invalid_parameters_return_etcd_errors() {
    let server = Server::start();
    for (request, form, code, cause) in [
        ("POST /mod/v2/lock/l", "", 202, "Acquire"),
        ("POST /mod/v2/lock/l", "ttl=x", 202, "Acquire"),
        ("POST /mod/v2/lock/l", "ttl=1&timeout=x", 205, "Acquire"),
        ("PUT /mod/v2/lock/l", "index=1", 202, "Renew"),
        ("PUT /mod/v2/lock/l", "ttl=1", 207, "Renew"),
        ("DELETE /mod/v2/lock/l", "", 207, "Release"),
        ("DELETE /mod/v2/lock/l?index=1&value=x", "", 208, "Release"),
        ("GET /mod/v2/lock/l?field=x", "", 209, "Get"),
        ("POST /mod/v2/lock/l?value=%zz", "", 210, "invalid URL escape \"%zz\""),
        ("PUT /mod/v2/leader/l", "ttl=1", 206, "Set"),
        ("PUT /mod/v2/leader/l", "name=a", 202, "Acquire"),
        ("DELETE /mod/v2/leader/l", "", 206, "Delete"),
    ] {
        let (method, target) = request.split_once(' ').unwrap();
        let rejected = server.request(method, target, form);
        assert_eq!(rejected.status, 400, "{request} {form}: {rejected:?}");
        let document = rejected.json();
        assert_eq!(
            (&document["errorCode"], &document["cause"]),
            (&code.into(), &cause.into()),
            "{request}"
        );
        assert_eq!(rejected.header("X-Etcd-Index"), Some("0"));
        assert_eq!(rejected.header("Content-Type"), Some("text/plain; charset=utf-8"));
    }
    for (request, status) in [
        ("PATCH /mod/v2/lock/l", 405),
        ("POST /mod/v2/leader/l", 405),
        ("GET /mod/v2/lock/", 404),
        ("GET /mod/v2/lock", 404),
        ("GET /mod/v2/x", 404),
    ] {
        let (method, target) = request.split_once(' ').unwrap();
        assert_eq!(server.request(method, target, "").status, status, "{request}");
    }
}

#[test]
fn leader_holds_leadership_until_it_resigns() {
    let server = Server::start();
    let leader = "/mod/v2/leader/team/a b".replace(' ', "%20");
    let first = acquired_index(&server.request("PUT", &format!("{leader}?ttl=100&name=one"), ""));
    assert_eq!(server.request("GET", &leader, "").body, "one");
    assert_eq!(
        acquired_index(&server.request("PUT", &leader, "ttl=100&name=one")),
        first,
        "already the leader"
    );
    let mut client = server.client();
    client
        .send(format!("PUT {leader}?ttl=100&name=two HTTP/1.1\r\nHost: test\r\nContent-Length: 0\r\n\r\n").as_bytes());
    wait_until("the second candidate's queue entry", || {
        (queue_indexes(&server, "team/a%20b").len() == 2).then_some(())
    });
    assert_eq!(server.request("GET", &leader, "").body, "one");
    assert_eq!(server.request("DELETE", &format!("{leader}?name=one"), "").status, 200);
    assert!(acquired_index(&client.read_response(false)) > first);
    assert_eq!(server.request("GET", &leader, "").body, "two");
    assert_eq!(
        server.request("GET", "/mod/v2/lock/team/a%20b?field=value", "").body,
        "two",
        "the election is backed by a lock"
    );
}
