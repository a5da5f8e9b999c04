//! Container registration in a store that requires authentication for writes.

use std::time::Duration;

use berth_harness::{Scratch, Store, request, until};

use crate::{TestBench, berth, skip_on_reference};

#[test]
fn engine_registers_containers_with_store_credentials() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let url = store.url();
    let run = |args: &[&str]| berth().run(&[&["--endpoints", &url], args].concat());
    for args in [
        &["user", "add", "root:pw"][..],
        &["user", "add", "engine:pw"],
        &["role", "add", "services"],
        &["role", "grant", "services", "--path", "/services*", "--readwrite"],
        &["user", "grant", "engine", "--roles", "services"],
        &["auth", "enable"],
        &["-u", "root:pw", "role", "grant", "guest", "--path", "/*", "--read"],
    ] {
        run(args).ok();
    }
    let bench = TestBench::start(
        &[
            "--store",
            &url,
            "--store-username",
            "engine:pw",
            "--listen-dns",
            "127.0.0.1:8601",
        ],
        |clients| clients.into_iter().next().unwrap(),
    );
    bench
        .docker
        .ok(&["run", "-d", "--name", "web", "-p", "80", "app", "sleep", "1000"]);
    let value = format!("{}:80", bench.container_address("web"));
    until("the key of the container", Duration::from_secs(30), || {
        let response = request(store.address(), "GET", "/v2/keys/services/web/80-tcp", &[], b"").ok()?;
        (response.status == 200 && response.json()["node"]["value"] == *value).then_some(())
    });
    assert_eq!(run(&["set", "/services/web/80-tcp", "mine"]).code, 4);
    run(&["-u", "root:pw", "user", "revoke", "engine", "--roles", "services"]).ok();
    until(
        "DNS to admit that it cannot follow the store",
        Duration::from_secs(30),
        || {
            let mut dig = std::process::Command::new("dig");
            dig.args(["@127.0.0.1", "-p", "8601", "+short", "_status.berth", "txt"]);
            let status = berth_harness::run(&mut dig, Duration::from_secs(30)).stdout;
            status.contains("state=old").then_some(())
        },
    );
    bench.finish();
}
