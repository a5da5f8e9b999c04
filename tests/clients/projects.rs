//! Whole projects, as people have them: each client brings them up by one command, their services find each other and are
//! found in the store, and nothing is left afterwards. The files stand in `projects/`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use berth_harness::{Berth, Finished, Scratch, Store, full, request, run, until};

use crate::debian13::Bench;
use crate::programs::{LONG, SHORT, clean, installed, need, source};

/// Python and redis of Debian 13, as the image `debian-base`.
const BASE: [&str; 6] = [
    "base-files",
    "coreutils",
    "dash",
    "python3-flask",
    "python3-redis",
    "redis-server",
];

/// A container's process gets this long to end, in seconds: Python as a container's first one ignores SIGTERM.
const TO_STOP: &str = "1";

/// Who reads a project's file.
#[derive(Debug, Clone, Copy)]
enum Client {
    /// Debian 12's, in Python.
    DockerCompose,
    /// Debian 13's, a plugin of docker's command line.
    Compose,
    Berth,
}

const CLIENTS: [Client; 3] = [Client::DockerCompose, Client::Compose, Client::Berth];

/// The files of a small Debian 13.
pub(crate) fn debian_base() -> PathBuf {
    installed("debian-13-python", |folder| {
        // Without its byte code, each start of Python compiles all that it imports.
        let steps = r#""$0" "$@" && chroot "$1" python3 -E -c "import flask.cli, redis""#;
        let mut script = Command::new("sh");
        script.args(["-c", steps]).arg(source("debian13.sh"));
        script.arg(folder).arg("--whole").args(BASE);
        script
    })
}

/// An engine that registers in a store.
struct House {
    bench: Bench,
    store: Store,
    // Last: the store's files are below it.
    _files: Scratch,
}

impl House {
    fn new() -> Self {
        need("/usr/bin/docker-compose", "docker-compose");
        let base = debian_base();
        let files = Scratch::new();
        let store = Store::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), &files);
        let bench = Bench::with(&["--store", &store.url()]);
        let archive = files.join("base.tar");
        let mut tar = Command::new("tar");
        run(tar.arg("-cf").arg(&archive).arg("-C").arg(base).arg("."), LONG).ok();
        bench
            .docker(&["import", &archive.to_string_lossy(), "debian-base"])
            .ok();
        Self {
            bench,
            store,
            _files: files,
        }
    }

    /// A command on a project, in its folder.
    fn compose(&self, client: Client, project: &str, arguments: &[&str]) -> Finished {
        let home = self.bench.scratch.path();
        let mut command = match client {
            Client::DockerCompose => clean("/usr/bin/docker-compose", home),
            Client::Compose => self.bench.command(&["compose"]),
            Client::Berth => {
                let mut berth = clean(env!("CARGO_BIN_EXE_berth"), home);
                berth.env("BERTH_HOST", self.bench.engine.host()).arg("compose");
                berth
            }
        };
        command
            .env("DOCKER_HOST", self.bench.engine.host())
            .current_dir(folder(project))
            .args(arguments);
        run(&mut command, LONG)
    }

    /// What the store has for a port of a service.
    fn found(&self, service: &str, port: &str) -> Option<SocketAddr> {
        let key = format!("/v2/keys/services/{service}/{port}");
        let answer = request(self.store.address(), "GET", &key, &[], b"").unwrap();
        answer.json()["node"]["value"].as_str()?.parse().ok()
    }

    fn wait_found(&self, service: &str, port: &str) -> SocketAddr {
        until(&format!("{service} in the store"), SHORT, || {
            self.found(service, port)
        })
    }

    /// No container, network or volume, and no service in the store.
    fn expect_nothing(&self) {
        assert_eq!(self.bench.docker(&["ps", "-aq"]).ok(), "");
        assert_eq!(self.bench.docker(&["volume", "ls", "-q"]).ok(), "");
        let networks = self
            .bench
            .docker(&["network", "ls", "--filter=type=custom", "-q"]);
        assert_eq!(networks.ok(), "");
        // Empty directories go a moment after their keys.
        until("a store without services", SHORT, || {
            let services = request(self.store.address(), "GET", "/v2/keys/services/", &[], b"").unwrap();
            let left = services.json()["node"]["nodes"].clone();
            left.as_array().is_none_or(Vec::is_empty).then_some(())
        });
    }

    fn end(self) {
        self.bench.finish();
    }
}

