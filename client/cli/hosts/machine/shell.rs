//! A shell on a machine: by the system's ssh, with its keys, its agent and its settings, or by the namespaces of a local machine.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_wire::cluster::{Machine, MachineDriver, SshAccess};
use rustix::fs::{MemfdFlags, memfd_create};

use super::{Machines, local};
use crate::args::MachineScpArgs;

const SERVICE_SCRIPT: &str = include_str!("service.sh");

/// A script's output follows this line; a login shell may print a greeting before it.
const OUTPUT_MARKER: &str = "berth-output\n";

/// Runs a script as root, with sudo if need be, and asks nothing.
const AS_ROOT: &str =
    r#"echo berth-output; if [ "$(id -u)" = 0 ]; then exec sh -c "$@"; else exec sudo -n sh -c "$@"; fi"#;

/// A machine that does not answer is given up after ten seconds, also in the middle of a command.
const SSH_OPTIONS: [&str; 3] = [
    "ConnectTimeout=10",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=2",
];

/// ssh's exit code for a failure of its own.
const SSH_FAILED: i32 = 255;

#[derive(Debug)]
pub(super) struct Shell<'a> {
    pub(super) machine: &'a Machine,
    transport: ShellTransport<'a>,
}

#[derive(Debug)]
enum ShellTransport<'a> {
    Ssh(&'a SshAccess),
    /// The number of the machine's first process.
    Namespaces(String),
}

/// The options that ssh and scp share.
fn options(access: &SshAccess) -> Vec<String> {
    let mut argv: Vec<String> = SSH_OPTIONS
        .iter()
        .flat_map(|option| ["-o", option])
        .map(str::to_owned)
        .collect();
    // The record is the cluster's, and the files are those of whoever made it: elsewhere ssh takes its usual ones.
    for (flag, file) in [("-F", &access.config), ("-i", &access.key)] {
        if std::path::Path::new(file).exists() {
            argv.extend([flag.to_owned(), file.clone()]);
        }
    }
    if prompts_for_unknown_host_keys(access, &argv) {
        argv.extend(["-o", "StrictHostKeyChecking=accept-new"].map(str::to_owned));
    }
    argv
}

/// Whether the user's settings leave ssh at its default, which would ask a question. Any other choice of theirs stands.
fn prompts_for_unknown_host_keys(access: &SshAccess, options: &[String]) -> bool {
    let settings = ssh_with(access, options, &["-G"]).stdin(Stdio::null()).output();
    settings.is_ok_and(|settings| {
        String::from_utf8_lossy(&settings.stdout)
            .lines()
            .any(|line| line == "stricthostkeychecking ask")
    })
}

/// ssh up to the name of the machine.
pub(super) fn ssh(access: &SshAccess, flags: &[&str]) -> Command {
    ssh_with(access, &options(access), flags)
}

fn ssh_with(access: &SshAccess, options: &[String], flags: &[&str]) -> Command {
    let mut command = Command::new("ssh");
    command.args(options).args(flags);
    if !access.user.is_empty() {
        command.args(["-l", &access.user]);
    }
    if let Some(port) = access.port {
        command.args(["-p", &port.to_string()]);
    }
    command.args(["--", &access.destination]);
    command
}

impl<'a> Shell<'a> {
    pub(super) fn for_machine(machine: &'a Machine) -> anyhow::Result<Self> {
        let running = || {
            local::main_pid(machine)
                .with_context(|| format!("{0} is stopped: berth machine start {0}", machine.name))
        };
        let transport = match &machine.driver {
            MachineDriver::Generic { ssh } => ShellTransport::Ssh(ssh),
            MachineDriver::Local { .. } => ShellTransport::Namespaces(running()?),
            MachineDriver::Qemu { ssh, .. } => running().map(|_| ShellTransport::Ssh(ssh))?,
        };
        Ok(Self { machine, transport })
    }

