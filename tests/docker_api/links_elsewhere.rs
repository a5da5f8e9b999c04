//! Links to services that run on other hosts: the linked app knows one name and one port, wherever the service goes.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use berth_harness::{Finished, Lan, Scratch, Store, until};

use crate::registration::join;
use crate::{Bench, berth, skipped};

const PATIENCE: Duration = Duration::from_secs(30);

/// A store and an engine on each of three hosts.
struct World {
    engines: Vec<Bench>,
    store: Store,
    lan: Lan,
    _scratch: Scratch,
}

impl World {
    fn new() -> Self {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, 3);
        let listen = format!("{}:2379", lan.address(0));
        let store = lan.on(0, || {
            Store::start_at(&berth(), &scratch.join("store"), &listen, &[])
        });
        let engines: Vec<Bench> = std::thread::scope(|scope| {
            let start = |host: u8| {
                let (lan, store) = (&lan, &store);
                scope.spawn(move || {
                    let address = lan.address(host).to_string();
                    lan.on(host, || join(store, &["--advertise-host", &address]))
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

    /// Runs the service on a host; it answers with this word.
    fn serve(&self, host: usize, word: &str) {
        let script = format!("echo {word} >/www/who; exec httpd -f -p 6379 -h /www");
        let words = [
            "run",
            "-d",
            "--name",
            "redis",
            "-p",
            "7000:6379",
            "app",
            "sh",
            "-c",
        ];
        self.engines[host].docker.ok(&[&words[..], &[&script]].concat());
    }

    /// Waits until the service is registered, or not.
    fn wait(&self, registered: bool) {
        let url = self.store.url();
        until("the service in the store", PATIENCE, || {
            let found = self
                .lan
                .within(|| berth().run(&["--endpoints", &url, "lookup", "redis"]));
            ((found.code == 0) == registered).then_some(())
        });
    }

    fn finish(mut self) {
        for (host, engine) in (0..).zip(self.engines.drain(..)) {
            engine.clear();
            self.lan.on(host, || engine.finish());
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for (host, engine) in (0..).zip(self.engines.drain(..)) {
            // An engine is removed where it runs. One that cannot be removed must not keep the others.
            let removed = catch_unwind(AssertUnwindSafe(|| self.lan.on(host, || drop(engine))));
            drop(removed);
        }
    }
}

/// What the app gets from `http://db:6379/who`.
fn ask(app: &Bench, container: &str) -> Finished {
    let words = [
        "exec", container, "busybox", "timeout", "20", "wget", "-q", "-O", "-",
    ];
    app.docker.run(&[&words[..], &["http://db:6379/who"]].concat())
}

#[test]
fn a_linked_service_is_reached_wherever_it_runs() {
    if skipped("links to services of other hosts") {
        return;
    }
    let mut world = World::new();
    let run = ["run", "-d", "--name", "web", "--link", "redis:db", "app"];
    // It has the service's port itself, too.
    let run = [&run[..], &["httpd", "-f", "-p", "6379", "-h", "/tmp"]].concat();
    let missing = world.engines[0].docker.run(&run);
    missing.refused("could not get container for redis: No such container: redis");
    world.serve(1, "second");
    world.wait(true);
    until("the service at the other host", PATIENCE, || {
        (world.engines[0].docker.run(&run).code == 0).then_some(())
    });
    assert_eq!(ask(&world.engines[0], "web").ok(), "second");
    looks_like_a_link(&world.engines[0]);
    // It moves, and whoever asks meanwhile waits.
    world.engines[1].docker.ok(&["rm", "-f", "redis"]);
    world.wait(false);
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| ask(&world.engines[0], "web"));
        world.serve(2, "third");
        assert_eq!(waits.join().unwrap().ok(), "third");
    });
    let app = &mut world.engines[0];
    app.engine.kill();
    world.lan.on(0, || app.engine.restart());
    assert_eq!(ask(app, "web").ok(), "third", "after a restart of the engine");
    in_a_network_of_users(&world);
    // A container of this host goes before the service.
    world.serve(0, "here");
    let app = &world.engines[0];
    app.docker.ok(&[
        "run", "-d", "--name", "near", "--link", "redis:db", "app", "sleep", "1000",
    ]);
    assert_eq!(ask(app, "near").ok(), "here");
    let hosts = app.docker.ok(&["exec", "near", "cat", "/etc/hosts"]);
    assert!(
        hosts.contains(&format!("{}\tdb", app.address("redis"))),
        "{hosts}"
    );
    world.finish();
}

fn looks_like_a_link(app: &Bench) {
    let docker = &app.docker;
    let hosts = docker.ok(&["exec", "web", "cat", "/etc/hosts"]);
    assert!(hosts.contains("127.0.12.1\tdb redis\n"), "{hosts}");
    let environment = docker.ok(&["exec", "web", "sh", "-c", "tr '\\0' '\\n' < /proc/1/environ"]);
    for wanted in [
        "DB_NAME=/web/db",
        "DB_PORT=tcp://127.0.12.1:6379",
        "DB_PORT_6379_TCP_ADDR=127.0.12.1",
        "DB_PORT_6379_TCP_PORT=6379",
    ] {
        assert!(environment.lines().any(|line| line == wanted), "{environment}");
    }
    assert_eq!(
        docker.ok(&["inspect", "-f", "{{.HostConfig.Links}}", "web"]),
        "[/redis:/web/db]"
    );
}

fn in_a_network_of_users(world: &World) {
    let app = &world.engines[0];
    let subnet = crate::networks::subnet(app, 1);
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
    assert_eq!(ask(app, "other").ok(), "third");
}
