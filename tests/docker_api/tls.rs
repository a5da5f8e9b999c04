//! The Engine API over TCP: with certificates on both sides, or not at all.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_harness::{
    CommandOutput, Engine, Scratch, busybox_rootfs, clients, need_root, request_unix, run, until,
};

use crate::terminal::{PtyClient, TIMEOUT};
use crate::{berth, skip_on_reference};

/// Longer than the engine waits for a handshake.
const STALLED_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(40);

/// Certificates as `berth cert` makes them.
struct Certificates {
    dir: PathBuf,
}

impl Certificates {
    fn new(dir: PathBuf) -> Self {
        let to = dir.display().to_string();
        let hosts = "127.0.0.1,localhost";
        berth()
            .run(&["cert", "server", "--dir", &to, "--hosts", hosts])
            .ok();
        berth().run(&["cert", "client", "--dir", &to]).ok();
        Self { dir }
    }

    fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    /// docker's flags with the files of a kind.
    fn flags(&self, kind: &str) -> Vec<String> {
        vec![
            "--tlsverify".to_owned(),
            format!("--tlscacert={}", self.path("ca.pem")),
            format!("--tlscert={}", self.path(&format!("{kind}.pem"))),
            format!("--tlskey={}", self.path(&format!("{kind}-key.pem"))),
        ]
    }
}

struct TlsFixture {
    scratch: Scratch,
    certificates: Certificates,
    engine: Engine,
    address: SocketAddr,
}

impl TlsFixture {
    fn new() -> Self {
        need_root();
        let scratch = Scratch::new();
        let certificates = Certificates::new(scratch.join("certs"));
        let mut flags = vec!["--listen=tcp://127.0.0.1:0".to_owned()];
        flags.extend(certificates.flags("server"));
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let engine = Engine::start(&berth(), &scratch, &flags);
        let log = engine.log();
        let log_tail = log
            .split("tcp=")
            .nth(1)
            .unwrap_or_else(|| panic!("no TCP port:\n{log}"));
        let address = log_tail.split_whitespace().next().unwrap().trim_matches('"');
        let address = address.parse().unwrap();
        let rootfs = busybox_rootfs(scratch.path());
        let local = clients(&engine.socket(), &scratch.join("docker-config")).remove(0);
        local.ok(&["import", &rootfs.to_string_lossy(), "app"]);
        Self {
            scratch,
            certificates,
            engine,
            address,
        }
    }

    fn host(&self) -> String {
        format!("tcp://{}", self.address)
    }

    /// A client of docker with these flags, and none of the caller's settings.
    fn docker(&self, program: &Path, flags: &[String], args: &[&str]) -> Command {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("DOCKER_")) {
            command.env_remove(name);
        }
        command
            .arg(format!("--host={}", self.host()))
            .args(flags)
            .args(args)
            .env("DOCKER_CONFIG", self.scratch.join("docker-config"))
            .stdin(Stdio::null());
        command
    }

    fn finish(mut self) {
        self.engine.teardown();
        self.engine.leftovers().expect_none();
    }
}

/// Every docker client on this machine.
fn docker_binaries(fixture: &TlsFixture) -> Vec<PathBuf> {
    let found = clients(&fixture.engine.socket(), &fixture.scratch.join("docker-config"));
    found
        .iter()
        .map(|client| PathBuf::from(client.command(&[]).get_program()))
        .collect()
}

