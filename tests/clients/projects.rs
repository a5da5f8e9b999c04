//! Tests realistic Compose projects with each client: one command brings them up, services resolve each other
//! and are registered in the store, and `down` leaves nothing behind. The files are in `projects/`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use berth_harness::{Berth, CommandOutput, Scratch, Store, is_full_run, request, run, until};

use crate::debian13::DockerFixture;
use crate::programs::{
    LONG_TIMEOUT, SHORT_TIMEOUT, command_with_clean_env, install_once, require_package, source_path,
};

/// The Debian 13 packages in the `debian-base` image: Python and Redis.
const BASE_PACKAGES: [&str; 6] = [
    "base-files",
    "coreutils",
    "dash",
    "python3-flask",
    "python3-redis",
    "redis-server",
];

/// Container stop timeout in seconds. It is short because Python ignores SIGTERM as PID 1.
const STOP_TIMEOUT_SECS: &str = "1";

/// A Compose implementation.
#[derive(Debug, Clone, Copy)]
enum ComposeClient {
    /// Debian 12's Python `docker-compose`.
    DockerCompose,
    /// The `docker compose` CLI plugin.
    Compose,
    Berth,
}

const COMPOSE_CLIENTS: [ComposeClient; 3] = [
    ComposeClient::DockerCompose,
    ComposeClient::Compose,
    ComposeClient::Berth,
];

/// A minimal Debian 13 root filesystem.
pub(crate) fn install_debian_rootfs() -> PathBuf {
    install_once("debian-13-python", |dir| {
        // Precompile the bytecode, or Python would recompile all imports on every start.
        let steps = r#""$0" "$@" && chroot "$1" python3 -E -c "import flask.cli, redis""#;
        let mut script = Command::new("sh");
        script.args(["-c", steps]).arg(source_path("debian13.sh"));
        script.arg(dir).arg("--whole").args(BASE_PACKAGES);
        script
    })
}

/// An engine and the store in which it registers containers.
struct ComposeFixture {
    docker_fixture: DockerFixture,
    store: Store,
    // Declared last so that this directory, which holds the store's files, is removed only after the store stops.
    _files: Scratch,
}

impl ComposeFixture {
    fn new() -> Self {
        require_package("/usr/bin/docker-compose", "docker-compose");
        let base = install_debian_rootfs();
        let files = Scratch::new();
        let store = Store::start(&Berth::new(env!("CARGO_BIN_EXE_berth")), &files);
        let docker_fixture = DockerFixture::with_flags(&["--store", &store.url()]);
        let archive = files.join("base.tar");
        let mut tar = Command::new("tar");
        run(tar.arg("-cf").arg(&archive).arg("-C").arg(base).arg("."), LONG_TIMEOUT).ok();
        docker_fixture
            .docker(&["import", &archive.to_string_lossy(), "debian-base"])
            .ok();
        Self {
            docker_fixture,
            store,
            _files: files,
        }
    }

    /// Runs a Compose command in the project's directory.
    fn compose(&self, client: ComposeClient, project: &str, arguments: &[&str]) -> CommandOutput {
        let home = self.docker_fixture.scratch.path();
        let mut command = match client {
            ComposeClient::DockerCompose => command_with_clean_env("/usr/bin/docker-compose", home),
            ComposeClient::Compose => self.docker_fixture.command(&["compose"]),
            ComposeClient::Berth => {
                let mut berth = command_with_clean_env(env!("CARGO_BIN_EXE_berth"), home);
                berth
                    .env("BERTH_HOST", self.docker_fixture.engine.socket_url())
                    .arg("compose");
                berth
            }
        };
        command
            .env("DOCKER_HOST", self.docker_fixture.engine.socket_url())
            .current_dir(project_dir(project))
            .args(arguments);
        run(&mut command, LONG_TIMEOUT)
    }

    /// The address registered in the store for a service's port.
    fn registered_address(&self, service: &str, port: &str) -> Option<SocketAddr> {
        let key = format!("/v2/keys/services/{service}/{port}");
        let response = request(self.store.address(), "GET", &key, &[], b"").unwrap();
        response.json()["node"]["value"].as_str()?.parse().ok()
    }

