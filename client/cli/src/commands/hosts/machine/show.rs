//! Formats machines like docker-machine's `ls` and `inspect`.

use anyhow::{anyhow, bail};
use berth_wire::cluster::{HostRow, Machine, MachineDriver};
use serde::Serialize;
use serde_json::{Value, json};

use super::ports::{DEFAULT_CLUSTER_PORT, client_url, engine_url};
use super::{Machines, client_files, local};
use crate::args::{GlobalFlags, MachineLsArgs, Output};
use crate::plumbing::exit::Failure;
use crate::plumbing::format::{OutputTemplate, Row};
use crate::plumbing::terminal::{print_line, print_raw};

const MACHINE_COLUMN_HEADERS: [(&str, &str); 8] = [
    ("Name", "NAME"),
    ("Active", "ACTIVE"),
    ("DriverName", "DRIVER"),
    ("State", "STATE"),
    ("URL", "URL"),
    ("Swarm", "SWARM"),
    ("DockerVersion", "DOCKER"),
    ("Error", "ERRORS"),
];

fn failure_to_anyhow(failure: Failure) -> anyhow::Error {
    failure.error.unwrap_or_else(|| anyhow!("broken pipe"))
}

impl Machines {
    /// The machine that `DOCKER_HOST` points to.
    pub(super) fn active_machine(&self) -> Option<&Machine> {
        let host = std::env::var("DOCKER_HOST").ok()?;
        self.all
            .iter()
            .find(|machine| engine_url(machine) == host || client_url(machine, DEFAULT_CLUSTER_PORT) == host)
    }

    pub(super) fn state(&self, machine: &Machine, hosts: &[HostRow]) -> &'static str {
        let is_local = machine.driver.home().is_some();
        match hosts.iter().find(|row| row.host.id == machine.host) {
            _ if is_local && self.find_manageable(&machine.name).is_ok() && local::main_pid(machine).is_none() => {
                "Stopped"
            }
            Some(row) if row.silent.is_some() => "Timeout",
            Some(_) => "Running",
            None => "Error",
        }
    }

    /// `berth machine ls`. Returns the exit code.
    pub(super) async fn list(&self, global: &GlobalFlags, args: &MachineLsArgs) -> anyhow::Result<u8> {
        let hosts = self.engine.hosts().await?;
        let mut rows = Vec::new();
        for machine in &self.all {
            let host = hosts.iter().find(|row| row.host.id == machine.host);
            let state = self.state(machine, &hosts);
            if matches_filters(machine, state, host, &args.filter)? {
                rows.push(self.list_row(machine, state, host));
            }
        }

        if global.output == Output::Json {
            let rows = rows.into_iter().map(|row| row.into_iter().collect::<Value>());
            print_line(&rows.collect::<Value>().to_string())?;
            return Ok(0);
        }

        let columns = MACHINE_COLUMN_HEADERS
            .map(|(field, _)| format!("{{{{.{field}}}}}"))
            .join("\t");
        let format = match &args.format {
            _ if args.quiet => "{{.Name}}".to_owned(),
            Some(format) => format.clone(),
            None => format!("table {columns}"),
        };
        OutputTemplate::new(&format)
            .and_then(|format| format.print(&MACHINE_COLUMN_HEADERS, rows))
            .map_err(failure_to_anyhow)?;
        Ok(0)
    }

    /// The machine's row in `ls`. `host` is `None` if the machine has left the cluster.
    fn list_row(&self, machine: &Machine, state: &str, host: Option<&HostRow>) -> Row {
        let active_mark = if self.active_machine() == Some(machine) {
            "*"
        } else {
            "-"
        };
        let (store_role, version, error) = match host {
            Some(row) => {
                let store_role = if row.host.is_member { "member" } else { "gateway" };
                (store_role, format!("v{}", row.host.version), "")
            }
            None => ("", "Unknown".to_owned(), "it has left the cluster"),
        };

        let values = [
            machine.name.clone(),
            active_mark.to_owned(),
            machine.driver.name().to_owned(),
            state.to_owned(),
            engine_url(machine),
            store_role.to_owned(),
            version,
            error.to_owned(),
        ];
        MACHINE_COLUMN_HEADERS
            .iter()
            .map(|(field, _)| *field)
            .zip(values)
            .collect()
    }
}

