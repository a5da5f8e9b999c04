//! Shell access to a machine: through the system's ssh (with the user's keys, agent and config), or by
//! entering a local machine's namespaces.

use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use berth_linux::identity::{OWN_EXECUTABLE, root_of};
use berth_wire::cluster::{Machine, MachineDriver, SshAccess};
use berth_wire::message;
use berth_wire::message::{MessageError, Remedy};
use rustix::fs::{MemfdFlags, memfd_create};

use super::{Machines, local};
use crate::args::MachineScpArgs;

const SERVICE_SCRIPT: &str = include_str!("service.sh");

/// Marks the start of a script's output; a login shell may print a banner before it.
const OUTPUT_MARKER: &str = "berth-output\n";

/// Runs a script as root, using non-interactive sudo if needed.
const RUN_AS_ROOT_SCRIPT: &str =
    r#"echo berth-output; if [ "$(id -u)" = 0 ]; then exec sh -c "$@"; else exec sudo -n sh -c "$@"; fi"#;

/// Give up on an unresponsive machine after ten seconds, even in the middle of a command.
const SSH_OPTIONS: [&str; 3] = ["ConnectTimeout=10", "ServerAliveInterval=5", "ServerAliveCountMax=2"];

/// The exit code for an error in ssh itself.
const SSH_FAILED: i32 = 255;

#[derive(Debug)]
pub(super) struct Shell<'a> {
    pub(super) machine: &'a Machine,
    transport: ShellTransport<'a>,
}

#[derive(Debug)]
enum ShellTransport<'a> {
    Ssh(&'a SshAccess),
    /// Enter the namespaces of a local machine; holds the PID of its init process.
    Namespaces(String),
}

/// The options that ssh and scp share.
fn ssh_options(access: &SshAccess) -> Vec<String> {
    let mut argv: Vec<String> = SSH_OPTIONS
        .iter()
        .flat_map(|option| ["-o", option])
        .map(str::to_owned)
        .collect();
    // The ssh config and key files exist only on the host that created the machine. On other hosts, omit them
    // so that ssh uses its defaults.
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

/// Whether `StrictHostKeyChecking` is at its default, `ask`. Any other setting by the user is respected.
fn prompts_for_unknown_host_keys(access: &SshAccess, options: &[String]) -> bool {
    let settings = ssh_command_with_options(access, options, &["-G"])
        .stdin(Stdio::null())
        .output();
    settings.is_ok_and(|settings| {
        String::from_utf8_lossy(&settings.stdout)
            .lines()
            .any(|line| line == "stricthostkeychecking ask")
    })
}

/// An ssh command with options and destination, but no remote command.
pub(super) fn ssh(access: &SshAccess, flags: &[&str]) -> Command {
    ssh_command_with_options(access, &ssh_options(access), flags)
}

fn ssh_command_with_options(access: &SshAccess, options: &[String], flags: &[&str]) -> Command {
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
            local::main_pid(machine).ok_or_else(|| {
                let start = Remedy::new("berth machine start").arg(&machine.name);
                MessageError(message!("{} is stopped. Start it: {}", machine.name, start))
            })
        };
        let transport = match &machine.driver {
            MachineDriver::Generic { ssh } => ShellTransport::Ssh(ssh),
            MachineDriver::Local { .. } => ShellTransport::Namespaces(running()?),
            MachineDriver::Qemu { ssh, .. } => running().map(|_| ShellTransport::Ssh(ssh))?,
        };
        Ok(Self { machine, transport })
    }

    fn nsenter_command(pid: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", pid, "--net", "--uts", "--ipc", "--mount", "--pid", "--"]);
        // Do not leak the caller's environment into the machine.
        let kept = ["PATH", "HOME", "TERM", "LANG"]
            .into_iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        command.env_clear().envs(kept);
        command
    }

    /// An interactive shell on the machine, or a command run in that shell.
    pub(super) fn login(&self, argv: &[String]) -> Command {
        let mut command = match &self.transport {
            ShellTransport::Ssh(access) => ssh(access, &[]),
            ShellTransport::Namespaces(pid) => {
                let mut command = Self::nsenter_command(pid);
                command.arg("sh").args((!argv.is_empty()).then_some("-c"));
                command
            }
        };
        command.args((!argv.is_empty()).then(|| argv.join(" ")));
        command
    }

    /// Runs `service.sh` as root on the machine. Fails only if ssh or nsenter cannot start; the caller checks the
    /// status.
    fn run_script(&self, argv: &[&str], input: Stdio) -> anyhow::Result<Output> {
        let settings = self.machine.settings.as_str();
        // The argument after each script becomes its `$0`.
        let prefix = [
            "sh",
            "-c",
            RUN_AS_ROOT_SCRIPT,
            "sh",
            SERVICE_SCRIPT,
            "berth-machine",
            settings,
        ];
        let command_line = [&prefix, argv].concat();

        let mut command = match &self.transport {
            ShellTransport::Ssh(access) => {
                let mut command = ssh(access, &["-T", "-o", "BatchMode=yes"]);
                command.arg(wrap_for_any_shell(&shlex::try_join(command_line)?));
                command
            }
            ShellTransport::Namespaces(pid) => {
                let mut command = Self::nsenter_command(pid);
                command.args(command_line);
                command
            }
        };

        let program = command.get_program().to_string_lossy().into_owned();
        command
            .stdin(input)
            .output()
            .with_context(|| format!("cannot run {program}: is it installed?"))
    }

    /// Runs the `service.sh` management script on the machine with `argv`, and returns its stdout.
    pub(super) fn run_service_action(&self, argv: &[&str]) -> anyhow::Result<String> {
        self.checked_stdout(&self.run_script(argv, Stdio::null())?)
    }

    /// Runs an action of `service.sh` with a secret on stdin, since arguments are visible to all users of
    /// both machines.
    pub(super) fn run_service_action_with_secret(&self, arguments: &[&str], secret: &str) -> anyhow::Result<String> {
        let mut input = File::from(memfd_create("berth-input", MemfdFlags::CLOEXEC)?);
        input.write_all(secret.as_bytes())?;
        input.rewind()?;
        self.checked_stdout(&self.run_script(arguments, input.into())?)
    }

    /// Copies this program to the machine.
    pub(super) fn install(&self) -> anyhow::Result<()> {
        let program = File::open(OWN_EXECUTABLE).context("cannot read berth's own executable")?;
        let output = self.run_script(&["install"], program.into())?;
        self.checked_stdout(&output).map(drop).map_err(|error| {
            if format!("{error}").contains("GLIBC") {
                anyhow!("{error}\nThis berth needs a newer C library than the machine has: use the one that cargo xtask package builds, which needs glibc 2.28")
            } else {
                error
            }
        })
    }

    /// Runs `reboot` or `poweroff` on the machine, tolerating a dropped ssh connection.
    pub(super) fn run_power_action(&self, action: &str) -> anyhow::Result<()> {
        // Check reachability first, or an unreachable machine would look like one that shut down before responding.
        self.run_service_action(&["describe"])?;
        let output = self.run_script(&[action], Stdio::null())?;
        if output.status.code() == Some(SSH_FAILED) {
            Ok(())
        } else {
            self.checked_stdout(&output).map(drop)
        }
    }

    fn checked_stdout(&self, output: &Output) -> anyhow::Result<String> {
        let stderr = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            for warning in stderr.lines().filter(|line| line.starts_with("warning: ")) {
                crate::plumbing::terminal::eprint_message(format!("{}: {warning}", self.machine.name));
            }
            return Ok(strip_banner(&String::from_utf8_lossy(&output.stdout)).to_owned());
        }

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

