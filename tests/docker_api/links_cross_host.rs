//! Links to services on other hosts: the app keeps using the same name and port when the service moves.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use berth_harness::{CommandOutput, Lan, Scratch, Store, until};

use crate::registration::start_registering_engine;
use crate::{TestBench, berth, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Three hosts, each with an engine, sharing one store.
struct ThreeHostFixture {
    engines: Vec<TestBench>,
    store: Store,
    lan: Lan,
    _scratch: Scratch,
}

impl ThreeHostFixture {
    fn new() -> Self {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, 3);
        let listen = format!("{}:2379", lan.address(0));
        let store = lan.on_host(0, || Store::start_at(&berth(), &scratch.join("store"), &listen, &[]));
        let engines: Vec<TestBench> = std::thread::scope(|scope| {
            let start = |host: u8| {
                let (lan, store) = (&lan, &store);
                scope.spawn(move || {
                    let address = lan.address(host).to_string();
                    lan.on_host(host, || {
                        start_registering_engine(store, &["--advertise-host", &address])
                    })
                })
            };
            let starts = [start(0), start(1), start(2)];
            starts.into_iter().map(|start| start.join().unwrap()).collect()
        });
        Self {
            engines,
            store,
            lan,
            _scratch: scratch,
        }
    }

    /// Runs an HTTP server container named `redis` on the given host. It serves `reply` at `/who`.
    fn run_service_on_host(&self, host: usize, reply: &str) {
        let script = format!("echo {reply} >/www/who; exec httpd -f -p 6379 -h /www");
        let args = ["run", "-d", "--name", "redis", "-p", "7000:6379", "app", "sh", "-c"];
        self.engines[host].docker.ok(&[&args[..], &[&script]].concat());
    }

    /// Waits until the service is registered or deregistered, according to `registered`.
    fn wait_for_registration(&self, registered: bool) {
        let url = self.store.url();
        until("the service in the store", TIMEOUT, || {
            let found = self
                .lan
                .run_in_bridge_netns(|| berth().run(&["--endpoints", &url, "lookup", "redis"]));
            ((found.code == 0) == registered).then_some(())
        });
    }

    fn finish(mut self) {
        for (host, engine) in (0..).zip(self.engines.drain(..)) {
            engine.remove_all_containers();
            self.lan.on_host(host, || engine.finish());
        }
    }
}

impl Drop for ThreeHostFixture {
    fn drop(&mut self) {
        for (host, engine) in (0..).zip(self.engines.drain(..)) {
            // Tear down each engine in its own network namespace. One failure must not prevent the other teardowns.
            let removed = catch_unwind(AssertUnwindSafe(|| self.lan.on_host(host, || drop(engine))));
            drop(removed);
        }
    }
}

/// Fetches `http://db:6379/who` from inside the container.
fn fetch_via_link(app: &TestBench, container: &str) -> CommandOutput {
    let args = ["exec", container, "busybox", "timeout", "20", "wget", "-q", "-O", "-"];
    app.docker.run(&[&args[..], &["http://db:6379/who"]].concat())
}

#[test]
fn a_linked_service_is_reached_wherever_it_runs() {
    if skip_on_reference("links to services of other hosts") {
        return;
    }
    let mut fixture = ThreeHostFixture::new();
    let run = ["run", "-d", "--name", "web", "--link", "redis:db", "app"];
    // The app itself listens on the same port as the linked service.
    let run = [&run[..], &["httpd", "-f", "-p", "6379", "-h", "/tmp"]].concat();
    let missing = fixture.engines[0].docker.run(&run);
    missing.assert_fails("could not get container for redis: No such container: redis");
    fixture.run_service_on_host(1, "second");
    fixture.wait_for_registration(true);
    until("the service at the other host", TIMEOUT, || {
        (fixture.engines[0].docker.run(&run).code == 0).then_some(())
    });
    assert_eq!(fetch_via_link(&fixture.engines[0], "web").ok(), "second");
    assert_link_hosts_and_env(&fixture.engines[0]);
    // Move the linked service to another host. A request made in the meantime waits until the service is running again.
    fixture.engines[1].docker.ok(&["rm", "-f", "redis"]);
    fixture.wait_for_registration(false);
    std::thread::scope(|scope| {
        let pending = scope.spawn(|| fetch_via_link(&fixture.engines[0], "web"));
        fixture.run_service_on_host(2, "third");
        assert_eq!(pending.join().unwrap().ok(), "third");
    });
    let app = &mut fixture.engines[0];
    app.engine.kill();
    fixture.lan.on_host(0, || app.engine.restart());
    assert_eq!(
        fetch_via_link(app, "web").ok(),
        "third",
        "after a restart of the engine"
    );
    check_user_defined_network(&fixture);
    // A local container takes precedence over a registered service of the same name.
    fixture.run_service_on_host(0, "here");
    let app = &fixture.engines[0];
    app.docker.ok(&[
        "run", "-d", "--name", "near", "--link", "redis:db", "app", "sleep", "1000",
    ]);
    assert_eq!(fetch_via_link(app, "near").ok(), "here");
    let hosts = app.docker.ok(&["exec", "near", "cat", "/etc/hosts"]);
    assert!(
        hosts.contains(&format!("{}\tdb", app.container_address("redis"))),
        "{hosts}"
    );
    fixture.finish();
}

fn assert_link_hosts_and_env(app: &TestBench) {
    let docker = &app.docker;
    let hosts = docker.ok(&["exec", "web", "cat", "/etc/hosts"]);
    assert!(hosts.contains("127.0.12.1\tdb redis\n"), "{hosts}");
    let environment = docker.ok(&["exec", "web", "sh", "-c", "tr '\\0' '\\n' < /proc/1/environ"]);
    for expected in [
        "DB_NAME=/web/db",
        "DB_PORT=tcp://127.0.12.1:6379",
        "DB_PORT_6379_TCP_ADDR=127.0.12.1",
        "DB_PORT_6379_TCP_PORT=6379",
    ] {
        assert!(environment.lines().any(|line| line == expected), "{environment}");
    }
    assert_eq!(
        docker.ok(&["inspect", "-f", "{{.HostConfig.Links}}", "web"]),
        "[/redis:/web/db]"
    );
}

fn check_user_defined_network(fixture: &ThreeHostFixture) {
    let app = &fixture.engines[0];
    let subnet = crate::networks::unique_subnet(app, 1);
    app.docker.ok(&["network", "create", "--subnet", &subnet, "net"]);
    app.docker.ok(&[
        "run",
        "-d",
        "--name",
        "other",
        "--network",
        "net",
        "--link",
        "redis:db",
        "app",
        "sleep",
        "1000",
    ]);
    assert_eq!(fetch_via_link(app, "other").ok(), "third");
}