/// Filters of the same kind are ORed; different kinds are ANDed.
fn matches_filters(machine: &Machine, state: &str, host: Option<&HostRow>, filters: &[String]) -> anyhow::Result<bool> {
    let mut kinds = std::collections::BTreeMap::<&str, bool>::new();
    for filter in filters {
        let (kind, expected) = filter.split_once('=').unwrap_or((filter, ""));
        let is_match = match kind {
            "driver" => machine.driver.name() == expected,
            "state" => state.eq_ignore_ascii_case(expected),
            "name" => machine.name.contains(expected),
            "label" => {
                let mut labels = host
                    .into_iter()
                    .flat_map(|row| row.host.labels.iter().chain(&row.settings.labels));
                labels.any(|(name, value)| format!("{name}={value}") == expected)
            }
            _ => bail!("--filter {filter:?}: the filters are driver, state, name and label"),
        };
        *kinds.entry(kind).or_default() |= is_match;
    }
    Ok(kinds.into_values().all(|is_match| is_match))
}

/// The section `Driver` of docker-machine's `inspect`. Each driver has only some of its fields.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct DriverSection<'a> {
    #[serde(rename = "IPAddress")]
    ip_address: &'a str,
    machine_name: &'a str,
    engine_port: u16,
    #[serde(rename = "SSHUser", skip_serializing_if = "Option::is_none")]
    ssh_user: Option<&'a str>,
    #[serde(rename = "SSHKeyPath", skip_serializing_if = "Option::is_none")]
    ssh_key_path: Option<&'a str>,
    #[serde(rename = "SSHPort", skip_serializing_if = "Option::is_none")]
    ssh_port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<u32>,
    #[serde(rename = "CPU", skip_serializing_if = "Option::is_none")]
    cpus: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    store_path: Option<&'a str>,
}

/// Prints a machine in the JSON of docker-machine's `inspect`, or through the template `format`.
pub(super) fn inspect(machine: &Machine, format: Option<&str>) -> anyhow::Result<()> {
    let directory = client_files::cert_dir(machine)?;
    let file = |name: &str| directory.join(name).to_string_lossy().into_owned();

    let mut driver = DriverSection {
        ip_address: &machine.address,
        machine_name: &machine.name,
        engine_port: machine.engine_port,
        store_path: machine.driver.home().map(|(_, directory)| directory),
        ..DriverSection::default()
    };
    if let MachineDriver::Generic { ssh } | MachineDriver::Qemu { ssh, .. } = &machine.driver {
        driver.ssh_user = Some(&ssh.user);
        driver.ssh_key_path = Some(&ssh.key);
        driver.ssh_port = Some(ssh.port.unwrap_or(22));
    }
    if let MachineDriver::Qemu { memory, cpus, .. } = &machine.driver {
        driver.memory = Some(*memory);
        driver.cpus = Some(*cpus);
    }

    let document = json!({
        "ConfigVersion": 3, "Name": machine.name, "DriverName": machine.driver.name(), "Driver": driver, "HostID": machine.host,
        "HostOptions": { "AuthOptions": { "CaCertPath": file("ca.pem"), "ClientCertPath": file("cert.pem"),
            "ClientKeyPath": file("key.pem"), "ServerCertSANs": machine.names } },
    });

    match format {
        Some(format) => print_raw(
            &OutputTemplate::new(format)
                .and_then(|format| format.render_object(&document))
                .map_err(failure_to_anyhow)?,
        )?,
        None => print_line(&serde_json::to_string_pretty(&document)?)?,
    }
    Ok(())
}
