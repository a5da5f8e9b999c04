//! Two hosts with one subnet: a name leads to the container that has it, or nowhere, and never to a stranger with its address.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use berth_harness::{Engine, Finished, Lan, Scratch, Store, until};

use crate::reference::Daemon;
use crate::{Bench, berth, skipped};

const PATIENCE: Duration = Duration::from_secs(30);

/// What a container gets at `http://NAME/who`.
fn ask(bench: &Bench, flags: &[&str], name: &str) -> Finished {
    let url = format!("http://{name}/who");
    let words = [&["run", "--rm"], flags, &["app", "wget", "-q", "-O", "-", &url]];
    bench.docker.run(&words.concat())
}

fn serve(bench: &Bench, name: &str, flags: &[&str], word: &str) {
    let script = format!("echo {word} >/www/who; exec httpd -f -p 80 -h /www");
    let words = [
        &["run", "-d", "--name", name],
        flags,
        &["app", "sh", "-c", &script],
    ];
    bench.docker.ok(&words.concat());
}

struct World {
    engines: Vec<Bench>,
    store: Store,
    lan: Lan,
    _scratch: Scratch,
}

impl World {
    fn new() -> Self {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, 2);
        let listen = format!("{}:2379", lan.address(0));
        let store = lan.on(0, || {
            Store::start_at(&berth(), &scratch.join("store"), &listen, &[])
        });
        let subnet = scratch.subnet();
        let start = |host: u8| {
            lan.on(host, || {
                let own = Scratch::new();
                let flags = ["--store", &store.url(), "--ttl", "3"];
                let engine = Engine::start_on(&berth(), &own, &subnet, &flags);
                Bench::of(own, Daemon::Berth(engine), |clients| {
                    clients.into_iter().next().unwrap()
                })
            })
        };
        Self {
            engines: vec![start(0), start(1)],
            store,
            lan,
            _scratch: scratch,
        }
    }

    /// What berth says on a host about the service `db`.
    fn say(&self, host: u8, word: &str) -> Finished {
        let url = self.store.url();
        self.lan
            .on(host, || berth().run(&["--endpoints", &url, word, "db"]))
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

#[test]
fn an_address_on_a_bridge_counts_on_its_own_host() {
    if skipped("services of other hosts") {
        return;
    }
    let world = World::new();
    let [here, there] = world.engines.as_slice() else {
        panic!("two hosts")
    };
    serve(here, "other", &[], "stranger");
    serve(there, "db", &["--expose", "80"], "there");
    let address = here.address("other");
    assert_eq!(address, there.address("db"));
    let said = until("a word about the service", PATIENCE, || {
        let said = world.say(0, "why");
        said.stdout.contains("publish the port there").then_some(said)
    });
    assert_eq!(said.code, 1, "{}", said.stdout);
    let missing = world.say(0, "lookup");
    assert_eq!((missing.code, missing.stdout.as_str()), (1, ""));
    assert!(
        missing.stderr.contains("is reached from here"),
        "{}",
        missing.stderr
    );
    assert_eq!(world.say(1, "lookup").ok(), format!("{address}:80"));
    // The resolver of containers hears of the service at its own time.
    until("the log to say so", PATIENCE, || {
        assert_eq!(ask(here, &[], "db.berth").stdout, "");
        here.engine.log().contains("this host cannot reach").then_some(())
    });
    assert_eq!(ask(here, &["--link", "db:db"], "db").stdout, "");
    assert_eq!(ask(there, &[], "db.berth").ok(), "there");
    // One of this host is found among those of others.
    serve(here, "db", &["--expose", "80"], "here");
    assert_eq!(ask(here, &[], "db.berth").ok(), "here");
    assert_eq!(world.say(0, "lookup").ok(), format!("{}:80", here.address("db")));
    world.finish();
}