    fn enter(pid: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--target", pid, "--net", "--uts", "--ipc", "--mount", "--pid", "--",
        ]);
        // The variables of whoever asks are not meant for the machine.
        let kept = ["PATH", "HOME", "TERM", "LANG"]
            .into_iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        command.env_clear().envs(kept);
        command
    }

    /// A shell for a person, or a command line for it.
    pub(super) fn login(&self, argv: &[String]) -> Command {
        let mut command = match &self.transport {
            ShellTransport::Ssh(access) => ssh(access, &[]),
            ShellTransport::Namespaces(pid) => {
                let mut command = Self::enter(pid);
                command.arg("sh").args((!argv.is_empty()).then_some("-c"));
                command
            }
        };
        command.args((!argv.is_empty()).then(|| argv.join(" ")));
        command
    }

    fn script(&self, argv: &[&str], input: Stdio) -> anyhow::Result<Output> {
        let settings = self.machine.settings.as_str();
        let all = [
            &[
                "sh",
                "-c",
                AS_ROOT,
                "sh",
                SERVICE_SCRIPT,
                "berth-machine",
                settings,
            ],
            argv,
        ]
        .concat();
        let mut command = match &self.transport {
            ShellTransport::Ssh(access) => {
                let mut command = ssh(access, &["-T", "-o", "BatchMode=yes"]);
                command.arg(for_any_shell(&shlex::try_join(all)?));
                command
            }
            ShellTransport::Namespaces(pid) => {
                let mut command = Self::enter(pid);
                command.args(all);
                command
            }
        };
        let program = command.get_program().to_string_lossy().into_owned();
        command
            .stdin(input)
            .output()
            .with_context(|| format!("cannot run {program}: is it installed?"))
    }

    /// Does one action of `service.sh`; returns what it prints.
    pub(super) fn service(&self, argv: &[&str]) -> anyhow::Result<String> {
        self.checked_stdout(&self.script(argv, Stdio::null())?)
    }

    /// The same with a secret on standard input. Every user of either machine can read arguments.
    pub(super) fn service_with_secret(&self, arguments: &[&str], secret: &str) -> anyhow::Result<String> {
        let mut input = File::from(memfd_create("berth-input", MemfdFlags::CLOEXEC)?);
        input.write_all(secret.as_bytes())?;
        input.rewind()?;
        self.checked_stdout(&self.script(arguments, input.into())?)
    }

    /// Copies this program to the machine.
    pub(super) fn install(&self) -> anyhow::Result<()> {
        let program = File::open("/proc/self/exe").context("cannot read berth's own executable")?;
        let output = self.script(&["install"], program.into())?;
        self.checked_stdout(&output).map(drop).map_err(|error| {
            if format!("{error}").contains("GLIBC") {
                anyhow!("{error}\nThis berth needs a newer C library than the machine has: use the one that cargo xtask package builds, which needs glibc 2.28")
            } else {
                error
            }
        })
    }

    /// Does an action that may end the connection: `reboot` or `poweroff`.
    pub(super) fn run_power_action(&self, action: &str) -> anyhow::Result<()> {
        // Else a machine that cannot be reached would pass for one that has gone down before it could answer.
        self.service(&["describe"])?;
        let output = self.script(&[action], Stdio::null())?;
        if output.status.code() == Some(SSH_FAILED) {
            Ok(())
        } else {
            self.checked_stdout(&output).map(drop)
        }
    }

    fn checked_stdout(&self, output: &Output) -> anyhow::Result<String> {
        if output.status.success() {
            return Ok(strip_banner(&String::from_utf8_lossy(&output.stdout)).to_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let lines = stderr
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with("Warning: Permanently added"));
        let stderr = lines.collect::<Vec<_>>().join("\n");
        let stderr = if stderr.is_empty() {
            output.status.to_string()
        } else {
            stderr
        };
        let hint = troubleshooting_hint(&stderr, output.status.code() == Some(SSH_FAILED));
        bail!(
            "{}: {stderr}{}",
            self.machine.name,
            hint.map(|hint| format!("\n{hint}")).unwrap_or_default()
        )
    }
}

/// A POSIX command line as one that fish and csh read in the same way: it has no line break and no quote within quotes.
fn for_any_shell(line: &str) -> String {
    format!(r#"sh -c 'eval "$(echo {} | base64 -d)"'"#, STANDARD.encode(line))
}

fn strip_banner(output: &str) -> &str {
    output
        .split_once(OUTPUT_MARKER)
        .map_or(output, |(_, output)| output)
}

/// What helps against a failure that ssh or sudo has told of.
fn troubleshooting_hint(stderr: &str, is_ssh_error: bool) -> Option<&'static str> {
    if !is_ssh_error {
        return stderr.contains("sudo:").then_some(
            "Log in as root (--generic-ssh-user root), or let the user run sudo without a password (NOPASSWD in /etc/sudoers)",
        );
    }
    Some(if stderr.contains("Permission denied") {
        "Name a key that the machine accepts with --generic-ssh-key, or add it to your agent (ssh-add); ssh-copy-id installs one"
    } else if stderr.contains("host key is known") {
        "Your settings of ssh accept no unknown host key: check the machine's, and add it to known_hosts"
    } else if stderr.contains("Host key verification failed") {
        "If the machine was installed anew, remove its old key with ssh-keygen -R"
    } else {
        "Check the address and --generic-ssh-port, that sshd runs there, and that no firewall closes its port"
    })
}

/// scp between this host and machines, whose files are `NAME:PATH`.
pub(super) fn scp(machines: &Machines, args: &MachineScpArgs) -> anyhow::Result<Command> {
    let mut command = Command::new("scp");
    command
        .arg("-3")
        .args(args.recursive.then_some("-r"))
        .args(args.quiet.then_some("-q"));
    let mut files = Vec::new();
    for file in [&args.source, &args.target] {
        let Some((name, path)) = file.split_once(':').filter(|(name, _)| !name.contains('/')) else {
            files.push(file.clone());
            continue;
        };
        let (user, name) = name.split_once('@').unwrap_or(("", name));
        match Shell::for_machine(machines.find_manageable(name)?)?.transport {
            ShellTransport::Namespaces(pid) => files.push(format!("/proc/{pid}/root/{path}")),
            ShellTransport::Ssh(access) => {
                command.args(options(access));
                files.push(scp_uri(access, user, path));
            }
        }
    }
    command.arg("--").args(files);
    Ok(command)
}

/// The one form in which each of two machines can have its own port.
fn scp_uri(access: &SshAccess, user: &str, path: &str) -> String {
    let user = if user.is_empty() { &access.user } else { user };
    let user = if user.is_empty() {
        String::new()
    } else {
        format!("{user}@")
    };
    let host = &access.destination;
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host.clone()
    };
    let port = access.port.map(|port| format!(":{port}")).unwrap_or_default();
    format!(
        "scp://{user}{host}{port}/{}",
        path.replace('%', "%25").replace('+', "%2B")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_banner_is_stripped_from_script_output() -> anyhow::Result<()> {
        let line = format!(
            "echo Welcome; {}",
            for_any_shell(&shlex::try_join([
                "sh",
                "-c",
                AS_ROOT,
                "sh",
                "true\necho 'result'"
            ])?)
        );
        let output = Command::new("sh").args(["-c", &line]).output()?;
        assert_eq!(strip_banner(str::from_utf8(&output.stdout)?), "result\n");
        Ok(())
    }
}
