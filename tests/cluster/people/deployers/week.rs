//! A team's week under a deployer's grant.

use super::super::copied_directory;
use super::{Office, assert_prints};
use crate::network::expect_that;

const SHOP: &str = r#"
volumes: {data: }
secrets: {password: {file: password}}
services:
  migrate: {build: app, command: "sh -c 'cat /www/index.html >> /data/versions'", volumes: ["data:/data"]}
  web:
    <<: *app
    command: "sh -c 'echo serving; httpd -f -h /www'"
    ports: ["${PORTS:-8080:80}"]
    secrets: [password]
    volumes: ["./settings:/settings:ro"]
    depends_on: {migrate: {condition: service_completed_successfully}}
    deploy: {<<: *quick, replicas: 2}
"#;

#[test]
fn a_deployer_does_a_teams_week() {
    let office = Office::start();
    let (admin, ci) = (office.laptop("ops"), office.laptop("ci"));
    admin.expect("berth access ls", "pr-*,shop");
    let shop = office.project("shop", SHOP);
    shop.write("password", "sesame");
    shop.write("settings/mode", "copied");
    let expect_page = |page: &str| {
        expect_that(
            || ci.run("curl -sm 2 http://$BERTH_ACCESS_HOST:8080").stdout,
            |served| served == page,
        );
    };

    shop.write("app/version", "one");
    ci.compose(&shop, "up -d", 0, &["shop_web Running 2/2"]);
    expect_page("one");
    let tasks = || ci.ok("docker service ps -q shop_web");
    let before = tasks();
    ci.compose(&shop, "up -d", 0, &[]);
    assert_eq!(tasks(), before);

    shop.write("app/version", "two");
    ci.compose(&shop, "up -d --canary", 0, &["promote"]);
    ci.compose(&shop, "promote", 0, &[]);
    expect_page("two");
    ci.compose(&shop, "rollback", 0, &[]);
    expect_page("one");

    for (line, expected) in [
        ("releases", "ci"),
        ("ps", "web"),
        ("logs web", "serving"),
        ("exec web cat /run/secrets/password /settings/mode", "sesamecopied"),
        ("run --rm --no-build migrate cat /data/versions", "onetwo"),
        (
            "run --rm --no-deps web cat /www/index.html /run/secrets/password",
            "twosesame",
        ),
        ("cp web:/www/index.html copy; cat copy", "one"),
        ("scale web=1", ""),
        ("restart web", ""),
        ("stop web", ""),
        ("start web", ""),
    ] {
        ci.compose(&shop, line, 0, &[expected]);
    }
    expect_page("one");
    ci.expect("berth why shop_web", "shop_web");
    ci.expect("berth status || true; docker stack ls", "shop");
    let _tunnel = ci.follow("exec \"$PROGRAM\" ambassador shop_web --listen 127.0.0.1:9000", "9000");
    expect_that(|| ci.run("curl -sm 2 127.0.0.1:9000").stdout, |page| page == "one");

    let preview = "PORTS=80 berth compose -p pr-7";
    assert_prints(&ci.within(&shop, &format!("{preview} up -d")), 0, &["pr-7_web Running"]);
    ci.within(&shop, &format!("{preview} down -v --rmi local")).ok();
    let all = admin.ok("docker service ls; docker volume ls; docker network ls; docker secret ls; docker images");
    assert!(!all.contains("pr-7"), "{all}");
    ci.compose(&shop, "-p blog up -d", 1, &["the grant is for pr-*,shop"]);

    let log = office.hosts.log(0);
    let console = log
        .lines()
        .find(|line| line.contains("person:ci") && line.contains("/exec\""));
    assert!(console.unwrap().contains("project=shop service=web"), "{console:?}");
    ci.compose(&shop, "down -v", 0, &[]);
}

#[test]
fn taking_turns_with_an_admin_never_brings_back_an_older_image() {
    let office = Office::start();
    let (admin, ci) = (office.laptop("ops"), office.laptop("ci"));
    let file =
        "services: {web: {image: mine, command: sleep 10000, stop_signal: SIGKILL, deploy: {<<: *quick, replicas: 1}}}";
    let shop = office.project("shop", file);

    for (version, builder, tag, other, code) in [
        ("one", &admin, "mine", &ci, 0),
        ("two", &ci, "berth.internal/shop/mine", &admin, 1),
        ("three", &admin, "mine", &ci, 0),
        // These come from the build cache, with their earlier dates.
        ("two", &ci, "berth.internal/shop/mine", &admin, 1),
        ("one", &admin, "mine", &ci, 0),
    ] {
        shop.write("app/version", version);
        builder
            .within(&shop, &format!("berth build -t {tag} app; berth compose up -d"))
            .ok();
        other.compose(&shop, "up -d", code, &[]);
        ci.compose(&shop, "exec web cat /www/index.html", 0, &[version]);
    }
}

#[test]
fn the_guides_job_deploys_while_the_granting_host_is_off() {
    let mut office = Office::start();
    let shop = office.project("shop", "services: {web: *app}");
    office.hosts.power_off(2);
    crate::wait_until_host_is_lost(&office.hosts, 0, 2);

    // The job's scripts are the indented blocks of the workflow.
    let guide = include_str!("../../../../docs/guides/ci.md");
    let workflow = guide.split("```yaml").nth(1).unwrap().split("```").next().unwrap();
    let blocks = workflow
        .split("run: |\n")
        .skip(1)
        .map(|rest| rest.split("\n\n").next().unwrap());
    let job = Vec::from_iter(blocks).join("\n");
    let runner = format!(
        "export RUNNER_TEMP=$PWD/../runner DB_PASSWORD=a; mkdir $RUNNER_TEMP
        export GRANT=$(tar -C '{}' -cz . | base64)
        env -u BERTH_ACCESS_HOST bash -e job.sh",
        copied_directory(&office.hosts, "ci").display()
    );
    shop.write("job.sh", &job);
    assert_prints(&office.laptop("ops").within(&shop, &runner), 0, &["shop_web Running"]);
    office.laptop("ci").compose(&shop, "releases", 0, &["ci"]);
}
