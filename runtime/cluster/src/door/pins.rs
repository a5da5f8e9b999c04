//! Where the things are that a new container names. The engines are asked, since a client may have made a volume a moment ago; of
//! a host that does not answer, its last word counts.

use std::sync::Arc;

use berth_scheduler::{Image, Pin, Request, Tie};
use berth_wire::cluster::Inventory;
use berth_wire::docker::{CreateRequest, ImageInspect};
use serde_json::{Value, json};

use super::request::{address_of_host, path_of_host, volumes};
use super::{Door, LONGEST_ANSWER};
use crate::copies::documents::{is_made_network, network_body, pick, shared_with};
use crate::exchange::{encode, image_path};
use crate::refusal::Refusal;

/// The hosts that have something, with what they say of it; null for a host that does not answer.
type Holders = Vec<(String, Value)>;

impl Door {
    /// This host if it has something, and else all others that have.
    async fn holders(
        self: &Arc<Self>,
        target: &str,
        has: impl Fn(&Inventory) -> bool,
    ) -> Result<Holders, Refusal> {
        let own = &self.host.id;
        let answer = self.host.ask(own, target, LONGEST_ANSWER).await?;
        if answer.status.is_success() {
            return Ok(vec![(own.clone(), answer.document().unwrap_or_default())]);
        }
        let view = Arc::clone(&self.host.view.borrow());
        let answers = self
            .ask_some(target, |host| host != own && !view.is_lost(host), LONGEST_ANSWER)
            .await;
        let mut holders = Holders::new();
        for host in view.hosts.keys().filter(|host| *host != own) {
            match answers.iter().find(|(asked, _)| asked.id == *host) {
                Some((_, Ok(answer))) if answer.status.is_success() => {
                    holders.insert(0, (host.clone(), answer.document().unwrap_or_default()));
                }
                Some((_, Ok(_))) => {}
                _ if view.status.get(host).is_some_and(|status| has(&status.inventory)) => {
                    holders.push((host.clone(), Value::Null));
                }
                _ => {}
            }
        }
        Ok(holders)
    }

    /// The image of this name, and a host that has it; none if no host that answers has.
    pub(super) async fn pin_image(self: &Arc<Self>, name: &str) -> Result<Option<(Image, String)>, Refusal> {
        let holders = self.holders(&image_path(name, "json"), |_| false).await?;
        let read = |(host, image)| Some((host, serde_json::from_value::<ImageInspect>(image).ok()?));
        // Where hosts mean different images by the name, the newest counts.
        let newest = holders
            .into_iter()
            .filter_map(read)
            .max_by(|(_, one), (_, other)| one.created.cmp(&other.created));
        Ok(newest.map(|(host, image)| {
            let is_id = image
                .id
                .trim_start_matches("sha256:")
                .starts_with(name.trim_start_matches("sha256:"));
            let image = Image {
                name: if is_id { image.id.clone() } else { name.to_owned() },
                id: image.id,
                digest: image.repo_digests.into_iter().next().unwrap_or_default(),
                architecture: image.architecture,
            };
            (image, host)
        }))
    }

    /// Notes in a request where its containers, networks, volumes and paths are.
    pub(super) async fn pin(
        self: &Arc<Self>,
        request: &mut Request,
        read: &CreateRequest,
    ) -> Result<(), Refusal> {
        let config = &read.host_config;
        for name in shared_with(config) {
            // A link may be to a service; the engine refuses what is neither.
            if let Ok((host, id)) = self.find_container(name).await {
                add(
                    request,
                    Tie::Container(id),
                    format!("container {name}"),
                    vec![host],
                    false,
                );
            }
        }
        let networks = read
            .networking_config
            .endpoints_config
            .keys()
            .chain([&config.network_mode]);
        for name in networks.filter(|name| is_made_network(name)) {
            self.pin_network(request, name).await?;
        }
        for name in volumes(config) {
            self.pin_volume(request, name).await?;
            request
                .needs
                .bound
                .get_or_insert_with(|| format!("volume {name}"));
        }
        if let Some(address) = address_of_host(config).map(|address| address.to_string()) {
            let owner = self.hosts().into_iter().find(|host| host.address == address);
            let owner = owner.map_or_else(|| self.host.id.clone(), |host| host.id.clone());
            request
                .needs
                .bound
                .get_or_insert_with(|| format!("address {address}"));
            add(
                request,
                Tie::Host,
                format!("address {address}"),
                vec![owner],
                false,
            );
        }
        if let Some(words) = path_of_host(config) {
            // A client that chooses hosts by their labels means the path on these.
            let is_chosen = request.constraints.iter().any(|rule| !rule.is_soft());
            request.needs.bound.get_or_insert_with(|| words.clone());
            let words = format!("{words} of the host that was asked");
            add(request, Tie::Host, words, vec![self.host.id.clone()], is_chosen);
        }
        Ok(())
    }

