//! Hot reload of the certificates and the CRL on an engine's TCP port.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_harness::{
    DockerCli, Engine, Process, Scratch, installed_docker_clis, need_root, run, until, write_busybox_rootfs,
};

use crate::berth;
use crate::member::{TIMEOUT, curl, curl_http_status, file_flags};
use crate::test_ca::{CertPair, EXPIRED_YEARS, TestCa, VALID_YEARS};

struct TlsEngine {
    engine: Engine,
    docker: DockerCli,
    /// The engine's base URL, `https://HOST:PORT`.
    url: String,
}

impl TlsEngine {
    fn start(scratch: &Scratch, test_ca: &TestCa, pair: &CertPair, crl: &Path, privilege_split: bool) -> Self {
        let mut args = vec!["--listen=tcp://127.0.0.1:0".to_owned(), "--tlsverify".to_owned()];
        args.extend(privilege_split.then(|| "--privilege-split".to_owned()));
        args.extend(file_flags(&[
            ("tlscacert", &test_ca.pem),
            ("tlscert", &pair.cert),
            ("tlskey", &pair.key),
            ("tlscrl", crl),
        ]));
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let engine = Engine::start(&berth(), scratch, &args);
        let log = engine.log();
        let address = log
            .split("tcp=")
            .nth(1)
            .unwrap_or_else(|| panic!("no TCP port:\n{log}"));
        let address = address.split_whitespace().next().unwrap().trim_matches('"');
        let url = format!("https://{address}");
        let docker = installed_docker_clis(&engine.socket(), &scratch.join("docker-config")).remove(0);
        docker.ok(&["import", &write_busybox_rootfs(scratch.path()).to_string_lossy(), "app"]);
        Self { engine, docker, url }
    }

    /// The HTTP status of a ping, or 000 if there was no response.
    fn ping_status(&self, ca: &TestCa, client_cert: &CertPair) -> String {
        curl_http_status(&curl(&ca.pem, Some(client_cert), &[&format!("{}/_ping", self.url)])).to_owned()
    }
}

#[test]
fn certificate_reload_closes_only_revoked_connections() {
    check_certificate_reload(false);
}

/// With `--privilege-split`, the unprivileged API process cannot open the certificate files, so the engine
/// must send it the new contents.
#[test]
fn certificates_reload_with_privilege_split() {
    check_certificate_reload(true);
}

fn check_certificate_reload(privilege_split: bool) {
    need_root();
    let scratch = Scratch::new();
    let old = TestCa::new(scratch.path(), "old");
    let new = TestCa::new(scratch.path(), "new");
    let server_cert = old.issue_valid("served", "engine");
    let (alice, bob) = (old.issue_valid("alice", "alice"), old.issue_valid("bob", "bob"));
    let crl = scratch.join("crl.pem");
    old.write_crl(&crl, &[]);
    let mut fixture = TlsEngine::start(&scratch, &old, &server_cert, &crl, privilege_split);
    let mut command = Command::new("curl");
    command
        .args(["-sSN", "--cacert"])
        .arg(&old.pem)
        .arg("--cert")
        .arg(&bob.cert)
        .arg("--key")
        .arg(&bob.key)
        .arg(format!("{}/events", fixture.url));
    let mut events = Process::start(&mut command, &scratch.join("events.out"));
    let mut count = 0;
    let mut expect_event = |name: &str| {
        until(&format!("the event of {name}"), TIMEOUT, || {
            count += 1;
            let name = format!("{name}{count}");
            fixture.docker.ok(&["create", "--name", &name, "app", "true"]);
            events.output().contains(&name).then_some(())
        });
    };
    expect_event("first");
    assert_eq!(fixture.ping_status(&old, &alice), "200");
    old.write_crl(&crl, &[&alice]);
    until("the revoked client to be rejected", TIMEOUT, || {
        (fixture.ping_status(&old, &alice) == "000").then_some(())
    });
    assert_eq!(fixture.ping_status(&old, &bob), "200");
    expect_event("second");
    new.issue_valid("next", "engine").overwrite_files_of(&server_cert);
    until("the new certificate", TIMEOUT, || {
        (fixture.ping_status(&new, &bob) == "200").then_some(())
    });
    assert_eq!(
        fixture.ping_status(&old, &bob),
        "000",
        "the server certificate is now from another CA"
    );
    // An invalid CRL is ignored and logged once.
    fs::write(&crl, "no list").unwrap();
    until("the reload error in the log", TIMEOUT, || {
        assert_eq!(fixture.ping_status(&new, &bob), "200");
        fixture.engine.log().contains("keeping the old ones").then_some(())
    });
    assert_eq!(fixture.ping_status(&new, &alice), "000", "still revoked");
    assert_eq!(fixture.engine.log().matches("keeping the old ones").count(), 1);
    expect_event("third");
    // The CRL is reloaded once it is valid again, and ends the stream of events.
    old.write_crl(&crl, &[&bob]);
    until("the fixed CRL to take effect", TIMEOUT, || {
        (fixture.ping_status(&new, &bob) == "000" && fixture.ping_status(&new, &alice) == "200").then_some(())
    });
    events.wait(TIMEOUT);
    fixture.engine.teardown();
    fixture.engine.leftovers().expect_none();
}

