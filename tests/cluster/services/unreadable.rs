//! A service whose document is unreadable loses nothing, and resumes once that is repaired or deleted.

use super::*;
use crate::join::cluster_key_request;

/// Gives a field the wrong type, as a wrong conversion would. Returns the text from before.
fn misconvert(cluster: &Fixture, key: &str) -> String {
    let stored = cluster_key_request(cluster.hosts(), "GET", &format!("{key}?quorum=true"), "").json();
    let text = stored["node"]["value"].as_str().unwrap().to_owned();

    let mut document: Value = serde_json::from_str(&text).unwrap();
    document["generation"] = json!("hunter2");
    let body = format!("value={}", percent_encode(&document.to_string()));
    cluster_key_request(cluster.hosts(), "PUT", key, &body);
    text
}

fn expect_problem(cluster: &Fixture, key: &str) {
    for index in 0..3 {
        let status = expect_that(
            || cluster.hosts().run_berth(index, &["status"]),
            |status| status.code == 1 && status.stdout.contains(&format!("cluster repair {key}")),
        );
        assert!(!status.stdout.contains("hunter2"), "{status:?}");
    }
}

#[test]
fn service_with_an_unreadable_document_is_held_until_that_is_repaired() {
    let mut cluster = Fixture::start_berth();
    cluster.swarm.build_app("web:1", "one");
    cluster.create_data("secret", "token", "opaque").ok();
    let flags = "--replicas 3 -p 8080:80 --secret token --mount src=data-{{.Task.Slot}},dst=/data";
    let web = cluster.run_service("web", 3, &format!("{flags} {HEALTH_CHECK} web:1"));
    let other = cluster.run_service("other", 1, IDLE);
    cluster.expect_page(8080, "one");
    cluster.docker("volume create unused").ok();
    let key = format!("services/{}", cluster.inspect("web")["ID"].as_str().unwrap());

    // First the hosts see the document turn unreadable. Then each starts with it.
    let text = misconvert(&cluster, &key);
    expect_problem(&cluster, &key);
    cluster.docker("service rm web").assert_fails("is unreadable");
    for index in 0..3 {
        let hosts = cluster.swarm.hosts();
        assert!(hosts.process(index).stop().success());
        hosts.start_host(index, &format!("host{index}"));
        expect_problem(&cluster, &key);
    }

    cluster.create("web", IDLE).assert_fails("is unreadable");
    cluster.docker("service rm web").assert_fails("is unreadable");
    cluster.docker("secret rm token").assert_fails("is unreadable");
    cluster.docker("volume rm unused").assert_fails("a service may need");
    cluster.expect_serving("other", |tasks| tasks.len() == 1 && tasks[0].id == other[0].id);
    cluster.kill(&other[0]);
    cluster.expect_replaced("other", &other);
    keep_asserting(|| assert!(web.iter().all(Task::is_alive), "{web:?}"));
    cluster.expect_page(8080, "one");

    let repair = |arguments: &[&str]| {
        cluster
            .hosts()
            .run_berth(0, &[&["cluster", "repair"], arguments].concat())
    };
    assert!(repair(&[]).ok().contains(&key));
    assert!(repair(&[&key]).ok().contains("hunter2"));
    repair(&[&key, "--from", &cluster.write_file("broken", "{")]).assert_fails("unreadable too");
    repair(&[&key, "--from", &cluster.write_file("mended", &text)]).ok();
    cluster.expect_kept("web", &web);
    repair(&[&key, "--delete"]).assert_fails("no unreadable document");

    // The hosts of its tasks write a deleted service back.
    misconvert(&cluster, &key);
    repair(&[&key, "--delete"]).ok();
    cluster.expect_kept("web", &web);
    cluster.kill(&web[0]);
    let healed = cluster.expect_serving("web", |tasks| tasks.len() == 3 && count_kept(&web, tasks) == 2);
    assert!(healed.iter().all(|task| task.read("/run/secrets/token") == "opaque"));
    cluster.docker("volume rm unused").ok();
}
