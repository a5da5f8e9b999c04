//! The HTTPS proxy's process, with a stand-in for the proxy, each case in a new network namespace. Has a custom
//! `main`, because this executable also serves as that process.
#![allow(
    clippy::unwrap_used,
    reason = "a test: the lints' own exception needs the standard main"
)]

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, IoSlice, Read, Write};
use std::net::{SocketAddrV4, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use berth_exec::https::{Content, HTTPS_ARG, Handler, HttpsConfig, PROXY_ID, Serving, Supervisor};
use libtest_mimic::{Arguments, Trial};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;
use tokio::sync::watch;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Addresses in the test's namespace.
const TASK: &str = "192.0.2.1:8000";
const NO_TASKS: [&str; 3] = ["192.0.2.1:8001", "192.0.2.2:8000", "127.0.0.1:8000"];

type Case = fn(&mut Host);

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(HTTPS_ARG) {
        berth_exec::https::run(StandIn::start);
    }
    let cases: [(&str, Case); 10] = [
        ("proxy_process_is_confined", proxy_is_confined),
        ("proxy_connects_only_to_tasks", proxy_connects_only_to_tasks),
        ("proxy_gets_each_table_once", gets_each_table_once),
        ("proxy_is_adopted", is_adopted),
        ("proxy_is_replaced_behind_open_ports", is_replaced),
        ("proxy_that_cannot_be_adopted_is_replaced", is_replaced_after_restart),
        ("proxy_is_upgraded_without_a_refused_connection", is_upgraded),
        ("proxy_survives_a_failed_upgrade", survives_failed_upgrade),
        ("proxy_retries_a_taken_port", retries_taken_port),
        ("proxy_is_removed", is_removed),
    ];
    let trials = cases.map(|(name, case)| {
        Trial::test(name, move || {
            case(&mut Host::new());
            Ok(())
        })
    });
    libtest_mimic::run(&Arguments::from_args(), trials.into()).exit_code()
}

/// Responds to each line: to `pid`, `table` and `tables` with those, and to an address with the outcome of connecting.
struct StandIn {
    runtime: Runtime,
    tables: Arc<Mutex<Vec<Vec<u8>>>>,
    /// Each listener and connection holds a receiver.
    is_draining: watch::Sender<bool>,
}

impl StandIn {
    fn start(workers: usize) -> io::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        Ok(Self {
            runtime: builder.worker_threads(workers).enable_all().build()?,
            tables: Arc::default(),
            is_draining: watch::Sender::new(false),
        })
    }
}

impl Handler for StandIn {
    fn set_table(&self, table: &[u8]) -> io::Result<()> {
        if table == b"invalid" {
            return Err(io::ErrorKind::InvalidData.into());
        }
        self.tables.lock().unwrap().push(table.to_vec());
        Ok(())
    }

    fn listen(&self, listener: TcpListener, _: u16) -> io::Result<()> {
        let _context = self.runtime.enter();
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let (tables, mut is_draining) = (Arc::clone(&self.tables), self.is_draining.subscribe());
        tokio::spawn(async move {
            loop {
                let (client, _) = tokio::select! {
                    accepted = listener.accept() => accepted.unwrap(),
                    _ = is_draining.changed() => return,
                };
                tokio::spawn(serve_client(client, Arc::clone(&tables), is_draining.clone()));
            }
        });
        Ok(())
    }

    /// Returns the table, so that tests choose the size.
    fn report(&self) -> io::Result<Vec<u8>> {
        let tables = Arc::clone(&self.tables);
        let last = async move { tables.lock().unwrap().last().cloned().unwrap_or_default() };
        Ok(self.runtime.block_on(self.runtime.spawn(last))?)
    }

    fn drain(&self) {
        self.is_draining.send_replace(true);
        self.runtime.block_on(self.is_draining.closed());
    }
}

