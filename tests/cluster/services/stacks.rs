//! `docker stack`, with an overlay, a secret and a config.

use berth_harness::CommandOutput;

use super::*;

const STACK: &str = r#"
version: "3.8"
services:
  web:
    image: web:1
    configs: [{source: page, target: /www/index.html}]
    deploy:
      replicas: 2
      endpoint_mode: ENDPOINT_MODE
      placement: {constraints: [node.role == manager]}
      update_config: {monitor: 1s, order: start-first}
      rollback_config: {monitor: 1s, parallelism: 0}
  client:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    environment: {B: "2", A: "1"}
    secrets: [token]
    deploy: {endpoint_mode: dnsrr}
configs:
  page: {file: ./page}
secrets:
  token: {file: ./token}
"#;

fn deploy(cluster: &Fixture, page: &str) -> CommandOutput {
    cluster.write_file("page", page);
    cluster.write_file("token", "sesame");
    let mode = if cluster.swarm.has_mesh() { "vip" } else { "dnsrr" };
    let file = cluster.write_file("stack.yml", &STACK.replace("ENDPOINT_MODE", mode));
    cluster.docker(&format!("stack deploy --resolve-image never -c {file} shop"))
}

/// Waits until the stack's client gets `page` from the host name `name`.
#[track_caller]
fn expect_page_at(cluster: &Fixture, name: &str, page: &str) {
    let client = cluster.expect_running("shop_client", 1).remove(0);
    let line = format!("exec {} busybox timeout 3 wget -qO- http://{name}/", client.container);
    expect_that(
        || cluster.docker_on(client.host.unwrap(), &line),
        |output| output.stdout == page,
    );
}

#[test]
fn stack_is_deployed_changed_removed_and_deployed_again() {
    let cluster = Fixture::start();
    cluster.swarm.build_app("web:1", "hidden by the config");
    deploy(&cluster, "one").ok();
    let (web, client) = (
        cluster.expect_running("shop_web", 2),
        cluster.expect_running("shop_client", 1),
    );
    assert_eq!(client[0].read("/run/secrets/token"), "sesame");
    expect_page_at(&cluster, "web", "one");
    expect_page_at(&cluster, "tasks.web", "one");
    cluster.expect_lines("stack ls --format '{{.Name}} {{.Services}}'", &["shop 2"]);
    cluster.expect_lines("stack services --format {{.Replicas}} shop", &["1/1", "2/2"]);
    cluster.expect_lines(
        "stack ps -f desired-state=running --format {{.Name}} shop",
        &["shop_client.1", "shop_web.1", "shop_web.2"],
    );
    let in_use = if cluster.is_berth() {
        "has active endpoints (service"
    } else {
        "is in use by service"
    };
    cluster.docker("network rm shop_default").assert_fails(in_use);

    // moby/moby#31115: unchanged services were restarted.
    deploy(&cluster, "one").ok();
    cluster.expect_kept("shop_web", &web);

    // moby/moby#35048: a changed config failed the deploy.
    cluster.docker("service scale -d shop_web=3").ok();
    let changed = deploy(&cluster, "two");
    if cluster.is_berth() {
        changed.ok();
        deploy(&cluster, "").assert_fails("its file must not be empty");
        let updated = cluster.expect_replaced("shop_web", &web);
        cluster.expect_update_state("shop_web", "completed");
        for name in ["shop_web", "shop_web.berth", "shop.web.berth"] {
            expect_page_at(&cluster, name, "two");
        }
        assert_eq!(
            cluster.expect_registered("shop_web", 2),
            cluster.expect_registered("web", 2)
        );
        cluster.docker("service rollback -d shop_web").ok();
        cluster.expect_serving("shop_web", |tasks| tasks.len() == 3 && count_kept(&updated, tasks) == 0);
        expect_page_at(&cluster, "web", "one");
    } else {
        changed.assert_fails("only updates to Labels are allowed");
    }
    assert_eq!(cluster.expect_running("shop_client", 1), client);

    cluster.docker("stack rm shop").ok();
    for list in ["/services", "/secrets", "/configs"] {
        assert_eq!(cluster.get(list).json(), json!([]), "{list}");
    }
    if cluster.is_berth() {
        // moby/moby#29293: a deploy right after the removal found no network.
        deploy(&cluster, "three").ok();
        expect_page_at(&cluster, "web", "three");
    }
}