#[test]
fn the_docker_client_works_over_tcp_with_certificates() {
    if skip_on_reference("the TCP ports of Berth") {
        return;
    }
    let fixture = TlsFixture::new();
    let flags = fixture.certificates.flags("client");
    for program in docker_binaries(&fixture) {
        let docker = |args: &[&str]| run(&mut fixture.docker(&program, &flags, args), TIMEOUT);
        let version = docker(&["version", "--format", "{{.Server.Version}}"]);
        assert!(!version.ok().is_empty(), "{version:?}");
        assert_eq!(docker(&["run", "--rm", "app", "echo", "hi"]).ok(), "hi");
        assert_eq!(docker(&["run", "--rm", "app", "sh", "-c", "exit 3"]).code, 3);
        let both = docker(&["run", "--rm", "app", "sh", "-c", "echo out; echo err >&2"]);
        assert_eq!((both.stdout.as_str(), both.stderr.as_str()), ("out\n", "err\n"));
        // The end of the input is a close_notify; the output goes on behind it.
        let line = fixture.docker(
            &program,
            &flags,
            &["run", "--rm", "-i", "app", "sh", "-c", "cat; echo after"],
        );
        let mut piped = Command::new("sh");
        piped.arg("-c").arg(format!("printf 'one\\ntwo\\n' | {line:?}"));
        assert_eq!(run(&mut piped, TIMEOUT).ok(), "one\ntwo\nafter");
        let slow = "for i in 1 2 3; do echo $i; sleep 0.1; done; exec sleep 1000";
        docker(&["run", "-d", "--name", "box", "app", "sh", "-c", slow]).ok();
        until("the log", TIMEOUT, || {
            (docker(&["logs", "box"]).ok() == "1\n2\n3").then_some(())
        });
        let many = docker(&["exec", "box", "seq", "1", "20000"]);
        assert_eq!(many.ok().lines().count(), 20_000);
        let mut shell = PtyClient::start(&fixture.docker(&program, &flags, &["exec", "-it", "box", "sh"]));
        shell.expect_output("#");
        shell.send_keys("echo $((40+2)); busybox stty size\r");
        shell.expect_output("\r\n42\r\n31 97\r");
        shell.send_keys("exit 7\r");
        assert_eq!(shell.exit_code(), 7);
        docker(&["rm", "-f", "box"]).ok();
        check_tls_from_environment(&fixture, &program);
    }
    fixture.finish();
}

#[test]
fn a_browser_with_a_certificate_reads_a_log_as_text() {
    if skip_on_reference("the TCP ports of Berth") {
        return;
    }
    let fixture = TlsFixture::new();
    let docker = clients(&fixture.engine.socket(), &fixture.scratch.join("docker-config")).remove(0);
    let script = "echo '<script>out</script>'; echo err >&2";
    docker.ok(&["run", "--name", "web", "app", "sh", "-c", script]);
    let certificates = &fixture.certificates;
    let get_logs = |accept: &str, args: &[String]| {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "-i",
            "-H",
            accept,
            "--cacert",
            &certificates.path("ca.pem"),
        ])
        .args(args)
        .arg(format!(
            "https://{}/containers/web/logs?stdout=1&stderr=1",
            fixture.address
        ));
        run(&mut curl, TIMEOUT)
    };
    let client_cert = [
        "--cert",
        &certificates.path("client.pem"),
        "--key",
        &certificates.path("client-key.pem"),
    ];
    let client_cert = client_cert.map(ToOwned::to_owned);
    let accept_html = "Accept: text/html,application/xhtml+xml,*/*;q=0.8";
    let response = get_logs(accept_html, &client_cert)
        .ok()
        .to_lowercase()
        .replace('\r', "");
    let (headers, log) = response.split_once("\n\n").unwrap();
    assert!(
        headers.contains("content-type: text/plain; charset=utf-8"),
        "{headers}"
    );
    assert!(headers.contains("x-content-type-options: nosniff"), "{headers}");
    let mut lines: Vec<&str> = log.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["<script>out</script>", "err"]);
    // Programs get the frames of the API, and strangers nothing.
    assert!(
        get_logs("Accept: */*", &client_cert)
            .stdout
            .contains("\u{1}\0\0\0")
    );
    assert_ne!(get_logs(accept_html, &[]).code, 0);
    // The browser shows the certificate for pages of others, too.
    let mut curl = Command::new("curl");
    curl.args(["-sS", "-X", "POST", "-H", "Origin: https://elsewhere.example"])
        .args(["--cacert", &certificates.path("ca.pem")])
        .args(&client_cert)
        .arg(format!("https://{}/containers/web/start", fixture.address));
    let refused = run(&mut curl, TIMEOUT);
    assert!(refused.ok().contains("pages of other hosts"), "{refused:?}");
    fixture.finish();
}

