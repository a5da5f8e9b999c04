//! `SERVICE_…` variables stay in their project, on every host. The property test of all readers has the rules.

use berth_harness::{eventually, request, until};
use serde_json::{Value, json};

use super::{App, SOCKET, docker_ok};
use crate::{TIMEOUT, start_cluster, store_request};

fn expect_meta(client: &App, expected: &Value) {
    eventually(&format!("the attributes {expected}"), TIMEOUT, || {
        let response = client.inside(|| request(SOCKET, "GET", "/v1/catalog/service/shop_api", &[], b""));
        (response.ok()?.json().get(0)?["ServiceMeta"] == *expected).then_some(())
    });
}

#[test]
fn variables_reach_their_project_on_all_hosts_and_nobody_else() {
    let hosts = start_cluster(2);
    let dockers = [0, 1].map(|host| hosts.docker(host).remove(0));
    let shop = "-l com.docker.compose.project=shop";
    let settings = "-p 8080:80 -e SERVICE_ROLE_KEY=hunter2 -l SERVICE_REGION=eu";
    let api = App::run(&dockers[0], "api", &format!("{shop} {settings}"));

    for (host, docker) in dockers.iter().enumerate() {
        let insider = App::run(docker, &format!("insider{host}"), shop);
        let outsider = App::run(docker, &format!("outsider{host}"), "-l com.docker.compose.project=blog");
        expect_meta(&insider, &json!({"region": "eu", "role_key": "hunter2"}));
        expect_meta(&outsider, &json!({"region": "eu"}));
    }

    let read = |key: &str| store_request(&hosts, 0, "GET", &format!("/v2/keys/{key}?recursive=true"), "");
    let documents = read("services/_instances").unwrap().to_string();
    assert!(
        documents.contains("region") && !documents.contains("hunter2"),
        "{documents}"
    );

    let private_key = format!("containers/_attributes/{}", api.short_id);
    assert!(read(&private_key).unwrap().to_string().contains("hunter2"));
    docker_ok(&dockers[0], "rm -f api");
    until("the variables to be deleted", TIMEOUT, || {
        read(&private_key).is_none().then_some(())
    });
}