async fn serve_client(
    client: tokio::net::TcpStream,
    tables: Arc<Mutex<Vec<Vec<u8>>>>,
    _open: watch::Receiver<bool>,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    let (reader, mut writer) = client.into_split();
    let mut lines = tokio::io::BufReader::new(reader).lines();
    while let Some(line) = lines.next_line().await? {
        let response = match line.as_str() {
            "pid" => std::process::id().to_string(),
            "table" => String::from_utf8_lossy(tables.lock().unwrap().last().unwrap()).into_owned(),
            "tables" => tables.lock().unwrap().len().to_string(),
            "hang" => {
                let _held = tables.lock();
                thread::sleep(Duration::MAX);
                continue;
            }
            "write after shutdown" => {
                writer.shutdown().await?;
                writer.write_vectored(&[IoSlice::new(b"x")]).await?.to_string()
            }
            address => match tokio::net::TcpStream::connect(address.parse::<SocketAddrV4>().unwrap()).await {
                Ok(task) => task.set_nodelay(true).and(task.peer_addr())?.to_string(),
                Err(error) => format!("{:?}", error.kind()),
            },
        };
        writer.write_all(format!("{response}\n").as_bytes()).await?;
    }
    Ok(())
}

/// A host, in whose namespace the calling thread stays.
struct Host {
    config: HttpsConfig,
    supervisor: Supervisor,
    _directory: tempfile::TempDir,
}

impl Host {
    fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test needs root");
        sh("ip link set lo up; ip addr add 192.0.2.1/32 dev lo; ip addr add 192.0.2.2/32 dev lo");
        let directory = tempfile::Builder::new().prefix("https").tempdir().unwrap();
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o700)).unwrap();
        let name = directory.path().file_name().unwrap().to_str().unwrap();
        let config = HttpsConfig {
            bridge: name.to_owned(),
            run_dir: directory.path().to_owned(),
            executable: std::env::current_exe().unwrap(),
            cgroup_parent: name.to_owned(),
        };
        Self {
            supervisor: Supervisor::new(config.clone()),
            config,
            _directory: directory,
        }
    }

    fn apply(&mut self, table: &str) -> Serving {
        let content = Content::new(table.into(), [TASK.parse().unwrap()]).unwrap();
        self.supervisor.apply(&content).unwrap()
    }

    fn restart(&mut self) {
        self.supervisor = Supervisor::new(self.config.clone());
    }

    /// Restarts from a new file with this executable and `suffix`.
    fn reinstall(&mut self, suffix: &str) {
        self.config.executable = self.config.run_dir.join("installed");
        drop(fs::remove_file(&self.config.executable));
        let mut file = File::create(&self.config.executable).unwrap();
        io::copy(
            &mut File::open("/proc/self/exe").unwrap().chain(suffix.as_bytes()),
            &mut file,
        )
        .unwrap();
        file.set_permissions(fs::Permissions::from_mode(0o755)).unwrap();
        drop(file);
        self.restart();
    }

    fn pids(&self) -> Vec<String> {
        let wanted = format!("berth-https\0__https\0{}\0", self.config.bridge);
        let names = fs::read_dir("/proc").unwrap().flatten();
        names
            .flat_map(|entry| entry.file_name().into_string())
            .filter(|pid| fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == wanted))
            .collect()
    }

    fn signal(&self, signal: Signal) {
        let [pid] = &self.pids()[..] else {
            panic!("not one process")
        };
        kill(Pid::from_raw(pid.parse().unwrap()), signal).unwrap();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        drop(self.supervisor.remove());
        let hierarchies = fs::read_dir("/sys/fs/cgroup").unwrap().flatten();
        for mount in hierarchies.map(|entry| entry.path()).chain(["/sys/fs/cgroup".into()]) {
            let group = mount.join(&self.config.cgroup_parent);
            drop(fs::remove_dir(group.join("keeper")).and_then(|()| fs::remove_dir(group)));
        }
    }
}

fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn until(what: &str, mut is_done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_done() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(10));
    }
}

struct Client(BufReader<TcpStream>);

impl Client {
    fn to(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self(BufReader::new(stream))
    }

    fn new() -> Self {
        Self::to("127.0.0.1:443")
    }