#[test]
fn berth_cli_works_over_mutual_tls() {
    if skip_on_reference("the TCP ports of Berth") {
        return;
    }
    let fixture = TlsFixture::new();
    let host = fixture.host();
    let flags = fixture.certificates.flags("client");
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let run_berth = |args: &[&str]| berth().run(&[&["--host", &host][..], &flags, args].concat());
    let metrics = request_unix(&fixture.engine.socket(), "GET", "/metrics", &[], b"").unwrap();
    let name = "berth_certificate_end_seconds{port=\"engine\"} ";
    assert!(metrics.text().contains(name), "{}", metrics.text());
    assert_eq!(run_berth(&["run", "--rm", "app", "echo", "hi"]).ok(), "hi");
    run_berth(&[
        "run",
        "-d",
        "--name",
        "box",
        "app",
        "sh",
        "-c",
        "echo up; exec sleep 1000",
    ])
    .ok();
    assert!(run_berth(&["ps"]).ok().contains("box"));
    assert_eq!(run_berth(&["logs", "box"]).ok(), "up");
    assert_eq!(run_berth(&["exec", "box", "sh", "-c", "exit 5"]).code, 5);
    let line = berth().command(&[&["--host", &host][..], &flags, &["exec", "-i", "box", "cat"]].concat());
    let mut piped = Command::new("sh");
    piped.arg("-c").arg(format!("printf 'one\\ntwo\\n' | {line:?}"));
    assert_eq!(run(&mut piped, TIMEOUT).ok(), "one\ntwo");
    // Files by their usual names in a directory, and everything from variables.
    let cert_dir = default_cert_dir(&fixture);
    let mut command = berth().command(&["exec", "box", "echo", "there"]);
    command
        .env("BERTH_HOST", &host)
        .env("BERTH_TLS_VERIFY", "1")
        .env("BERTH_CERT_PATH", &cert_dir)
        .stdin(Stdio::null());
    assert_eq!(run(&mut command, TIMEOUT).ok(), "there");
    run_berth(&["rm", "-f", "box"]).ok();
    let ca = format!("--tlscacert={}", fixture.certificates.path("ca.pem"));
    for (args, expected) in [
        (&["--tlsverify", &ca, "ps"][..], "it demands a client certificate"),
        (
            &["--tlsverify", "--tlscacert=/nonexistent", "ps"],
            "cannot read /nonexistent",
        ),
        (&["ps"], "Client sent an HTTP request to an HTTPS server"),
    ] {
        let refused = berth().run(&[&["--host", &host][..], args].concat());
        assert!(
            refused.code == 1 && refused.stderr.contains(expected),
            "{args:?}: {refused:?}"
        );
    }
    fixture.finish();
}

/// A client's files by the names that docker gives them.
fn default_cert_dir(fixture: &TlsFixture) -> PathBuf {
    let cert_dir = fixture.scratch.join("usual");
    std::fs::create_dir_all(&cert_dir).unwrap();
    for (from, to) in [
        ("ca.pem", "ca.pem"),
        ("client.pem", "cert.pem"),
        ("client-key.pem", "key.pem"),
    ] {
        std::fs::copy(fixture.certificates.path(from), cert_dir.join(to)).unwrap();
    }
    cert_dir
}

/// The names that docker gives the files of a client.
fn check_tls_from_environment(fixture: &TlsFixture, program: &Path) {
    let cert_dir = default_cert_dir(fixture);
    let mut command = Command::new(program);
    command
        .args(["version", "--format", "{{.Server.Os}}"])
        .env("DOCKER_CONFIG", fixture.scratch.join("docker-config"))
        .env("DOCKER_HOST", fixture.host())
        .env("DOCKER_TLS_VERIFY", "1")
        .env("DOCKER_CERT_PATH", &cert_dir)
        .stdin(Stdio::null());
    assert_eq!(run(&mut command, TIMEOUT).ok(), "linux");
}

