//! Two hosts with the same bridge subnet: a name resolves to the right container or not at all, never to an
//! unrelated container with the same IP address.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use berth_harness::{CommandOutput, Engine, Lan, Scratch, Store, until};

use crate::reference::Daemon;
use crate::{TestBench, berth, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// Fetches `http://NAME/who` from a new container.
fn fetch_from_new_container(bench: &TestBench, flags: &[&str], name: &str) -> CommandOutput {
    let url = format!("http://{name}/who");
    let args = [&["run", "--rm"], flags, &["app", "wget", "-q", "-O", "-", &url]];
    bench.docker.run(&args.concat())
}

fn run_http_server(bench: &TestBench, name: &str, flags: &[&str], reply: &str) {
    let script = format!("echo {reply} >/www/who; exec httpd -f -p 80 -h /www");
    let args = [&["run", "-d", "--name", name], flags, &["app", "sh", "-c", &script]];
    bench.docker.ok(&args.concat());
}

struct TwoHostFixture {
    engines: Vec<TestBench>,
    store: Store,
    lan: Lan,
    _scratch: Scratch,
}

impl TwoHostFixture {
    fn new() -> Self {
        let scratch = Scratch::new();
        let lan = Lan::new(&scratch, 2);
        let listen = format!("{}:2379", lan.address(0));
        let store = lan.on_host(0, || Store::start_at(&berth(), &scratch.join("store"), &listen, &[]));
        let subnet = scratch.subnet();
        let start = |host: u8| {
            lan.on_host(host, || {
                let host_scratch = Scratch::new();
                let flags = ["--store", &store.url(), "--ttl", "3"];
                let engine = Engine::start_with_subnet(&berth(), &host_scratch, &subnet, &flags);
                TestBench::with_engine(host_scratch, Daemon::Berth(engine), |clients| {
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

    /// Runs `berth <subcommand> db` on the given host.
    fn query_service(&self, host: u8, subcommand: &str) -> CommandOutput {
        let url = self.store.url();
        self.lan
            .on_host(host, || berth().run(&["--endpoints", &url, subcommand, "db"]))
    }

    fn finish(mut self) {
        for (host, engine) in (0..).zip(self.engines.drain(..)) {
            engine.remove_all_containers();
            self.lan.on_host(host, || engine.finish());
        }
    }
}

impl Drop for TwoHostFixture {
    fn drop(&mut self) {
        for (host, engine) in (0..).zip(self.engines.drain(..)) {
            // Tear down each engine in its own network namespace. One failure must not prevent the other teardowns.
            let removed = catch_unwind(AssertUnwindSafe(|| self.lan.on_host(host, || drop(engine))));
            drop(removed);
        }
    }
}

#[test]
fn bridge_address_is_resolved_only_on_its_own_host() {
    if skip_on_reference("services of other hosts") {
        return;
    }
    let fixture = TwoHostFixture::new();
    let [local, remote] = fixture.engines.as_slice() else {
        panic!("two hosts")
    };
    run_http_server(local, "other", &[], "stranger");
    run_http_server(remote, "db", &["--expose", "80"], "there");
    let address = local.container_address("other");
    assert_eq!(address, remote.container_address("db"));
    let output = until("berth why to explain the service", TIMEOUT, || {
        let output = fixture.query_service(0, "why");
        output.stdout.contains("publish the port there").then_some(output)
    });
    assert_eq!(output.code, 1, "{}", output.stdout);
    let missing = fixture.query_service(0, "lookup");
    assert_eq!((missing.code, missing.stdout.as_str()), (1, ""));
    assert!(missing.stderr.contains("is reached from here"), "{}", missing.stderr);
    assert_eq!(fixture.query_service(1, "lookup").ok(), format!("{address}:80"));
    // The containers' DNS resolver learns about the service asynchronously.
    until("the unreachable service to be logged", TIMEOUT, || {
        assert_eq!(fetch_from_new_container(local, &[], "db.berth").stdout, "");
        local.engine.log().contains("this host cannot reach").then_some(())
    });
    assert_eq!(fetch_from_new_container(local, &["--link", "db:db"], "db").stdout, "");
    assert_eq!(fetch_from_new_container(remote, &[], "db.berth").ok(), "there");
    // The service name resolves to the instance on this host, even when other hosts have unreachable instances.
    run_http_server(local, "db", &["--expose", "80"], "here");
    assert_eq!(fetch_from_new_container(local, &[], "db.berth").ok(), "here");
    assert_eq!(
        fixture.query_service(0, "lookup").ok(),
        format!("{}:80", local.container_address("db"))
    );
    fixture.finish();
}

#[test]
fn link_prefers_a_service_to_an_id_that_starts_with_its_name() {
    if skip_on_reference("links to services") {
        return;
    }
    let fixture = TwoHostFixture::new();
    let bench = &fixture.engines[0];
    run_http_server(bench, "other", &[], "stranger");
    let id = bench.docker.ok(&["inspect", "-f", "{{.Id}}", "other"]);
    let name = &id[..10];
    let link = ["--link", &format!("{name}:db")];
    let expect_reply = |reply: &str| {
        until(&format!("the link to reach the {reply}"), TIMEOUT, || {
            (fetch_from_new_container(bench, &link, "db").stdout.trim() == reply).then_some(())
        });
    };
    expect_reply("stranger");
    let label = format!("berth.service={name}");
    run_http_server(bench, "instance", &["--expose", "80", "-l", &label], "service");
    expect_reply("service");
    fixture.finish();
}
