//! A host on which commands run as a reader types them, with Berth's default ports, sockets and directories.

use std::fs::File;
use std::process::{Command, Stdio};

use berth_harness::{CommandOutput, Lan, LeakedResources, Process, Scratch, run, until, write_busybox_rootfs};

use super::TIMEOUT;
use crate::berth;

/// Takes the host name and the binary. `/run/shell` carries the variables and the directory between commands.
const BOOT_SCRIPT: &str = r#"hostname "$0"
    mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /var/lib
    mkdir /run/bin /run/home; ln -s "$1" /run/bin/berth
    echo 'export HOME=/run/home PWD=/run/home TMPDIR=/run PATH=/run/bin:$PATH' > /run/shell
    echo booted; exec tail -f /dev/null"#;

pub(super) struct Machine {
    daemon: Option<Process>,
    /// Keeps the namespaces alive.
    holder: Process,
    scratch: Scratch,
}

impl Machine {
    /// Boots the host `a`, `b` or `c`, with `berth` in its `PATH`.
    pub(super) fn boot(lan: &Lan, index: u8) -> Self {
        let scratch = Scratch::new();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "sh", "-ec", BOOT_SCRIPT]);
        command.arg(char::from(b'a' + index).to_string()).arg(berth().program());
        let holder = lan.on_host(index, || Process::start(&mut command, &scratch.join("boot.log")));
        until("the namespaces", TIMEOUT, || {
            holder.output().contains("booted").then_some(())
        });
        Self {
            daemon: None,
            holder,
            scratch,
        }
    }

    fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--net",
            "--mount",
            "--uts",
            "-t",
            &self.holder.id().to_string(),
            "sh",
            "-ec",
        ]);
        command.arg(format!(". /run/shell; cd \"$PWD\"\n{script}\nexport -p > /run/shell"));
        let is_kept = |name: &str| name == "PATH" || name.starts_with("BERTH_TEST_");
        command
            .env_clear()
            .envs(std::env::vars().filter(|(name, _)| is_kept(name)));
        command
    }

    pub(super) fn run(&self, script: &str) -> CommandOutput {
        run(self.command(script).stdin(Stdio::null()), TIMEOUT)
    }

    /// Makes `berth/hello` the real image instead of the test runner's small one.
    pub(super) fn use_built_in_image(&self) {
        self.run("export BERTH_TEST_BUILTIN_PROGRAM=$(readlink /run/bin/berth)")
            .ok();
    }

    /// Runs the line that starts Berth, as if in another terminal.
    pub(super) fn serve(&mut self, line: &str) {
        let mut command = self.command(&format!("exec {line}"));
        // Cgroups are shared with other tests, and the bridge's name identifies a leaked tunnel process.
        command.envs(["BERTH_CGROUP_PARENT", "BERTH_BRIDGE"].map(|name| (name, self.scratch.name())));
        command.env("BERTH_STOP_CONTAINERS", "true");
        let daemon = self
            .daemon
            .insert(Process::start(&mut command, &self.scratch.join("log")));
        until("the store and the engine", TIMEOUT, || {
            let log = daemon.output();
            assert!(daemon.exit_status().is_none(), "{line}:\n{log}");
            (log.contains("store ready") && log.contains("engine ready")).then_some(())
        });
    }

    /// Provides `curlimages/curl`, made of busybox and this machine's curl.
    pub(super) fn import_curl(&self) {
        let archive = write_busybox_rootfs(self.scratch.path());
        let add_curl = r#"{ echo /usr/bin/curl; ldd /usr/bin/curl | grep -o '/[^ ]*'; } | tar -rhf "$0" -T -"#;
        run(Command::new("sh").args(["-ec", add_curl]).arg(&archive), TIMEOUT).ok();

        let mut import = self.command("berth import - curlimages/curl");
        run(import.stdin(File::open(archive).unwrap()), TIMEOUT).ok();
    }

    /// Provides the image that a reader's host would pull.
    pub(super) fn import_busybox(&self) {
        let archive = File::open(write_busybox_rootfs(self.scratch.path())).unwrap();
        run(self.command("berth import - busybox").stdin(archive), TIMEOUT).ok();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(daemon) = &mut self.daemon
            && daemon.exit_status().is_none()
        {
            daemon.signal(nix::sys::signal::Signal::SIGTERM);
            daemon.wait(TIMEOUT);
        }
        if !std::thread::panicking() {
            LeakedResources::find_by_names(&[&self.scratch.name()]).expect_none();
        }
    }
}
