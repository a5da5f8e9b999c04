//! The `proxies` of Docker's `config.json`, which become build arguments and variables of new containers.

use std::sync::LazyLock;

use berth_sdk::{Endpoint, EngineClient};
use serde_json::Value;

use crate::commands::docker::docker_config::DockerConfig;
use crate::plumbing::terminal::print_diagnostic;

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
        print_diagnostic(format!("warning: continuing without proxies: {error:#}"));
        Value::Null
    })
});

/// The variables for this engine, in upper and lower case. Its own entry replaces `default`.
pub(crate) fn variables(client: &EngineClient) -> Vec<(String, String)> {
    let host = match client.endpoint() {
        Endpoint::Tcp { host, port, .. } if !client.endpoint().is_behind_ssh() => format!("tcp://{host}:{port}"),
        other @ (Endpoint::Tcp { .. } | Endpoint::Unix(_)) => other.to_string(),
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

/// Adds the variables that a container's environment does not set.
pub(crate) fn add_to_environment(client: &EngineClient, environment: &mut Vec<String>) {
    for (name, value) in variables(client) {
        if !environment.iter().any(|entry| entry.split('=').next() == Some(&name)) {
            environment.push(format!("{name}={value}"));
        }
    }
}
