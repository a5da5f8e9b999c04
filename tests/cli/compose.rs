//! `berth compose` against an engine: projects come up in their order, work, and leave nothing.

use std::process::Command;
use std::time::Duration;

use berth_harness::{Engine, Finished, Scratch, busybox_rootfs, need_root, run, until};
use serde_json::Value;

use crate::berth;

/// Longest time of one command.
const COMMAND: Duration = Duration::from_secs(60);

/// A folder with compose files, and an engine that has the image `app`.
pub(crate) struct House {
    // Ends before its folder is removed.
    pub(crate) engine: Engine,
    pub(crate) scratch: Scratch,
}

impl House {
    pub(crate) fn new() -> Self {
        Self::with(&[])
    }

    pub(crate) fn with(flags: &[&str]) -> Self {
        need_root();
        let scratch = Scratch::new();
        let engine = Engine::start(&berth(), &scratch, flags);
        let house = Self { engine, scratch };
        let rootfs = busybox_rootfs(house.scratch.path());
        house.berth(&["import", &rootfs.to_string_lossy(), "app"]).ok();
        std::fs::create_dir(house.scratch.join("shop")).unwrap();
        house
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.scratch.join("shop").join(name), text).unwrap();
    }

    /// A command in the folder of the project.
    pub(crate) fn berth(&self, words: &[&str]) -> Finished {
        let mut command = berth().command(&[&["--host", &self.engine.host()], words].concat());
        let folder = self.scratch.join("shop");
        if folder.exists() {
            command.current_dir(folder);
        }
        command.env_remove("COMPOSE_PROJECT_NAME");
        run(&mut command, COMMAND)
    }

    pub(crate) fn compose(&self, words: &[&str]) -> Finished {
        self.berth(&[&["compose"], words].concat())
    }

    /// The same by docker-compose.
    pub(crate) fn docker_compose(&self, words: &[&str]) -> Finished {
        let mut command = Command::new("docker-compose");
        command.args(words).current_dir(self.scratch.join("shop"));
        command.env("DOCKER_HOST", self.engine.host());
        command
            .env("COMPOSE_PROJECT_NAME", "")
            .env_remove("REQUESTS_CA_BUNDLE");
        run(&mut command, COMMAND)
    }

    /// Containers of the project as the engine has them.
    pub(crate) fn rows(&self) -> Vec<Value> {
        let rows = self.berth(&["--output", "json", "compose", "ps", "-a"]);
        serde_json::from_str(rows.ok()).unwrap()
    }

    pub(crate) fn names(&self) -> Vec<String> {
        let name = |row: &Value| {
            row["Names"][0]
                .as_str()
                .unwrap()
                .trim_start_matches('/')
                .to_owned()
        };
        self.rows().iter().map(name).collect()
    }

    /// What no project leaves: containers, networks and, if they were meant, volumes.
    pub(crate) fn expect_nothing(&self) {
        assert_eq!(self.berth(&["ps", "-a", "-q"]).ok(), "");
        let networks = self.berth(&["network", "ls"]);
        assert!(!networks.ok().contains("shop"), "{networks:?}");
        let volumes = self.berth(&["volume", "ls", "-q"]);
        assert_eq!(volumes.ok(), "");
    }

    pub(crate) fn end(mut self) {
        self.engine.teardown();
        self.engine.leftovers().expect_none();
    }
}

