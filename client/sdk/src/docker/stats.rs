//! Pause, unpause, top and stats endpoints.

use berth_wire::docker::{ContainerStats, TopResponse};

use super::{EngineClient, percent_encode_name};
use crate::error::SdkError;
use crate::etcd::Query;

impl EngineClient {
    /// Freezes all processes in a container.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the container is already paused or not running.
    pub async fn pause(&self, container: &str) -> Result<(), SdkError> {
        self.post_container_action(container, "/pause", &Query::new()).await
    }

    /// Resumes a paused container.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn unpause(&self, container: &str) -> Result<(), SdkError> {
        self.post_container_action(container, "/unpause", &Query::new()).await
    }

    /// Lists a container's processes using these `ps` arguments; defaults to `-ef`.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the container is not running.
    pub async fn top(&self, container: &str, arguments: &str) -> Result<TopResponse, SdkError> {
        let mut query = Query::new();
        query.add_optional("ps_args", Some(arguments).filter(|text| !text.is_empty()));
        self.get(&format!("/containers/{}/top", percent_encode_name(container)), &query)
            .await
    }

    /// A one-shot resource usage sample, without a previous sample for comparison.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn stats(&self, container: &str) -> Result<ContainerStats, SdkError> {
        let mut query = Query::new();
        query.add_optional("stream", Some("0"));
        query.add_flag("one-shot", true);
        self.get(&format!("/containers/{}/stats", percent_encode_name(container)), &query)
            .await
    }
}
