//! Runs common commands of the stock docker CLI against an in-process engine on a real host.
//!
//! The test has its own `main` because the engine re-executes this binary as the keeper.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "a test with its own main reports by itself"
)]

use std::ffi::OsStr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Output, Stdio};
use std::time::{Duration, Instant};

use berth_docker_api::{ApiConfig, Daemon};
use berth_engine::{EngineConfig, ShutdownMode};

/// Generous timeout for each command.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The clients that `cargo xtask test` provides.
const DOCKER_CLI_PATHS: [&str; 2] = ["/usr/lib/berth-tests/bin/docker", "/usr/bin/docker"];

const BUSYBOX: &str = "/bin/busybox";

/// BusyBox applets that the tests use.
const APPLETS: [&str; 12] = [
    "sh", "cat", "echo", "sleep", "true", "false", "httpd", "ip", "id", "hostname", "wget", "ls",
];

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some("__keeper") {
        berth_exec::keeper::run();
    }
    let trial = libtest_mimic::Trial::test("docker_clients_drive_an_embedded_engine", || Ok(run()?));
    libtest_mimic::run(&libtest_mimic::Arguments::from_args(), vec![trial]).exit_code()
}

fn run() -> Result<(), tokio::task::JoinError> {
    let clients: Vec<&str> = DOCKER_CLI_PATHS
        .into_iter()
        .filter(|client| Path::new(client).exists())
        .collect();
    assert!(
        nix::unistd::geteuid().is_root() && !clients.is_empty() && Path::new(BUSYBOX).exists(),
        "this test needs root, busybox-static and a docker client"
    );
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        for client in clients {
            println!("client {client}");
            let env = TestEnv::new(client);
            let engine = env.start().await;
            let cases = env.clone();
            let outcome = tokio::task::spawn_blocking(move || cases.run_all()).await;
            let registered = engine.engine().registrations();
            engine
                .shutdown(ShutdownMode::StopAndTeardown)
                .await
                .expect("the engine stops");
            assert!(registered.borrow().is_empty(), "registrations remain after shutdown");
            env.remove();
            outcome?;
        }
        check_container_survives_engine_restart().await
    })
}

/// An isolated environment for one engine.
#[derive(Clone)]
struct TestEnv {
    directory: PathBuf,
    client: String,
    tag: String,
}

impl TestEnv {
    fn new(client: &str) -> Self {
        let directory = tempfile::Builder::new()
            .prefix("be")
            .tempdir()
            .expect("a directory")
            .keep();
        let tag = format!("bt{}", std::process::id());
        Self {
            directory,
            client: client.to_owned(),
            tag,
        }
    }

    async fn start(&self) -> Daemon {
        let api = ApiConfig {
            socket: self.directory.join("api.sock"),
            socket_group: None,
            tcp: None,
            front: None,
            version: "0.0.0-test".to_owned(),
            git_commit: String::new(),
            hosts: None,
            own_problems: None,
        };
        let started = Daemon::start(api, self.engine_config()).await;
        started.expect("the engine starts")
    }

    fn engine_config(&self) -> EngineConfig {
        EngineConfig {
            data_dir: self.directory.join("data"),
            run_dir: self.directory.join("run"),
            executable: std::env::current_exe().expect("this executable"),
            bridge: self.tag.clone(),
            subnet: Some("10.213.0.0/24".to_owned()),
            address_pools: Vec::new(),
            mtu: None,
            log: berth_wire::docker::LogConfig::default(),
            registries: berth_engine::RegistryOptions::default(),
            table: self.tag.clone(),
            cgroup_parent: self.tag.clone(),
            users: None,
            services: None,
            names: None,
            gate: None,
            cluster_network: None,
            keys: None,
        }
    }

    fn remove(&self) {
        std::fs::remove_dir_all(&self.directory).expect("the engine has released its directory");
    }

    fn docker<I, S>(&self, arguments: I) -> Output
    where
        I: IntoIterator<Item = S>,
        S: AsRef<OsStr>,
    {
        self.docker_with_input(arguments, b"")
    }

