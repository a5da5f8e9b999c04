//! Tests configuration files: TOML with the servers' `--config`, and YAML with `--config-file` when invoked as `etcd`.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::time::Duration;

use berth_harness::{CommandOutput, Process, Scratch, free_port, request, run, until};

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

fn loopback_address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The member's name, once it is healthy.
fn wait_for_member_name(process: &mut Process, port: u16) -> String {
    until("a healthy member", TIMEOUT, || {
        assert_eq!(process.exit_status(), None, "{}", process.output());
        let response = request(loopback_address(port), "GET", "/health", &[], b"").ok()?;
        (response.status == 200).then_some(())
    });
    let stats = request(loopback_address(port), "GET", "/v2/stats/self", &[], b"").unwrap();
    stats.json()["name"].as_str().unwrap().to_owned()
}

#[test]
fn flags_override_environment_which_overrides_the_file() {
    let scratch = Scratch::new();
    let file = scratch.join("berth.toml");
    let port = free_port();
    let text = format!(
        // The config file starts with a byte order mark, as Windows editors write it.
        "\u{feff}# A store.\nname = \"file\"\nlisten-client = [\"127.0.0.1:{port}\"]\nlisten-peer = \"127.0.0.1:0\"\n\
         data-dir = {:?}\nsnapshot-count = 5000\n",
        scratch.join("data").to_str().unwrap()
    );
    fs::write(&file, text).unwrap();
    for (variable, flag, expected) in [
        (None, None, "file"),
        (Some("variable"), None, "variable"),
        (Some("variable"), Some("flag"), "flag"),
    ] {
        let mut command = berth().command(&["store", "--config", file.to_str().unwrap()]);
        command.env("ETCD_NAME", "etcd");
        variable.map(|name| command.env("BERTH_NAME", name));
        flag.map(|name| command.args(["--name", name]));
        let mut process = Process::start(&mut command, &scratch.join("log"));
        assert_eq!(wait_for_member_name(&mut process, port), expected);
        assert!(process.stop().success());
    }
    let mut command = berth().command(&["store", "--name", "x"]);
    let mut process = Process::start(command.env("BERTH_CONFIG", &file), &scratch.join("log"));
    assert_eq!(wait_for_member_name(&mut process, port), "x");
    assert!(process.stop().success());
    // `ETCD_*` environment variables are the fallback for settings that are not configured in any other way.
    let url = format!("http://127.0.0.1:{port}");
    let mut command = berth().command(&["store", "--listen-peer", "127.0.0.1:0"]);
    command
        .env("ETCD_NAME", "etcd")
        .env("ETCD_LISTEN_CLIENT_URLS", url)
        .env("ETCD_DATA_DIR", scratch.join("other"));
    let mut process = Process::start(&mut command, &scratch.join("log"));
    assert_eq!(wait_for_member_name(&mut process, port), "etcd");
}

#[test]
fn every_setting_overrides_the_default_address_of_the_image() {
    let scratch = Scratch::new();
    let (default, chosen, file) = (free_port(), free_port(), scratch.join("berth.toml"));
    fs::write(&file, format!("listen-client = \"127.0.0.1:{chosen}\"")).unwrap();
    for (variable, value, port) in [
        ("ETCD_LISTEN_CLIENT_URLS", "", default),
        ("ETCD_LISTEN_CLIENT_URLS", &format!("http://127.0.0.1:{chosen}"), chosen),
        ("BERTH_CONFIG", file.to_str().unwrap(), chosen),
    ] {
        let mut command = berth().command(&["store", "--listen-peer", "127.0.0.1:0"]);
        command
            .env("BERTH_DEFAULT_LISTEN_CLIENT", loopback_address(default).to_string())
            .env("BERTH_DATA_DIR", scratch.join("data"))
            .env(variable, value);
        let mut process = Process::start(&mut command, &scratch.join("log"));
        wait_for_member_name(&mut process, port);
        let is_open = std::net::TcpStream::connect(loopback_address(default)).is_ok();
        assert_eq!(is_open, port == default, "{variable}={value}");
        assert!(process.stop().success());
    }
    let other = Scratch::new();
    let store = berth_harness::Store::start(&berth(), &other);
    let mut proxy = berth().command(&["proxy", "--endpoints", &store.url()]);
    proxy
        .env("BERTH_DEFAULT_LISTEN_CLIENT", loopback_address(default).to_string())
        .env("ETCD_LISTEN_CLIENT_URLS", format!("http://127.0.0.1:{chosen}"));
    wait_for_member_name(&mut Process::start(&mut proxy, &scratch.join("proxy.log")), chosen);
}

