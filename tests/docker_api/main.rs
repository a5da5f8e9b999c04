//! The Engine API driven by the stock docker clients: with `BERTH_TEST_FULL=1` every case runs once for each
//! client version on this machine.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod archive;
mod berth_cli;
mod berth_cli_flags;
mod berth_cli_formats;
mod build;
mod build_contexts;
mod buildkit_calls;
mod cgroup_parents;
mod client_disconnects;
mod clocks;
mod cluster_socket;
mod commit;
mod compromised_front;
mod concurrent_operations;
mod corpus;
mod dangling_symlinks;
mod devices;
mod differential;
mod dns_large_responses;
mod duplicate_layers;
mod exec;
mod faults;
mod full_disk;
mod health;
mod host_mounts;
mod hung_storage;
mod image_mounts;
mod images;
mod isolation;
mod isolation_escapes;
mod keeper_death;
mod kill_during_build;
mod kill_during_start;
mod kills;
mod layers_over_symlinks;
mod links;
mod links_cross_host;
mod log_drivers;
mod logs;
mod lost_journal;
mod lost_layers;
mod namespace_modes;
mod networks;
mod networks_dns;
mod old_api;
mod out_of_memory;
mod pause;
mod pid_reuse;
mod port_ranges;
mod ports;
mod ports_ipv6;
mod privilege_split;
mod prune;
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
mod self_healing;
mod slow_clients;
mod slow_readers;
mod stats;
mod store_auth;
mod stress;
mod terminal;
mod third_party_clients;
mod tls;
mod transcript;
mod upgrade;
mod userns;
mod userns_files;
mod volume_driver_options;
mod volumes;
mod websocket;

use std::path::Path;

use berth_harness::{Berth, DockerCli, Scratch, import_app_image, installed_docker_clis, is_full_run, need_root};

use reference::{Daemon, skip_on_reference};

/// Test fixture: an engine with the test image `app`, and a Docker client for it.
#[derive(Debug)]
struct TestBench {
    engine: Daemon,
    docker: DockerCli,
    scratch: Scratch,
}

fn berth() -> Berth {
    Berth::new(env!("CARGO_BIN_EXE_berth"))
}

impl TestBench {
    /// Starts an engine with extra flags; `pick` selects the Docker client.
    fn start(extra: &[&str], pick: impl Fn(Vec<DockerCli>) -> DockerCli) -> Self {
        need_root();
        let scratch = Scratch::new();
        let engine = Daemon::start(&scratch, extra);
        Self::with_engine(scratch, engine, pick)
    }

    /// Like `start`, but for an engine that is already running.
    fn with_engine(scratch: Scratch, engine: Daemon, pick: impl Fn(Vec<DockerCli>) -> DockerCli) -> Self {
        let docker = pick(installed_docker_clis(&engine.socket(), &scratch.join("docker-config")));
        import_app_image(scratch.path(), &engine.socket());
        Self {
            engine,
            docker,
            scratch,
        }
    }

    /// Starts an engine with default flags and the first Docker client.
    fn new() -> Self {
        Self::start(&[], |clients| clients.into_iter().next().unwrap())
    }

    /// The address of a running container.
    fn container_address(&self, name: &str) -> String {
        self.docker.inspect(name, "/NetworkSettings/IPAddress")
    }

    /// The running engine's data directory.
    fn data_dir(&self) -> std::path::PathBuf {
        self.docker.ok(&["info", "--format", "{{.DockerRootDir}}"]).into()
    }

    /// Force-removes all containers, since those that ignore SIGTERM would use up their full stop timeout.
    fn remove_all_containers(&self) {
        let left = self.docker.ok(&["ps", "-aq"]);
        if !left.is_empty() {
            let args: Vec<&str> = ["rm", "-f"].into_iter().chain(left.lines()).collect();
            self.docker.ok(&args);
        }
    }

    /// Stops the engine and its containers, and fails if any resource leaked.
    fn finish(mut self) {
        self.engine.finish();
    }
}

/// With `BERTH_TEST_FULL=1`, runs the test once per Docker client. Otherwise runs it with one client, chosen
/// deterministically from the test's name.
fn with_each_client(extra: &[&str], test: impl Fn(&mut TestBench)) {
    need_root();
    let count = installed_docker_clis(Path::new("/nowhere"), Path::new("/nowhere")).len();
    let name = std::thread::current().name().unwrap_or_default().to_owned();
    let selected = name.bytes().map(usize::from).sum::<usize>() % count;
    for number in (0..count).filter(|number| is_full_run() || *number == selected) {
        let mut bench = TestBench::start(extra, |clients| clients.into_iter().nth(number).unwrap());
        test(&mut bench);
        bench.finish();
    }
}
