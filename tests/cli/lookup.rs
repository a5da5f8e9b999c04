//! Tests `berth lookup`, which resolves a service's addresses from the keys that engines register.

use std::process::Command;
use std::time::Duration;

use berth_harness::{CommandOutput, Process, Scratch, Store, until};

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs berth against the store.
fn run_berth(store: &Store, args: &[&str]) -> CommandOutput {
    berth().run(&[&["--endpoints", &store.url()], args].concat())
}

/// Starts a store with registration keys, plus unrelated keys that lookup must ignore.
fn start_store_with_services(scratch: &Scratch) -> Store {
    let store = Store::start(&berth(), scratch);
    for (key, value) in [
        ("/services/web/443-tcp", "10.0.0.2:443"),
        ("/services/web/53-tcp", "10.0.0.2:53"),
        ("/services/web/53-udp", "10.0.0.2:53"),
        ("/services/web/80-tcp", "10.0.0.2:80"),
        ("/services/web/80-tcp.0123456789ab", "10.0.0.3:80"),
        ("/services/web/notes", "see the wiki"),
        ("/services/web/more/80-tcp", "10.0.0.9:80"),
        ("/elsewhere/web/80-tcp", "10.1.0.2:80"),
    ] {
        run_berth(&store, &["set", key, value]).ok();
    }
    store
}

#[test]
fn addresses_are_printed() {
    let scratch = Scratch::new();
    let store = start_store_with_services(&scratch);
    let lookup = |args: &[&str]| run_berth(&store, &[&["lookup"], args].concat()).ok().to_owned();
    assert_eq!(lookup(&["web"]), "10.0.0.2:53\n10.0.0.2:80\n10.0.0.3:80\n10.0.0.2:443");
    assert_eq!(lookup(&["web", "--port", "80"]), "10.0.0.2:80\n10.0.0.3:80");
    assert_eq!(lookup(&["web", "--port", "53/udp"]), "10.0.0.2:53");
    assert_eq!(lookup(&["web", "--prefix", "elsewhere/"]), "10.1.0.2:80");
    let first = r#"{"address":"10.0.0.2:80","container":null,"port":80,"protocol":"tcp"}"#;
    let second = r#"{"address":"10.0.0.3:80","container":"0123456789ab","port":80,"protocol":"tcp"}"#;
    assert_eq!(
        lookup(&["web", "--port", "80", "--format", "json"]),
        format!("{first}\n{second}")
    );
    let list = lookup(&["web", "--port", "80", "--output", "json"]);
    let list: serde_json::Value = serde_json::from_str(&list).unwrap();
    assert_eq!(list[1]["container"], "0123456789ab");
    let template = ["web", "--port", "443", "--format", "{{.port}} at {{.address}}"];
    assert_eq!(lookup(&template), "443 at 10.0.0.2:443");
}

#[test]
fn filters_by_tag_and_reachability() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let mut addresses = ["10.0.0.2:80", "10.0.0.3:80", "127.0.0.9:80"].into_iter();
    for (key, id, tag, network) in [
        ("80-tcp", "aaaaaaaaaaaa", "shop", ""),
        ("80-tcp.bbbbbbbbbbbb", "bbbbbbbbbbbb", "blog", ""),
        // This container is on another host's bridge network, although its address looks local.
        ("80-tcp.cccccccccccc", "cccccccccccc", "blog", "elsewhere:1"),
    ] {
        let address = addresses.next().unwrap();
        let document = serde_json::json!({"service": "db", "id": id, "tags": [tag], "network": network, "state": "healthy",
            "ports": [{"port": 80, "protocol": "tcp", "address": address, "bridge": true}]});
        run_berth(&store, &["set", &format!("/services/db/{key}"), address]).ok();
        let instance_key = format!("/services/_instances/db/{id}");
        run_berth(&store, &["set", &instance_key, &document.to_string()]).ok();
    }
    let lookup = |args: &[&str]| run_berth(&store, &[&["lookup", "db"], args].concat());
    assert_eq!(lookup(&["--tag", "shop"]).ok(), "10.0.0.2:80");
    assert_eq!(lookup(&["--tag", "blog"]).ok(), "10.0.0.3:80");
    let missing = lookup(&["--tag", "other"]);
    assert_eq!(missing.code, 1);
    assert!(missing.stderr.contains("with the tag \"other\""), "{}", missing.stderr);
    assert_eq!(lookup(&[]).ok(), "10.0.0.2:80\n10.0.0.3:80");
}

