//! `--format` output of the `berth` commands matches Docker's, and shell completion offers existing names.

use std::process::{Command, Stdio};

use berth_harness::run;

use crate::terminal::TIMEOUT;
use crate::{TestBench, berth, skip_on_reference};

#[test]
fn format_templates_match_docker() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    let docker = &bench.docker;
    docker.ok(&[
        "run",
        "-d",
        "--name",
        "web",
        "--label",
        "tier=front",
        "--label",
        "a=b",
        "-p",
        "127.0.0.1::80",
        "app",
        "sleep",
        "1000",
    ]);
    for args in [
        &[
            "ps",
            "--format",
            "{{.Names}}: {{.Image}} {{.State}} {{.Ports}} {{.Label \"tier\"}} {{.Networks}}",
        ][..],
        &["ps", "--format", "table {{.ID}}\t{{.Names}}\t{{.Command}}"],
        &["images", "--format", "{{.Repository}}:{{.Tag}} {{.ID}}"],
        &[
            "inspect",
            "-f",
            "{{.State.Status}} {{.Config.Labels.tier}} {{json .Config.Cmd}}",
            "web",
        ],
        &[
            "inspect",
            "-f",
            "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}",
            "web",
        ],
        &[
            "inspect",
            "-f",
            "{{(index (index .NetworkSettings.Ports \"80/tcp\") 0).HostPort}}",
            "web",
        ],
        &[
            "inspect",
            "-f",
            "{{range $k, $v := .Config.Labels}}{{$k}}={{$v}},{{end}}",
            "web",
        ],
        &["stats", "--no-stream", "--format", "{{.Name}} {{.PIDs}}", "web"],
    ] {
        let mut berth_cli = berth().command(&["--host", &bench.engine.socket_url()]);
        let berth_cli = run(berth_cli.args(args).stdin(Stdio::null()), TIMEOUT);
        assert_eq!(berth_cli.ok(), docker.ok(args), "{args:?}");
    }
    docker.ok(&["rm", "-f", "web"]);
    bench.finish();
}

#[test]
fn bash_completes_container_names_and_commands() {
    if skip_on_reference("the command `berth`") {
        return;
    }
    let bench = TestBench::new();
    bench.docker.ok(&["create", "--name", "web-front", "app", "true"]);
    bench.docker.ok(&["create", "--name", "web-back", "app", "true"]);
    let complete = |args: &str| {
        // Simulate pressing Tab in bash.
        let script = format!(
            "source <(berth completion bash); COMP_WORDS=({args}); COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             COMP_TYPE=9; _clap_complete_berth berth \"${{COMP_WORDS[-1]}}\"; printf '%s\\n' \"${{COMPREPLY[@]}}\""
        );
        let mut bash = Command::new("bash");
        let path = berth().program().parent().unwrap().display().to_string();
        bash.args(["-c", &script]).env("PATH", format!("{path}:/usr/bin:/bin"));
        bash.env("BERTH_HOST", bench.engine.socket_url())
            .env("DOCKER_HOST", bench.engine.socket_url());
        run(&mut bash, TIMEOUT).ok().to_owned()
    };
    assert_eq!(complete("berth start web-f"), "web-front");
    let all = complete("berth rm web-");
    assert!(all.contains("web-front") && all.contains("web-back"), "{all}");
    assert!(complete("berth insp").contains("inspect"));
    bench.docker.ok(&["rm", "web-front", "web-back"]);
    bench.finish();
}