#[test]
fn a_web_application_linked_to_its_store() {
    let house = House::new();
    house.write(
        "compose.yaml",
        "services:\n  web:\n    image: app\n    command: httpd -f -p 80 -h /www\n    links: [\"store:redis\"]\n    \
         ports: [\"127.0.0.1::80\"]\n    stop_signal: KILL\n  store:\n    image: app\n    \
         command: sh -c 'echo ready; exec httpd -f -p 6379 -h /www'\n    stop_signal: KILL\n",
    );
    let up = house.compose(&["up", "-d"]);
    up.ok();
    assert!(up.stderr.contains("Container shop-web-1: Started"), "{up:?}");
    assert_eq!(house.names(), ["shop-store-1", "shop-web-1"]);
    for name in ["redis", "store", "shop-store-1"] {
        let url = format!("http://{name}:6379/");
        let answer = house.compose(&["exec", "-T", "web", "wget", "-q", "-O", "-", &url]);
        assert_eq!(answer.ok(), "hello from the container", "{name}");
    }
    let port = house.compose(&["port", "web", "80"]);
    let answer = run(
        Command::new("curl").args(["-s", &format!("http://{}/", port.ok())]),
        COMMAND,
    );
    assert_eq!(answer.ok(), "hello from the container");
    assert_eq!(house.compose(&["logs", "store"]).ok(), "store-1  | ready");
    assert!(house.compose(&["top", "web"]).ok().contains("httpd -f -p 80"));

    // What has not changed stays as it is; what has is made anew.
    let before = house.rows();
    let again = house.compose(&["up", "-d"]);
    assert_eq!((again.ok(), again.stderr.as_str()), ("", ""));
    assert_eq!(house.rows()[0]["Id"], before[0]["Id"]);
    house.compose(&["up", "-d", "--scale", "store=3"]).ok();
    assert_eq!(house.names().len(), 4);
    house.compose(&["up", "-d", "--force-recreate", "web"]).ok();
    let after = house.rows();
    assert_eq!(
        after.iter().filter(|row| row["State"] == "running").count(),
        2,
        "{after:?}"
    );
    assert_ne!(after[1]["Id"], before[1]["Id"]);
    assert_eq!(after[0]["Id"], before[0]["Id"]);

    house.compose(&["stop"]).ok();
    assert_eq!(house.compose(&["ps", "-q"]).ok(), "");
    house.compose(&["start"]).ok();
    house.compose(&["restart", "web"]).ok();
    assert_eq!(house.compose(&["ps", "--services"]).ok(), "store\nweb");
    house.compose(&["down"]).ok();
    house.expect_nothing();
    house.end();
}

const TIERS: &str = r#"
services:
  proxy:
    image: app
    command: httpd -f -p 80 -h /www
    networks: [front]
    stop_signal: KILL
    depends_on: {app: {condition: service_healthy}}
  app:
    image: app
    command: sh -c 'test -f /data/schema || exit 9; touch /tmp/up; exec sleep 1000'
    networks: {front: {}, back: {aliases: [backend]}}
    volumes: ["data:/data:ro"]
    stop_signal: KILL
    healthcheck: {test: "test -f /tmp/up", interval: 200ms, retries: 20}
    depends_on:
      db: {condition: service_healthy}
      schema: {condition: service_completed_successfully}
  schema:
    image: app
    command: sh -c 'sleep 0.3; touch /data/schema'
    networks: [back]
    volumes: ["data:/data"]
  db:
    image: app
    command: httpd -f -p 5432 -h /www
    networks: {back: {ipv4_address: SUBNET.77}}
    stop_signal: KILL
    healthcheck: {test: ["CMD", "wget", "-q", "-O", "-", "http://127.0.0.1:5432/"], interval: 200ms, retries: 20}
    secrets: [password]
    configs: [motd]
networks:
  front: {}
  back:
    internal: true
    ipam: {config: [{subnet: SUBNET.0/24}]}
volumes: {data: {}}
secrets: {password: {file: ./password.txt}}
configs: {motd: {content: "hello $$you"}}
"#;

#[test]
fn three_tiers_start_in_their_order() {
    let house = House::new();
    // Far from those that the engine takes by itself.
    let subnet = house.scratch.subnet();
    let parts: Vec<u8> = subnet
        .split('.')
        .take(3)
        .map(|part| part.parse().unwrap())
        .collect();
    let own = format!("10.{}.{}", parts[1] + 24, parts[2]);
    house.write("compose.yaml", &TIERS.replace("SUBNET", &own));
    house.write("password.txt", "s3cret");
    let up = house.compose(&["up", "--wait", "-d"]);
    up.ok();
    let exec = |service: &str, words: &[&str]| {
        let words = [&["exec", "-T", service], words].concat();
        house.compose(&words).ok().to_owned()
    };
    assert_eq!(
        exec("db", &["cat", "/run/secrets/password", "/motd"]),
        "s3crethello $you"
    );
    assert!(exec("db", &["ip", "addr"]).contains(&format!("{own}.77")));
    assert_eq!(
        exec("app", &["wget", "-q", "-O", "-", "http://db:5432/"]),
        "hello from the container"
    );
    // The two ends do not see each other.
    let words = [
        "exec",
        "-T",
        "proxy",
        "wget",
        "-T",
        "1",
        "-q",
        "-O",
        "-",
        "http://db:5432/",
    ];
    assert_ne!(house.compose(&words).code, 0);
    let run = house.compose(&[
        "run",
        "--rm",
        "-T",
        "-e",
        "A=1",
        "schema",
        "sh",
        "-c",
        "echo $A; ls /data; exit 4",
    ]);
    assert_eq!((run.code, run.stdout.trim_end()), (4, "1\nschema"), "{run:?}");

    house.compose(&["down"]).ok();
    assert_eq!(house.berth(&["volume", "ls", "-q"]).ok(), "shop_data");
    house.compose(&["up", "-d"]).ok();
    house.compose(&["down", "-v"]).ok();
    house.expect_nothing();
    house.end();
}

