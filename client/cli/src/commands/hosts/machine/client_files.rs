//! Docker client configuration for a machine: three TLS files in the user's home, and the variables or flags
//! that point to them. Each machine is its own CA, and anyone with a root shell on it can get a certificate.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use berth_wire::cluster::Machine;

use super::Machines;
use super::ports::{cluster_url, engine_url};
use super::shell::Shell;
use crate::args::{MachineEnvArgs, UserShell};
use crate::plumbing::terminal::print;

/// File names of the Docker client's TLS credentials, in the order they are written: if `key.pem` exists, all do.
const TLS_FILES: [&str; 3] = ["ca.pem", "cert.pem", "key.pem"];

const DOCKER_ENV_VARS: [&str; 4] = [
    "DOCKER_TLS_VERIFY",
    "DOCKER_HOST",
    "DOCKER_CERT_PATH",
    "DOCKER_MACHINE_NAME",
];

/// The local directory with the Docker client certificates for a machine. Its name includes the host ID,
/// because a machine name can be reused.
pub(super) fn cert_dir(machine: &Machine) -> anyhow::Result<PathBuf> {
    let home = std::env::home_dir().context("this user has no home directory for certificates")?;
    let id: String = machine.host.chars().filter(char::is_ascii_hexdigit).take(12).collect();
    Ok(home.join(".berth/machines").join(format!("{}-{id}", machine.name)))
}

/// Fetches a new Docker client certificate from the machine and returns its directory.
pub(super) fn fetch_certificates(machine: &Machine) -> anyhow::Result<PathBuf> {
    let printed = Shell::for_machine(machine)?.run_service_action(&["credentials"])?;
    let parts = printed
        .split_terminator("=====\n")
        .filter_map(|part| Some(&part[part.find("-----BEGIN")?..]));
    let parts: Vec<&str> = parts.collect();
    ensure!(
        parts.len() == TLS_FILES.len(),
        "{} returned no certificate",
        machine.name
    );

    remove_certificates(machine)?;
    let directory = cert_dir(machine)?;
    let write = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
        TLS_FILES.iter().zip(&parts).try_for_each(|(name, text)| {
            File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(directory.join(name))?
                .write_all(text.as_bytes())
        })
    };
    write().with_context(|| format!("cannot write to {}", directory.display()))?;
    Ok(directory)
}

pub(super) fn remove_certificates(machine: &Machine) -> anyhow::Result<()> {
    let directory = cert_dir(machine)?;
    match fs::remove_dir_all(&directory) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", directory.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

fn ensure_certificates(machine: &Machine) -> anyhow::Result<String> {
    let directory = cert_dir(machine)?;
    let directory = if directory.join(TLS_FILES[2]).exists() {
        directory
    } else {
        fetch_certificates(machine)?
    };
    Ok(directory.to_string_lossy().into_owned())
}

fn docker_host(machine: &Machine, swarm: bool) -> anyhow::Result<String> {
    if swarm {
        cluster_url(machine)
    } else {
        Ok(engine_url(machine))
    }
}

pub(super) fn print_docker_flags(machine: &Machine, swarm: bool) -> anyhow::Result<()> {
    let url = docker_host(machine, swarm)?;
    let directory = ensure_certificates(machine)?;
    let files = ["tlscacert", "tlscert", "tlskey"].iter().zip(TLS_FILES);
    let files: String = files
        .map(|(flag, file)| format!("--{flag}=\"{directory}/{file}\"\n"))
        .collect();
    Ok(print(&format!("--tlsverify\n{files}-H={url}\n"))?)
}

pub(super) fn print_docker_env(machines: &Machines, args: &MachineEnvArgs) -> anyhow::Result<()> {
    let login = std::env::var("SHELL").unwrap_or_default();
    let shell = args.shell.unwrap_or(match login.rsplit('/').next() {
        Some("fish") => UserShell::Fish,
        Some("tcsh" | "csh") => UserShell::Tcsh,
        _ => UserShell::Bash,
    });

    let Some(name) = args.name.as_ref().filter(|_| !args.unset) else {
        ensure!(args.unset, "name a machine, or use --unset");
        return Ok(print(&env_script(shell, [None; 4], "-u"))?);
    };

    let machine = machines.find(name)?;
    let url = docker_host(machine, args.swarm)?;
    let directory = ensure_certificates(machine)?;
    let flag = if args.swarm { "--swarm " } else { "" };
    Ok(print(&env_script(
        shell,
        ["1", &url, &directory, name].map(Some),
        &format!("{flag}{name}"),
    ))?)
}

/// Builds a shell script that exports the Docker client's environment variables, or unsets those without a value.
///
/// `values` has the order of [`DOCKER_ENV_VARS`], and `args` appears in the usage comment.
fn env_script(shell: UserShell, values: [Option<&str>; 4], args: &str) -> String {
    let line = |(name, value): (&&str, Option<&str>)| match (shell, value) {
        (UserShell::Bash, Some(value)) => format!("export {name}=\"{}\"\n", escape(value, "\\\"$`")),
        (UserShell::Bash, None) => format!("unset {name}\n"),
        (UserShell::Fish, Some(value)) => format!("set -gx {name} \"{}\";\n", escape(value, "\\\"$")),
        (UserShell::Fish, None) => format!("set -e {name};\n"),
        (UserShell::Tcsh, Some(value)) => format!("setenv {name} '{}';\n", value.replace('\'', "'\\''")),
        (UserShell::Tcsh, None) => format!("unsetenv {name};\n"),
    };
    let lines: String = DOCKER_ENV_VARS.iter().zip(values).map(line).collect();

    let usage = match shell {
        UserShell::Bash => format!("# Run this command to configure your shell:\n# eval $(berth machine env {args})\n"),
        UserShell::Fish => format!("# Run this command to configure your shell:\n# eval (berth machine env {args})\n"),
        // Omit the usage comment for tcsh, which does not support comments in interactive mode.
        UserShell::Tcsh => String::new(),
    };
    lines + &usage
}

/// Puts a backslash before each of the `special_chars` in `value`.
fn escape(value: &str, special_chars: &str) -> String {
    let mut escaped = String::new();
    for character in value.chars() {
        if special_chars.contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_script_escapes_shell_metacharacters() {
        let odd = "/home/a \"b\" $HOME `id` \\";
        let lines = env_script(UserShell::Bash, ["1", "tcp://a:1", odd, "m"].map(Some), "m");
        let mut shell = std::process::Command::new("sh");
        let done = shell
            .args(["-c", "eval $1; printf %s \"$DOCKER_CERT_PATH\"", "sh", &lines])
            .output();
        assert_eq!(String::from_utf8_lossy(&done.expect("a shell").stdout), odd);
    }
}
