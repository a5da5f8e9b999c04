//! Benchmarks a ten-service project with a local image: `berth compose` against Docker Compose on dockerd.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use berth_harness::Scratch;

use crate::clients::{Client, time_command};
use crate::stats::{median, print_table};

const SERVICE_COUNT: usize = 10;

/// Builds a Compose command: the program and its leading arguments.
type ComposeCommandFn<'a> = Box<dyn Fn() -> Command + 'a>;

/// Returns the directory of a new project.
pub(crate) fn write_project(scratch: &Scratch) -> anyhow::Result<PathBuf> {
    let project = scratch.join("ten");
    std::fs::create_dir_all(&project)?;
    let mut file = "services:\n".to_owned();
    for number in 0..SERVICE_COUNT {
        file.push_str(&format!(
            "  s{number}:\n    image: app\n    command: sleep 1000\n    stop_signal: SIGKILL\n"
        ));
    }
    std::fs::write(project.join("docker-compose.yml"), file)?;
    Ok(project)
}

/// The milliseconds of `up -d`. The project is down again afterwards.
pub(crate) fn time_up(project: &Path, compose: impl Fn() -> Command) -> anyhow::Result<f64> {
    let run = |args: &[&str]| time_command(compose().args(args).current_dir(project).stdin(Stdio::null()));
    let up = run(&["up", "-d"])?;
    run(&["down"])?;
    Ok(up)
}

/// Runs `up` and `down` with each Compose client. `sockets` are Berth's and dockerd's; both must have the image `app`.
pub(crate) fn measure_up_and_down(
    scratch: &Scratch,
    rounds: usize,
    client: &Client,
    sockets: [PathBuf; 2],
) -> anyhow::Result<()> {
    let project = write_project(scratch)?;
    let [berth, dockerd] = sockets;
    let program = crate::berth_program()?;
    let own = || {
        let mut command = Command::new(&program);
        command
            .arg("compose")
            .env("BERTH_HOST", format!("unix://{}", berth.display()));
        command
    };
    let clients: [(&str, ComposeCommandFn<'_>); 3] = [
        ("`berth compose`", Box::new(own)),
        (
            "`docker compose` on Berth",
            Box::new(|| client.command(&berth, &["compose"])),
        ),
        (
            "`docker compose` on docker",
            Box::new(|| client.command(&dockerd, &["compose"])),
        ),
    ];
    let mut samples = vec![Vec::new(); clients.len()];
    for round in 0..=rounds {
        for ((_, compose), samples) in clients.iter().zip(&mut samples) {
            let up = time_up(&project, compose)?;
            // The first round is a warm-up.
            if round > 0 {
                samples.push(up);
            }
        }
    }
    let times: Vec<f64> = samples.into_iter().map(median).collect();
    let slowest = times.last().copied().unwrap_or_default();
    let rows = clients.iter().zip(&times).map(|((name, _), time)| {
        vec![
            (*name).to_owned(),
            format!("{time:.0}"),
            format!("{:.2}", time / slowest),
        ]
    });
    let title = format!("`up -d` of {SERVICE_COUNT} services");
    print_table(&[&title, "ms", "ratio"], &rows.collect::<Vec<_>>());
    Ok(())
}
