//! Tests `berth status` against an engine that serves fixed documents.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use berth_harness::{CommandOutput, Scratch, run};
use serde_json::{Value, json};

use crate::berth;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Starts an engine that gives one response to every request. Returns its URL and the requests' first lines.
fn start_engine(status: u16, body: &Value) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("tcp://{}", listener.local_addr().unwrap());
    let (body, (sender, requests)) = (body.to_string(), mpsc::channel());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let mut head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
            drop(sender.send(head.remove(0)));
            drop(write!(stream, "HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}"));
        }
    });
    (url, requests)
}

/// Runs the command two hours east of UTC.
fn status(url: &str, args: &[&str]) -> CommandOutput {
    let mut command = berth().command(&[&["-H", url, "status"], args].concat());
    run(command.env("TZ", "EET-2"), TIMEOUT)
}

#[test]
fn problems_have_the_readers_time_and_host() {
    for (severity, code, mark) in [("serious", 1, ""), ("warning", 0, "warning: ")] {
        let list = json!({"is_complete": true, "problems": [{
            "kind": "of_a_later_version", "subject": {"kind": "service", "name": "shop_web"}, "severity": severity,
            "since": 0, "cause": "down: exits with 1", "remedies": [{"command": "compose -p shop rollback"}],
        }]});
        let (url, _) = start_engine(200, &list);
        let expected = format!(
            "shop_web   {mark}down since 1970-01-01 02:00: exits with 1\n{:13}berth -H {url} compose -p shop rollback\n",
            ""
        );
        let text = status(&url, &[]);
        assert_eq!((text.code, text.stdout), (code, expected));
        let document = status(&url, &["-o", "json"]);
        assert_eq!(
            (document.code, serde_json::from_str(&document.stdout).unwrap()),
            (code, list)
        );
    }
}

#[test]
fn since_asks_for_the_timeline() {
    let (url, requests) = start_engine(200, &json!({"missing_hosts": ["b"]}));
    let yesterday = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() - 86_400;
    for age in ["24h", "1d"] {
        let earliest = yesterday();
        assert!(
            status(&url, &["--since", age])
                .ok()
                .contains("missing: what host b saw")
        );
        let request = requests.try_iter().last().unwrap();
        let (_, rest) = request.split_once("/berth/history?since=").unwrap();
        let since: u64 = rest.trim_end_matches(" HTTP/1.1").parse().unwrap();
        assert!((earliest..=yesterday()).contains(&since), "{request}");
    }
}

#[test]
fn no_error_has_the_exit_code_of_a_serious_problem() {
    let scratch = Scratch::new();
    let (docker, _) = start_engine(404, &json!({"message": "page not found"}));
    let (failing, _) = start_engine(500, &json!({"message": "it \u{1b}broke"}));
    let (garbled, _) = start_engine(200, &json!({"problems": 1}));
    let absent = format!("unix://{}", scratch.join("none.sock").display());
    for (url, args, error) in [
        (&*docker, &[][..], "is not Berth"),
        (&docker, &["--since", "1h"], "has no history"),
        (&docker, &["--since", "soon"], "such as 90m"),
        (&failing, &[], "it \\u{1b}broke"),
        (&garbled, &[], "invalid type"),
        (&absent, &[], "cannot connect"),
        ("ssh://-host", &[], "-host"),
    ] {
        let output = status(url, args);
        assert!(
            output.code == 2 && output.stdout.is_empty() && output.stderr.contains(error),
            "{output:?}"
        );
    }
}