    fn send(&mut self, line: &str) {
        self.0.get_mut().write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    fn ask(&mut self, line: &str) -> String {
        self.send(line);
        let mut response = String::new();
        self.0.read_line(&mut response).unwrap();
        response.trim_end().to_owned()
    }
}

fn ask(line: &str) -> String {
    Client::new().ask(line)
}

fn proxy_is_confined(host: &mut Host) {
    host.apply("a");
    let pid = ask("pid");
    let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap();
    let threads: Vec<_> = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten().collect();
    assert!(threads.len() > 1);
    for thread in threads {
        let status = fs::read_to_string(thread.path().join("status")).unwrap();
        let ids = format!("id:{}", format!("\t{PROXY_ID}").repeat(4));
        assert_eq!(status.matches(&ids).count(), 2, "{status}");
        for set in ["Inh", "Prm", "Eff", "Bnd", "Amb"] {
            assert!(status.contains(&format!("Cap{set}:\t0000000000000000")), "{status}");
        }
        assert!(status.contains("NoNewPrivs:\t1\nSeccomp:\t2"), "{status}");
    }
    assert_eq!(fs::read_dir(format!("/proc/{pid}/root")).unwrap().count(), 0);
    assert!(read("cgroup").contains(&format!("{}/keeper", host.config.cgroup_parent)));
    let limits = read("limits");
    let files = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    let files: u32 = files.unwrap().split_whitespace().next().unwrap().parse().unwrap();
    assert!(files >= 20_000, "{files}");
    // The firewall rule covers the listeners too.
    assert_eq!(sh("ss -Hlte").matches(&format!("uid:{PROXY_ID} ")).count(), 2);
    assert_eq!(ask("write after shutdown"), "");
    host.apply("a");
    for address in ["127.0.0.1:80", "[::1]:80", "[::1]:443"] {
        assert_eq!(Client::to(address).ask("pid"), pid);
    }
}

fn proxy_connects_only_to_tasks(host: &mut Host) {
    let _servers = ["0.0.0.0:8000", "0.0.0.0:8001"].map(|address| TcpListener::bind(address).unwrap());
    for damage in [
        "true",
        "nft flush ruleset",
        "nft flush table inet $T",
        "nft flush set inet $T destinations",
    ] {
        sh(&format!("T=berth_https_{}; {damage}", host.config.bridge));
        host.apply("a");
        assert_eq!(ask(TASK), TASK, "{damage}");
        for address in NO_TASKS {
            assert_eq!(ask(address), "ConnectionRefused", "{damage}: {address}");
            TcpStream::connect(address).unwrap();
        }
        host.apply("a");
    }
    // An intact table is left alone, and `nft` can load what it prints.
    let rules = sh("nft --handle list ruleset");
    sh("nft add table inet other; nft delete table inet other");
    host.apply("a");
    assert_eq!(sh("nft --handle list ruleset"), rules);
    sh("(echo flush ruleset; nft list ruleset) | nft -f -");

    let empty = Content::new(b"b".into(), []).unwrap();
    host.supervisor.apply(&empty).unwrap();
    assert_eq!(ask(TASK), TASK);
    until("the destination to expire", || {
        host.supervisor.apply(&empty).unwrap();
        thread::sleep(Duration::from_millis(500));
        ask(TASK) == "ConnectionRefused"
    });
}

fn gets_each_table_once(host: &mut Host) {
    let large = "0123456789".repeat(100_000);
    for table in ["a", "a", &large, &large] {
        assert!(host.apply(table).report == table.as_bytes());
    }
    assert_eq!(host.apply(&large.repeat(5)).report, b"");
    host.apply("b");
    let invalid = Content::new(b"invalid".into(), []).unwrap();
    host.supervisor.apply(&invalid).unwrap_err();
    assert_eq!([ask("table"), ask("tables")], ["b", "4"]);
    Content::new(vec![0; (64 << 20) + 1], []).unwrap_err();
}

fn is_adopted(host: &mut Host) {
    host.apply("a");
    let mut client = Client::new();
    let pid = client.ask("pid");
    host.reinstall("");
    assert_eq!(ask("pid"), pid);
    assert!(host.apply("a").taken_ports.is_empty());
    assert_eq!(client.ask("tables"), "1");
    assert_eq!(host.pids(), [pid]);
    // The listeners came back.
    host.signal(Signal::SIGKILL);
    until("the exit", || host.pids().is_empty());
    let mut waiting = Client::new();
    host.apply("b");
    assert_eq!(waiting.ask("table"), "b");
}

fn is_replaced(host: &mut Host) {
    host.apply("a");
    let faults: [fn(&Host); 3] = [
        |host| host.signal(Signal::SIGKILL),
        |host| host.signal(Signal::SIGSTOP),
        |_| Client::new().send("hang"),
    ];
    for fault in faults {
        let old = ask("pid");
        fault(host);
        until("a new process", || {
            host.apply("a");
            host.pids() != [old.clone()]
        });
        assert_eq!(host.pids(), [ask("pid")]);
        assert!(!fs::exists(format!("/proc/{old}")).unwrap());
    }
    // A slow process stays.
    let pid = ask("pid");
    host.signal(Signal::SIGSTOP);
    let mut waiting = Client::new();
    let mut resume = Command::new("sh");
    let mut resume = resume.args(["-c", "sleep 3; kill -CONT $0", &pid]).spawn().unwrap();
    host.apply("a");
    resume.wait().unwrap();
    assert_eq!(waiting.ask("pid"), pid);
}

fn is_replaced_after_restart(host: &mut Host) {
    let faults: [fn(&Host); 2] = [
        |host| host.signal(Signal::SIGSTOP),
        |host| fs::remove_file(host.config.run_dir.join("https.sock")).unwrap(),
    ];
    host.apply("a");
    for fault in faults {
        let old = ask("pid");
        fault(host);
        host.restart();
        until("the ports", || host.apply("a").taken_ports.is_empty());
        until("the old process to exit", || !host.pids().contains(&old));
        assert_eq!(host.pids(), [ask("pid")]);
    }
}

fn is_upgraded(host: &mut Host) {
    host.apply("a");
    let mut open = Client::new();
    let old = open.ask("pid");
    let (is_done, served) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let (stop, count) = (Arc::clone(&is_done), Arc::clone(&served));
    let load = thread::spawn(move || {
        while !stop.load(Ordering::Relaxed) {
            assert_eq!(ask("table"), "a");
            count.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(1));
        }
    });
    for version in ["2", "3", "4"] {
        let previous = ask("pid");
        host.reinstall(version);
        assert!(host.apply("a").taken_ports.is_empty());
        until("the new process to serve", || ask("pid") != previous);
        until("the drained processes to exit", || host.pids().len() == 2);
    }
    is_done.store(true, Ordering::Relaxed);
    load.join().unwrap();
    assert!(served.load(Ordering::Relaxed) > 0);
    assert_eq!(open.ask("pid"), old);
    drop(open);
    until("the first process to exit", || host.pids() == [ask("pid")]);
}

