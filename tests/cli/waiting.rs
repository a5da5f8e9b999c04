//! Long-running commands wait for the store to start and reconnect after it restarts.

use std::time::Duration;

use berth_harness::{Process, Scratch, Store, free_port, until};

use crate::{berth, output_without_diagnostics};

const TIMEOUT: Duration = Duration::from_secs(30);

fn wait_for_output(client: &mut Process, expected: &str) {
    until(&format!("{expected:?}"), TIMEOUT, || {
        assert_eq!(client.exit_status(), None, "{}", client.output());
        (output_without_diagnostics(client) == expected).then_some(())
    });
}

#[test]
fn clients_wait_for_store_and_survive_its_restart() {
    let scratch = Scratch::new();
    let address = format!("127.0.0.1:{}", free_port());
    let client = |name: &str, args: &[&str]| {
        let args = [&["--endpoints", &address], args].concat();
        Process::start(&mut berth().command(&args), &scratch.join(name))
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
        until("the store-unavailable message", TIMEOUT, || {
            client.output().contains("until the store is back").then_some(())
        });
    }
    let mut store = Store::start_at(&berth(), &scratch.join("store"), &address, &[]);
    let run = |args: &[&str]| berth().run(&[&["--endpoints", &address], args].concat());
    let index = |name: &str| {
        let listed = run(&["ls", &format!("/_etcd/mod/lock/{name}")]);
        let first = listed.stdout.lines().next().unwrap_or_default();
        let index = first.rsplit('/').next().unwrap_or_default();
        index.trim_start_matches('0').to_owned()
    };
    until("the lock to be held", TIMEOUT, || {
        lock.output().contains("held").then_some(())
    });
    wait_for_output(&mut lock, &format!("{}\nheld\n", index("l")));
    wait_for_output(&mut leader, "one\n");
    wait_for_output(&mut lookup, "\n");
    until("the watch", TIMEOUT, || {
        watch.output().contains("the store is back").then_some(())
    });
    run(&["set", "/k", "first"]).ok();
    wait_for_output(&mut watch, "first\n");
    let mut next = client("next", &["lock", "--ttl", "10", "/l", "echo", "mine"]);
    let mut candidate = client("candidate", &["elect", "--ttl", "10", "/e", "two"]);
    until("both waiters to be queued", TIMEOUT, || {
        let count = |name: &str| run(&["ls", &format!("/_etcd/mod/lock/{name}")]).stdout.lines().count();
        (count("l") == 2 && count("e") == 2).then_some(())
    });
    store.stop();
    store.restart();
    run(&["set", "/k", "second"]).ok();
    run(&["set", "/services/web/80-tcp", "10.0.0.2:80"]).ok();
    wait_for_output(&mut watch, "first\nsecond\n");
    wait_for_output(&mut lookup, "\n10.0.0.2:80\n\n");
    assert_eq!(lock.exit_status(), None, "{}", lock.output());
    std::fs::write(&go, "").unwrap();
    assert_eq!(lock.wait(TIMEOUT).code(), Some(0), "{}", lock.output());
    assert_eq!(next.wait(TIMEOUT).code(), Some(0), "{}", next.output());
    assert!(output_without_diagnostics(&next).ends_with("mine\n"));
    assert!(leader.stop().success());
    wait_for_output(&mut candidate, "one\ntwo\n");
}

#[test]
fn clients_do_not_retry_tls_or_auth_errors() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let run = |args: &[&str]| berth().run(&[&["--endpoints", &store.url()], args].concat());
    let waiting: [&[&str]; 4] = [
        &["lock", "/l", "true"],
        &["elect", "/e", "one"],
        &["lookup", "web", "--watch"],
        &["watch", "--forever", "/k"],
    ];
    let secure = store.url().replace("http:", "https:");
    for args in waiting {
        let refused = berth().run(&[&["--endpoints", &secure], args].concat());
        assert_eq!(refused.code, 2, "{args:?}: {}", refused.stderr);
        refused.assert_fails("it does not speak TLS");
    }
    for args in [&["user", "add", "root:secret"][..], &["auth", "enable"]] {
        run(args).ok();
    }
    for args in waiting {
        let refused = run(&[&["--username", "root:wrong"], args].concat());
        assert_eq!(refused.code, 4, "{args:?}: {}", refused.stderr);
        refused.assert_fails("110: The request requires user authentication");
    }
}