#[test]
fn fails_when_nothing_matches() {
    let scratch = Scratch::new();
    let store = start_store_with_services(&scratch);
    for (args, expected) in [
        (&["other"][..], "no running container is registered as \"other\""),
        (
            &["web", "--port", "81"],
            "no running container with port 81 is registered as \"web\"",
        ),
        (&["web", "--port", "80/udp"], "with port 80/udp"),
        (&["../elsewhere"], "it has a slash"),
    ] {
        let missing = run_berth(&store, &[&["lookup"], args].concat());
        assert_eq!((missing.code, missing.stdout.as_str()), (1, ""), "{args:?}");
        assert!(missing.stderr.contains(expected), "{}", missing.stderr);
    }
    assert_eq!(run_berth(&store, &["lookup", "web", "--port", "http"]).code, 2);
    let nowhere = format!("http://127.0.0.1:{}", berth_harness::free_port());
    assert_eq!(berth().run(&["--endpoints", &nowhere, "lookup", "web"]).code, 2);
}

#[test]
fn watch_reprints_the_list_on_each_change() {
    let scratch = Scratch::new();
    let store = Store::start(&berth(), &scratch);
    let mut args = vec!["--endpoints".to_owned(), store.url()];
    args.extend(["lookup", "web", "--watch"].map(str::to_owned));
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let mut watch = Process::start(&mut berth().command(&args), &scratch.join("watch.out"));
    let mut expected = "\n".to_owned();
    let wait_for_output = |watch: &Process, expected: &str| {
        until(&format!("{expected:?}"), TIMEOUT, || {
            (watch.output() == expected).then_some(())
        });
    };
    wait_for_output(&watch, &expected);
    run_berth(&store, &["set", "/services/web/80-tcp", "10.0.0.2:80"]).ok();
    expected += "10.0.0.2:80\n\n";
    wait_for_output(&watch, &expected);
    // A key that holds no address produces no output.
    run_berth(&store, &["set", "/services/web/notes", "see the wiki"]).ok();
    run_berth(&store, &["set", "/services/web/80-tcp.0123456789ab", "10.0.0.3:80"]).ok();
    expected += "10.0.0.2:80\n10.0.0.3:80\n\n";
    wait_for_output(&watch, &expected);
    run_berth(&store, &["rm", "--recursive", "/services"]).ok();
    expected += "\n";
    wait_for_output(&watch, &expected);
    watch.signal(nix::sys::signal::Signal::SIGINT);
    assert_eq!(watch.wait(TIMEOUT).code(), Some(0));
}

/// What bash offers after `berth COMMAND TYPED` and Tab. Spaces in `typed` mark where bash splits that one argument.
fn complete(store: &Store, command: &str, typed: &str) -> String {
    let script = r#"source <(berth completion bash); registration=($(complete -p berth))
        COMP_LINE="berth $0 ${1// /}"; COMP_POINT=${#COMP_LINE}; COMP_TYPE=9
        COMP_WORDS=(berth $0 $1); COMP_CWORD=$((${#COMP_WORDS[@]} - 1))
        ${registration[-2]} berth "${COMP_WORDS[-1]#[:=]}"; printf '%s\n' "${COMPREPLY[@]}""#;
    let programs = berth().program().parent().unwrap().display().to_string();
    // Completion returns nothing if the store responds slowly.
    until("a candidate", TIMEOUT, || {
        let mut bash = Command::new("bash");
        bash.args(["-c", script, command, typed])
            .env("PATH", format!("{programs}:/usr/bin:/bin"))
            .env("BERTH_ENDPOINTS", store.url());
        Some(berth_harness::run(&mut bash, TIMEOUT).ok().to_owned()).filter(|names| !names.is_empty())
    })
}

#[test]
fn shell_completes_only_names_that_stay_text() {
    let scratch = Scratch::new();
    let store = start_store_with_services(&scratch);
    for rest in [";id", "$(id)", "`id`", " b", "'", "\"", "*", "\n", "\x0bb", "\x1b[2J"] {
        run_berth(&store, &["set", &format!("/services/we{rest}/80-tcp"), "10.0.0.2:80"]).ok();
    }
    run_berth(&store, &["set", "/größe", "1"]).ok();
    assert_eq!(complete(&store, "lookup", "we"), "web");
    assert_eq!(complete(&store, "get", "/services/we"), "/services/web/");
    assert_eq!(complete(&store, "get", "/g"), "/größe");
}

#[test]
fn shell_completes_an_argument_that_bash_has_split() {
    let scratch = Scratch::new();
    let store = start_store_with_services(&scratch);
    run_berth(&store, &["set", "/app:v1=stable", "1"]).ok();
    for (typed, expected) in [
        ("/app :", "v1=stable"),
        ("/app : v", "v1=stable"),
        ("/app : v1 = s", "stable"),
    ] {
        assert_eq!(complete(&store, "get", typed), expected, "{typed}");
    }
}
