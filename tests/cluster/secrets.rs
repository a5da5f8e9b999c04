//! Only cluster hosts can read the join token and containers' environment variables.

use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use berth_harness::{Hosts, Store, need_root, request, run};

use crate::{
    TIMEOUT, berth, cluster_docker_cli, host_list, put_key, run_sleep_container, start_cluster, store_request,
};

fn join_secret(hosts: &Hosts) -> String {
    let line = hosts.join_command(0);
    let token = BASE64_URL_SAFE_NO_PAD
        .decode(line.ok().strip_prefix("berth join berth-").unwrap())
        .unwrap();
    String::from_utf8_lossy(&token[33..]).lines().next().unwrap().to_owned()
}

/// Everything that the store's client port returns to an unauthenticated client.
fn unauthenticated_responses(hosts: &Hosts) -> String {
    let keys = [
        "",
        "_berth",
        "_berth/cluster",
        "_berth%2Fcluster",
        "a%2F..%2F_berth",
        "_berth/cluster/tokens/join",
    ];
    let reads = keys.map(|key| format!("/v2/keys/{key}?recursive=true"));
    let others = [
        "/v2/keys/_berth/cluster/tokens/join?wait=true&waitIndex=1",
        "/mod/v2/lock/..%2F..%2F..%2F_berth%2Fcluster%2Ftokens",
        "/berth/backup",
        "/berth/hosts",
        "/debug/vars",
        "/metrics",
    ];
    let get = |target: &str| {
        request("127.0.0.1:2379".parse().unwrap(), "GET", target, &[], b"")
            .unwrap()
            .text()
    };
    hosts
        .lan
        .on_host(0, || reads.iter().map(String::as_str).chain(others).map(get).collect())
}

#[test]
fn secrets_do_not_leak_through_routes_backups_logs_or_readable_files() {
    let hosts = start_cluster(1);
    run_sleep_container(&cluster_docker_cli(&hosts, 0), "db", "-e PASSWORD=sesame4711").ok();
    put_key(&hosts, 0, "own", "of-a-user");
    let secrets = [join_secret(&hosts), "sesame4711".to_owned()];
    let expect_hidden = || {
        let text = unauthenticated_responses(&hosts) + &hosts.log(0);
        assert!(text.contains("of-a-user") && !secrets.iter().any(|secret| text.contains(secret)));
    };
    expect_hidden();
    let mut search = Command::new("find");
    search.args([hosts.path(0, "data"), hosts.path(0, "run")]);
    search.args("-xdev -type d ! -perm -o=x -prune -o -type f -perm -o=r -exec grep -l".split(' '));
    assert_eq!(
        run(search.args(["-e", &secrets[0], "-e", &secrets[1], "{}", ";"]), TIMEOUT).ok(),
        ""
    );

    let [backup, restored, foreign] =
        ["backup", "restored", "run"].map(|name| hosts.path(0, name).display().to_string());
    hosts.run_berth(0, &["backup", &backup]).ok();
    let restore = ["restore", &backup, "--data-dir", &restored, "--cluster-dir", &foreign];
    hosts.run_berth(0, &restore).assert_fails("has no key for this backup");
    assert!(hosts.run_berth(0, &restore[..4]).stderr.contains("were left out"));
    assert_eq!(std::fs::metadata(&restored).unwrap().mode() & 0o777, 0o700);
    let store = Store::start_in(&berth(), restored.as_ref(), &[]);
    let status = |key| {
        request(store.address(), "GET", &format!("/v2/keys/{key}"), &[], b"")
            .unwrap()
            .status
    };
    assert_eq!(["own", "_berth/cluster"].map(status), [200, 404]);

    // The last host to leave the cluster keeps the store and its event history, so secrets must stay hidden there too.
    hosts.run_berth(0, &["leave"]).ok();
    expect_hidden();
}

#[test]
fn up_ignores_internal_keys_planted_by_a_user() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    put_key(&hosts, 0, "_berth/cluster/tokens/join", "chosen");
    assert_ne!(join_secret(&hosts), "chosen");
    assert_eq!(host_list(&hosts, 0).len(), 1);
    // Only a store without the setting for containers, such as an upgraded one, accepts this TTL.
    assert!(hosts.process(1).stop().success());
    std::fs::remove_dir_all(hosts.path(1, "data/store")).unwrap();
    Store::start_in(&berth(), &hosts.path(1, "data/store"), &[]).stop();
    hosts.start_host(1, "host1");
    store_request(&hosts, 1, "PUT", "/v2/keys/_berth", "dir=true&ttl=600").unwrap();
    hosts.join_command(1).ok();
    assert!(store_request(&hosts, 1, "GET", "/v2/keys/_berth", "").unwrap()["node"]["ttl"].is_null());
}