#[test]
fn a_service_that_fails_holds_up_those_that_need_it() {
    let house = House::new();
    house.write(
        "docker-compose.yml",
        "services:\n  web:\n    image: app\n    command: sleep 1000\n    depends_on:\n      once: {condition: \
         service_completed_successfully}\n  once:\n    image: app\n    command: sh -c 'exit 3'\n",
    );
    let up = house.compose(&["up", "-d"]);
    up.refused("Container shop-once-1: it ended with exit code 3");
    let states: Vec<Value> = house.rows().into_iter().map(|row| row["State"].clone()).collect();
    assert_eq!(states, ["exited", "created"]);
    house
        .compose(&["up", "-d", "nosuch"])
        .refused("no such service: nosuch");
    // Without the file the project is known by its labels.
    std::fs::remove_file(house.scratch.join("shop/docker-compose.yml")).unwrap();
    house.compose(&["ps"]).refused("there is no compose.yaml");
    house.compose(&["-p", "shop", "down"]).ok();
    house.expect_nothing();
    house.end();
}

#[test]
fn in_the_foreground_output_is_shown_until_all_have_ended() {
    let house = House::new();
    house.write(
        "compose.yaml",
        "services:\n  one:\n    image: app\n    command: sh -c 'echo first; echo second; exit 5'\n  two:\n    image: app\n    \
         command: echo third\n",
    );
    let up = house.compose(&["up"]);
    let mut lines: Vec<&str> = up.ok().lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["one-1  | first", "one-1  | second", "two-1  | third"]);
    house.write(
        "compose.override.yaml",
        "services: {two: {command: sleep 1000, stop_signal: KILL}}\n",
    );
    let up = house.compose(&["up", "--exit-code-from", "one"]);
    assert_eq!(up.code, 5, "{up:?}");
    house.compose(&["down"]).ok();
    house.expect_nothing();
    house.end();
}

#[test]
fn after_a_reboot_services_start_in_their_order() {
    let mut house = House::with(&["--stop-containers"]);
    house.write(
        "compose.yaml",
        "services:\n  web:\n    image: app\n    command: sleep 1000\n    restart: always\n    stop_signal: KILL\n    \
         depends_on: {db: {condition: service_healthy}}\n  db:\n    image: app\n    \
         command: sh -c 'sleep 1; touch /tmp/up; exec sleep 1000'\n    restart: always\n    stop_signal: KILL\n    \
         tmpfs: [/tmp]\n    healthcheck: {test: test -f /tmp/up, interval: 100ms, retries: 100}\n\
         networks: {default: {ipam: {config: [{subnet: 10.213.77.0/24}]}}}\n",
    );
    house.compose(&["up", "-d"]).ok();
    // While it is away, an engine of another test may take what is free: the subnet is one that none takes by itself.
    house.engine.stop();
    house.engine.restart();
    let state = |name: &str| {
        let found: Value = serde_json::from_str(house.berth(&["inspect", name]).ok()).unwrap();
        found[0]["State"].clone()
    };
    let web = until("the start of web", COMMAND, || {
        Some(state("shop-web-1")).filter(|state| state["Running"] == true)
    });
    let db = state("shop-db-1");
    assert_eq!(db["Health"]["Status"], "healthy");
    // Both are UTC, so texts are in the order of times up to the second.
    let second = |state: &Value| state["StartedAt"].as_str().unwrap()[..19].to_owned();
    assert!(second(&db) < second(&web), "{db} {web}");
    house.compose(&["down"]).ok();
    house.expect_nothing();
    house.end();
}
