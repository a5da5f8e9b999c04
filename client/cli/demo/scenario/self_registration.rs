//! The demo's steps in which containers use the keys API: one registers itself, and another follows it.

use std::time::Instant;

use anyhow::ensure;
use berth_sdk::{EngineClient, LogsOptions};
use serde_json::json;
use tokio::time::sleep;

use super::{IMAGE, STEP_TIMEOUT, change_container_state, create_container, server_address};
use crate::demo::apps::{CLIENT_SUBCOMMAND, SERVER_SUBCOMMAND};
use crate::demo::environment::{DemoEnvironment, POLL_INTERVAL};
use crate::demo::show;

pub(super) async fn run(demo: &DemoEnvironment, engine: &EngineClient) -> anyhow::Result<()> {
    show::heading("a container that registers itself: no address, password or token to configure")?;
    let mut server = App::start(demo, engine, "api", SERVER_SUBCOMMAND).await?;
    let first = server_address(engine, server.name).await?;
    server.show_log_until(&format!("\"{first}\"")).await?;
    show::print_success(&format!("api registered itself at {first}"))?;

    show::heading("another container finds it over HTTP")?;
    let mut client = App::start(demo, engine, "client", CLIENT_SUBCOMMAND).await?;
    client.show_log_until(&format!(" at {first}")).await?;
    show::print_success(&format!("client found api at {first}"))?;

    show::heading("and follows it through a restart")?;
    change_container_state(demo, engine, server.name, "restart").await?;
    let second = server_address(engine, server.name).await?;
    ensure!(second != first, "a restart should change the address from {first}");
    client.show_log_until(&format!(" at {second}")).await?;
    show::print_success(&format!("client followed api to {second}"))?;
    Ok(())
}

/// A running container, whose log the demo shows.
struct App<'a> {
    engine: &'a EngineClient,
    name: &'static str,
    shown_lines: usize,
}

impl<'a> App<'a> {
    async fn start(
        demo: &DemoEnvironment,
        engine: &'a EngineClient,
        name: &'static str,
        subcommand: &str,
    ) -> anyhow::Result<Self> {
        // The engine would otherwise register the port that the image exposes.
        let document = json!({
            "Image": IMAGE, "Cmd": ["berth", subcommand], "Env": ["SERVICE_IGNORE=1"], "StopTimeout": 0,
        });
        create_container(demo, engine, name, document).await?;
        change_container_state(demo, engine, name, "start").await?;
        Ok(Self {
            engine,
            name,
            shown_lines: 0,
        })
    }

    /// Prints the new lines of the log, up to one that contains `expected`.
    async fn show_log_until(&mut self, expected: &str) -> anyhow::Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let (mut frames, mut log) = (self.engine.logs(self.name, &LogsOptions::default()).await?, Vec::new());
            while let Some(frame) = frames.next().await? {
                log.extend(frame.payload);
            }
            for line in String::from_utf8_lossy(&log).lines().skip(self.shown_lines) {
                self.shown_lines += 1;
                match line.strip_prefix("$ ") {
                    Some(command) => show::print_host_command(self.name, command)?,
                    None => show::print_response(line)?,
                }
                if line.contains(expected) {
                    return Ok(());
                }
            }
            ensure!(
                Instant::now() < deadline,
                "{} should have logged {expected:?} by now",
                self.name
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}