    fn docker_with_input<I, S>(&self, arguments: I, input: &[u8]) -> Output
    where
        I: IntoIterator<Item = S>,
        S: AsRef<OsStr>,
    {
        use std::io::Write as _;
        let seconds = TIMEOUT.as_secs().to_string();
        let mut child = Command::new("timeout")
            .args(["-s", "KILL", &seconds, &self.client])
            .args(arguments)
            .env(
                "DOCKER_HOST",
                format!("unix://{}", self.directory.join("api.sock").display()),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("docker runs");
        let mut stdin = child.stdin.take().expect("a pipe");
        // Ignore write errors: the `docker` command may fail before reading all of its stdin.
        let _ = stdin.write_all(input);
        drop(stdin);
        child.wait_with_output().expect("docker ends")
    }

    /// Runs a command line, split at spaces; returns the exit code, stdout and stderr.
    fn run_docker_line(&self, line: &str) -> (Option<i32>, String, String) {
        let output = self.docker(line.split(' '));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    fn assert_docker_output(&self, line: &str, code: i32, expected: &str) -> String {
        let (found, stdout, stderr) = self.run_docker_line(line);
        assert_eq!(found, Some(code), "docker {line}\nstdout: {stdout}\nstderr: {stderr}");
        assert!(
            stdout.contains(expected) || stderr.contains(expected),
            "docker {line}: no {expected:?} in\nstdout: {stdout}\nstderr: {stderr}"
        );
        stdout
    }

    fn wait_for(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let end = Instant::now() + TIMEOUT;
        while !condition() {
            assert!(Instant::now() < end, "timed out waiting for {what}");
            std::thread::yield_now();
        }
    }

    fn run_all(&self) {
        self.check_image_commands();
        self.check_short_lived_containers();
        self.check_web_server_lifecycle();
        self.check_error_responses();
    }

    fn check_image_commands(&self) {
        self.assert_docker_output("version", 0, "0.0.0-test");
        self.assert_docker_output("info", 0, "Server");
        let archive = build_busybox_rootfs_tar(&self.directory);
        let output = self.docker_with_input(["import", "-", "app"], &archive);
        assert!(
            output.status.success(),
            "import: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        self.assert_docker_output("images", 0, "app");
        self.assert_docker_output("images", 0, "berth/hello");
        self.assert_docker_output("tag app other:1", 0, "");
        self.assert_docker_output("rmi other:1", 0, "Untagged");
    }

    fn check_short_lived_containers(&self) {
        assert_eq!(self.assert_docker_output("run --rm app echo hi", 0, ""), "hi");
        self.assert_docker_output("run --rm app false", 1, "");
        let (code, stdout, stderr) =
            self.run_docker_args(&["run", "--rm", "app", "sh", "-c", "echo out; echo err >&2; exit 3"]);
        assert_eq!((code, stdout.as_str(), stderr.as_str()), (Some(3), "out", "err"));
        let output = self.docker_with_input(["run", "-i", "--rm", "app", "cat"], b"piped");
        assert_eq!(output.stdout, b"piped");
        self.assert_docker_output("run --rm app nosuchcommand", 127, "not found");
        assert_eq!(
            self.assert_docker_output("ps -aq", 0, ""),
            "",
            "containers of --rm are gone"
        );
    }

    fn run_docker_args(&self, args: &[&str]) -> (Option<i32>, String, String) {
        let output = self.docker(args);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        (output.status.code(), text(&output.stdout), text(&output.stderr))
    }

    fn check_web_server_lifecycle(&self) {
        self.assert_docker_output(
            "run -d --name web -p 127.0.0.1:0:80 --label k=v app httpd -f -v -p 80",
            0,
            "",
        );
        self.assert_docker_output("ps", 0, "web");
        let address = || self.assert_docker_output("inspect web --format {{.NetworkSettings.IPAddress}}", 0, "");
        let first = address();
        self.assert_docker_output("restart -t 0 web", 0, "web");
        let second = address();
        assert_ne!(first, second, "a restart gives another address");
        let url = format!("http://{second}/etc/marker");
        self.assert_docker_output(&format!("run --rm app wget -q -O - {url}"), 0, "found");
        self.wait_for("the request in the log", || {
            self.run_docker_line("logs web").2.contains("response:200")
        });
        self.assert_docker_output("stop -t 0 web", 0, "web");
        self.assert_docker_output("ps -a --filter status=exited", 0, "web");
        self.assert_docker_output("start web", 0, "web");
        self.assert_docker_output("kill web", 0, "web");
        self.assert_docker_output("wait web", 0, "137");
        self.assert_docker_output("rm web", 0, "web");
    }

    fn check_error_responses(&self) {
        self.assert_docker_output("run --pull never nosuch true", 125, "No such image");
        self.assert_docker_output("run --name x app true", 125, "Invalid container name");
        self.assert_docker_output("create --name twice app true", 0, "");
        self.assert_docker_output("create --name twice app true", 1, "is already in use");
        self.assert_docker_output("rmi app", 1, "conflict");
        self.assert_docker_output("rm twice", 0, "");
        self.assert_docker_output("rm twice", 1, "No such container: twice");
        self.assert_docker_output("run --isolation hyperv app true", 125, "linux only supports");
        self.assert_docker_output("run --rm --privileged app true", 0, "");
        self.assert_docker_output("run -d --name taken -p 127.0.0.1:18233:80 app sleep 100", 0, "");
        self.assert_docker_output("run --rm -p 127.0.0.1:18233:80 app true", 125, "18233");
        self.assert_docker_output("rm -f taken", 0, "");
    }
}

/// A container outlives its engine, and the next engine takes it over.
async fn check_container_survives_engine_restart() -> Result<(), tokio::task::JoinError> {
    println!("adoption");
    let client = DOCKER_CLI_PATHS
        .into_iter()
        .find(|client| Path::new(client).exists())
        .unwrap_or(DOCKER_CLI_PATHS[0]);
    let env = TestEnv::new(client);
    let engine = env.start().await;
    let cases = env.clone();
    let before = tokio::task::spawn_blocking(move || {
        cases.check_image_commands();
        cases.assert_docker_output("run -d --name stay --expose 80 app sleep 1000", 0, "");
        cases.assert_docker_output(
            "inspect stay --format {{.State.Pid}}/{{.NetworkSettings.IPAddress}}",
            0,
            "",
        )
    })
    .await;
    engine
        .shutdown(ShutdownMode::KeepContainers)
        .await
        .expect("the engine stops");
    let engine = env.start().await;
    let mut registrations = engine.engine().registrations();
    // The restarted engine publishes its containers' service discovery registrations as soon as it starts.
    let registered = tokio::time::timeout(TIMEOUT, registrations.wait_for(|all| !all.is_empty()))
        .await
        .map(|all| all.expect("the engine runs").len());
    let cases = env.clone();
    let after = tokio::task::spawn_blocking(move || {
        let after = cases.assert_docker_output(
            "inspect stay --format {{.State.Pid}}/{{.NetworkSettings.IPAddress}}",
            0,
            "",
        );
        cases.assert_docker_output("rm -f stay", 0, "");
        after
    })
    .await;
    engine
        .shutdown(ShutdownMode::StopAndTeardown)
        .await
        .expect("the engine stops");
    env.remove();
    assert_eq!(before?, after?, "the container kept running");
    assert_eq!(registered, Ok(1), "it is registered again");
    Ok(())
}

/// An archive of a root file system with busybox in it.
fn build_busybox_rootfs_tar(directory: &Path) -> Vec<u8> {
    let root = directory.join("rootfs");
    for part in ["bin", "etc", "tmp"] {
        std::fs::create_dir_all(root.join(part)).expect("a directory");
    }
    std::fs::copy(BUSYBOX, root.join("bin/busybox")).expect("busybox");
    std::fs::write(root.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\n").expect("written");
    std::fs::write(root.join("etc/group"), "root:x:0:\n").expect("written");
    std::fs::write(root.join("etc/marker"), "found\n").expect("written");
    for applet in APPLETS {
        let link = root.join("bin").join(applet);
        if std::fs::symlink_metadata(&link).is_err() {
            symlink("busybox", link).expect("a link");
        }
    }
    let mut archive = tar::Builder::new(Vec::new());
    archive.follow_symlinks(false);
    archive.append_dir_all(".", &root).expect("archived");
    archive.into_inner().expect("archived")
}
