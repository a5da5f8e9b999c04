//! Certificates of an engine's TCP port that change under it, and clients that are revoked.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_harness::{DockerCli, Engine, Process, Scratch, busybox_rootfs, clients, need_root, run, until};

use crate::authority::{Authority, EXPIRED, Pair, VALID};
use crate::berth;
use crate::member::{PATIENCE, curl, flags, status};

struct Served {
    engine: Engine,
    docker: DockerCli,
    /// `https://HOST:PORT`.
    url: String,
}

impl Served {
    fn start(scratch: &Scratch, authority: &Authority, pair: &Pair, crl: &Path, split: bool) -> Self {
        let mut words = vec!["--listen=tcp://127.0.0.1:0".to_owned(), "--tlsverify".to_owned()];
        words.extend(split.then(|| "--privilege-split".to_owned()));
        words.extend(flags(&[
            ("tlscacert", &authority.pem),
            ("tlscert", &pair.cert),
            ("tlskey", &pair.key),
            ("tlscrl", crl),
        ]));
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let engine = Engine::start(&berth(), scratch, &words);
        let log = engine.log();
        let place = log
            .split("tcp=")
            .nth(1)
            .unwrap_or_else(|| panic!("no TCP port:\n{log}"));
        let place = place.split_whitespace().next().unwrap().trim_matches('"');
        let url = format!("https://{place}");
        let docker = clients(&engine.socket(), &scratch.join("docker-config")).remove(0);
        docker.ok(&["import", &busybox_rootfs(scratch.path()).to_string_lossy(), "app"]);
        Self { engine, docker, url }
    }

    /// The status of an answer, 000 for none.
    fn ask(&self, ca: &Authority, shown: &Pair) -> String {
        status(&curl(&ca.pem, Some(shown), &[&format!("{}/_ping", self.url)])).to_owned()
    }
}

#[test]
fn new_certificates_count_while_connections_stay_open() {
    certificates_change(false);
}

/// The front cannot open a file: the engine gives it what is in them.
#[test]
fn new_certificates_reach_a_front() {
    certificates_change(true);
}

fn certificates_change(split: bool) {
    need_root();
    let scratch = Scratch::new();
    let old = Authority::new(scratch.path(), "old");
    let new = Authority::new(scratch.path(), "new");
    let served = old.good("served", "engine");
    let (alice, bob) = (old.good("alice", "alice"), old.good("bob", "bob"));
    let crl = scratch.join("crl.pem");
    old.revoke(&crl, &[]);
    let mut world = Served::start(&scratch, &old, &served, &crl, split);
    let mut command = Command::new("curl");
    command
        .args(["-sSN", "--cacert"])
        .arg(&old.pem)
        .arg("--cert")
        .arg(&alice.cert)
        .arg("--key")
        .arg(&alice.key)
        .arg(format!("{}/events", world.url));
    let mut events = Process::start(&mut command, &scratch.join("events.out"));
    let mut count = 0;
    let mut seen = |name: &str| {
        until(&format!("the event of {name}"), PATIENCE, || {
            count += 1;
            let name = format!("{name}{count}");
            world.docker.ok(&["create", "--name", &name, "app", "true"]);
            events.output().contains(&name).then_some(())
        });
    };
    seen("first");
    assert_eq!(world.ask(&old, &alice), "200");
    old.revoke(&crl, &[&alice]);
    until("the refusal", PATIENCE, || {
        (world.ask(&old, &alice) == "000").then_some(())
    });
    assert_eq!(world.ask(&old, &bob), "200");
    seen("second");
    new.good("next", "engine").replace(&served);
    until("the new certificate", PATIENCE, || {
        (world.ask(&new, &bob) == "200").then_some(())
    });
    assert_eq!(
        world.ask(&old, &bob),
        "000",
        "the certificate is another authority's now"
    );
    // What is broken changes nothing, and is told once.
    fs::write(&crl, "no list").unwrap();
    until("a word about it", PATIENCE, || {
        assert_eq!(world.ask(&new, &bob), "200");
        world
            .engine
            .log()
            .contains("going on with the old ones")
            .then_some(())
    });
    assert_eq!(world.ask(&new, &alice), "000", "still revoked");
    assert_eq!(
        world.engine.log().matches("going on with the old ones").count(),
        1
    );
    // What is mended counts again.
    old.revoke(&crl, &[&bob]);
    until("the mended list", PATIENCE, || {
        (world.ask(&new, &bob) == "000" && world.ask(&new, &alice) == "200").then_some(())
    });
    seen("third");
    assert!(events.ended().is_none(), "the stream of events is open");
    drop(events);
    world.engine.teardown();
    world.engine.leftovers().expect_none();
}

#[test]
fn a_list_that_cannot_be_used_is_named() {
    need_root();
    let scratch = Scratch::new();
    let authority = Authority::new(scratch.path(), "ca");
    let pair = authority.good("pair", "engine");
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
            .args(flags(&[
                ("tlscacert", &authority.pem),
                ("tlscert", &pair.cert),
                ("tlskey", &pair.key),
                ("tlscrl", crl),
            ]));
        let refused = run(command.stdin(Stdio::null()), PATIENCE);
        assert_eq!(refused.code, 1, "{refused:?}");
        refused.stderr
    };
    let listen = ["--listen=tcp://127.0.0.1:0", "--tlsverify"];
    for (listen, crl, said) in [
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
        assert!(text.contains(said), "{said}: {text}");
    }
}

#[test]
fn only_a_current_list_of_the_authority_admits_its_clients() {
    need_root();
    let scratch = Scratch::new();
    let [own, other] = ["own", "other"].map(|name| Authority::new(scratch.path(), name));
    let [served, alice, bob] = ["served", "alice", "bob"].map(|name| own.good(name, name));
    let (crl, fresh) = (scratch.join("crl.der"), scratch.join("crl.fresh"));
    fs::write(&crl, own.list(&[], EXPIRED).der()).unwrap();
    let mut world = Served::start(&scratch, &own, &served, &crl, false);
    assert_eq!(world.ask(&own, &bob), "000", "the list has expired");
    for (list, wanted) in [
        (own.list(&[&alice], VALID), "200"),
        (other.list(&[], VALID), "000"),
    ] {
        fs::write(&fresh, list.der()).unwrap();
        fs::rename(&fresh, &crl).unwrap();
        until(&format!("the status {wanted}"), PATIENCE, || {
            (world.ask(&own, &bob) == wanted).then_some(())
        });
        assert_eq!(world.ask(&own, &alice), "000");
    }
    world.engine.teardown();
    world.engine.leftovers().expect_none();
}