#[test]
fn client_without_ca_signed_certificate_is_rejected() {
    if skip_on_reference("the TCP ports of Berth") {
        return;
    }
    let fixture = TlsFixture::new();
    let foreign = Certificates::new(fixture.scratch.join("foreign"));
    let ours = |name: &str| fixture.certificates.path(name);
    let ca = format!("--tlscacert={}", ours("ca.pem"));
    let foreign_flags = vec![
        "--tlsverify".to_owned(),
        ca.clone(),
        format!("--tlscert={}", foreign.path("client.pem")),
        format!("--tlskey={}", foreign.path("client-key.pem")),
    ];
    for program in docker_binaries(&fixture) {
        let version = |flags: &[String]| run(&mut fixture.docker(&program, flags, &["version"]), TIMEOUT);
        for (flags, expected) in [
            (vec!["--tlsverify".to_owned(), ca.clone()], "certificate"),
            (foreign_flags.clone(), "remote error: tls: "),
            (Vec::new(), "Client sent an HTTP request to an HTTPS server"),
        ] {
            let refused = version(&flags);
            assert!(
                refused.code != 0 && refused.stderr.contains(expected),
                "{flags:?}: {refused:?}"
            );
        }
        // The client, too, knows whom it speaks to.
        let mut flags = fixture.certificates.flags("client");
        flags[1] = format!("--tlscacert={}", foreign.path("ca.pem"));
        let untrusted = version(&flags);
        assert!(
            untrusted.code != 0 && untrusted.stderr.contains("certificate"),
            "{untrusted:?}"
        );
    }
    let plain = curl(&[&format!("http://{}/_ping", fixture.address)]);
    assert_eq!(
        plain.stdout,
        "Client sent an HTTP request to an HTTPS server.\n400"
    );
    let good = [
        "--cacert",
        &ours("ca.pem"),
        "--cert",
        &ours("client.pem"),
        "--key",
        &ours("client-key.pem"),
    ];
    let url = format!("https://{}/_ping", fixture.address);
    for (version, works) in [("1.2", true), ("1.3", true), ("1.1", false)] {
        let args = [&good[..], &["--tls-max", version, "--http2", &url]].concat();
        let response = curl(&args);
        assert_eq!(response.stdout == "OK200", works, "TLS {version}: {response:?}");
    }
    let log = fixture.engine.log();
    assert!(log.contains("a client was turned away"), "{log}");
    fixture.finish();
}

/// The body and the status.
fn curl(args: &[&str]) -> CommandOutput {
    let mut command = Command::new("curl");
    command
        .args(["-sS", "--max-time", "20", "-w", "%{http_code}"])
        .args(args);
    run(command.stdin(Stdio::null()), TIMEOUT)
}

/// What is no handshake, or only the beginning of one.
const INVALID_HANDSHAKES: [&[u8]; 9] = [
    b"",
    b"\0",
    b"\x16",
    b"\x16\x03\x01",
    b"\x16\x03\x01\xff\xff",
    b"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x03",
    b"\x80\x2e\x01\x00\x02\x00\x15\x00\x00\x00\x10",
    b"get / http/1.1\r\n\r\n",
    b"GET /containers/json HTTP/1.1\r\nHost: x\r\n\r\n",
];

#[test]
fn invalid_and_stalled_handshakes_are_closed_without_blocking_others() {
    if skip_on_reference("the TCP ports of Berth") {
        return;
    }
    let fixture = TlsFixture::new();
    let stalled: Vec<TcpStream> = INVALID_HANDSHAKES
        .iter()
        .map(|input| {
            let mut stream = TcpStream::connect(fixture.address).unwrap();
            stream.set_read_timeout(Some(STALLED_HANDSHAKE_TIMEOUT)).unwrap();
            let _ = stream.write_all(input);
            stream
        })
        .collect();
    let flags = fixture.certificates.flags("client");
    let program = docker_binaries(&fixture).remove(0);
    let version = ["version", "--format", "{{.Server.Os}}"];
    assert_eq!(
        run(&mut fixture.docker(&program, &flags, &version), TIMEOUT).ok(),
        "linux"
    );
    for (mut stream, input) in stalled.into_iter().zip(INVALID_HANDSHAKES) {
        let mut received = Vec::new();
        // A connection that is reset has ended, too.
        match stream.read_to_end(&mut received) {
            Ok(_) => {}
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{input:?}"),
        }
        let received = String::from_utf8_lossy(&received);
        assert_eq!(
            received.contains("400 Bad Request"),
            input.starts_with(b"GET"),
            "{input:?}: {received}"
        );
    }
    fixture.finish();
}

