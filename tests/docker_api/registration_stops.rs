//! Stop order: deregister the container, drain its connections, then send the signal.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use berth_harness::{Scratch, Store, until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::registration::{get_keys_recursively, start_store_and_engine};
use crate::{TestBench, skip_on_reference};

const TIMEOUT: Duration = Duration::from_secs(30);

/// The engine's log message when a container stop times out waiting for its service to be deregistered.
const DEREGISTRATION_TIMEOUT_LOG: &str = "stopping before deregistration is confirmed";

/// An HTTP server that exits with code 7 on SIGTERM.
const SERVER_SCRIPT: &str = "trap 'exit 7' TERM; httpd -p 80 -h /www; while :; do sleep 0.1; done";

fn run_http_server(bench: &TestBench, store: &Store, flags: &[&str]) {
    let line = ["run", "-d", "--name", "web", "--expose", "80"];
    bench
        .docker
        .ok(&[&line, flags, &["app", "sh", "-c", SERVER_SCRIPT]].concat());
    until("the key", TIMEOUT, || is_registered(store).then_some(()));
}

fn is_registered(store: &Store) -> bool {
    get_keys_recursively(store, "/services/web/80-tcp").is_some()
}

fn spawn_docker(bench: &TestBench, args: &[&str]) -> Child {
    let mut command = bench.docker.command(args);
    command.stdout(Stdio::null()).spawn().unwrap()
}

fn running_flag_and_exit_code(bench: &TestBench) -> String {
    let format = "{{.State.Running}} {{.State.ExitCode}}";
    bench.docker.ok(&["inspect", "-f", format, "web"])
}

#[test]
fn open_connections_drain_before_the_stop_signal() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    run_http_server(&bench, &store, &["-l", "berth.drain=10m"]);
    let address = format!("{}:80", bench.container_address("web"));
    let mut connection = until("a connection", TIMEOUT, || TcpStream::connect(&address).ok());
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    for stop in ["stop", "restart"] {
        let mut stopped = spawn_docker(&bench, &[stop, "-t", "5", "web"]);
        until("the key to be removed", TIMEOUT, || {
            (!is_registered(&store)).then_some(())
        });
        assert_eq!(
            running_flag_and_exit_code(&bench),
            "true 0",
            "the container keeps running while a client is connected"
        );
        connection.write_all(b"GET /index.html HTTP/1.0\r\n\r\n").unwrap();
        let mut page = String::new();
        connection.read_to_string(&mut page).unwrap();
        assert!(page.contains("hello"), "{page}");
        drop(connection);
        assert!(
            stopped.wait().unwrap().success(),
            "the stop returns well before the drain timeout"
        );
        if stop == "stop" {
            assert_eq!(running_flag_and_exit_code(&bench), "false 7");
            bench.docker.ok(&["start", "web"]);
        }
        until("the key again", TIMEOUT, || is_registered(&store).then_some(()));
        let address = format!("{}:80", bench.container_address("web"));
        connection = until("a connection", TIMEOUT, || TcpStream::connect(&address).ok());
        connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    }
    // `docker kill` interrupts a `docker stop` that is waiting for open connections to drain.
    let mut stopped = spawn_docker(&bench, &["stop", "web"]);
    until("the key to be removed", TIMEOUT, || {
        (!is_registered(&store)).then_some(())
    });
    bench.docker.ok(&["kill", "web"]);
    assert!(stopped.wait().unwrap().success());
    assert_eq!(running_flag_and_exit_code(&bench), "false 137");
    drop(connection);
    bench.finish();
}

#[test]
fn container_is_deregistered_before_the_stop_signal() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    // The container only records SIGTERM and keeps running, so the test can verify that deregistration
    // happened before the signal.
    let script = "trap 'touch /asked' TERM; while :; do sleep 0.1; done";
    let line = [
        "run", "-d", "--name", "web", "--expose", "80", "app", "sh", "-c", script,
    ];
    bench.docker.ok(&line);
    until("the key", TIMEOUT, || is_registered(&store).then_some(()));
    let mut stopped = spawn_docker(&bench, &["stop", "-t", "600", "web"]);
    until("the signal", TIMEOUT, || {
        let signalled = bench.docker.run(&["exec", "web", "ls", "/asked"]);
        (signalled.code == 0).then_some(())
    });
    // On a very busy machine, the stop may time out waiting for deregistration and send the signal anyway;
    // the engine logs that.
    assert!(!is_registered(&store) || bench.engine.log().contains(DEREGISTRATION_TIMEOUT_LOG));
    bench.docker.ok(&["kill", "web"]);
    stopped.wait().unwrap();
    bench.finish();
}

#[test]
fn hung_store_does_not_block_stop() {
    if skip_on_reference("registration") {
        return;
    }
    let scratch = Scratch::new();
    let (store, bench) = start_store_and_engine(&scratch);
    run_http_server(&bench, &store, &[]);
    let store_process = Pid::from_raw(i32::try_from(store.id()).unwrap());
    kill(store_process, Signal::SIGSTOP).unwrap();
    let stopped = bench.docker.run(&["stop", "-t", "600", "web"]);
    kill(store_process, Signal::SIGCONT).unwrap();
    assert_eq!(stopped.code, 0, "{}", stopped.stderr);
    assert!(bench.engine.log().contains(DEREGISTRATION_TIMEOUT_LOG));
    assert_eq!(running_flag_and_exit_code(&bench), "false 7");
    until("the key to be removed", TIMEOUT, || {
        (!is_registered(&store)).then_some(())
    });
    bench.finish();
}
