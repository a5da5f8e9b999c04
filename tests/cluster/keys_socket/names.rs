//! What a key below the prefix means to a container, by its project and labels.

use berth_harness::{DockerCli, Hosts, Scratch, eventually};

use super::{App, SOCKET, docker_ok, next_event};
use crate::{TIMEOUT, berth, put_key};

const PG: &str = "services/pg/80-tcp";

#[test]
fn lookups_keep_projects_apart_and_labels_only_add_rights() {
    berth_harness::need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    let docker = hosts.docker(1).remove(0);
    let stage = "-l com.docker.compose.project=stage";
    let plain = App::run(&docker, "plain", stage);
    let labelled = App::run(&docker, "side", &format!("{stage} -l berth.keys.write=/services/"));
    no_other_project_stands_in(&docker, [&plain, &labelled]);
    commands_on_a_host_find_a_project(&hosts, &docker, &plain);
    a_label_adds_other_keys(&plain, &labelled);
    a_task_registers_under_both_names(&docker, &plain);
    errors_are_the_stores(&plain);
    an_index_of_the_previous_store_is_rejected(&mut hosts, &plain);
}

fn commands_on_a_host_find_a_project(hosts: &Hosts, docker: &DockerCli, client: &App) {
    let [_, address] = ["my", "my_shop"].map(|project| {
        let flags = format!("--expose 80 -l com.docker.compose.project={project} -l com.docker.compose.service=db");
        App::run(docker, project, &flags);
        client.expect_reachable(&format!("services/{project}_db/80-tcp"))
    });
    assert_eq!(hosts.run_berth(1, &["lookup", "my_shop_db"]).ok(), address);
    hosts
        .run_berth(1, &["lookup", "other_db"])
        .assert_fails("no running container");
    let why = hosts.run_berth(1, &["why", "my_shop_db"]);
    assert!(
        why.ok().matches("found at").count() == 1 && why.stdout.contains(&address),
        "{}",
        why.stdout
    );
    let template = hosts.path(1, "template");
    std::fs::write(&template, r#"{{range service "my_shop_db"}}{{.address}}{{end}}"#).unwrap();
    assert_eq!(
        hosts.run_berth(1, &["template", template.to_str().unwrap()]).ok(),
        address
    );
}

fn no_other_project_stands_in(docker: &DockerCli, clients: [&App; 2]) {
    let mut watch = clients[0].watch(PG, "stream=true");
    let mut foreign = clients[0].watch("services/prod_pg/80-tcp", "stream=true");
    let [prod, stage] = ["prod", "stage"].map(|project| {
        let flags = format!("--expose 80 -l com.docker.compose.project={project} -l com.docker.compose.service=pg");
        App::run(docker, &format!("{project}-pg-1"), &flags);
        clients[0].expect_reachable(&format!("services/{project}-pg-1/80-tcp"))
    });
    assert_eq!(next_event(&mut watch)["node"]["value"], stage);
    assert_eq!(next_event(&mut foreign)["node"]["value"], prod);

    berths_commands_get_names_and_tags(clients[0], &stage);

    // An image with the project's labels does not join it.
    docker_ok(docker, "commit --pause=false stage-pg-1 copy");
    docker_ok(docker, "run -d --name copy -e SERVICE_TAGS=stage copy httpd -f");
    clients[0].expect_reachable("services/copy/80-tcp");
    let listing = clients[0].request("GET", "services/pg?quorum=true", "").json();
    let nodes = listing["node"]["nodes"].as_array().unwrap();
    assert!(nodes.len() == 1 && nodes[0]["value"] == stage, "{listing}");

    docker_ok(docker, "stop copy");
    docker_ok(docker, "stop stage-pg-1");
    while let Some(address) = next_event(&mut watch)["node"]["value"].as_str() {
        assert_ne!(address, prod);
    }
    for client in clients {
        let response = client.request("GET", PG, "");
        assert!(
            response.status == 404 && response.text().contains("PROJECT_pg"),
            "{}",
            response.text()
        );
        assert!(client.request("GET", "services/prod_pg", "").text().contains(&prod));
    }
    docker_ok(docker, "stop prod-pg-1");
    let event = next_event(&mut foreign);
    assert!(
        event["node"]["value"].is_null() && event["prevNode"]["value"] == prod,
        "{event}"
    );

    // The store has neither directory, and will never have the first.
    let mut watches = ["services/prod_pg", "services/my_app"].map(|key| clients[1].watch(key, "recursive=true"));
    docker_ok(docker, "start prod-pg-1");
    clients[1].put("services/my_app/host1", "value=1");
    for watch in &mut watches {
        assert_eq!(next_event(watch)["action"], "set");
    }
    assert_eq!(
        clients[1]
            .request("DELETE", "services/my_app?recursive=true", "")
            .status,
        200
    );
    docker_ok(docker, "stop prod-pg-1");
}

fn berths_commands_get_names_and_tags(app: &App, address: &str) {
    let run = |args: &[&str]| app.inside(|| berth().run(&[&["--endpoints", &SOCKET.to_string()], args].concat()));
    assert_eq!(run(&["lookup", "pg", "--tag", "stage"]).ok(), address);
    let scratch = Scratch::new();
    let template = scratch.join("template").display().to_string();
    std::fs::write(
        &template,
        r#"{{range service "stage.pg"}}{{.Address}}:{{.Port}}{{end}}"#,
    )
    .unwrap();
    assert_eq!(run(&["template", &template]).ok(), address);
    let documents = app.request("GET", "services/_instances/pg", "").text();
    assert!(
        documents.contains("stage-pg-1") && !documents.contains("prod"),
        "{documents}"
    );
}

fn a_label_adds_other_keys(plain: &App, labelled: &App) {
    let written = labelled.put("services/side/80-tcp", "ttl=600");
    labelled.put("services/ext/1-tcp", "value=192.0.2.9:1");
    for app in [labelled, plain] {
        assert_eq!(app.get("services/ext/1-tcp").unwrap(), "192.0.2.9:1");
        assert_eq!(written["value"], app.expect_reachable("services/side/80-tcp"));
        app.expect_denied("PUT", "services/ext/2-tcp", "ttl=9", "berth.keys.register=ext");
    }
    // This looks like an engine's key, but no document follows.
    labelled.put("services/ext/3-tcp", "value=192.0.2.9:3&ttl=600&prevExist=false");
    eventually("a key without a document", TIMEOUT, || plain.get("services/ext/3-tcp"));
    for key in ["services/side/host1", "services/side/81-tcp"] {
        labelled.put(key, "value=text");
        assert_eq!(labelled.get(key).unwrap(), "text");
        assert!(labelled.request("GET", "services/side", "").text().contains(key));
        let error = plain.request("GET", key, "").text();
        assert_eq!(
            error.contains("berth.keys.read=/services/side/"),
            key.ends_with("host1"),
            "{error}"
        );
        assert_eq!(labelled.request("DELETE", key, "").status, 200);
    }
    for advice in [
        "PUT /services/plain/PORT-PROTOCOL",
        "berth.keys.write=/services/plain/ ",
    ] {
        plain.expect_denied("PUT", "services/plain/host1", "value=1", advice);
    }
}

fn a_task_registers_under_both_names(docker: &DockerCli, outsider: &App) {
    let flags = "-l com.docker.stack.namespace=shop -l berth.service=api \
        -l com.docker.swarm.service.name=shop_api -l com.docker.swarm.task.name=shop_api.1.a";
    let task = App::run(docker, "shop_api.1.a", flags);
    let (short, long) = ("services/api/80-tcp", "services/shop_api/80-tcp");
    let address = task.put(short, "ttl=600")["value"].take();
    assert_eq!(address, outsider.expect_reachable(long));
    task.put(long, "ttl=600");
    assert_eq!(task.request("DELETE", short, "").status, 200);
    assert_eq!(address, task.expect_reachable(short));
    assert_eq!(task.request("DELETE", long, "").status, 200);
    assert_eq!(task.get(&format!("{short}?quorum=true")), None);
    docker_ok(docker, "stop shop_api.1.a");
}

fn errors_are_the_stores(app: &App) {
    assert!(
        app.request("GET", "services/a.test", "")
            .text()
            .contains("berth.service")
    );
    for (key, code, cause) in [
        ("services/none/80-tcp", 100, "/services/none"),
        ("services/ext/1-tcp/a", 104, "/services/ext/1-tcp"),
        ("services/ext?sorted=x", 209, r#""sorted""#),
        ("services/ext?ttl=x", 202, r#""ttl""#),
        ("services/ext?prevIndex=x", 203, r#""prevIndex""#),
        ("services/ext?wait=true&waitIndex=99999", 401, "/99999]"),
    ] {
        let error = app.request("GET", key, "").json();
        assert!(
            error["errorCode"] == code && error["cause"].as_str().unwrap().ends_with(cause),
            "{error}"
        );
    }
    let since = app.put("projects/stage/a", "value=1")["modifiedIndex"]
        .as_u64()
        .unwrap()
        + 1;
    let mut watch = app.watch("services/ext", &format!("progress=1&waitIndex={since}"));
    assert_eq!(next_event(&mut watch)["action"], "progress");
}

fn an_index_of_the_previous_store_is_rejected(hosts: &mut Hosts, app: &App) {
    (0..200).for_each(|_| put_key(hosts, 1, "services/ext/1-tcp", "192.0.2.9:1"));
    let index = || {
        app.request("GET", "services/none", "").json()["index"]
            .as_u64()
            .unwrap()
    };
    let before = index();
    for directory in ["projects", "services/ext"] {
        crate::store_request(hosts, 1, "DELETE", &format!("/v2/keys/{directory}?recursive=true"), "").unwrap();
    }
    hosts.join_all();
    eventually("the new store's index", TIMEOUT, || (index() < before).then_some(()));
    for key in ["services/ext", "projects/stage/a"] {
        let resumed = app.request("GET", &format!("{key}?wait=true&waitIndex={before}"), "");
        assert_eq!(resumed.json()["errorCode"], 401, "{key}");
    }
}