/// Wraps a POSIX command line so that fish and csh parse it the same way: base64 avoids newlines and nested quotes.
fn wrap_for_any_shell(line: &str) -> String {
    format!(r#"sh -c 'eval "$(echo {} | base64 -d)"'"#, STANDARD.encode(line))
}

fn strip_banner(output: &str) -> &str {
    output.split_once(OUTPUT_MARKER).map_or(output, |(_, output)| output)
}

/// A troubleshooting hint for an ssh or sudo error.
fn troubleshooting_hint(stderr: &str, is_ssh_error: bool) -> Option<&'static str> {
    if !is_ssh_error {
        return stderr.contains("sudo:").then_some(
            "Log in as root (--generic-ssh-user root), or let the user run sudo without a password (NOPASSWD in /etc/sudoers)",
        );
    }
    Some(if stderr.contains("Permission denied") {
        "Name a key that the machine accepts with --generic-ssh-key, or add it to your agent (ssh-add); ssh-copy-id installs one"
    } else if stderr.contains("host key is known") {
        "Your ssh configuration rejects unknown host keys: check the machine's, and add it to known_hosts"
    } else if stderr.contains("Host key verification failed") {
        "If the machine was reinstalled, remove its old key with ssh-keygen -R"
    } else {
        "Check the address and --generic-ssh-port, that sshd runs there, and that no firewall closes its port"
    })
}

/// Builds an scp command between this host and machines; remote paths are `NAME:PATH`.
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
            ShellTransport::Namespaces(pid) => files.push(format!("{}/{path}", root_of(pid).display())),
            ShellTransport::Ssh(access) => {
                command.args(ssh_options(access));
                files.push(scp_uri(access, user, path));
            }
        }
    }
    command.arg("--").args(files);
    Ok(command)
}

/// Builds an `scp://` URI, the only syntax that allows a different port for each machine.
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
    #[ignore = "needs root"]
    fn login_banner_is_stripped_from_script_output() -> anyhow::Result<()> {
        let line = format!(
            "echo Welcome; {}",
            wrap_for_any_shell(&shlex::try_join([
                "sh",
                "-c",
                RUN_AS_ROOT_SCRIPT,
                "sh",
                "true\necho 'result'"
            ])?)
        );
        let output = Command::new("sh").args(["-c", &line]).output()?;
        assert_eq!(strip_banner(str::from_utf8(&output.stdout)?), "result\n");
        Ok(())
    }
}
