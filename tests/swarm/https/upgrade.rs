//! From 0.3.0 to this version and back under load, by the steps of `docs/operate/upgrade.md`.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_harness::{Berth, HostOptions, Hosts, Repository, eventually, is_full_run, report_skip, request_within};

use super::load::Load;
use super::site::LONG_TIMEOUT;
use super::*;
use crate::keys_socket::SOCKET;
use crate::network::expect_healthy;
use crate::network::sockets::Namespace;
use crate::power::{boot, kill_host};
use crate::rolling_upgrade::{
    Api, DATA_MAP_COMMIT, StopOnDrop, Writer, assert_no_write_is_lost, build_commit, expect_progress,
};
use crate::services::fixture::Task;
use crate::volumes::volume_path;
use crate::{berth, expect_voters, host_list};

/// The hosts in the order of their restarts.
const HOSTS: [u8; 3] = [1, 0, 2];

/// The host of [`VOLUME`].
const HOME: u8 = 1;
const VOLUME: &str = "shop_data";

/// The highest format of `host.json` with which 0.3.0 starts.
const MAX_HOST_FORMAT: u64 = 9;

/// Timeout for restic, which runs at low priority on a busy machine.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(240);

const COMPOSE_FILE: &str = "
services:
  web:
    image: web
    environment: {PAGE: RELEASE}
    labels: {berth.https: shop.example.com}
    volumes: ['JOURNAL:/journal']
    healthcheck: {test: [CMD, wget, -qO-, 'http://127.0.0.1:8080/'], interval: 1s, retries: 100}
    deploy: {mode: global, update_config: {monitor: 500ms}}
  db:
    image: app
    command: httpd -f
    stop_signal: SIGKILL
    volumes: ['data:/data']
    deploy: {placement: {constraints: [node.hostname==host1]}, update_config: {monitor: 500ms}}
volumes:
  data:
";

