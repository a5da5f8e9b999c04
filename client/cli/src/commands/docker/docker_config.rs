//! Registry credentials, stored where docker stores them: in `~/.docker/config.json` or a credential helper.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Once;

use anyhow::{Context as _, bail};
use berth_registry::{Credentials, login_key};
use berth_wire::maps::CollectMap as _;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::config_file::{docker_directory, read_text_file};
use crate::plumbing::terminal::print_diagnostic;

/// Docker's `config.json`, preserving fields written by other tools.
#[derive(Debug)]
pub(crate) struct DockerConfig {
    path: PathBuf,
    document: Map<String, Value>,
}

/// The output of a credential helper.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StoredCredentials {
    username: String,
    secret: String,
}

/// An entry of `auths`, as `login` writes it.
#[derive(Serialize)]
struct SavedLogin<'a> {
    auth: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    identitytoken: Option<&'a str>,
}

impl DockerConfig {
    fn path() -> Option<PathBuf> {
        Some(docker_directory()?.join("config.json"))
    }

    /// Reads the section `proxies`, which is null if there is none.
    pub(super) fn read_proxies() -> anyhow::Result<Value> {
        if Self::path().is_none() {
            return Ok(Value::Null);
        }
        Ok(Self::read()?.document.remove("proxies").unwrap_or_default())
    }

    /// Reads the config file; a missing file is treated as empty.
    pub(crate) fn read() -> anyhow::Result<Self> {
        let path = Self::path().context("neither DOCKER_CONFIG nor HOME is set")?;
        if !path.exists() {
            let document = Map::new();
            return Ok(Self { path, document });
        }
        let text = read_text_file(&path).with_context(|| path.display().to_string())?;
        let document = if text.trim().is_empty() {
            Map::new()
        } else {
            berth_wire::json::from_str(&text).with_context(|| format!("{} cannot be read", path.display()))?
        };
        Ok(Self { path, document })
    }

    /// The stored credentials for a registry.
    pub(crate) fn credentials(&self, registry: &str) -> anyhow::Result<Option<Credentials>> {
        let key = login_key(registry).to_owned();
        if let Some(helper) = self.credential_helper(&key) {
            return query_helper(&helper, "get", &key)
                .map(|stored| stored.map(|stored| convert_helper_credentials(stored, &key)));
        }
        let auths = self.document.get("auths").and_then(Value::as_object);
        let entry = auths.into_iter().flatten().find(|(name, _)| login_key(name) == key);
        let Some((_, entry)) = entry else { return Ok(None) };
        let credentials: Credentials = serde_json::from_value(entry.clone())
            .with_context(|| format!("{}: the login to {key} cannot be read", self.path.display()))?;
        let mut credentials = credentials
            .normalized()
            .with_context(|| self.path.display().to_string())?;
        credentials.serveraddress = key;
        Ok(Some(credentials).filter(|credentials| !credentials.is_empty()))
    }

    /// All stored registry credentials that can be read, keyed by registry.
    fn all_credentials(&self) -> BTreeMap<String, Credentials> {
        let names = ["auths", "credHelpers"]
            .iter()
            .filter_map(|part| self.document.get(*part));
        let names = names.filter_map(Value::as_object).flat_map(Map::keys).cloned();
        let mut names: BTreeSet<String> = names.collect();
        if let Some(store) = self.default_helper() {
            names.extend(ok_or_warn(helper_registries(&store)).into_iter().flatten());
        }
        let found = names.into_iter().filter_map(|name| {
            let credentials = ok_or_warn(self.credentials(&name))??;
            Some((name, credentials))
        });
        found.collect_map()
    }

    /// The credential helper for a registry.
    fn credential_helper(&self, key: &str) -> Option<String> {
        let configured = self.document.get("credHelpers").and_then(|helpers| helpers.get(key));
        match configured.and_then(Value::as_str) {
            Some(name) => helper_program(name),
            None => self.default_helper(),
        }
    }

    /// The default credential helper (`credsStore`).
    fn default_helper(&self) -> Option<String> {
        helper_program(self.document.get("credsStore")?.as_str()?)
    }

    /// Saves credentials. Returns the file's path if they were stored there unencrypted.
    pub(crate) fn save_credentials(&mut self, credentials: &Credentials) -> anyhow::Result<Option<PathBuf>> {
        let key = login_key(&credentials.serveraddress).to_owned();
        let has_token = !credentials.identitytoken.is_empty();

        if let Some(helper) = self.credential_helper(&key) {
            let (username, secret) = if has_token {
                ("<token>", credentials.identitytoken.as_str())
            } else {
                (credentials.username.as_str(), credentials.password.as_str())
            };
            let document = json!({ "ServerURL": key, "Username": username, "Secret": secret });
            query_helper(&helper, "store", &document.to_string())?;
            return Ok(None);
        }

        // A token replaces the password, which is then not stored.
        let pair = Credentials {
            username: credentials.username.clone(),
            password: if has_token {
                String::new()
            } else {
                credentials.password.clone()
            },
            ..Credentials::default()
        };
        let entry = SavedLogin {
            auth: pair.to_basic_auth(),
            identitytoken: has_token.then_some(&credentials.identitytoken),
        };

        let auths = self.document.entry("auths").or_insert_with(|| json!({}));
        let auths = auths
            .as_object_mut()
            .with_context(|| format!("{}: \"auths\" is not an object", self.path.display()))?;
        auths.retain(|name, _| login_key(name) != key);
        auths.insert(key, json!(entry));
        self.write()?;
        Ok(Some(self.path.clone()))
    }