#[test]
fn config_errors_report_file_line_and_key_before_binding_a_port() {
    let scratch = Scratch::new();
    let file = scratch.join("berth.toml");
    let path = file.to_str().unwrap();
    // Occupy the port, so that any attempt to bind it fails.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("listen-client = \"{}\"\n", taken.local_addr().unwrap());
    for (server, text, expected) in [
        (
            "store",
            "nmae = \"x\"\n",
            "line 2: nmae: berth store has no such setting",
        ),
        (
            "store",
            "heartbeat-interval = \"soon\"\n",
            "line 2: heartbeat-interval: ",
        ),
        ("store", "name = \n", "line 2: "),
        (
            "store",
            "election-timeout = 300\nheartbeat-interval = 100\n",
            "--election-timeout[300ms]",
        ),
        ("store", "cors = \"x\"\n", "--cors \"x\""),
        ("serve", "ttl = 0\n", "line 2: ttl: "),
        ("dev", "ttl = 0\n", "line 2: ttl: "),
    ] {
        fs::write(&file, format!("{listen}{text}")).unwrap();
        let data = scratch.join("data");
        let failed = berth().run(&[server, "--config", path, "--data-dir", data.to_str().unwrap()]);
        assert_ne!(failed.code, 0, "{text}");
        assert!(failed.stderr.contains(expected), "{text}: {}", failed.stderr);
        assert!(!failed.stderr.contains("cannot listen"), "{text}: {}", failed.stderr);
        let named = expected.starts_with("line");
        assert_eq!(failed.stderr.contains(path), named, "{text}: {}", failed.stderr);
    }
    fs::write(&file, listen).unwrap();
    let engine = berth().run(&["engine", "--config", path]);
    assert!(
        engine
            .stderr
            .contains("line 1: listen-client: berth engine has no such setting"),
        "{}",
        engine.stderr
    );
    let gone = berth().run(&["store", "--config", "/nowhere/berth.toml"]);
    assert!(
        gone.code == 1 && gone.stderr.contains("/nowhere/berth.toml"),
        "{}",
        gone.stderr
    );
}

#[test]
fn invoked_as_etcd_reads_etcd_config_file_and_ignores_flags() {
    let scratch = Scratch::new();
    let program = scratch.join("etcd");
    symlink(berth().program(), &program).unwrap();
    let file = scratch.join("etcd.yml");
    let port = free_port();
    let etcd = |args: &[&str]| {
        let mut command = Command::new(&program);
        command.current_dir(scratch.path()).args(args);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCD_")) {
            command.env_remove(name);
        }
        command
    };
    let text = format!(
        "name: 'yaml'\ndata-dir: data\nlisten-client-urls: http://127.0.0.1:{port}\n\
         advertise-client-urls: http://127.0.0.1:{port}\nlisten-peer-urls: http://127.0.0.1:{peer}\n\
         initial-advertise-peer-urls: http://127.0.0.1:{peer}\n\
         initial-cluster: yaml=http://127.0.0.1:{peer}\ncors:\nenable-v2: true\nlog-outputs: [stderr]\n\
         client-transport-security:\n  client-cert-auth: false\n",
        peer = free_port()
    );
    fs::write(&file, text).unwrap();
    let mut command = etcd(&["--config-file", "etcd.yml", "--name", "flag"]);
    let mut process = Process::start(&mut command, &scratch.join("log"));
    assert_eq!(wait_for_member_name(&mut process, port), "yaml");
    assert!(process.output().contains("--name is ignored"), "{}", process.output());
    assert!(process.stop().success());
    for (text, expected) in [
        (
            "name: a\nlisten-client-url: http://127.0.0.1:1\n",
            "etcd.yml line 2: listen-client-url: unknown setting",
        ),
        (
            "client-transport-security:\n  certfile: x\n",
            "etcd.yml line 2: client-transport-security: certfile: unknown setting",
        ),
        (
            "debug: maybe\n",
            "etcd.yml line 1: debug: invalid boolean value \"maybe\"",
        ),
        ("name: \"a\n", "etcd.yml line"),
    ] {
        fs::write(&file, text).unwrap();
        let failed: CommandOutput = run(&mut etcd(&["-config-file=etcd.yml"]), TIMEOUT);
        assert_eq!(failed.code, 1, "{}", failed.stderr);
        assert!(failed.stderr.contains(expected), "{text}: {}", failed.stderr);
    }
}

#[test]
fn invalid_config_from_a_pipe_is_rejected() {
    let scratch = Scratch::new();
    let mut command = Command::new("sh");
    command
        .args([
            "-c",
            r#"echo 'unknown = 1' | "$0" store --data-dir "$1" --config /dev/stdin"#,
        ])
        .arg(berth().program())
        .arg(scratch.join("data"));
    run(&mut command, TIMEOUT).assert_fails("has no such setting");
}