#[derive(Clone, Copy, Debug)]
enum Query {
    Dns(&'static str),
    V2(&'static str),
    Consul(&'static str),
}

impl Query {
    /// The sorted addresses, or one entry with the error. The query is sent once.
    fn send(self, from: &Namespace) -> Vec<String> {
        let list = |target: String, list_pointer: &str, address_pointer: &str| -> Vec<String> {
            let body = match from.enter(|| request_within(SOCKET, "GET", &target, &[], b"", TIMEOUT)) {
                Ok(response) if response.status == 200 => response.json(),
                Ok(response) => return vec![response.text()],
                Err(error) => return vec![error.to_string()],
            };
            let entries = body.pointer(list_pointer).and_then(Value::as_array);
            let address = |entry: &Value| entry.pointer(address_pointer).unwrap().to_string();
            entries.into_iter().flatten().map(address).collect()
        };

        let mut addresses = match self {
            Self::Dns(name) => match resolve(from, name) {
                Ok(addresses) => Vec::from_iter(addresses.iter().map(ToString::to_string)),
                Err(error) => vec![error.to_string()],
            },
            Self::V2(name) => list(format!("/v2/keys/services/{name}"), "/node/nodes", "/value"),
            Self::Consul(name) => list(format!("/v1/health/service/{name}?passing"), "", "/Service/Address"),
        };
        addresses.sort();
        addresses
    }
}

/// Waits for a name server, since 0.3.0 empties `resolv.conf` for an instant when it starts or stops.
fn resolve(from: &Namespace, name: &str) -> io::Result<Vec<Ipv4Addr>> {
    until("a name server", TIMEOUT, || match from.try_resolve(name, TIMEOUT) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => None,
        result => Some(result),
    })
}

/// A container that repeats a query, and must always get the same instance of each host.
struct Lookup {
    from: Namespace,
    query: Query,
    expected: Vec<String>,
    /// The responses since the last check.
    responses: Mutex<Vec<Vec<String>>>,
}

impl Lookup {
    fn new(from: Namespace, query: Query) -> Self {
        let expected = expect_that(|| (query, query.send(&from)), |(_, found)| found.len() == HOSTS.len()).1;
        Self {
            from,
            query,
            expected,
            responses: Mutex::default(),
        }
    }

    fn repeat_until(&self, should_stop: &AtomicBool) {
        until("the end of the lookups", 4 * LONG_TIMEOUT, || {
            let response = self.query.send(&self.from);
            self.responses.lock().unwrap().push(response);
            should_stop.load(Ordering::Relaxed).then_some(())
        });
    }

    /// Waits for a query that is sent after this call, and returns how many it has checked.
    fn assert_none_lost(&self, during: &str) -> usize {
        let count = || self.responses.lock().unwrap().len();
        let start = count();
        until("two lookups", 2 * TIMEOUT, || (count() >= start + 2).then_some(()));

        let responses = std::mem::take(&mut *self.responses.lock().unwrap());
        let wrong = Vec::from_iter(responses.iter().filter(|response| **response != self.expected));
        let (name, query, expected) = (&self.from.name, self.query, &self.expected);
        assert!(
            wrong.is_empty(),
            "during {during}, {query:?} in {name} got {wrong:?} instead of {expected:?}"
        );
        responses.len()
    }
}

/// Three hosts with the stack `shop`, its backups, and on each host the containers `ordersN` and `cartsN`.
struct Shop {
    site: Site,
    repository: Repository,
}

impl Shop {
    fn start(version: &Berth) -> Self {
        berth_harness::need_root();
        // Each version must then start from a snapshot that the other has written.
        let options = HostOptions {
            flags: vec!["--snapshot-count=200".to_owned()],
            ..HostOptions::default()
        };
        let hosts = Hosts::start_with_options(version, 3, options);
        hosts.join_all();
        expect_voters(&hosts, 3);
        expect_healthy(&hosts);

        let site = Site::without_directory(hosts);
        site.set_directory(0, &site.ca.directory_url()).ok();
        site.point(SHOP, 0);
        fs::create_dir(site.hosts().path(0, "journal")).unwrap();
        let shop = Self {
            site,
            repository: Repository::empty(),
        };
        shop.project("first").compose("up -d").ok();

        for host in HOSTS {
            shop.site.expect_page(host, SHOP, "first");
            shop.site.hosts().install_restic(host);
            for name in ["orders", "carts"] {
                let create =
                    format!("create --stop-signal KILL --name {name}{host} -e SERVICE_NAME={name} app httpd -f");
                shop.site.berth_on(host, &create).ok();
            }
            shop.start_and_register(host);
        }

        let switch_on = format!("cluster set --backup-to {}", shop.repository.arguments());
        shop.site.berth(&switch_on).ok();
        let policy = format!("volume policy {VOLUME} --force --every 20s --max-pause 10m");
        shop.site.berth(&policy).ok();
        shop
    }

    /// The checkout of a release, with the client of the version that was installed last.
    fn project(&self, page: &str) -> Project {
        let journal = self.site.hosts().path(0, "journal");
        let file = COMPOSE_FILE.replace("RELEASE", page);
        Project::new(
            self.site.hosts(),
            "shop",
            &file.replace("JOURNAL", journal.to_str().unwrap()),
        )
    }

    fn container(&self, name: &str, host: u8) -> Namespace {
        let name = format!("{name}{host}");
        let pid = self
            .site
            .berth_on(host, &format!("inspect -f {{{{.State.Pid}}}} {name}"));
        Namespace::of_process(&name, pid.ok().parse().unwrap()).unwrap()
    }

    /// `orders` registers itself with Consul's API, and `carts` with a key. Neither does so again by itself.
    fn start_and_register(&self, host: u8) {
        self.site
            .berth_on(host, &format!("start orders{host} carts{host}"))
            .ok();

        let service = json!({"Name": "orders", "Port": 80, "Check": {"TCP": "localhost:80", "Interval": "2s"}});
        for (name, target, body) in [
            ("orders", "/v1/agent/service/register", service.to_string()),
            ("carts", "/v2/keys/services/carts/80-tcp?ttl=3600", String::new()),
        ] {
            let register = || request_within(SOCKET, "PUT", target, &[], body.as_bytes(), TIMEOUT);
            let response = self.container(name, host).enter(register).unwrap();
            assert!(response.status < 300, "{target}: {}", response.text());
        }
    }

    fn lookups(&self) -> Vec<Lookup> {
        let mut lookups = Vec::new();
        for host in HOSTS {
            for query in [Query::Dns("orders.berth"), Query::Consul("orders"), Query::V2("carts")] {
                lookups.push(Lookup::new(self.container("carts", host), query));
            }
        }
        for task in self.site.cluster.expect_running("shop_web", 3) {
            let from = Namespace::of_process(&format!("web on {:?}", task.host), task.pid).unwrap();
            lookups.push(Lookup::new(from, Query::Dns("tasks.web")));
        }
        lookups
    }

    /// The name, PID and start time of each running container.
    fn container_starts(&self) -> Vec<String> {
        let starts_on = |host| {
            let ids = self.site.berth_on(host, "ps -q");
            let format = "{{.Name}},{{.State.Pid}},{{.State.StartedAt}}";
            let starts = self.site.berth_on(host, &format!("inspect -f {format} {}", ids.ok()));
            Vec::from_iter(starts.ok().lines().map(str::to_owned))
        };
        let mut starts = HOSTS.map(starts_on).concat();
        starts.sort();
        starts
    }

    /// Writes `content` to the volume, and waits for the schedule to save it. Returns the snapshot's ID.
    fn expect_saved(&self, content: &str) -> String {
        fs::write(volume_path(self.site.hosts(), HOME, VOLUME).join("file"), content).unwrap();

        eventually(&format!("a snapshot of {content:?}"), BACKUP_TIMEOUT, || {
            let listed = self.site.berth(&format!("--output json volume snapshots {VOLUME}"));
            let rows: Value = serde_json::from_str(&listed.stdout).ok()?;
            let id = rows[0]["id"].as_str()?;
            let path = format!("/{VOLUME}/_data/file");
            (self.repository.restic(&["dump", "--no-lock", id, &path]).stdout == content).then(|| id.to_owned())
        })
    }

    /// Saves everything now. Returns the ID of the cluster's snapshot.
    fn back_up(&self) -> String {
        let hosts = self.site.hosts();
        let mut backup = hosts.command(0, "berth.sock", &["volume", "backup"]);
        hosts.lan.on_host(0, || run(&mut backup, BACKUP_TIMEOUT)).ok();

        let is_of_cluster = |snapshot: &&Value| snapshot["paths"].to_string().contains("store.backup");
        let snapshots = self.repository.snapshots();
        let newest = snapshots.iter().rfind(is_of_cluster).unwrap();
        newest["id"].as_str().unwrap().to_owned()
    }

    /// Restarts a host with the binary that was set last. Waits until all list it as ready, with `version`.
    fn install(&mut self, host: u8, version: &str) {
        let (old_proxy, name) = (self.site.proxy_pid(host), format!("host{host}"));
        assert!(self.site.hosts_mut().process(host).stop().success());
        self.site.hosts_mut().start_host(host, &name);

        let is_installed = |row: &Value| row["host"]["name"] == name && row["host"]["version"] == version;
        for reader in HOSTS {
            expect_that(
                || host_list(self.site.hosts(), reader),
                |rows| rows.iter().any(is_installed) && rows.iter().all(|row| row["silent"].is_null()),
            );
        }
        expect_that(
            || self.site.hosts().proxy_pids(host),
            |pids| pids.len() == 1 && pids[0] != old_proxy,
        );
    }

    /// The page's two checks before a downgrade.
    fn assert_can_go_back(&self) {
        for host in HOSTS {
            let config = fs::read(self.site.hosts().path(host, "data/cluster/host.json")).unwrap();
            let config: Value = serde_json::from_slice(&config).unwrap();
            assert_eq!(config["format"], MAX_HOST_FORMAT);
            assert!(!self.site.hosts().log(host).contains("omits old v2 events"));
        }
    }

    /// Installs `binary` on one host at a time, under requests, lookups and writes. `page` is the deployed release.
    #[allow(clippy::print_stdout, reason = "the test's log records the size of the load")]
    fn switch_under_load(&mut self, binary: &Berth, version: &str, page: &str, writers: &[Writer]) {
        let (lookups, before) = (self.lookups(), self.container_starts());
        let (mut load, should_stop) = (Load::start(&self.site, SHOP, &HOSTS), AtomicBool::new(false));
        self.site.hosts_mut().set_binary(binary);

        std::thread::scope(|scope| {
            let _guard = StopOnDrop(&should_stop);
            for lookup in &lookups {
                scope.spawn(|| lookup.repeat_until(&should_stop));
            }
            for writer in writers {
                scope.spawn(|| writer.write_until(&should_stop));
            }

            for host in HOSTS {
                let step = format!("the switch of host{host} to {version}");
                self.install(host, version);
                expect_progress(writers);
                self.expect_saved(&step);

                // While one host has 0.3.0, nothing can close the way back for the others.
                if host == HOSTS[0] {
                    let protect = self.project(page).with_client(&berth()).compose("protect");
                    protect.assert_fails("newer berth");
                }
                self.assert_can_go_back();

                assert_eq!(load.assert_none_lost(&step), page);
                let count: usize = lookups.iter().map(|lookup| lookup.assert_none_lost(&step)).sum();
                assert_eq!(self.container_starts(), before, "after {step}");
                println!("{step}: {count} lookups, and {} requests so far", load.checked_count());
            }
        });
        assert_no_write_is_lost(self.site.hosts(), writers);

        // The other version's client finds nothing to change.
        self.project(page).compose("up -d").ok();
        assert_eq!(self.container_starts(), before);
        load.assert_none_lost(&format!("a deploy by {version}"));
    }

    /// Runs a Compose command in the checkout of `page`, after which all hosts must serve that.
    fn release_under_load(&self, line: &str, page: &str) {
        let mut load = Load::start(&self.site, SHOP, &HOSTS);
        self.project(page).compose(line).ok();
        assert_eq!(load.assert_none_lost(line), page);
    }

    /// Only a reboot replaces a host's keeper.
    fn reboot(&mut self, host: u8) {
        kill_host(self.site.hosts_mut(), host);
        self.site.hosts().kill_proxies(host);
        boot(self.site.hosts_mut(), host);

        for (service, count) in [("shop_web", 3), ("shop_db", 1)] {
            let runs = |tasks: &[Task]| tasks.len() == count && tasks.iter().all(Task::is_alive);
            self.site.cluster.expect_serving(service, runs);
        }
        expect_healthy(self.site.hosts());
        self.start_and_register(host);
    }

    /// Restores a snapshot over the volume, and returns its file.
    fn restore(&self, snapshot: &str) -> String {
        let hosts = self.site.hosts();
        let arguments = ["volume", "restore", VOLUME, "--yes", "--snapshot", snapshot];
        let mut restore = hosts.command(0, "berth.sock", &arguments);
        hosts.lan.on_host(0, || run(&mut restore, BACKUP_TIMEOUT)).ok();

        self.site.cluster.expect_running("shop_db", 1);
        fs::read_to_string(volume_path(hosts, HOME, VOLUME).join("file")).unwrap()
    }

    /// Recovers the cluster on a new host, and returns its index.
    fn recover(&mut self, snapshot: &str) -> u8 {
        let host = self.site.hosts_mut().add_host();
        let hosts = self.site.hosts();
        hosts.install_restic(host);

        let line = format!(
            "recover {} --stopped --snapshot {snapshot}",
            self.repository.arguments()
        );
        let mut recover = hosts.command(host, "berth.sock", &Vec::from_iter(line.split_whitespace()));
        hosts.lan.on_host(host, || run(&mut recover, BACKUP_TIMEOUT)).ok();
        host
    }
}

#[test]
fn version_0_3_0_is_upgraded_and_restored_without_losing_a_request_or_lookup() {
    if !is_full_run() {
        return report_skip("a cluster of 0.3.0, without BERTH_TEST_FULL=1");
    }
    let older = build_commit(DATA_MAP_COMMIT);
    let mut shop = Shop::start(&older);
    let writers = [(0, Api::V2), (2, Api::V3)].map(|(host, api)| Writer::new(shop.site.hosts(), host, api));

    shop.switch_under_load(&berth(), env!("CARGO_PKG_VERSION"), "first", &writers);

    // This leaves 0.3.0 a keeper, tasks, registrations, a release and backups that it has not made.
    shop.reboot(HOME);
    shop.site.expect_page(HOME, SHOP, "first");
    shop.release_under_load("up -d", "second");
    shop.site.berth("set /saved-by newer").ok();
    let volume_snapshot = shop.expect_saved("newer");
    let cluster_snapshot = shop.back_up();
    let file = shop.site.hosts().path(0, "store.backup").display().to_string();
    shop.site.berth(&format!("backup {file}")).ok();

    shop.switch_under_load(&older, "0.3.0", "second", &writers);

    shop.release_under_load("rollback", "first");
    shop.site.berth("set /saved-by older").ok();
    shop.back_up();
    assert_eq!(shop.site.ca.order_count(), 1);

    assert_eq!(shop.restore(&volume_snapshot), "newer");
    let store = shop.site.hosts().path(0, "data/restored");
    shop.site
        .berth(&format!("restore {file} --data-dir {}", store.display()))
        .ok();
    let recovered = shop.recover(&cluster_snapshot);
    assert_eq!(shop.site.berth_on(recovered, "get /saved-by").ok(), "newer");
}
