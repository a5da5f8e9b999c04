//! `berth access containers`, and engines with an external store.

use berth_harness::{
    Engine, Etcd, Hosts, Scratch, Store, eventually, import_app_image, installed_docker_clis, request,
};

use super::{App, SOCKET, expect_closed, next_event};
use crate::{TIMEOUT, berth, put_key};

const OFF: &str = "container access is off. Switch it on";

fn expect_access(hosts: &Hosts, host: u8, app: &App, setting: &str) {
    assert_eq!(hosts.run_berth(host, &["access", "containers"]).ok(), setting);
    eventually(&format!("access to be {setting}"), TIMEOUT, || {
        let response = app
            .inside(|| request(SOCKET, "GET", "/v2/keys/services", &[], b""))
            .ok()?;
        (response.status == if setting == "on" { 200 } else { 401 }).then_some(())
    });
}

fn restore(hosts: &mut Hosts, backup: &str) {
    assert!(hosts.process(0).stop().success());
    let store = hosts.path(0, "data/store").display().to_string();
    std::fs::remove_dir_all(&store).unwrap();
    hosts.run_berth(0, &["restore", backup, "--data-dir", &store]).ok();
    hosts.start_host(0, "host0");
}

#[test]
fn access_is_on_only_in_a_new_store_and_follows_the_cluster() {
    berth_harness::need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    let apps = [0, 1].map(|host| App::run(&hosts.docker(host)[0], &format!("app{host}"), ""));
    let [new, old] = ["new", "old"].map(|name| hosts.path(0, name).display().to_string());
    hosts.run_berth(0, &["backup", &new]).ok();
    restore(&mut hosts, &new);
    expect_access(&hosts, 0, &apps[0], "on");

    // `berth store` writes no setting.
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    berth().run(&["--endpoints", &store.url(), "backup", &old]).ok();
    restore(&mut hosts, &old);
    put_key(&hosts, 0, "projects/shop/_password", "private");
    // The marker of an interrupted first start, in a store that has been used since.
    assert!(hosts.process(0).stop().success());
    std::fs::write(hosts.path(0, "data/store/is-new"), "").unwrap();
    hosts.start_host(0, "host0");
    hosts
        .run_berth(0, &["access", "containers", "on"])
        .assert_fails("hidden keys");
    put_key(&hosts, 0, "containers/app0/password", "private");
    expect_access(&hosts, 0, &apps[0], "off");
    apps[0].expect_denied("GET", "containers/app0/password", "", OFF);
    apps[0].etcdctl("3", "get /containers/app0/password").assert_fails(OFF);
    let turn_on = ["access", "containers", "on", "--force"];
    hosts
        .run_berth(0, &turn_on[..3])
        .assert_fails("1 existing key under /containers/");

    let watch = apps[1].watch("services/none", "");
    hosts.join_all();
    expect_closed(watch);
    expect_access(&hosts, 1, &apps[1], "off");
    hosts.run_berth(1, &turn_on).ok();
    assert!(hosts.log(1).contains("action=access.containers object=\"on\""));
    expect_access(&hosts, 0, &apps[0], "on");
    expect_access(&hosts, 1, &apps[1], "on");
    assert_eq!(apps[0].get("containers/app0/password").unwrap(), "private");
    apps[0].put("services/app0/80-tcp", "ttl=600");
    apps[1].put("services/app1/80-tcp", "ttl=600");
    let watches = [
        apps[0].watch("services/none", ""),
        apps[1].watch("containers/app1/a", ""),
    ];
    hosts.run_berth(0, &["access", "containers", "off"]).ok();
    watches.into_iter().for_each(expect_closed);

    hosts.run_berth(1, &["leave"]).ok();
    expect_access(&hosts, 1, &apps[1], "on");
    eventually("the end of the leaving host's registration", TIMEOUT, || {
        crate::registered_addresses(&hosts, 0, "app1").is_empty().then_some(())
    });
    let written = apps[1].put("services/app1/80-tcp", "ttl=600");
    assert_eq!(written["value"], apps[1].expect_reachable("services/app1/80-tcp"));
}

#[test]
fn an_engine_with_etcd_offers_only_lookups_and_registration() {
    berth_harness::need_root();
    let scratch = Scratch::new();
    let etcd = Etcd::start(&scratch);
    let flags = [
        "--store",
        &etcd.address().to_string(),
        "--container-keys",
        "--dns-suffix",
        "",
    ];
    let engine = Engine::start(&berth(), &scratch, &flags);
    import_app_image(scratch.path(), &engine.socket());
    let app = App::run(
        &installed_docker_clis(&engine.socket(), &scratch.join("docker"))[0],
        "api",
        "",
    );
    let mut watch = app.watch("services/api/80-tcp", "stream=true");
    let written = app.put("services/api/80-tcp", "ttl=600");
    assert_eq!(next_event(&mut watch)["node"]["value"], written["value"]);
    app.put("services/api/80-tcp", "ttl=1&refresh=true");
    assert_eq!(next_event(&mut watch)["action"], "delete");
    app.expect_denied("PUT", "containers/api/a", "value=1", "only lookups and registration");
    app.etcdctl("3", "get /containers/api/a")
        .assert_fails("only lookups and registration");
}
