//! Variants of public methods that also return the remedies which the response's texts advise.
//!
//! The public documents can get no field for them. Each variant fails as its public method does.

use berth_wire::cluster::PlacementRow;
use berth_wire::docker::{ContainerInspect, CreateRequest, CreateResponse, HostConfig, SystemInfo, UpdateResponse};
use berth_wire::message::{Advised, Message};
use berth_wire::network::{NetworkReport, NetworkSetting, PathReport};
use http::header::{ACCEPT, HeaderValue};
use serde::de::DeserializeOwned;

use super::cluster_network::{network_path_call, network_report_call, set_network_call};
use super::hosts::{AUTHORITY_PATH, placements_path};
use super::resources::update_call;
use super::{EngineClient, check_status, create_call, get_call, inspect_path, parse_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::transport::Call;

impl EngineClient {
    /// Like [`Self::info`].
    #[doc(hidden)]
    pub async fn advised_info(&self) -> Result<Advised<SystemInfo>, SdkError> {
        self.request_advised(get_call("/info", &Query::new())).await
    }

    /// Like [`Self::create`].
    #[doc(hidden)]
    pub async fn advised_create(
        &self,
        name: Option<&str>,
        request: &CreateRequest,
    ) -> Result<Advised<CreateResponse>, SdkError> {
        self.request_advised(create_call(name, request)?).await
    }

    /// Like [`Self::update`].
    #[doc(hidden)]
    pub async fn advised_update(
        &self,
        container: &str,
        changes: &HostConfig,
    ) -> Result<Advised<UpdateResponse>, SdkError> {
        self.request_advised(update_call(container, changes)?).await
    }

    /// Like [`Self::inspect`].
    #[doc(hidden)]
    pub async fn advised_inspect(&self, container: &str) -> Result<Advised<ContainerInspect>, SdkError> {
        self.request_advised(get_call(&inspect_path(container), &Query::new()))
            .await
    }

    /// Like [`Self::placements`].
    #[doc(hidden)]
    pub async fn advised_placements(&self, name: Option<&str>) -> Result<Vec<Advised<PlacementRow>>, SdkError> {
        self.get(&placements_path(name), &Query::new()).await
    }

    /// Like [`Self::network_report`].
    #[doc(hidden)]
    pub async fn advised_network_report(&self, probe: bool) -> Result<Advised<NetworkReport>, SdkError> {
        self.request_advised(network_report_call(probe)).await
    }

    /// Like [`Self::set_network`].
    #[doc(hidden)]
    pub async fn advised_set_network(&self, setting: &NetworkSetting) -> Result<Advised<NetworkReport>, SdkError> {
        self.request_advised(set_network_call(setting)?).await
    }

    /// Like [`Self::network_path`].
    #[doc(hidden)]
    pub async fn advised_network_path(&self, to: &str, from: &str) -> Result<Advised<PathReport>, SdkError> {
        self.request_advised(network_path_call(to, from)).await
    }

    /// Like [`Self::authority_problem`].
    #[doc(hidden)]
    pub async fn advised_authority_problem(&self) -> Result<Option<Message>, SdkError> {
        let call = get_call(AUTHORITY_PATH, &Query::new()).header(ACCEPT, HeaderValue::from_static("application/json"));
        self.request_json(call).await
    }

    /// Reads the body twice, since deserializing an [`Advised`] would buffer it and compile a second parser for `T`.
    async fn request_advised<T: DeserializeOwned>(&self, call: Call) -> Result<Advised<T>, SdkError> {
        let reply = self.transport.send(call).await?;
        check_status(&self.transport, &reply)?;
        Ok(Advised {
            document: parse_json(&self.transport, &reply)?,
            remedies: parse_json::<Advised<()>>(&self.transport, &reply)?.remedies,
        })
    }
}
