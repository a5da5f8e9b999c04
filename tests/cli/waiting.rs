//! Clients that wait: for a store that is not there yet, and on after it has started again.

use std::time::Duration;

use berth_harness::{Process, Scratch, Store, free_port, until};

use crate::{berth, printed};

const LIMIT: Duration = Duration::from_secs(30);

fn prints(client: &mut Process, wanted: &str) {
    until(&format!("{wanted:?}"), LIMIT, || {
        assert_eq!(client.ended(), None, "{}", client.output());
        (printed(client) == wanted).then_some(())
    });
}

#[test]
fn a_store_may_come_later_and_begin_again() {
    let scratch = Scratch::new();
    let address = format!("127.0.0.1:{}", free_port());
    let client = |name: &str, words: &[&str]| {
        let words = [&["--endpoints", &address], words].concat();
        Process::start(&mut berth().command(&words), &scratch.join(name))
    };
    let go = scratch.join("go");
    let hold = format!(
        "echo held; while ! [ -e {} ]; do sleep 0.05; done; echo done",
        go.display()
    );
    let mut lock = client("lock", &["lock", "--ttl", "10", "/l", "sh", "-c", &hold]);
    let mut leader = client("leader", &["elect", "--ttl", "10", "/e", "one"]);
    let mut lookup = client("lookup", &["lookup", "web", "--watch"]);
    let mut watch = client("watch", &["watch", "--forever", "/k"]);
    for client in [&lock, &leader, &lookup, &watch] {
        until("a word about the store", LIMIT, || {
            client.output().contains("until the store is back").then_some(())
        });
    }
    let mut store = Store::start_at(&berth(), &scratch.join("store"), &address, &[]);
    let run = |words: &[&str]| berth().run(&[&["--endpoints", &address], words].concat());
    let index = |name: &str| {
        let listed = run(&["ls", &format!("/_etcd/mod/lock/{name}")]);
        let first = listed.stdout.lines().next().unwrap_or_default();
        let index = first.rsplit('/').next().unwrap_or_default();
        index.trim_start_matches('0').to_owned()
    };
    until("the lock to be held", LIMIT, || {
        lock.output().contains("held").then_some(())
    });
    prints(&mut lock, &format!("{}\nheld\n", index("l")));
    prints(&mut leader, "one\n");
    prints(&mut lookup, "\n");
    until("the watch", LIMIT, || {
        watch.output().contains("the store is back").then_some(())
    });
    run(&["set", "/k", "first"]).ok();
    prints(&mut watch, "first\n");
    let mut next = client("next", &["lock", "--ttl", "10", "/l", "echo", "mine"]);
    let mut candidate = client("candidate", &["elect", "--ttl", "10", "/e", "two"]);
    until("both to stand", LIMIT, || {
        let count = |name: &str| {
            run(&["ls", &format!("/_etcd/mod/lock/{name}")])
                .stdout
                .lines()
                .count()
        };
        (count("l") == 2 && count("e") == 2).then_some(())
    });
    store.stop();
    store.restart();
    run(&["set", "/k", "second"]).ok();
    run(&["set", "/services/web/80-tcp", "10.0.0.2:80"]).ok();
    prints(&mut watch, "first\nsecond\n");
    prints(&mut lookup, "\n10.0.0.2:80\n\n");
    assert_eq!(lock.ended(), None, "{}", lock.output());
    std::fs::write(&go, "").unwrap();
    assert_eq!(lock.wait(LIMIT).code(), Some(0), "{}", lock.output());
    assert_eq!(next.wait(LIMIT).code(), Some(0), "{}", next.output());
    assert!(printed(&next).ends_with("mine\n"));
    assert!(leader.stop().success());
    prints(&mut candidate, "one\ntwo\n");
}

#[test]
fn nobody_waits_for_a_store_that_refuses() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let run = |words: &[&str]| berth().run(&[&["--endpoints", &store.url()], words].concat());
    let waiting: [&[&str]; 4] = [
        &["lock", "/l", "true"],
        &["elect", "/e", "one"],
        &["lookup", "web", "--watch"],
        &["watch", "--forever", "/k"],
    ];
    let secure = store.url().replace("http:", "https:");
    for words in waiting {
        let refused = berth().run(&[&["--endpoints", &secure], words].concat());
        assert_eq!(refused.code, 2, "{words:?}: {}", refused.stderr);
        refused.refused("it does not speak TLS");
    }
    for words in [
        &["user", "add", "root:secret"][..],
        &["auth", "enable"],
        &[
            "--username",
            "root:secret",
            "role",
            "revoke",
            "guest",
            "--path",
            "/*",
            "--readwrite",
        ],
    ] {
        run(words).ok();
    }
    for words in waiting {
        let refused = run(&[&["--username", "root:wrong"], words].concat());
        assert_eq!(refused.code, 4, "{words:?}: {}", refused.stderr);
        refused.refused("110: The request requires user authentication");
    }
}
