//! Logins to registries, where docker keeps them: `~/.docker/config.json`, or a program that the file names.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Once;

use anyhow::{Context as _, bail};
use berth_engine::{Credentials, login_key};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::config_file::text_of;
use crate::terminal::report;

/// The file, with everything that others keep in it.
#[derive(Debug)]
pub(crate) struct DockerConfig {
    path: PathBuf,
    document: Map<String, Value>,
}

/// What a program that keeps passwords says.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct StoredCredentials {
    username: String,
    secret: String,
}

impl DockerConfig {
    /// Reads the file; one that is not there says nothing.
    pub(crate) fn read() -> anyhow::Result<Self> {
        let directory = std::env::var_os("DOCKER_CONFIG")
            .filter(|path| !path.is_empty())
            .map(PathBuf::from);
        let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".docker"));
        let directory = directory
            .or_else(home)
            .context("neither DOCKER_CONFIG nor HOME is set")?;
        let path = directory.join("config.json");
        if !path.exists() {
            let document = Map::new();
            return Ok(Self { path, document });
        }
        let text = text_of(&path).with_context(|| path.display().to_string())?;
        let document = if text.trim().is_empty() {
            Map::new()
        } else {
            serde_json::from_str(&text).with_context(|| format!("{} cannot be read", path.display()))?
        };
        Ok(Self { path, document })
    }

    /// Who logged in to a registry.
    pub(crate) fn credentials(&self, registry: &str) -> anyhow::Result<Option<Credentials>> {
        let key = login_key(registry).to_owned();
        if let Some(helper) = self.helper(&key) {
            return ask(&helper, "get", &key).map(|kept| kept.map(|kept| known(kept, &key)));
        }
        let all = self.document.get("auths").and_then(Value::as_object);
        let entry = all.into_iter().flatten().find(|(name, _)| login_key(name) == key);
        let Some((_, entry)) = entry else { return Ok(None) };
        let credentials: Credentials = serde_json::from_value(entry.clone())
            .with_context(|| format!("{}: the login to {key} cannot be read", self.path.display()))?;
        let mut credentials = credentials
            .whole()
            .with_context(|| self.path.display().to_string())?;
        credentials.serveraddress = key;
        Ok(Some(credentials).filter(|credentials| !credentials.is_empty()))
    }

    /// All logins that can be read, by registry.
    fn all_credentials(&self) -> BTreeMap<String, Credentials> {
        let names = ["auths", "credHelpers"]
            .iter()
            .filter_map(|part| self.document.get(*part));
        let names = names.filter_map(Value::as_object).flat_map(Map::keys).cloned();
        let mut names: BTreeSet<String> = names.collect();
        if let Some(store) = self.store() {
            names.extend(read_or_none(listed(&store)).into_iter().flatten());
        }
        let found = names.into_iter().filter_map(|name| {
            let credentials = read_or_none(self.credentials(&name))??;
            Some((name, credentials))
        });
        found.collect()
    }

    /// The program that keeps the password of a registry.
    fn helper(&self, key: &str) -> Option<String> {
        let own = self.document.get("credHelpers").and_then(|all| all.get(key));
        match own.and_then(Value::as_str) {
            Some(name) => program(name),
            None => self.store(),
        }
    }

    /// The program that keeps all other passwords.
    fn store(&self) -> Option<String> {
        program(self.document.get("credsStore")?.as_str()?)
    }

    /// Keeps a login. Says where, if anybody who reads the file can use it.
    pub(crate) fn keep(&mut self, credentials: &Credentials) -> anyhow::Result<Option<PathBuf>> {
        let key = login_key(&credentials.serveraddress).to_owned();
        let (username, secret) = if credentials.identitytoken.is_empty() {
            (credentials.username.as_str(), credentials.password.as_str())
        } else {
            ("<token>", credentials.identitytoken.as_str())
        };
        if let Some(helper) = self.helper(&key) {
            let document = json!({ "ServerURL": key, "Username": username, "Secret": secret });
            ask(&helper, "store", &document.to_string())?;
            return Ok(None);
        }
        let pair = Credentials {
            username: credentials.username.clone(),
            password: if credentials.identitytoken.is_empty() {
                credentials.password.clone()
            } else {
                String::new()
            },
            ..Credentials::default()
        };
        let mut entry = json!({ "auth": pair.joined() });
        if !credentials.identitytoken.is_empty() {
            entry["identitytoken"] = Value::from(credentials.identitytoken.as_str());
        }
        let all = self.document.entry("auths").or_insert_with(|| json!({}));
        let all = all
            .as_object_mut()
            .with_context(|| format!("{}: \"auths\" is no object", self.path.display()))?;
        all.retain(|name, _| login_key(name) != key);
        all.insert(key, entry);
        self.write()?;
        Ok(Some(self.path.clone()))
    }

    /// Forgets a login; false if there was none.
    pub(crate) fn forget(&mut self, registry: &str) -> anyhow::Result<bool> {
        let key = login_key(registry).to_owned();
        if let Some(helper) = self.helper(&key) {
            let was_there = ask(&helper, "get", &key)?.is_some();
            ask(&helper, "erase", &key)?;
            return Ok(was_there);
        }
        let all = self.document.get_mut("auths").and_then(Value::as_object_mut);
        let Some(all) = all else { return Ok(false) };
        let before = all.len();
        all.retain(|name, _| login_key(name) != key);
        let was_there = all.len() < before;
        if was_there {
            self.write()?;
        }
        Ok(was_there)
    }

    /// A new file in the place of the old one: nobody else may read it, and an end in between costs nothing.
    fn write(&self) -> anyhow::Result<()> {
        use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
        let failed = || format!("writing {}", self.path.display());
        let directory = self.path.parent().context("no directory")?;
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .with_context(failed)?;
        // Whoever keeps the file elsewhere has a link to it there.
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

/// Who logged in to a registry. Where that cannot be found out, nobody did: many images are there for all, and a program that is
/// gone leaves its name in the file.
pub(crate) fn credentials_for(registry: &str) -> Option<Credentials> {
    read_or_none(DockerConfig::read().and_then(|config| config.credentials(registry)))?
}

/// All logins that can be read, by registry.
pub(crate) fn all_credentials() -> BTreeMap<String, Credentials> {
    let config = read_or_none(DockerConfig::read());
    config.map(|config| config.all_credentials()).unwrap_or_default()
}

/// Says why a login cannot be read. Once is enough: the reason is mostly the same for all registries.
fn read_or_none<T>(read: anyhow::Result<T>) -> Option<T> {
    static SAID: Once = Once::new();
    read.inspect_err(|error| {
        SAID.call_once(|| report(&format!("warning: going on without a login: {error:#}")))
    })
    .ok()
}

fn program(name: &str) -> Option<String> {
    (!name.is_empty()).then(|| format!("docker-credential-{name}"))
}

/// The registries whose passwords a program keeps.
fn listed(program: &str) -> anyhow::Result<BTreeSet<String>> {
    let text = run(program, "list", "")?.unwrap_or_default();
    let users: BTreeMap<String, Value> = serde_json::from_str(&text).unwrap_or_default();
    Ok(users.into_keys().collect())
}

fn known(kept: StoredCredentials, key: &str) -> Credentials {
    let mut credentials = Credentials {
        serveraddress: key.to_owned(),
        ..Credentials::default()
    };
    if kept.username == "<token>" {
        credentials.identitytoken = kept.secret;
    } else {
        (credentials.username, credentials.password) = (kept.username, kept.secret);
    }
    credentials
}

/// Asks a program that keeps passwords; none when it has nothing.
fn ask(program: &str, order: &str, input: &str) -> anyhow::Result<Option<StoredCredentials>> {
    let answer = run(program, order, input)?;
    Ok(answer.and_then(|text| serde_json::from_str(&text).ok()))
}

fn run(program: &str, order: &str, input: &str) -> anyhow::Result<Option<String>> {
    let mut child = Command::new(program)
        .arg(order)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("{program}, which docker's config.json names, cannot be run"))?;
    if let Some(mut stdin) = child.stdin.take() {
        // One that wants no input says why in its answer.
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() {
        if order != "store" && text.contains("not found") {
            return Ok(None);
        }
        bail!("{program} {order}: {}", text.trim());
    }
    Ok(Some(text.into_owned()))
}