#[test]
fn unusable_crl_is_reported_at_startup() {
    need_root();
    let scratch = Scratch::new();
    let test_ca = TestCa::new(scratch.path(), "ca");
    let pair = test_ca.issue_valid("pair", "engine");
    let broken = scratch.join("broken.pem");
    fs::write(&broken, "no list").unwrap();
    let der = scratch.join("broken.der");
    fs::write(&der, [0x30, 0x03, 1, 1, 1]).unwrap();
    let refused = |listen: &[&str], crl: &Path| {
        let mut command = berth().command(&["engine"]);
        command
            .arg("--socket")
            .arg(scratch.join("berth.sock"))
            .arg("--data-dir")
            .arg(scratch.join("engine"))
            .arg("--run-dir")
            .arg(scratch.join("run"))
            .args(listen)
            .args(file_flags(&[
                ("tlscacert", &test_ca.pem),
                ("tlscert", &pair.cert),
                ("tlskey", &pair.key),
                ("tlscrl", crl),
            ]));
        let refused = run(command.stdin(Stdio::null()), TIMEOUT);
        assert_eq!(refused.code, 1, "{refused:?}");
        refused.stderr
    };
    let listen = ["--listen=tcp://127.0.0.1:0", "--tlsverify"];
    for (listen, crl, expected_error) in [
        (
            &listen[..],
            &broken,
            "holds no list of revoked certificates in PEM form",
        ),
        (&listen, &der, "--tlscrl: "),
        (&listen, &scratch.join("none.pem"), "--tlscrl: cannot read"),
        (&[], &broken, "--tlscrl: it needs --listen"),
    ] {
        let text = refused(listen, crl);
        assert!(text.contains(expected_error), "{expected_error}: {text}");
    }
}

#[test]
fn clients_are_accepted_only_with_a_current_crl_from_their_ca() {
    need_root();
    let scratch = Scratch::new();
    let [own, other] = ["own", "other"].map(|name| TestCa::new(scratch.path(), name));
    let [server_cert, alice, bob] = ["served", "alice", "bob"].map(|name| own.issue_valid(name, name));
    let (crl, temp_path) = (scratch.join("crl.der"), scratch.join("crl.fresh"));
    fs::write(&crl, own.build_crl(&[], EXPIRED_YEARS).der()).unwrap();
    let mut fixture = TlsEngine::start(&scratch, &own, &server_cert, &crl, false);
    assert_eq!(fixture.ping_status(&own, &bob), "000", "the CRL has expired");
    for (list, expected) in [
        (own.build_crl(&[&alice], VALID_YEARS), "200"),
        (other.build_crl(&[], VALID_YEARS), "000"),
    ] {
        fs::write(&temp_path, list.der()).unwrap();
        fs::rename(&temp_path, &crl).unwrap();
        until(&format!("the status {expected}"), TIMEOUT, || {
            (fixture.ping_status(&own, &bob) == expected).then_some(())
        });
        assert_eq!(fixture.ping_status(&own, &alice), "000");
    }
    fixture.engine.teardown();
    fixture.engine.leftovers().expect_none();
}
