//! Endpoints of the cluster network, available on any host's socket.

use berth_wire::network::{NetworkReport, NetworkSetting, PathReport};
use http::Method;

use super::{API_PREFIX, EngineClient, to_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::transport::Call;

impl EngineClient {
    /// The state of the cluster network on all hosts. With `probe`, they first ping each other for up to 3 s.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn network_report(&self, probe: bool) -> Result<NetworkReport, SdkError> {
        let mut query = Query::new();
        query.add_optional("probe", probe.then_some(1));
        self.get("/berth/network", &query).await
    }

    /// Like [`Self::network_report`], but only one host is asked, and pings the others. The report then has only its
    /// own paths and notes.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn network_report_of(&self, host_id: &str) -> Result<NetworkReport, SdkError> {
        let mut query = Query::new();
        query.add_optional("probe", Some(1));
        query.add_optional("host", Some(host_id));
        self.get("/berth/network", &query).await
    }

    /// Sets the cluster network's mode and range, and waits up to 10 s for the hosts to apply them.
    ///
    /// # Errors
    /// Connection or API errors; the message explains why the setting is refused.
    pub async fn set_network(&self, setting: &NetworkSetting) -> Result<NetworkReport, SdkError> {
        let call = Call::new(Method::POST, format!("{API_PREFIX}/berth/network"));
        self.request_json(call.body("application/json", to_json(setting)?))
            .await
    }

    /// Explains whether the container `from` reaches the container `to`.
    ///
    /// # Errors
    /// Connection or API errors; 404 if a container is unknown.
    pub async fn network_path(&self, to: &str, from: &str) -> Result<PathReport, SdkError> {
        let mut query = Query::new();
        query.add_param("to", to);
        query.add_param("from", from);
        self.get("/berth/network/path", &query).await
    }
}
