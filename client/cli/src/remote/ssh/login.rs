//! Logs in with the system's ssh and the user's configuration, and finds out what the host's `dial-stdio` can do.

use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

use super::process::{ControlDirectory, Ssh, socket_pair};
use super::url::SshUrl;
use crate::plumbing::exit::COMMAND_NOT_FOUND;
use crate::remote::multiplex::{ACCEPTANCE, OFFER};

/// Settings for interactive logins that would break the stream, occupy ports, or make the user's later sessions end
/// with this one. scp overrides them too. An earlier option wins, such as those of a [`ControlDirectory`].
const OVERRIDES: [&str; 7] = [
    "-T",
    "-x",
    "-a",
    "-oControlMaster=no",
    "-oRemoteCommand=none",
    "-oPermitLocalCommand=no",
    "-oClearAllForwardings=yes",
];

/// Lines of `ssh -G` for settings that the user has left open, and the options that then apply. With ssh's three
/// attempts, a dead link ends the command after 20 s.
const DEFAULTS: [(&str, &str); 3] = [
    ("serveraliveinterval 0", "-oServerAliveInterval=5"),
    // Debian's default with `BatchMode`.
    ("serveraliveinterval 300", "-oServerAliveInterval=5"),
    ("connecttimeout none", "-oConnectTimeout=30"),
];

/// What a login shell may print before `dial-stdio` responds. After more, the login fails.
const MAX_GREETING_BYTES: u64 = 64 << 10;

/// The exit code of ssh for its own errors.
pub(super) const SSH_ERROR: i32 = 255;

/// How to run ssh for one host.
pub(super) struct Settings {
    pub(super) url: SshUrl,
    options: Vec<String>,
    /// Whether the user already has a shared connection to the host, which then carries the sessions.
    pub(super) has_own_master: bool,
}

/// A session in which `dial-stdio` has responded.
pub(super) struct Login {
    pub(super) ssh: Ssh,
    pub(super) socket: BufReader<UnixStream>,
    /// Lets further sessions use this connection.
    pub(super) control: Option<ControlDirectory>,
    /// Whether the host has accepted the offer to carry several connections in this session.
    pub(super) has_streams: bool,
    /// Why it has not, if it runs another release.
    pub(super) mismatch: Option<String>,
}

impl Settings {
    pub(super) fn read(url: SshUrl) -> anyhow::Result<Self> {
        // If the configuration has an error, the login shows it.
        let output = Command::new("ssh")
            .arg("-G")
            .args(&url.destination)
            .stdin(Stdio::null())
            .output();
        let output = output.context("cannot run ssh, which an ssh:// address needs")?;
        let text = String::from_utf8_lossy(&output.stdout);
        let has = |setting: &str| text.lines().any(|line| line == setting);
        let defaults = DEFAULTS
            .into_iter()
            .filter_map(|(unset, option)| has(unset).then_some(option));
        let shares_connections = text.lines().any(|line| line.starts_with("controlpath "));
        Ok(Self {
            has_own_master: shares_connections && is_master_running(&url),
            url,
            options: OVERRIDES.into_iter().chain(defaults).map(str::to_owned).collect(),
        })
    }

    /// All arguments of ssh, starting with `options`.
    pub(super) fn arguments(&self, mut options: Vec<String>) -> Vec<String> {
        options.extend(self.options.iter().chain(&self.url.destination).cloned());
        options.push(self.url.remote_command());
        options
    }

    /// Starts ssh, offers streams, and reads the first line of the response of `dial-stdio`.
    ///
    /// Has no timeout, since ssh may be waiting for a password or a touch.
    pub(super) async fn log_in(&self, control: Option<ControlDirectory>) -> anyhow::Result<Login> {
        let (mut socket, theirs) = socket_pair()?;
        socket.write_all(OFFER).await?;
        let is_master = true;
        let options = control.as_ref().map(|control| control.options(is_master));
        let ssh = Ssh::start(&self.arguments(options.unwrap_or_default()), theirs)?;

        let mut socket = BufReader::new(socket);
        let mut output = Vec::new();
        let mut limited = (&mut socket).take(MAX_GREETING_BYTES);
        while let Ok(1..) = limited.read_until(b'\n', &mut output).await {
            let has_streams = output.ends_with(ACCEPTANCE);
            let is_engine_first = output.starts_with(b"HTTP/1.");
            let is_ping = !has_streams && (is_engine_first || output.ends_with(b"HTTP/1.1 200 OK\r\n"));
            let mismatch = if is_ping {
                read_mismatch(&mut limited).await
            } else {
                None
            };
            if has_streams || is_engine_first {
                return Ok(Login {
                    ssh,
                    socket,
                    control,
                    has_streams,
                    mismatch,
                });
            }

            // Only streams can follow a greeting.
            if let Some(mismatch) = mismatch {
                bail!(mismatch);
            }
            ensure!(
                limited.limit() > 0 && !is_ping,
                "the login shell must print nothing, but it printed {:?}",
                first_line(&output)
            );
        }

        // The output has ended without a response, so the exit code has to explain why.
        match ssh.wait().await?.code() {
            Some(SSH_ERROR) | None => bail!("ssh failed"),
            Some(code) if code == i32::from(COMMAND_NOT_FOUND) => bail!("berth is not in the PATH of that user"),
            Some(_) if output.is_empty() => bail!("is Berth running there, and may that user use its socket?"),
            Some(code) => bail!(
                "the login printed {:?} and ended with exit code {code}",
                first_line(&output)
            ),
        }
    }
}

/// Reads the headers of the engine's response to a ping. Returns a message if they name another release.
async fn read_mismatch(response: impl AsyncBufRead + Unpin) -> Option<String> {
    let mut lines = response.lines();
    loop {
        let line = lines.next_line().await.ok()?.filter(|line| !line.is_empty())?;
        let (name, value) = line.split_once(": ")?;
        if name.eq_ignore_ascii_case("server") {
            return berth_upgrade::clients::mismatch_of_server(env!("CARGO_PKG_VERSION"), value);
        }
    }
}

/// Asks only the control socket, not the host.
fn is_master_running(url: &SshUrl) -> bool {
    let mut check = Command::new("ssh");
    check.args(["-O", "check"]).args(&url.destination).stdin(Stdio::null());
    check.output().is_ok_and(|output| output.status.success())
}

fn first_line(output: &[u8]) -> String {
    format!(
        "{:.200}",
        String::from_utf8_lossy(output)
            .trim()
            .lines()
            .next()
            .unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_ping_shows_another_release() {
        let own = env!("CARGO_PKG_VERSION");
        let read = async |headers: &str| read_mismatch(headers.as_bytes()).await;

        let mismatch = read("ostype: linux\r\nserver: Berth/9.9.9 (linux)\r\n\r\n")
            .await
            .unwrap();
        assert!(mismatch.contains("9.9.9") && mismatch.contains(own), "{mismatch}");

        assert_eq!(read(&format!("Server: Berth/{own} (linux)\r\n\r\n")).await, None);
        assert_eq!(read("Server: Docker/28.0.0 (linux)\r\n\r\n").await, None);
    }
}
