//! From the previous release to this one under load, by the steps of `docs/operate/upgrade.md`.

use std::fs;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use berth_harness::{Berth, HostOptions, Hosts, Repository, eventually, is_full_run, report_skip, request_within};

use super::load::Load;
use super::site::LONG_TIMEOUT;
use super::*;
use crate::join::cluster_key_request;
use crate::keys_socket::SOCKET;
use crate::network::expect_healthy;
use crate::network::sockets::Namespace;
use crate::power::{boot, kill_host};
use crate::rolling_upgrade::{Api, StopOnDrop, Writer, assert_no_write_is_lost, expect_progress, previous_release};
use crate::services::fixture::Task;
use crate::volumes::volume_path;
use crate::{berth, expect_voters, host_list};

/// The hosts in the order of their restarts.
const HOSTS: [u8; 3] = [1, 0, 2];

/// The host of [`VOLUME`].
const HOME: u8 = 1;
const VOLUME: &str = "shop_data";

/// The highest format of `host.json` with which the previous release starts.
const MAX_PREVIOUS_HOST_FORMAT: u64 = 10;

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
  worker:
    image: app
    command: sleep 10000
    stop_signal: SIGKILL
    deploy: {replicas: 3, update_config: {monitor: 500ms}, rollback_config: {monitor: 500ms}}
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
            Self::Dns(name) => match from.try_resolve(name, TIMEOUT) {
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

    /// The checkout of a release, with the first host's client.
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

    /// Restarts a host with `binary`. Waits until all list it as ready, with that version.
    fn install(&mut self, host: u8, binary: &Berth) {
        let version = version_of(binary);
        let keeps_proxy = version == version_of(self.site.hosts().binary_of(host));
        self.site.hosts_mut().set_binary(binary);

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
            |pids| pids.len() == 1 && (pids[0] == old_proxy) == keeps_proxy,
        );
    }

    /// Installs each binary on its host, under requests, lookups and writes. `page` is the deployed release.
    #[allow(clippy::print_stdout, reason = "the test's log records the size of the load")]
    fn switch_under_load(&mut self, steps: &[(u8, &Berth)], page: &str, writers: &[Writer]) {
        let (lookups, before) = (self.lookups(), self.container_starts());
        let (mut load, should_stop) = (Load::start(&self.site, SHOP, &HOSTS), AtomicBool::new(false));

        std::thread::scope(|scope| {
            let _guard = StopOnDrop(&should_stop);
            for lookup in &lookups {
                scope.spawn(|| lookup.repeat_until(&should_stop));
            }
            for writer in writers {
                scope.spawn(|| writer.write_until(&should_stop));
            }

            for &(host, binary) in steps {
                let step = format!("the switch of host{host} to {}", version_of(binary));
                self.install(host, binary);
                expect_progress(writers);
                self.expect_saved(&step);

                assert_eq!(load.assert_none_lost(&step), page);
                let count: usize = lookups.iter().map(|lookup| lookup.assert_none_lost(&step)).sum();
                assert_eq!(self.container_starts(), before, "after {step}");
                println!("{step}: {count} lookups, and {} requests so far", load.checked_count());
            }
        });
        assert_no_write_is_lost(self.site.hosts(), writers);
    }

    /// Whether a host's `host.json` lets the previous release start.
    fn can_go_back(&self, host: u8) -> bool {
        let config = fs::read(self.site.hosts().path(host, "data/cluster/host.json")).unwrap();
        let config: Value = serde_json::from_slice(&config).unwrap();
        config["format"].as_u64().unwrap() <= MAX_PREVIOUS_HOST_FORMAT
    }

    fn cluster_version(&self) -> String {
        let response = cluster_key_request(self.site.hosts(), "GET", "version", "").json();
        response["node"]["value"].as_str().unwrap().to_owned()
    }

    /// Checks that a deploy is refused with these fragments, and changes nothing.
    fn assert_deploy_is_refused(&self, fragments: &[&str]) {
        let specs =
            || ["shop_web", "shop_db", "shop_worker"].map(|name| self.site.cluster.inspect(name)["Spec"].take());
        let before = specs();

        let output = self.project("refused").compose("up -d");

        for fragment in fragments {
            output.assert_fails(fragment);
        }
        let dry_run = self.project("refused").compose("up --dry-run");
        assert!(dry_run.stderr.contains(fragments[0]), "{dry_run:?}");
        assert_eq!(specs(), before);
        assert_eq!(self.cluster_version(), "1");
    }

    /// Uses each command that needs no new cluster version, and leaves three workers.
    fn operate_the_workers(&self) {
        let (cluster, project) = (&self.site.cluster, self.project("first"));

        project.compose("scale worker=2").ok();
        let old = cluster.expect_running("shop_worker", 2);

        cluster.update("shop_worker", "-d --env-add MIXED=yes").ok();
        let updated = cluster.expect_replaced("shop_worker", &old);
        cluster.expect_update_state("shop_worker", "completed");

        cluster.docker("service rollback -d shop_worker").ok();
        cluster.expect_replaced("shop_worker", &updated);
        cluster.expect_update_state("shop_worker", "rollback_completed");

        project.compose("stop worker").ok();
        cluster.expect_running("shop_worker", 0);

        project.compose("start worker").ok();
        project.compose("scale worker=3").ok();
        cluster.expect_running("shop_worker", 3);
    }

    /// The host that runs the scheduler.
    fn scheduler(&self) -> u8 {
        until("a scheduler", TIMEOUT, || {
            let nodes = self.site.cluster.get("/nodes").json();
            let leader = nodes
                .as_array()?
                .iter()
                .find(|node| node["ManagerStatus"]["Leader"] == true)?;
            let name = leader["Description"]["Hostname"].as_str()?;
            name.trim_start_matches("host").parse().ok()
        })
    }

    /// Restarts the scheduler's host until `host` has taken over.
    fn make_scheduler(&mut self, host: u8) {
        until(&format!("the scheduler on host{host}"), LONG_TIMEOUT, || {
            let current = self.scheduler();
            if current != host {
                let binary = self.site.hosts().binary_of(current).clone();
                self.install(current, &binary);
            }
            (current == host).then_some(())
        });
    }

    /// Cuts the power of a host with a worker, and waits until the others run all three.
    fn expect_failover_from(&mut self, host: u8) {
        let is_on_host = |task: &Task| task.host == Some(host);
        let old = self.site.cluster.expect_running("shop_worker", 3);
        if !old.iter().any(is_on_host) {
            self.site.cluster.update("shop_worker", "--force").ok();
        }
        self.site
            .cluster
            .expect_serving("shop_worker", |tasks| tasks.len() == 3 && tasks.iter().any(is_on_host));

        kill_host(self.site.hosts_mut(), host);
        self.site.hosts().kill_proxies(host);

        self.site.cluster.expect_serving("shop_worker", |tasks| {
            tasks.len() == 3 && !tasks.iter().any(is_on_host) && tasks.iter().all(Task::is_alive)
        });
        self.site.expect_page(0, SHOP, "first");
    }

    /// Runs a Compose command in the checkout of `page`, after which all hosts must serve that.
    fn release_under_load(&self, line: &str, page: &str) {
        let mut load = Load::start(&self.site, SHOP, &HOSTS);
        self.project(page).compose(line).ok();
        assert_eq!(load.assert_none_lost(line), page);
    }

    /// Starts a host that has lost its power, with the release that it had.
    fn boot(&mut self, host: u8) {
        let binary = self.site.hosts().binary_of(host).clone();
        self.site.hosts_mut().set_binary(&binary);
        boot(self.site.hosts_mut(), host);

        for (service, count) in [("shop_web", 3), ("shop_db", 1)] {
            let runs = |tasks: &[Task]| tasks.len() == count && tasks.iter().all(Task::is_alive);
            self.site.cluster.expect_serving(service, runs);
        }
        expect_healthy(self.site.hosts());
        self.site.expect_page(host, SHOP, "first");
        self.start_and_register(host);
    }

    /// Checks that `older` neither joins the cluster nor starts on one of its hosts.
    fn assert_shuts_out(&mut self, older: &Berth) {
        let join = self.site.berth("cluster token");
        let hosts = self.site.hosts_mut();
        hosts.set_binary(older);
        let newcomer = hosts.add_host();

        let arguments = Vec::from_iter(join.ok().split_whitespace().skip(1));
        hosts.run_berth(newcomer, &arguments).assert_fails(&version_of(older));
        assert_eq!(host_list(hosts, 0).len(), HOSTS.len());

        assert!(hosts.process(2).stop().success());
        hosts.launch_host(2, "host2", &[]);
        assert!(!hosts.process(2).wait(TIMEOUT).success());
        assert!(hosts.log(2).contains("newer berth"), "{}", hosts.log(2));

        hosts.set_binary(&berth());
        hosts.start_host(2, "host2");
        expect_healthy(hosts);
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

fn version_of(binary: &Berth) -> String {
    binary.run(&["--version"]).ok().split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn previous_release_is_upgraded_without_losing_a_request_or_lookup() {
    if !is_full_run() {
        return report_skip("a cluster of the previous release, without BERTH_TEST_FULL=1");
    }
    let (older, newer) = (previous_release(), berth());
    let mut shop = Shop::start(&older);
    let writers = [(0, Api::V2), (2, Api::V3)].map(|(host, api)| Writer::new(shop.site.hosts(), host, api));

    shop.site.berth("set /saved-by older").ok();
    let volume_snapshot = shop.expect_saved("older");
    let cluster_snapshot = shop.back_up();

    shop.switch_under_load(&[(1, &newer), (0, &newer)], "first", &writers);
    shop.assert_deploy_is_refused(&["host2"]);
    shop.operate_the_workers();

    // The older release must read what the newer one has just written.
    shop.switch_under_load(&[(0, &older)], "first", &writers);
    shop.operate_the_workers();

    // Until the first deploy, even the last host can go back.
    let steps = [(0, &newer), (2, &newer), (2, &older), (2, &newer)];
    shop.switch_under_load(&steps, "first", &writers);
    assert_eq!(shop.cluster_version(), "1");
    assert_eq!(HOSTS.map(|host| shop.can_go_back(host)), [true; 3]);

    let before = shop.container_starts();
    shop.release_under_load("up -d", "first");
    assert_eq!(shop.container_starts(), before);
    assert_eq!(shop.cluster_version(), "2");
    expect_eq(|| HOSTS.map(|host| shop.can_go_back(host)), [false; 3]);

    shop.release_under_load("up -d", "second");
    shop.release_under_load("rollback", "first");
    assert_eq!(shop.site.ca.order_count(), 1);
    shop.assert_shuts_out(&older);

    shop.site.berth("set /saved-by newer").ok();
    assert_eq!(shop.restore(&volume_snapshot), "older");
    let recovered = shop.recover(&cluster_snapshot);
    assert_eq!(shop.site.berth_on(recovered, "get /saved-by").ok(), "older");
}

#[test]
fn host_that_dies_during_an_upgrade_is_failed_over_by_either_release() {
    if !is_full_run() {
        return report_skip("a cluster of the previous release, without BERTH_TEST_FULL=1");
    }
    let mut shop = Shop::start(&previous_release());
    shop.install(0, &berth());

    // The newer scheduler replaces the tasks of an older host, and both releases run them.
    shop.make_scheduler(0);
    shop.expect_failover_from(2);
    shop.assert_deploy_is_refused(&["host1", "host2", "berth hosts rm"]);
    shop.boot(2);

    // The older scheduler does so for a newer host.
    shop.install(2, &berth());
    shop.make_scheduler(1);
    shop.expect_failover_from(2);
    shop.boot(2);

    shop.install(1, &berth());
    shop.release_under_load("up -d", "second");
}