fn survives_failed_upgrade(host: &mut Host) {
    host.apply("a");
    let pid = ask("pid");
    host.config.executable = "/bin/false".into();
    for table in ["b", "c"] {
        host.restart();
        host.apply(table);
        assert_eq!([ask("pid"), ask("table")], [pid.as_str(), table]);
    }
}

fn retries_taken_port(host: &mut Host) {
    let other = TcpListener::bind("127.0.0.1:80").unwrap();
    assert_eq!(host.apply("a").taken_ports, [80]);
    let pid = ask("pid");
    drop(other);
    until("the port", || host.apply("a").taken_ports.is_empty());
    assert_eq!(Client::to("127.0.0.1:80").ask("pid"), pid);
}

fn is_removed(host: &mut Host) {
    let assert_clean = |host: &Host| {
        assert!(host.pids().is_empty());
        assert_eq!(sh("nft list ruleset"), "");
        until("the ports to close", || sh("ss -Hlt").is_empty());
        assert_eq!(fs::read_dir(&host.config.run_dir).unwrap().count(), 0);
    };
    host.supervisor.remove().unwrap();
    assert_clean(host);
    for has_restarted in [false, true] {
        host.apply("a");
        let mut draining = Client::new();
        draining.ask("pid");
        host.reinstall(&has_restarted.to_string());
        host.apply("a");
        fs::remove_file(&host.config.executable).unwrap();
        host.config.executable = std::env::current_exe().unwrap();
        if has_restarted {
            host.restart();
        }
        thread::scope(|scope| {
            scope.spawn(|| host.supervisor.remove().unwrap());
            until("the port to close", || TcpStream::connect("127.0.0.1:443").is_err());
            assert_eq!(draining.ask("table"), "a");
        });
        assert_clean(host);
        host.restart();
    }
}
