//! What a grant for `shop` learns of `shop_eu`.

use berth_harness::until;

use super::super::{grant, routes};
use super::Office;
use crate::TIMEOUT;

/// Each name and value in the other project has this word.
const HIDDEN: &str = "zebra";

const FILE: &str = r#"
volumes: {WORD: }
networks: {WORD: }
secrets: {WORD: {file: app/version}}
configs: {WORD: {content: WORD}}
services:
  WORD:
    <<: *app
    command: "sh -c 'echo log of WORD; httpd -f -h /www'"
    environment: [A=WORD]
    volumes: ["WORD:/data"]
    networks: [WORD]
    secrets: [WORD]
    configs: [WORD]
    ports: ["PORT:80"]
    labels: {berth.https: WORD.shop.example.test}
"#;

/// Each shows an admin both projects.
const VIEWS: [&str; 22] = [
    "berth ps -a",
    "docker ps -a",
    "docker service ls",
    "docker images",
    "docker volume ls",
    "docker network ls",
    "docker secret ls",
    "docker config ls",
    "docker events --since 1 --until 0s",
    "berth logs --all --grep log",
    "berth status --since 1h",
    "berth https",
    "c $D/tasks",
    "c $D/berth/stacks",
    "c $D/berth/problems",
    "c $D/berth/registrations",
    "c \"$D/berth/usage?since=$(($(date +%s) - 600))\"",
    "c $K/berth/hosts/containers",
    "c $K/berth/hosts/stacks",
    "c $K/berth/hosts/https",
    "c $K/berth/hosts/problems",
    "c $K/berth/hosts/history/1",
];

#[test]
fn nothing_shows_a_project_to_the_deployer_of_another() {
    let office = Office::start();
    grant(
        &office.hosts,
        "eu",
        "deployer --project shop_eu --publish 8081 --https zebra.shop.example.test",
    )
    .ok();
    grant(&office.hosts, "alice", "read-only --project shop").ok();
    let [admin, deployer, reader] = ["ops", "ci", "alice"].map(|name| office.laptop(name));

    // An image that Docker Compose has built gives this label to any container.
    admin.ok("docker run --name plain -l com.docker.compose.project=shop app echo log of zebra");
    admin.expect("berth logs --all --grep log", HIDDEN);
    assert!(!deployer.run("berth logs --all --grep log").stdout.contains(HIDDEN));
    admin.ok("docker rm plain");

    let deploy = |person: &str, project: &str, word: &str, port: &str| {
        let file = FILE.replace("WORD", word).replace("PORT", port);
        let (laptop, directory) = (office.laptop(person), office.project(project, &file));
        laptop.compose(&directory, "up -d", 0, &[]);
        laptop.ok(&format!(
            "berth set /projects/{project}/a {word}; etcdctl put /projects/{project}/a {word}"
        ));

        // A failed deploy is a problem.
        office.project(project, &file.replace("httpd -f", "exit 3;"));
        laptop.compose(&directory, "up -d", 1, &[]);
        laptop.compose(&directory, "rollback", 0, &[]);
        directory
    };
    deploy("eu", "shop_eu", HIDDEN, "8081");
    let shop = deploy("ci", "shop", "camel", "8080");

    for view in VIEWS {
        let script = format!("{view} 2>&1 || true");
        until(view, 3 * TIMEOUT, || {
            let all = admin.ok(&script);
            (all.contains(HIDDEN) && all.contains("camel")).then_some(())
        });
        for person in [&deployer, &reader] {
            let seen = person.ok(&script);
            let is_hidden = !seen.contains(HIDDEN) && !seen.contains("shop_eu");
            assert!(seen.contains("camel") && is_hidden, "{view}: {seen}");
        }
    }

    for (script, has_own_key) in [
        ("berth get /projects/shop/a", true),
        ("etcdctl get --prefix /projects/shop", true),
        ("berth get /projects/shop_eu/a", false),
        ("etcdctl get /projects/shop_eu/a", false),
        ("c $K/v2/keys/?recursive=true", false),
        ("c $K/v2/keys/services?recursive=true", false),
        ("c $K/berth/backup", false),
    ] {
        for output in [deployer.run(script), reader.run(script)] {
            let is_right = (!has_own_key || output.stdout.contains("camel")) && !output.stdout.contains(HIDDEN);
            assert!(is_right, "{script}: {output:?}");
        }
    }
    reader.compose(&shop, "restart", 1, &["read-only"]);

    let state = "docker service ps -q shop_eu_zebra; docker volume ls -q; docker images -q | sort -u";
    let before = admin.ok(state);
    let container = admin.ok("docker ps -q --no-trunc -f name=zebra");
    let image = admin.ok(&format!("docker inspect -f '{{{{.Image}}}}' {container}"));
    let service = admin.ok("docker service ls -q -f name=shop_eu");
    let network = admin.ok("docker network ls -q -f name=shop_eu");
    routes::walk_as_stranger(&deployer, &["shop_eu", &container, &image, &service, &network], HIDDEN);
    assert_eq!(admin.ok(state), before);

    // The scheduler words a conflict once for all readers.
    grant(&office.hosts, "wide", "deployer --project shop --publish 8081").ok();
    office.project("shop", &FILE.replace("WORD", "camel").replace("PORT", "8081"));
    let conflict = office.laptop("wide").within(&shop, "berth compose up -d");
    conflict.assert_fails("another project");
    assert!(!conflict.stderr.contains(HIDDEN), "{conflict:?}");
}
