//! New containers and new names at the cluster's socket. A container is made on the host that was asked, or where what it needs is;
//! a name is given once.

use std::io;
use std::sync::Arc;

use berth_sdk::{DeleteOptions, SetOptions};
use serde_json::Value;
use tokio::net::UnixStream;

use super::head::Head;
use super::{Door, pass, refuse};
use crate::refusal::Refusal;
use crate::state::key;

/// Seconds that a name is kept for a container that is being made, should this host fall silent meanwhile.
const CLAIM: u64 = 30;
/// The store's word for a key that is there.
const KEY_EXISTS: u16 = 105;

/// Networks that every host has.
const USUAL: [&str; 6] = ["", "default", "bridge", "host", "none", "nat"];

impl Door {
    pub(super) async fn create(self: &Arc<Self>, head: &mut Head, mut client: UnixStream) -> io::Result<()> {
        let body = head.read_body(&mut client).await?;
        let request: Value = serde_json::from_slice(&body).unwrap_or_default();
        let host = self.home_of(&request).await;
        let image = request["Image"].as_str().unwrap_or_default();
        if let Err(refusal) = self.bring_image(image, &host).await {
            return refuse(&mut client, &refusal).await;
        }
        self.give_name(head, client, &host, &head.target).await
    }

    pub(super) async fn rename(
        self: &Arc<Self>,
        head: &Head,
        mut client: UnixStream,
        reference: &str,
    ) -> io::Result<()> {
        match self.find_container(reference).await {
            Ok((host, id)) => {
                let target = head.with_segment(1, &id);
                self.give_name(head, client, &host, &target).await
            }
            Err(refusal) => refuse(&mut client, &refusal).await,
        }
    }

    /// Passes a request on that gives a container of a host a name. Nobody else can give it meanwhile.
    async fn give_name(
        self: &Arc<Self>,
        head: &Head,
        mut client: UnixStream,
        host: &str,
        target: &str,
    ) -> io::Result<()> {
        let name = head.parameter("name").unwrap_or_default();
        let name = name.trim_start_matches('/');
        if let Err(refusal) = self.claim(name, host).await {
            return refuse(&mut client, &refusal).await;
        }
        let passed = match self.connect(host).await {
            Ok(engine) => pass(client, engine, &head.with_target(target), false).await,
            Err(refusal) => refuse(&mut client, &refusal).await,
        };
        if !name.is_empty() {
            self.release(name).await;
        }
        passed
    }

    /// Others may have the name from now on. It goes by itself if the store does not answer.
    async fn release(&self, name: &str) {
        let (key, options) = (key("names", name), DeleteOptions::default());
        drop(self.host.store.delete(&key, &options).await);
    }

    /// Keeps a name for a moment, so that two clients of two hosts cannot both have it. `home` is the host that is to have it.
    async fn claim(self: &Arc<Self>, name: &str, home: &str) -> Result<(), Refusal> {
        if name.is_empty() {
            return Ok(());
        }
        let conflict = |id: &str| Refusal {
            status: 409,
            message: format!(
                "Conflict. The container name \"/{name}\" is already in use by container \"{id}\". You have to remove (or \
                 rename) that container to be able to reuse that name."
            ),
        };
        let options = SetOptions {
            ttl: Some(CLAIM),
            prev_exist: Some(false),
            ..SetOptions::default()
        };
        match self
            .host
            .store
            .set(&key("names", name), &self.host.id, &options)
            .await
        {
            Ok(_) => {}
            Err(error) if error.store_code() == Some(KEY_EXISTS) => {
                return Err(conflict("that is being made"));
            }
            // The engine refuses what is no name, and in its own words.
            Err(error) if error.store_code().is_some() => return Ok(()),
            Err(error) => {
                return Err(Refusal::unavailable(format!(
                    "the cluster's store does not answer, so that nobody knows whether the name is free: {}. The host's own socket \
                     works without it",
                    error.chain()
                )));
            }
        }
        match self.find_container(name).await {
            Ok((host, id)) if host != home => {
                self.release(name).await;
                Err(conflict(&id))
            }
            // The engine of that host says so itself.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// The host that has the network, or the containers, that a new one names; the one that was asked if it needs none.
    async fn home_of(self: &Arc<Self>, request: &Value) -> String {
        let host = &request["HostConfig"];
        let strings = |value: &Value| -> Vec<String> {
            let list = value.as_array().into_iter().flatten();
            list.filter_map(Value::as_str).map(str::to_owned).collect()
        };
        let mode = host["NetworkMode"].as_str().unwrap_or_default();
        let modes = [
            mode,
            host["PidMode"].as_str().unwrap_or_default(),
            host["IpcMode"].as_str().unwrap_or_default(),
        ];
        let others = modes
            .iter()
            .filter_map(|mode| mode.strip_prefix("container:"))
            .map(str::to_owned);
        let others = others
            .chain(strings(&host["VolumesFrom"]))
            .chain(strings(&host["Links"]));
        for other in others {
            let name = other.split(':').next().unwrap_or_default();
            if let Ok((host, _)) = self.find_container(name).await {
                return host;
            }
        }
        if !USUAL.contains(&mode) && !mode.starts_with("container:") {
            return self.find_named("networks", mode).await;
        }
        self.host.id.clone()
    }
}