    /// Removes a registry's credentials; returns false if there were none.
    pub(crate) fn remove_credentials(&mut self, registry: &str) -> anyhow::Result<bool> {
        let key = login_key(registry).to_owned();
        if let Some(helper) = self.credential_helper(&key) {
            let existed = query_helper(&helper, "get", &key)?.is_some();
            query_helper(&helper, "erase", &key)?;
            return Ok(existed);
        }

        let auths = self.document.get_mut("auths").and_then(Value::as_object_mut);
        let Some(auths) = auths else { return Ok(false) };
        let before = auths.len();
        auths.retain(|name, _| login_key(name) != key);
        let existed = auths.len() < before;
        if existed {
            self.write()?;
        }
        Ok(existed)
    }

    /// Replaces the config file atomically, with mode 0600.
    fn write(&self) -> anyhow::Result<()> {
        use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
        let failed = || format!("writing {}", self.path.display());
        let directory = self.path.parent().context("no directory")?;
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .with_context(failed)?;

        // If the config file is a symlink, replace its target.
        let path = std::fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone());
        let new = path.with_extension(format!("json.{}", std::process::id()));
        let mut options = std::fs::OpenOptions::new();
        let mut file = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&new)
            .with_context(failed)?;

        let text = serde_json::to_string_pretty(&self.document)?;
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_all())
            .with_context(failed)?;
        std::fs::rename(&new, &path).with_context(failed)
    }
}

/// The credentials for a registry. Errors fall back to anonymous access: many images are public, and the
/// config may name an uninstalled helper.
pub(crate) fn credentials_for(registry: &str) -> Option<Credentials> {
    ok_or_warn(DockerConfig::read().and_then(|config| config.credentials(registry)))?
}

/// All stored registry credentials that can be read, keyed by registry.
pub(crate) fn all_credentials() -> BTreeMap<String, Credentials> {
    let config = ok_or_warn(DockerConfig::read());
    config.map(|config| config.all_credentials()).unwrap_or_default()
}

/// Converts a credential error to `None`, warning only once since the cause is usually the same for all registries.
fn ok_or_warn<T>(read: anyhow::Result<T>) -> Option<T> {
    static WARN_ONCE: Once = Once::new();
    read.inspect_err(|error| {
        WARN_ONCE.call_once(|| print_diagnostic(format!("warning: continuing without a login: {error:#}")))
    })
    .ok()
}

fn helper_program(name: &str) -> Option<String> {
    (!name.is_empty()).then(|| format!("docker-credential-{name}"))
}

/// The registries that a credential helper has credentials for.
fn helper_registries(program: &str) -> anyhow::Result<BTreeSet<String>> {
    let text = run_helper(program, "list", "")?.unwrap_or_default();
    let users: BTreeMap<String, Value> = berth_wire::json::from_str(&text).unwrap_or_default();
    Ok(users.into_keys().collect())
}

fn convert_helper_credentials(stored: StoredCredentials, key: &str) -> Credentials {
    let mut credentials = Credentials {
        serveraddress: key.to_owned(),
        ..Credentials::default()
    };
    if stored.username == "<token>" {
        credentials.identitytoken = stored.secret;
    } else {
        credentials.username = stored.username;
        credentials.password = stored.secret;
    }
    credentials
}

/// Queries a credential helper; returns `None` if it has no entry.
fn query_helper(program: &str, action: &str, input: &str) -> anyhow::Result<Option<StoredCredentials>> {
    let response = run_helper(program, action, input)?;
    Ok(response.and_then(|text| berth_wire::json::from_str(&text).ok()))
}

fn run_helper(program: &str, action: &str, input: &str) -> anyhow::Result<Option<String>> {
    let mut child = Command::new(program)
        .arg(action)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("{program}, which docker's config.json names, cannot be run"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // Ignore write errors: if the credential helper closes stdin early, its output explains why.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        if action != "store" && is_missing_entry(&text) {
            return Ok(None);
        }
        bail!("{program} {action}: {}", text.trim());
    }
    Ok(Some(text.into_owned()))
}

/// Whether a failed credential helper only lacks the entry. Its protocol has no other sign of that than the text.
fn is_missing_entry(output: &str) -> bool {
    // For `erase`, osxkeychain may pass on the keychain's own message.
    output.contains("not found") || output.contains("could not be found in the keychain")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_keychain_entry_is_no_error() {
        assert!(is_missing_entry("credentials not found in native keychain\n"));
        assert!(is_missing_entry(
            "The specified item could not be found in the keychain.\n"
        ));
        assert!(!is_missing_entry(
            "The user name or passphrase you entered is not correct.\n"
        ));
    }
}