fn folder(project: &str) -> PathBuf {
    source("projects").join(project)
}

/// The page at an address, as soon as somebody serves it.
fn page(address: SocketAddr) -> String {
    until(&format!("a page at {address}"), SHORT, || {
        let answer = request(address, "GET", "/", &[], b"").ok()?;
        (answer.status == 200).then(|| answer.text())
    })
}

#[test]
fn a_web_application_counts_in_redis_with_each_client() {
    let house = House::new();
    for client in CLIENTS {
        house.compose(client, "counter", &["up", "-d"]).ok();
        let published = house.compose(client, "counter", &["port", "web", "5000"]);
        let published: SocketAddr = published.ok().parse().unwrap();
        assert_eq!(page(published), "visit 1", "{client:?}");
        assert_eq!(page(house.wait_found("web", "5000-tcp")), "visit 2", "{client:?}");
        house.wait_found("redis", "6379-tcp");
        house
            .compose(client, "counter", &["down", "-v", "-t", TO_STOP])
            .ok();
        house.expect_nothing();
    }

    // The same by docker's command line alone.
    let docker = |arguments: &[&str]| house.bench.docker(arguments).ok().to_owned();
    let folder = folder("counter");
    docker(&["build", "-t", "counter", &folder.to_string_lossy()]);
    let redis = ["redis-server", "--protected-mode", "no"];
    docker(
        &[
            &["run", "-d", "--name=redis", "--expose=6379", "debian-base"],
            &redis[..],
        ]
        .concat(),
    );
    docker(&["run", "-d", "--name=web", "--link=redis", "counter"]);
    assert_eq!(page(house.wait_found("web", "5000-tcp")), "visit 1");
    house.wait_found("redis", "6379-tcp");
    docker(&["rm", "-fv", "web", "redis"]);
    house.expect_nothing();
    house.end();
}

#[test]
fn three_tiers_with_two_networks_come_up_in_their_order_with_each_client() {
    let house = House::new();
    let clients = if full() {
        &CLIENTS[..]
    } else {
        &[Client::Compose][..]
    };
    for &client in clients {
        let compose = |arguments: &[&str]| house.compose(client, "tiers", arguments);
        let visit = || {
            compose(&["up", "-d"]).ok();
            let published = compose(&["port", "page", "5000"]);
            page(published.ok().parse().unwrap())
        };
        // The check of `app` counts as well.
        let number = |page: &str| -> u32 {
            let inner = page.trim_start_matches("<p>visit ").trim_end_matches("</p>");
            inner.parse().unwrap_or_else(|_| panic!("{client:?}: {page}"))
        };
        let first = number(&visit());
        let lookup = "import socket; socket.gethostbyname('db')";
        let hidden = compose(&["exec", "-T", "page", "python3", "-c", lookup]);
        assert_ne!(hidden.code, 0, "{client:?}: the page sees the inner network");
        let outside = "import socket; socket.create_connection(('192.0.2.1', 80), 1)";
        let inside = compose(&["exec", "-T", "db", "python3", "-c", outside]);
        assert!(inside.stderr.contains("unreachable"), "{client:?}: {inside:?}");
        // The volume outlives its containers.
        compose(&["down", "-t", TO_STOP]).ok();
        assert!(number(&visit()) > first, "{client:?}");
        compose(&["down", "-v", "-t", TO_STOP]).ok();
        house.expect_nothing();
    }
    house.end();
}
