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

/// Starts a request in an app's log. The next line is its response.
const PROMPT: &str = "$ ";

pub(super) async fn run(demo: &DemoEnvironment, engine: &EngineClient) -> anyhow::Result<()> {
    show::heading("a container that registers itself: no address, password or token to configure")?;
    let mut server = App::start(demo, engine, "api", SERVER_SUBCOMMAND).await?;
    let first = server_address(engine, server.name).await?;
    server.show_log_until(&format!("\"{first}\""), &["PUT"]).await?;
    show::print_success(&format!("api registered itself at {first}"))?;

    show::heading("an app in another container finds it over HTTP")?;
    let mut client = App::start(demo, engine, "app", CLIENT_SUBCOMMAND).await?;
    client.show_log_until(&format!(" at {first}"), &["/v2/keys/"]).await?;
    show::print_success(&format!("app found api at {first}"))?;

    show::heading("and follows it through a restart")?;
    change_container_state(demo, engine, server.name, "restart").await?;
    let second = server_address(engine, server.name).await?;
    ensure!(second != first, "a restart should change the address from {first}");
    client
        .show_log_until(&format!(" at {second}"), &["wait=true", &second])
        .await?;
    show::print_success(&format!("app followed api to {second}"))?;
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

    /// Prints the new lines of the log, up to one that contains `expected`. How often a request repeats depends on
    /// timing, so the story has only the last request that contains each of `highlights`, with its response.
    async fn show_log_until(&mut self, expected: &str, highlights: &[&str]) -> anyhow::Result<()> {
        let lines = self.read_log_until(expected).await?;
        let find_last = |fragment: &str| {
            lines
                .iter()
                .rposition(|line| line.starts_with(PROMPT) && line.contains(fragment))
        };
        let requests: Vec<usize> = highlights.iter().copied().filter_map(find_last).collect();
        for (index, line) in lines.iter().enumerate() {
            let is_highlight = requests.iter().any(|&request| index == request || index == request + 1);
            let level = show::Level::story_if(is_highlight);
            match line.strip_prefix(PROMPT) {
                Some(command) => show::print_host_command(level, self.name, command)?,
                None => show::print_response(level, line)?,
            }
        }
        self.shown_lines += lines.len();
        Ok(())
    }

    /// Waits for a new line that contains `expected`, and returns the new lines up to it.
    async fn read_log_until(&self, expected: &str) -> anyhow::Result<Vec<String>> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let (mut frames, mut log) = (self.engine.logs(self.name, &LogsOptions::default()).await?, Vec::new());
            while let Some(frame) = frames.next().await? {
                log.extend(frame.payload);
            }
            let log = String::from_utf8_lossy(&log);
            let mut lines: Vec<String> = log.lines().skip(self.shown_lines).map(str::to_owned).collect();
            if let Some(last) = lines.iter().position(|line| line.contains(expected)) {
                lines.truncate(last + 1);
                return Ok(lines);
            }
            ensure!(
                Instant::now() < deadline,
                "{} should have logged {expected:?} by now; its log is:\n{log}",
                self.name
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}
