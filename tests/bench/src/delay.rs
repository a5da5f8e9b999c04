//! Delays a host's packets with VDE's `wirefilter`, which unlike netem needs no kernel module.
//!
//! ```text
//!   host ── bridge farN ── tap aN ── hub ── wirefilter ── tap bN ── the LAN's bridge
//! ```

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use berth_harness::{Hosts, run, until};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Dropping it disconnects the host.
pub(crate) struct DelayedLink(Vec<Child>);

impl DelayedLink {
    /// Adds `delay` in each direction.
    pub(crate) fn insert(hosts: &Hosts, host: u8, delay: Duration) -> anyhow::Result<Self> {
        let hub = hosts.path(0, &format!("hub{host}"));
        let ip = |line: String| run(Command::new("ip").args(line.split(' ')), TIMEOUT).ok().to_owned();
        hosts.lan.run_in_bridge_netns(|| {
            let mut link = Self(Vec::new());
            ip(format!("link add far{host} up type bridge"));
            for (tap, bridge) in [
                (format!("a{host}"), format!("far{host}")),
                (format!("b{host}"), "br0".to_owned()),
            ] {
                ip(format!("tuntap add {tap} mode tap"));
                ip(format!("link set {tap} master {bridge} up"));
            }
            link.spawn(
                Command::new("vde_switch")
                    .args(["--hub", "--tap", &format!("a{host}"), "--sock"])
                    .arg(&hub),
            )?;
            until("the hub", TIMEOUT, || hub.join("ctl").exists().then_some(()));
            let ends = format!("{}:tap://b{host}", hub.display());
            link.spawn(Command::new("wirefilter").args(["-v", &ends, "-d", &delay.as_millis().to_string()]))?;
            until("the delayed link", TIMEOUT, || {
                ip(format!("link show b{host}")).contains("LOWER_UP").then_some(())
            });
            ip(format!("link set v{host} master far{host}"));
            Ok(link)
        })
    }

    /// Both programs exit at the end of their input.
    fn spawn(&mut self, command: &mut Command) -> std::io::Result<()> {
        self.0
            .push(command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()?);
        Ok(())
    }
}

impl Drop for DelayedLink {
    fn drop(&mut self) {
        for child in self.0.iter_mut().rev() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}
