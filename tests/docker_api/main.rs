//! The Engine API driven by the stock docker clients: with `BERTH_TEST_FULL=1` every case runs once for each
//! client version on this machine.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on says so by a panic")]

mod abandoned;
mod archive;
mod build;
mod build_contexts;
mod buildkit_calls;
mod cgroup_parents;
mod clocks;
mod cluster_socket;
mod commit;
mod corpus;
mod devices;
mod differential;
mod exec;
mod faults;
mod front;
mod front_hostile;
mod full_disk;
mod guarded_store;
mod healing;
mod health;
mod host_folders;
mod images;
mod isolation;
mod isolation_escapes;
mod keeper_death;
mod kills;
mod kills_of_builds;
mod kills_of_starts;
mod layers_over_links;
mod layers_twice;
mod links;
mod links_elsewhere;
mod links_to_nowhere;
mod log_drivers;
mod logs;
mod lost_layers;
mod modes;
mod names_long;
mod networks;
mod networks_names;
mod old_api;
mod own_cli;
mod own_cli_flags;
mod own_cli_formats;
mod pause;
mod pid_reuse;
mod ports;
mod ports_ipv6;
mod ports_many;
mod programs;
mod prune;
mod records_lost;
mod reference;
mod registration;
mod registration_checks;
mod registration_hosts;
mod registration_layouts;
mod registration_leases;
mod registration_services;
mod registration_starts;
mod registration_stops;
mod registration_v3;
mod registration_why;
mod registry;
mod registry_formats;
mod registry_sizes;
mod removals;
mod restart;
mod search;
mod second_engine;
mod slow_clients;
mod slow_readers;
mod starved;
mod stats;
mod storms;
mod stress;
mod stuck;
mod tls;
mod transcript;
mod typed;
mod upgrade;
mod userns;
mod userns_files;
mod volumes;
mod volumes_elsewhere;
mod websocket;

use std::path::Path;

use berth_harness::{Berth, DockerCli, Scratch, clients, full, import_app, need_root};

use reference::{Daemon, skipped};

/// An engine with the test image `app` in it, and a client to drive it with.
#[derive(Debug)]
struct Bench {
    engine: Daemon,
    docker: DockerCli,
    scratch: Scratch,
}

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

impl Bench {
    /// Starts an engine with more flags; `pick` chooses among the clients.
    fn start(extra: &[&str], pick: impl Fn(Vec<DockerCli>) -> DockerCli) -> Self {
        need_root();
        let scratch = Scratch::new();
        let engine = Daemon::start(&scratch, extra);
        Self::of(scratch, engine, pick)
    }

    /// The same with an engine that has been started already.
    fn of(scratch: Scratch, engine: Daemon, pick: impl Fn(Vec<DockerCli>) -> DockerCli) -> Self {
        let docker = pick(clients(&engine.socket(), &scratch.join("docker-config")));
        import_app(scratch.path(), &engine.socket());
        Self {
            engine,
            docker,
            scratch,
        }
    }

    /// One with the first client.
    fn new() -> Self {
        Self::start(&[], |clients| clients.into_iter().next().unwrap())
    }

    /// The address of a running container.
    fn address(&self, name: &str) -> String {
        self.docker.inspect(name, "/NetworkSettings/IPAddress")
    }

    /// Where the running engine keeps everything.
    fn data_dir(&self) -> std::path::PathBuf {
        self.docker.ok(&["info", "--format", "{{.DockerRootDir}}"]).into()
    }

    /// Removes all containers. Those that mind no SIGTERM take their whole time to be stopped.
    fn clear(&self) {
        let left = self.docker.ok(&["ps", "-aq"]);
        if !left.is_empty() {
            let words: Vec<&str> = ["rm", "-f"].into_iter().chain(left.lines()).collect();
            self.docker.ok(&words);
        }
    }

    /// Stops all and fails when anything is left.
    fn finish(mut self) {
        self.engine.finish();
    }
}

/// Runs a test once for each docker client with `BERTH_TEST_FULL=1`, and otherwise with one of them: another for another
/// test, and always the same one for the same.
fn with_each_client(extra: &[&str], test: impl Fn(&mut Bench)) {
    need_root();
    let count = clients(Path::new("/nowhere"), Path::new("/nowhere")).len();
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    let own = name.bytes().map(usize::from).sum::<usize>() % count;
    for number in (0..count).filter(|number| full() || *number == own) {
        let mut bench = Bench::start(extra, |clients| clients.into_iter().nth(number).unwrap());
        test(&mut bench);
        bench.finish();
    }
}
