//! Volume, network, disk usage and prune endpoints.

use std::collections::BTreeMap;

use berth_wire::docker::{
    DiskUsage, HostConfig, NetworkCreate, NetworkResource, PruneBuildResponse, PruneContainersResponse,
    PruneImagesResponse, PruneVolumesResponse, UpdateResponse, VolumeCreate, VolumeList, VolumeResource,
};
use http::Method;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{API_PREFIX, EngineClient, check_status, encode_filters, percent_encode_name, to_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::transport::Call;

/// Options for creating a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkOptions {
    /// The network name.
    pub name: String,
    /// The network driver; defaults to `bridge`.
    pub driver: Option<String>,
    /// Block external connectivity.
    pub internal: bool,
    /// Allow containers to be attached manually.
    pub attachable: bool,
    /// Enable IPv6.
    pub ipv6: bool,
    /// Subnets, each with an optional gateway and IP range.
    pub subnets: Vec<(String, Option<String>, Option<String>)>,
    /// Driver options.
    pub options: BTreeMap<String, String>,
    /// Labels to set on the network.
    pub labels: BTreeMap<String, String>,
}

/// Options for connecting a container to a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConnectOptions {
    /// The container's DNS aliases in this network.
    pub aliases: Vec<String>,
    /// A static IPv4 address.
    pub ip: Option<String>,
    /// A static IPv6 address.
    pub ip6: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct PruneNetworksBody {
    networks_deleted: Option<Vec<String>>,
}

impl EngineClient {
    /// Takes a container out of service lookups for a reason, which may be empty, or with `None` puts it back.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the container is not running.
    pub async fn set_maintenance(&self, container: &str, reason: Option<&str>) -> Result<(), SdkError> {
        let mut query = Query::new();
        query.add_param("enable", if reason.is_some() { "1" } else { "0" });
        query.add_param("reason", reason.unwrap_or_default());
        self.post_container_action(container, "/maintenance", &query).await
    }

    /// Renames a container.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the name is in use.
    pub async fn rename(&self, container: &str, name: &str) -> Result<(), SdkError> {
        let mut query = Query::new();
        query.add_param("name", name);
        self.post_container_action(container, "/rename", &query).await
    }