#[test]
fn an_engine_without_certificates_listens_on_no_tcp_port() {
    if skip_on_reference("the TCP ports of Berth") {
        return;
    }
    need_root();
    let scratch = Scratch::new();
    let certificates = Certificates::new(scratch.join("certs"));
    // Whoever tried to bind it would say that it is in use.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("tcp://{}", taken.local_addr().unwrap());
    let (socket, data) = (scratch.join("berth.sock"), scratch.join("engine"));
    let run_dir = scratch.join("run");
    let refused = |args: &[&str]| {
        let mut command = berth().command(&["engine", "--socket"]);
        command
            .arg(&socket)
            .arg("--data-dir")
            .arg(&data)
            .arg("--run-dir")
            .arg(&run_dir)
            .args(args);
        let refused = run(command.stdin(Stdio::null()), TIMEOUT);
        assert!(!socket.exists() && !data.exists(), "{args:?} left something");
        assert_eq!(refused.code, 1, "{args:?}: {refused:?}");
        refused.stderr
    };
    let file = |flag: &str, name: &str| format!("{flag}={}", certificates.path(name));
    let (ca, cert) = (file("--tlscacert", "ca.pem"), file("--tlscert", "server.pem"));
    let (key, other) = (
        file("--tlskey", "server-key.pem"),
        file("--tlskey", "client-key.pem"),
    );
    let wrong = file("--tlscert", "server-key.pem");
    let [ca, cert, key, other, wrong] = [&ca, &cert, &key, &other, &wrong].map(String::as_str);
    let listen = ["--listen", url.as_str()];
    for (args, expected) in [
        (vec![], "it needs --tlsverify"),
        (vec![ca, cert, key], "it needs --tlsverify"),
        (vec!["--tlsverify"], "--tlscacert: it is needed with --tlsverify"),
        (
            vec!["--tlsverify", ca, cert],
            "--tlskey: it is needed with --tlsverify",
        ),
        (
            vec!["--tlsverify", ca, wrong, key],
            "holds no certificate in PEM form",
        ),
        (vec!["--tlsverify", ca, cert, other], "--tlskey: "),
        (
            vec!["--tlsverify", "--tlscertpath=/nonexistent"],
            "cannot read /nonexistent/ca.pem",
        ),
    ] {
        let args = [&listen[..], &args].concat();
        let text = refused(&args);
        assert!(text.contains(expected), "{args:?}: {text}");
    }
    // docker's daemon takes the place from -H.
    assert!(refused(&["-H", &url]).contains("it needs --tlsverify"));
    assert!(refused(&["--listen", "0.0.0.0:2376"]).contains("it must be tcp://HOST:PORT"));
    let in_use = refused(&["-H", &url, "--tlsverify", ca, cert, key]);
    assert!(in_use.contains(&format!("cannot listen on {url}")), "{in_use}");
}

#[test]
fn unix_socket_is_restricted_to_its_group() {
    if skip_on_reference("the TCP ports of Berth") {
        return;
    }
    need_root();
    use std::os::unix::fs::MetadataExt;
    let group = nix::unistd::Group::from_name("docker").unwrap();
    let default_gid = group.map_or(0, |group| group.gid.as_raw());
    for (flags, gid) in [(&[][..], default_gid), (&["--socket-group=daemon"], 1)] {
        let scratch = Scratch::new();
        let mut engine = Engine::start(&berth(), &scratch, flags);
        let found = std::fs::metadata(engine.socket()).unwrap();
        assert_eq!((found.mode() & 0o777, found.uid(), found.gid()), (0o660, 0, gid));
        engine.teardown();
    }
}
