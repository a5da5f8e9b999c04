//! `berth access`: grants for people.

mod pkcs12;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use anyhow::Context as _;
use berth_sdk::{EngineClient, SdkError};
use berth_wire::access::Role;
use berth_wire::clock;
use berth_wire::cluster::host_prefix;
use berth_wire::grants::{DOCKER_PORT, Grant, GrantResponse, GrantScope, KEYS_PORT, Projects};
use berth_wire::message::shell_word;
use berth_wire::operations::Warnings;
use rcgen::{ExtendedKeyUsagePurpose, KeyPair};
use serde_json::json;

use crate::args::{AccessCommand, GlobalFlags, GrantArgs, Output, RoleName};
use crate::commands::cert::{create_private_file, leaf_cert_params, set_name_and_validity};
use crate::commands::docker::containers::engine_client;
use crate::commands::documents;
use crate::plumbing::clock::now_unix_seconds;
use crate::plumbing::exit::{FAILED, Failure, Outcome};
use crate::plumbing::table::format_table;
use crate::plumbing::terminal::{print, print_line};

const GRANTS_PATH: &str = "/berth/grants";

pub(super) async fn run(global: &GlobalFlags, command: AccessCommand) -> Outcome {
    let engine = engine_client(global)?;
    let result = match command {
        AccessCommand::Grant(args) => grant(&engine, &args, global.output).await,
        AccessCommand::Containers(args) => super::container_access::run(&engine, &args, global.output).await,
        AccessCommand::Ls => list(&engine, global.output).await,
        AccessCommand::Revoke { name } => revoke(&engine, &name, global.output).await,
    };
    result.map(|()| 0).map_err(explain_missing_route)
}

fn explain_missing_route(failure: Failure) -> Failure {
    match failure.sdk_error() {
        Some(SdkError::Engine { status: 404, message }) if message.text().contains("page not found") => Failure::usage(
            "this daemon has no `berth access`: it needs `berth serve`, with store and engine in one process"
                .to_owned(),
        ),
        _ => failure,
    }
}

async fn revoke(engine: &EngineClient, name: &str, output: Output) -> Result<(), Failure> {
    let response: Warnings = documents::delete(engine, &format!("{GRANTS_PATH}/{name}")).await?;
    match output {
        Output::Text => print_line(name)?,
        Output::Json => print_line(&json!({ "revoked": name, "warnings": response.warnings }).to_string())?,
    }
    super::print_notes(&response.warnings, &response.remedies);
    Ok(())
}

/// Creates a grant and a new directory with its credentials, and prints how to use them.
async fn grant(engine: &EngineClient, args: &GrantArgs, output: Output) -> Result<(), Failure> {
    let dir = args.dir.clone().unwrap_or_else(|| Path::new(".").join(&args.name));
    let created = fs::DirBuilder::new().mode(0o700).create(&dir);
    created
        .with_context(|| format!("cannot create {} (--dir names another directory)", dir.display()))
        .map_err(|error| Failure::new(FAILED, error))?;
    let (grant, password, response) = fill_directory(engine, args, &dir).await.inspect_err(|_| {
        // If the store has the grant after all, it is useless without this key.
        drop(fs::remove_dir_all(&dir));
    })?;

    let host = url_host(&response.address);
    let keys = format!("https://{host}:{KEYS_PORT}");
    let docker = format!("tcp://{host}:{DOCKER_PORT}");
    let own_keys = grant.scope.projects.0.first();
    let own_keys = own_keys.map(|project| format!("projects/{}/", project.replace('*', "1")));
    let own_keys = own_keys.unwrap_or_default();
    let dir = dir.display().to_string();
    let [env, ca, cert, key] =
        ["env", "ca.pem", "cert.pem", "key.pem"].map(|file| shell_word(&format!("{dir}/{file}")));

    print_line(&match output {
        Output::Json => json!({ "grant": grant, "directory": dir, "password": password, "keys": keys,
            "docker": docker, "warnings": response.warnings })
        .to_string(),
        Output::Text => format!(
            "{} is {} until {}, at these ports of every host:\n  \
             keys    {keys}\n  web UI  {keys}/ui\n  Docker  {docker}\n\
             For docker, etcdctl and berth, on any machine with a copy of the directory:\n    . {env}\n\
             For curl:\n    curl --cacert {ca} --cert {cert} --key {key} {url}\n\
             For a browser, use a separate profile, since the cluster's CA could sign for any site.\n\
             There, trust {dir}/ca.pem and import {dir}/browser.p12. Its password is shown only now: {password}",
            grant.name,
            format_rights(&grant),
            format_expiry(&grant),
            url = shell_word(&format!("{keys}/v2/keys/{own_keys}"))
        ),
    })?;
    response
        .warnings
        .iter()
        .for_each(crate::plumbing::terminal::eprint_message);
    Ok(())
}