    /// Updates a container's resource limits and restart policy. Zero or empty fields are left unchanged.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn update(&self, container: &str, changes: &HostConfig) -> Result<UpdateResponse, SdkError> {
        self.request_json(update_call(container, changes)?).await
    }

    /// Lists volumes.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn volumes(&self, wanted: &[(String, String)]) -> Result<Vec<VolumeResource>, SdkError> {
        let mut query = Query::new();
        query.add_optional("filters", encode_filters(wanted)?);
        let list: VolumeList = self.get("/volumes", &query).await?;
        Ok(list.volumes)
    }

    /// Inspects a volume.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the volume does not exist.
    pub async fn inspect_volume(&self, name: &str) -> Result<VolumeResource, SdkError> {
        self.get(&format!("/volumes/{}", percent_encode_name(name)), &Query::new())
            .await
    }

    /// Creates a volume, or returns the existing one with that name.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn create_volume(&self, request: &VolumeCreate) -> Result<VolumeResource, SdkError> {
        let call = Call::new(Method::POST, format!("{API_PREFIX}/volumes/create"));
        self.request_json(call.body("application/json", to_json(request)?))
            .await
    }

    /// Removes a volume.
    ///
    /// # Errors
    /// Connection or API errors; 409 if a container uses the volume.
    pub async fn remove_volume(&self, name: &str, force: bool) -> Result<(), SdkError> {
        let mut query = Query::new();
        query.add_flag("force", force);
        self.delete(query.append_to(&format!("{API_PREFIX}/volumes/{}", percent_encode_name(name))))
            .await
    }

    /// Lists networks.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn networks(&self, wanted: &[(String, String)]) -> Result<Vec<NetworkResource>, SdkError> {
        let mut query = Query::new();
        query.add_optional("filters", encode_filters(wanted)?);
        self.get("/networks", &query).await
    }

    /// Inspects a network, returning the engine's raw JSON.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the network does not exist.
    pub async fn inspect_network(&self, name: &str) -> Result<Value, SdkError> {
        self.get(&format!("/networks/{}", percent_encode_name(name)), &Query::new())
            .await
    }

    /// Creates a network and returns its ID.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the name is in use.
    pub async fn create_network(&self, options: &NetworkOptions) -> Result<String, SdkError> {
        let config: Vec<Value> = options.subnets.iter().map(ipam_config_entry).collect();
        let request = json!({
            "Name": options.name,
            "CheckDuplicate": true,
            "Driver": options.driver.as_deref().unwrap_or("bridge"),
            "Internal": options.internal,
            "Attachable": options.attachable,
            "EnableIPv6": options.ipv6,
            "IPAM": { "Driver": "default", "Config": config },
            "Options": options.options,
            "Labels": options.labels,
        });
        let call = Call::new(Method::POST, format!("{API_PREFIX}/networks/create"));
        let created: berth_wire::docker::IdResponse = self
            .request_json(call.body("application/json", to_json(&request)?))
            .await?;
        Ok(created.id)
    }

    /// Creates a network from a full API request and returns its ID.
    ///
    /// # Errors
    /// Same errors as [`Self::create_network`].
    pub async fn create_network_of(&self, request: &NetworkCreate) -> Result<String, SdkError> {
        let call = Call::new(Method::POST, format!("{API_PREFIX}/networks/create"));
        let created: berth_wire::docker::IdResponse = self
            .request_json(call.body("application/json", to_json(request)?))
            .await?;
        Ok(created.id)
    }

    /// Removes a network.
    ///
    /// # Errors
    /// Connection or API errors; 403 if containers are still connected.
    pub async fn remove_network(&self, name: &str) -> Result<(), SdkError> {
        self.delete(format!("{API_PREFIX}/networks/{}", percent_encode_name(name)))
            .await
    }

    /// Connects a container to a network.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn connect(&self, network: &str, container: &str, options: &ConnectOptions) -> Result<(), SdkError> {
        let mut addresses = Map::new();
        for (name, address) in [("IPv4Address", &options.ip), ("IPv6Address", &options.ip6)] {
            if let Some(address) = address {
                addresses.insert(name.to_owned(), address.clone().into());
            }
        }
        let mut endpoint = Map::new();
        if !addresses.is_empty() {
            endpoint.insert("IPAMConfig".to_owned(), addresses.into());
        }
        if !options.aliases.is_empty() {
            endpoint.insert("Aliases".to_owned(), options.aliases.clone().into());
        }
        let request = json!({ "Container": container, "EndpointConfig": endpoint });
        self.post(
            format!("{API_PREFIX}/networks/{}/connect", percent_encode_name(network)),
            &request,
        )
        .await
    }

    /// Disconnects a container from a network.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn disconnect(&self, network: &str, container: &str, force: bool) -> Result<(), SdkError> {
        let request = json!({ "Container": container, "Force": force });
        self.post(
            format!("{API_PREFIX}/networks/{}/disconnect", percent_encode_name(network)),
            &request,
        )
        .await
    }

    /// Disk usage, as in `docker system df`.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn disk_usage(&self) -> Result<DiskUsage, SdkError> {
        self.get("/system/df", &Query::new()).await
    }

    /// Removes stopped containers.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn prune_containers(&self, wanted: &[(String, String)]) -> Result<PruneContainersResponse, SdkError> {
        self.prune("containers", wanted).await
    }

    /// Removes dangling images, or all unused images with the filter `dangling=false`.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn prune_images(&self, wanted: &[(String, String)]) -> Result<PruneImagesResponse, SdkError> {
        self.prune("images", wanted).await
    }

    /// Removes unused anonymous volumes, or all unused volumes with the filter `all=true`.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn prune_volumes(&self, wanted: &[(String, String)]) -> Result<PruneVolumesResponse, SdkError> {
        self.prune("volumes", wanted).await
    }

    /// Removes the build cache. At a cluster socket, the filter `node=NAME` chooses the host.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn prune_build_cache(&self, wanted: &[(String, String)]) -> Result<PruneBuildResponse, SdkError> {
        self.prune("build", wanted).await
    }

    /// Removes unused networks and returns their names.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn prune_networks(&self, wanted: &[(String, String)]) -> Result<Vec<String>, SdkError> {
        let pruned: PruneNetworksBody = self.prune("networks", wanted).await?;
        Ok(pruned.networks_deleted.unwrap_or_default())
    }

    async fn prune<T: serde::de::DeserializeOwned>(
        &self,
        resource: &str,
        wanted: &[(String, String)],
    ) -> Result<T, SdkError> {
        let mut query = Query::new();
        query.add_optional("filters", encode_filters(wanted)?);
        let path = query.append_to(&format!("{API_PREFIX}/{resource}/prune"));
        self.request_json(Call::new(Method::POST, path)).await
    }

    async fn delete(&self, path: String) -> Result<(), SdkError> {
        let reply = self.transport.send(Call::new(Method::DELETE, path)).await?;
        check_status(&self.transport, &reply)
    }

    async fn post(&self, path: String, request: &Value) -> Result<(), SdkError> {
        let call = Call::new(Method::POST, path).body("application/json", to_json(request)?);
        let reply = self.transport.send(call).await?;
        check_status(&self.transport, &reply)
    }
}

fn ipam_config_entry((subnet, gateway, range): &(String, Option<String>, Option<String>)) -> Value {
    let mut entry = Map::new();
    entry.insert("Subnet".to_owned(), subnet.clone().into());
    for (name, value) in [("Gateway", gateway), ("IPRange", range)] {
        if let Some(value) = value {
            entry.insert(name.to_owned(), value.clone().into());
        }
    }
    entry.into()
}

fn update_call(container: &str, changes: &HostConfig) -> Result<Call, SdkError> {
    let path = format!("{API_PREFIX}/containers/{}/update", percent_encode_name(container));
    Ok(Call::new(Method::POST, path).body("application/json", to_json(changes)?))
}