    async fn pin_network(self: &Arc<Self>, request: &mut Request, name: &str) -> Result<(), Refusal> {
        let id_in = |inventory: &Inventory| {
            let mut networks = inventory.networks.iter();
            networks
                .find(|(id, known)| *known == name || *id == name)
                .map(|(id, _)| id.clone())
        };
        let holders = self
            .holders(&format!("/networks/{}", encode(name)), |one| id_in(one).is_some())
            .await?;
        let Some((host, network)) = holders.into_iter().next() else {
            // As on one host, the network has to be there at the start; the client will make it where it asks.
            add(
                request,
                Tie::Host,
                format!("network {name}"),
                vec![self.host.id.clone()],
                false,
            );
            return Ok(());
        };
        let told = || id_in(&self.host.view.borrow().status.get(&host)?.inventory);
        let id = network["Id"]
            .as_str()
            .map(str::to_owned)
            .or_else(told)
            .unwrap_or_default();
        if !is_made_network(network["Name"].as_str().unwrap_or(name)) {
            return Ok(());
        }
        let is_soft = host == self.host.id && self.is_unused("network", &id).await?;
        if !network.is_null() {
            request.networks.insert(id.clone(), network_body(&network));
        }
        add(
            request,
            Tie::Network(id),
            format!("network {name}"),
            vec![host],
            is_soft,
        );
        Ok(())
    }

    async fn pin_volume(self: &Arc<Self>, request: &mut Request, name: &str) -> Result<(), Refusal> {
        let holders = self
            .holders(&format!("/volumes/{}", encode(name)), |one| {
                one.volumes.contains(name)
            })
            .await?;
        let mut is_soft = holders.is_empty();
        if let Some((_, volume)) = holders.iter().find(|(host, _)| *host == self.host.id) {
            is_soft = self.is_only_a_name(name, volume).await?;
            if is_soft {
                request
                    .volumes
                    .insert(name.to_owned(), pick(volume, &["Name", "Driver", "Labels"]));
            }
        }
        let hosts = holders.into_iter().map(|(host, _)| host).collect();
        add(
            request,
            Tie::Volume(name.to_owned()),
            format!("volume {name}"),
            hosts,
            is_soft,
        );
        Ok(())
    }

    /// Whether a volume of this host has no data, no options and no container.
    pub(super) async fn is_only_a_name(&self, name: &str, volume: &Value) -> Result<bool, Refusal> {
        let is_plain = volume["Options"]
            .as_object()
            .is_none_or(serde_json::Map::is_empty);
        let entries = tokio::fs::read_dir(volume["Mountpoint"].as_str().unwrap_or_default()).await;
        let is_empty = match entries {
            Ok(mut entries) => matches!(entries.next_entry().await, Ok(None)),
            Err(_) => false,
        };
        Ok(is_plain && is_empty && self.is_unused("volume", name).await?)
    }

    /// Whether no container of this host names a network or a volume.
    pub(super) async fn is_unused(&self, kind: &str, name: &str) -> Result<bool, Refusal> {
        let filters = encode(&json!({ kind: [name] }).to_string());
        let users: Option<Vec<Value>> = self
            .host
            .look_up(&format!("/containers/json?all=1&filters={filters}"))
            .await?;
        Ok(users.is_some_and(|users| users.is_empty()))
    }
}

fn add(request: &mut Request, tie: Tie, words: String, hosts: Vec<String>, is_soft: bool) {
    if matches!(tie, Tie::Network(_) | Tie::Container(_)) && !request.needs.ties.insert(tie.clone()) {
        return;
    }
    request.pins.push(Pin {
        tie,
        words,
        hosts,
        is_soft,
    });
}