    fn wait_registered(&self, service: &str, port: &str) -> SocketAddr {
        until(&format!("{service} in the store"), SHORT_TIMEOUT, || {
            self.registered_address(service, port)
        })
    }

    /// Asserts that no containers, networks, volumes or registrations remain.
    fn assert_cleaned_up(&self) {
        assert_eq!(self.docker_fixture.docker(&["ps", "-aq"]).ok(), "");
        assert_eq!(self.docker_fixture.docker(&["volume", "ls", "-q"]).ok(), "");
        let networks = self
            .docker_fixture
            .docker(&["network", "ls", "--filter=type=custom", "-q"]);
        assert_eq!(networks.ok(), "");
        // Empty directories are deleted shortly after their keys.
        until("a store without services", SHORT_TIMEOUT, || {
            let services = request(self.store.address(), "GET", "/v2/keys/services/", &[], b"").unwrap();
            let left = services.json()["node"]["nodes"].clone();
            left.as_array().is_none_or(Vec::is_empty).then_some(())
        });
    }

    fn teardown(self) {
        self.docker_fixture.teardown();
    }
}

fn project_dir(project: &str) -> PathBuf {
    source_path("projects").join(project)
}

/// Polls the address until it returns 200, and returns the body.
fn fetch_page(address: SocketAddr) -> String {
    until(&format!("a page at {address}"), SHORT_TIMEOUT, || {
        let response = request(address, "GET", "/", &[], b"").ok()?;
        (response.status == 200).then(|| response.text())
    })
}

#[test]
fn a_web_application_counts_in_redis_with_each_client() {
    let fixture = ComposeFixture::new();
    for client in COMPOSE_CLIENTS {
        fixture.compose(client, "counter", &["up", "-d"]).ok();
        let published = fixture.compose(client, "counter", &["port", "web", "5000"]);
        let published: SocketAddr = published.ok().parse().unwrap();
        assert_eq!(fetch_page(published), "visit 1", "{client:?}");
        assert_eq!(
            fetch_page(fixture.wait_registered("web", "5000-tcp")),
            "visit 2",
            "{client:?}"
        );
        fixture.wait_registered("redis", "6379-tcp");
        fixture
            .compose(client, "counter", &["down", "-v", "-t", STOP_TIMEOUT_SECS])
            .ok();
        fixture.assert_cleaned_up();
    }

    // Run the same application with plain `docker` commands.
    let docker = |arguments: &[&str]| fixture.docker_fixture.docker(arguments).ok().to_owned();
    let dir = project_dir("counter");
    docker(&["build", "-t", "counter", &dir.to_string_lossy()]);
    let redis = ["redis-server", "--protected-mode", "no"];
    docker(
        &[
            &["run", "-d", "--name=redis", "--expose=6379", "debian-base"],
            &redis[..],
        ]
        .concat(),
    );
    docker(&["run", "-d", "--name=web", "--link=redis", "counter"]);
    assert_eq!(fetch_page(fixture.wait_registered("web", "5000-tcp")), "visit 1");
    fixture.wait_registered("redis", "6379-tcp");
    docker(&["rm", "-fv", "web", "redis"]);
    fixture.assert_cleaned_up();
    fixture.teardown();
}

#[test]
fn three_tier_project_starts_in_dependency_order_with_each_client() {
    let fixture = ComposeFixture::new();
    let clients = if is_full_run() {
        &COMPOSE_CLIENTS[..]
    } else {
        &[ComposeClient::Compose][..]
    };
    for &client in clients {
        let compose = |arguments: &[&str]| fixture.compose(client, "tiers", arguments);
        let visit = || {
            compose(&["up", "-d"]).ok();
            let published = compose(&["port", "page", "5000"]);
            fetch_page(published.ok().parse().unwrap())
        };
        // Parse the visit counter instead of expecting a fixed value, because the health check of `app` also
        // increments it.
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
        compose(&["down", "-t", STOP_TIMEOUT_SECS]).ok();
        assert!(number(&visit()) > first, "{client:?}");
        compose(&["down", "-v", "-t", STOP_TIMEOUT_SECS]).ok();
        fixture.assert_cleaned_up();
    }
    fixture.teardown();
}
