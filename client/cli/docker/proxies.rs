//! The `proxies` of Docker's `config.json`, which become build arguments and variables of new containers.

use std::sync::LazyLock;

use berth_sdk::{Endpoint, EngineClient};
use berth_wire::access::KEYS_HOST;
use serde_json::Value;

use crate::docker::docker_config::DockerConfig;
use crate::terminal::print_diagnostic;

/// The fields of an entry, with their variables.
const VARIABLES: [(&str, &str); 5] = [
    ("httpProxy", "HTTP_PROXY"),
    ("httpsProxy", "HTTPS_PROXY"),
    ("ftpProxy", "FTP_PROXY"),
    ("allProxy", "ALL_PROXY"),
    ("noProxy", "NO_PROXY"),
];

static PROXIES: LazyLock<Value> = LazyLock::new(|| {
    DockerConfig::read_proxies().unwrap_or_else(|error| {
        print_diagnostic(&format!("warning: continuing without proxies: {error:#}"));
        Value::Null
    })
});

/// The variables for this engine, in upper and lower case. Its own entry replaces `default`.
pub(crate) fn variables(client: &EngineClient) -> Vec<(String, String)> {
    let host = match client.endpoint() {
        Endpoint::Tcp { host, port, .. } => format!("tcp://{host}:{port}"),
        socket @ Endpoint::Unix(_) => socket.to_string(),
    };
    let entry = PROXIES.get(host).unwrap_or(&PROXIES["default"]);
    let fields = entry.as_object().into_iter().flatten();
    let found = fields.filter_map(|(field, value)| {
        // Go matches the names of JSON fields in any case.
        let (_, name) = VARIABLES.iter().find(|(known, _)| known.eq_ignore_ascii_case(field))?;
        let value = value.as_str().filter(|value| !value.is_empty())?;
        Some([(*name).to_owned(), name.to_ascii_lowercase()].map(|name| (name, value.to_owned())))
    });
    found.flatten().collect()
}

/// Adds the variables that a container's environment does not set. No proxy reaches the container's keys API, so that
/// is excepted.
pub(crate) fn add_to_environment(client: &EngineClient, environment: &mut Vec<String>) {
    let mut variables = variables(client);
    if variables.is_empty() {
        return;
    }
    let has =
        |environment: &[String], name: &str| environment.iter().any(|entry| entry.split('=').next() == Some(name));
    let names = ["NO_PROXY", "no_proxy"];
    // Programs read only one spelling, so adding the other could hide the container's own list.
    let has_own_list = names.iter().any(|name| has(environment, name));
    for name in names {
        match variables.iter_mut().find(|(known, _)| known == name) {
            Some((_, list)) if list != "*" => *list = format!("{list},{KEYS_HOST}"),
            None if !has_own_list => variables.push((name.to_owned(), KEYS_HOST.to_owned())),
            Some(_) | None => {}
        }
    }
    variables.retain(|(name, _)| !has(environment, name));
    environment.extend(variables.iter().map(|(name, value)| format!("{name}={value}")));
}
