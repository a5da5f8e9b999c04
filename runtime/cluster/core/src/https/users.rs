//! Decrypts the htpasswd files of `berth.https.users`. Unlike a certificate, an old one never outlasts its secret.

use std::collections::{BTreeMap, BTreeSet};

use berth_cluster_model::services::Secret;
use berth_cluster_model::{Scope, State};
use berth_https::{Table, check_users};
use berth_wire::text::decode_lossy;
use serde::{Deserialize, Serialize};

use super::{HttpsAgent, may_lack_routes};

/// This host's htpasswd files. Each map is by the name of the secret.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct UserFiles {
    files: BTreeMap<String, UserFile>,
    /// Why the other secrets are unusable.
    pub(super) failures: BTreeMap<String, String>,
    /// The version of each secret that exists, whether it is usable or not.
    versions: BTreeMap<String, String>,
    /// Whether one could not be decrypted.
    pub(super) must_retry: bool,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UserFile {
    /// The version of the secret's data.
    version: String,
    text: String,
}

impl UserFiles {
    pub(super) fn from_saved(files: Option<BTreeMap<String, UserFile>>) -> Self {
        let mut users = Self::default();
        for (name, file) in files.into_iter().flatten() {
            users.versions.insert(name.clone(), file.version.clone());
            users.files.insert(name, file);
        }
        users
    }

    pub(super) fn to_save(&self) -> Option<BTreeMap<String, UserFile>> {
        (!self.files.is_empty()).then(|| self.files.clone())
    }

    /// For [`berth_cluster_model::services::https::ProxyStatus::guarded`].
    pub(super) fn guarded(&self, table: &Table) -> BTreeMap<String, String> {
        let mut guarded = BTreeMap::new();
        for (service, backend) in &table.backends {
            let Some(secret) = &backend.users else { continue };
            guarded.insert(service.clone(), self.versions.get(secret).cloned().unwrap_or_default());
        }
        guarded
    }

    /// For [`Table::users`].
    pub(super) fn texts(&self) -> BTreeMap<String, String> {
        let mut texts = BTreeMap::new();
        texts.extend(self.files.iter().map(|(name, file)| (name.clone(), file.text.clone())));
        texts
    }
}

impl HttpsAgent {
    /// The files that the routes of `state` need. Those of `known` that are still current are not decrypted again.
    pub(super) async fn read_users(&self, state: &State, known: UserFiles) -> UserFiles {
        let (mut users, mut needed) = (UserFiles::default(), BTreeSet::new());
        for (service, _) in state.routed_services() {
            let Some(name) = state.users_secret_name(service).filter(|name| needed.insert(*name)) else {
                continue;
            };

            let secret = state.users_secret(service);
            users
                .versions
                .extend(secret.map(|secret| (name.to_owned(), secret.version.clone())));
            let file = match (secret, known.files.get(name)) {
                (None, Some(file)) if state.is_held(Scope::Owners) => Ok(file.clone()),
                (None, _) => Err("it does not exist".to_owned()),
                (Some(secret), Some(file)) if file.version == secret.version => Ok(file.clone()),
                (Some(secret), _) => self.open_users(state, secret, &mut users.must_retry).await,
            };
            match file {
                Ok(file) => drop(users.files.insert(name.to_owned(), file)),
                Err(failure) => drop(users.failures.insert(name.to_owned(), failure)),
            }
        }

        // The routes of services that the state lacks are still served, and need their passwords.
        if may_lack_routes(state) {
            let others = (known.files.into_iter()).filter(|(name, _)| !needed.contains(name.as_str()));
            users.files.extend(others);
        }
        users
    }

    /// Decrypts nothing once `must_retry` is set, since each attempt may wait for every store member.
    async fn open_users(&self, state: &State, secret: &Secret, must_retry: &mut bool) -> Result<UserFile, String> {
        let wanted = [(secret.id.as_str(), secret.version.as_str())];
        let opened = if *must_retry {
            None
        } else {
            self.secret_keys.open(state, &wanted).await.ok()
        };
        *must_retry |= opened.is_none();
        let data = opened.into_iter().flatten().flatten().next();
        let text = decode_lossy(&data.ok_or("a host cannot decrypt it")?);

        check_users(&text).map_err(|error| error.to_string())?;
        Ok(UserFile {
            version: secret.version.clone(),
            text,
        })
    }
}
