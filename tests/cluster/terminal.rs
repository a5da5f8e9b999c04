//! Users' text cannot control the terminal of whoever lists it, while data passes through unchanged.

use berth_harness::{Hosts, eventually, need_root};

use crate::{TIMEOUT, berth, store_request};

const HOSTILE: &str = "\u{1b}[2J\u{9b}\nforged";

#[test]
fn listings_escape_control_characters_and_data_keeps_them() {
    need_root();
    let hosts = Hosts::start(&berth(), 1);
    let output = |args: &[&str]| hosts.run_berth(0, args).ok().to_owned();
    let labels =
        ["project", "service", "config-hash"].map(|name| format!("--label=com.docker.compose.{name}={HOSTILE}"));
    let script = format!("text='{HOSTILE}'; touch \"/$text\"; echo \"$text\"; sleep 1000; true");
    let labels = labels.each_ref().map(String::as_str);
    output(
        &[
            &["run", "-d", "--name=web", "--stop-signal=KILL"],
            &labels[..],
            &["app", "sh", "-c", &script],
        ]
        .concat(),
    );
    eventually("the container's output", TIMEOUT, || {
        (output(&["logs", "web"]) == HOSTILE).then_some(())
    });
    let encoded = "%1B%5B2J%C2%9B%0Aforged";
    store_request(
        &hosts,
        0,
        "PUT",
        &format!("/v2/keys/{encoded}"),
        &format!("value={encoded}"),
    )
    .unwrap();

    let events = ["events", "--since=1h", "--until=0s"];
    for args in [
        &["ps", "--no-trunc"][..],
        &["ps", "--format", "{{.Labels}}"],
        &["top", "web"],
        &["diff", "web"],
        &events,
        &[&events[..], &["--format", "{{.Actor.Attributes}}"]].concat(),
        &["compose", "ls"],
        &["compose", "ls", "-q"],
        &["ls", "/"],
        &["tree", "/"],
    ] {
        let text = output(args);
        let has_controls = text.contains(|character: char| character.is_control() && character != '\n');
        assert!(text.contains(r"\u{1b}[2J\u{9b}"), "{args:?}: {text:?}");
        assert!(!has_controls && !text.contains("\nforged"), "{args:?}: {text:?}");
    }

    let in_json = serde_json::to_string(HOSTILE).unwrap();
    for (args, expected) in [
        (&["get", &format!("/{HOSTILE}")][..], HOSTILE),
        (&["inspect", "--format", "{{.Config.Labels}}", "web"], HOSTILE),
        (&["inspect", "web"], &in_json),
        (&["--output", "json", "ps"], &in_json),
        (&["ps", "--format", "json"], in_json.trim_matches('"')),
    ] {
        let text = output(args);
        assert!(text.contains(expected), "{args:?}: {text:?}");
    }
}
