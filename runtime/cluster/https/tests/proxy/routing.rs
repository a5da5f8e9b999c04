//! Names, paths, port 80, the choice of a task, and the counters.

use std::collections::BTreeMap;

use berth_https::{Action, Limits, Route, Table};

use crate::fixture::*;
use crate::task::Task;

#[tokio::test]
async fn the_host_and_the_longest_prefix_choose_the_service() {
    let [one, two, three, four] = [1, 2, 3, 4].map(|host| [Task::http1(host).endpoint]);
    let ingress = Ingress::start(table(&[
        ("a.example", &one),
        ("a.example/api", &two),
        ("a.example/api/v2", &three),
        ("b.example/only", &one),
        ("*.w.example", &four),
        ("exact.w.example", &two),
        ("part.w.example/api", &three),
    ]));
    let cases = [
        ("/", "task 1"),
        ("/apix", "task 1"),
        ("/?/api", "task 1"),
        ("/api", "task 2"),
        ("/api/?a=/../b", "task 2"),
        ("/api/v2x", "task 2"),
        ("/api/v2/a%2Fb//c;d/.e/...", "task 3"),
        ("A.Example.:8443/api", "task 2"),
        ("b.example/only/x", "task 1"),
        ("b.example/other", "404"),
        ("x.w.example/", "task 4"),
        ("exact.w.example/", "task 2"),
        ("part.w.example/api", "task 3"),
        ("part.w.example/other", "task 4"),
        ("part.w.example//api", "400"),
        ("x.y.w.example/", "421"),
        ("w.example/", "421"),
        ("[::1]:443/", "421"),
        ("/.well-known/berth/ready", "task 1"),
    ];
    let dot_segments = [
        "/x/../api",
        "/./api",
        "/x/..",
        "/%2e%2E/",
        "/x%2f..%2Fy",
        "/x%5c..%5cy",
        "/x\\..\\y",
        "/..;/",
    ];
    let other_spellings = [
        "//api",
        "/%61pi",
        "/api%2fx",
        "/api\\x",
        "/api;x/y",
        "/;x%2Fy/api",
        "/api//v2",
        "/api/v%32",
    ];
    let rejected = dot_segments
        .into_iter()
        .chain(other_spellings)
        .map(|path| (path, "400"));
    for (url, expected) in cases.into_iter().chain(rejected) {
        for alpn in [H1, H2] {
            assert_eq!(ingress.client(alpn).await.get(url).await, expected, "{alpn} {url}");
        }
    }
}

#[tokio::test]
async fn port_80_and_redirect_routes_keep_path_and_query() {
    let mut table = table(&[("a.example/app", &[])]);
    table.routes.push(Route {
        name: "b.example".into(),
        prefix: String::new(),
        action: Action::Redirect("a.example".into()),
    });
    let ingress = Ingress::start(table);
    for (host, target) in [
        ("A.example:80", "/app/x?y=%20"),
        ("a.example", "/"),
        ("b.example", "//x?y"),
    ] {
        let response = ingress
            .plain(raw_get(host, target, "X-Forwarded-Proto: https\r\n"))
            .await;
        assert_eq!(status(&response), "308");
        assert!(
            response.contains(&format!("Location: https://a.example{target}\r\n")),
            "{response}"
        );
    }
    let response = ingress.plain(raw_get("secret.example", "/secret", "")).await;
    assert!(
        response.ends_with("\r\n\r\n404 Not Found\n") && !response.contains("secret"),
        "{response}"
    );
    let mut client = ingress.client(H2).await;
    let mut response = client.send(request("HEAD", "b.example/x?y", &[], full(""))).await;
    assert_eq!(response.headers()["location"], "https://a.example/x?y");
    assert_eq!(collect(response.body_mut()).await, "");
}

/// https://github.com/psviderski/uncloud/issues/31 and https://github.com/basecamp/kamal-proxy/issues/26
#[tokio::test]
async fn challenges_are_served_on_both_ports_under_every_name() {
    let mut table = site(&[Task::http1(1).endpoint]);
    table.challenges.insert("token".into(), "token.proof".into());
    let ingress = Ingress::start(table);
    let response = ingress
        .plain(raw_get("new.example", "/.well-known/acme-challenge/token", ""))
        .await;
    assert!(
        status(&response) == "200" && response.ends_with("\r\n\r\ntoken.proof"),
        "{response}"
    );
    let mut client = ingress.client(H2).await;
    let mut response = client.send(get("new.example/.well-known/acme-challenge/token")).await;
    assert_eq!(collect(response.body_mut()).await, "token.proof");
    assert_eq!(client.get("/.well-known/acme-challenge/own").await, "task 1");
    assert_eq!(
        status(
            &ingress
                .plain(raw_get("a.example", "/.well-known/acme-challenge/own", ""))
                .await
        ),
        "308"
    );
}

#[tokio::test]
async fn a_host_is_ready_with_a_table_unless_it_is_drained() {
    let ingress = Ingress::on(Limits::default(), None, listener());
    let check = "GET /.well-known/berth/ready HTTP/1.0\r\n\r\n";
    assert_eq!(status(&ingress.plain(check).await), "503");
    for (is_drained, expected) in [(false, "200"), (true, "503")] {
        ingress.proxy.set_table(Table {
            is_drained,
            ..Table::default()
        });
        assert_eq!(status(&ingress.plain(check).await), expected);
    }
}

#[tokio::test]
async fn the_least_busy_task_is_chosen_and_ties_rotate() {
    for protocol in PROTOCOLS {
        let mut tasks = [1, 2, 3].map(|host| Task::start(host, protocol));
        let ingress = Ingress::start(site(&[tasks[0].endpoint]));
        let _open = ingress.begin(H2, get("/manual")).await;
        let _call = tasks[0].call().await;
        ingress
            .proxy
            .set_table(site(&tasks.each_ref().map(|task| task.endpoint)));
        let mut client = ingress.client(H1).await;
        for _ in 0..12 {
            assert_ne!(client.get("/").await, "task 1");
        }
        for task in &tasks[1..] {
            assert!(task.requests() >= 4, "{protocol:?}: {}", task.requests());
            assert_eq!(task.accepted(), 1, "{protocol:?}");
        }
    }
}

#[tokio::test]
async fn counters_last_as_long_as_their_route() {
    let endpoints = [Task::http1(1).endpoint];
    let ingress = Ingress::start(table(&[("a.example", &endpoints), ("a.example/api", &endpoints)]));
    let mut client = ingress.client(H2).await;
    for url in ["/x", "/y", "/api/z", "c.example/", "d.example/"] {
        client.get(url).await;
    }
    let count = |route: &str, status, count| (route.to_owned(), BTreeMap::from([(status, count)]));
    let mut expected = BTreeMap::from([
        count("", 421, 2),
        count("a.example", 200, 2),
        count("a.example/api", 200, 1),
    ]);
    assert_eq!(ingress.proxy.report().requests, expected);
    assert_eq!(ingress.proxy.report().connections, 1);
    ingress.proxy.set_table(site(&[]));
    expected.remove("a.example/api");
    assert_eq!(ingress.proxy.report().requests, expected);
    drop(client);
    until(|| ingress.proxy.report().connections == 0).await;
}