/// Creates the grant and its files. Also returns the password of `browser.p12`.
async fn fill_directory(
    engine: &EngineClient,
    args: &GrantArgs,
    dir: &Path,
) -> Result<(Grant, String, GrantResponse), Failure> {
    let failed = |error: anyhow::Error| Failure::new(FAILED, error);
    let (grant, password) = write_credentials(args, dir).map_err(failed)?;

    let hosts = engine.hosts().await.unwrap_or_default();
    let this_host = hosts.iter().find(|row| row.is_own);
    let prefix = this_host.and_then(|row| host_prefix(&row.host));
    let response: GrantResponse = documents::post(engine, GRANTS_PATH, &grant).await?;

    let other_hosts = Vec::from_iter(response.other_addresses.iter().map(|address| url_host(address)));
    let env = include_str!("access/env.sh")
        .replace("{fingerprint}", &grant.fingerprint)
        .replace("{name}", &grant.name)
        .replace("{keys_port}", &KEYS_PORT.to_string())
        .replace("{docker_port}", &DOCKER_PORT.to_string())
        .replace("{host}", &shlex::try_quote(&url_host(&response.address))?)
        .replace(
            "{other_hosts}",
            &shlex::try_join(other_hosts.iter().map(String::as_str))?,
        )
        .replace("{prefix}", &shlex::try_quote(prefix.unwrap_or("/services"))?);
    create_private_file(&dir.join("ca.pem"), &response.ca).map_err(failed)?;
    create_private_file(&dir.join("env"), env).map_err(failed)?;
    Ok((grant, password, response))
}

/// The certificate is self-signed: one from the cluster's CA would also be valid between hosts.
fn write_credentials(args: &GrantArgs, dir: &Path) -> anyhow::Result<(Grant, String)> {
    let mut params = leaf_cert_params(Vec::new(), &[ExtendedKeyUsagePurpose::ClientAuth])?;
    set_name_and_validity(&mut params, &args.name, args.days)?;
    let key = KeyPair::generate()?;
    let certificate = params.self_signed(&key)?;
    let (archive, password) = pkcs12::encode(&args.name, certificate.der(), &key.serialize_der())?;
    create_private_file(&dir.join("key.pem"), key.serialize_pem())?;
    create_private_file(&dir.join("cert.pem"), certificate.pem())?;
    create_private_file(&dir.join("browser.p12"), archive)?;
    let grant = Grant {
        name: args.name.clone(),
        role: match args.role {
            RoleName::Admin => Role::Admin,
            RoleName::Deployer => Role::Deployer,
            RoleName::ReadOnly => Role::ReadOnly,
        },
        fingerprint: berth_tls::fingerprint(certificate.der()),
        expires: params.not_after.unix_timestamp(),
        scope: GrantScope {
            projects: Projects(sorted(&args.project)),
            https: sorted(&args.https),
            publish: sorted(&args.publish),
        },
    };
    Ok((grant, password))
}

/// A further grant of a name must have the same lists, in whichever order they are typed.
fn sorted(values: &[String]) -> Vec<String> {
    Vec::from_iter(BTreeSet::from_iter(values.iter().cloned()))
}

/// The role, and the projects if it is for some.
fn format_rights(grant: &Grant) -> String {
    match &grant.scope.projects {
        projects if projects.is_empty() => grant.role.to_string(),
        projects => format!("{} for {projects}", grant.role),
    }
}

fn url_host(address: &str) -> String {
    if address.contains(':') {
        format!("[{address}]")
    } else {
        address.to_owned()
    }
}

fn format_expiry(grant: &Grant) -> String {
    let note = if grant.expires <= now_unix_seconds() {
        " (expired)"
    } else {
        ""
    };
    clock::render(grant.expires.saturating_mul(1_000_000_000)) + note
}

async fn list(engine: &EngineClient, output: Output) -> Result<(), Failure> {
    // JSON output keeps the fields that the table leaves out.
    let document: serde_json::Value = documents::get(engine, GRANTS_PATH).await?;
    if output == Output::Json {
        return Ok(print_line(&document.to_string())?);
    }

    let grants: Vec<Grant> = serde_json::from_value(document)?;
    let rows = grants.iter().map(|grant| {
        let fingerprint = format!("{:.12}", grant.fingerprint);
        let GrantScope {
            projects,
            https,
            publish,
        } = &grant.scope;
        let projects = if projects.is_empty() {
            "all".to_owned()
        } else {
            projects.to_string()
        };
        vec![
            grant.name.clone(),
            grant.role.to_string(),
            format_expiry(grant),
            fingerprint,
            projects,
            https.join(","),
            publish.join(","),
        ]
    });

    Ok(print(&format_table(
        &["NAME", "ROLE", "EXPIRES", "FINGERPRINT", "PROJECTS", "HTTPS", "PUBLISH"],
        rows,
    ))?)
}
