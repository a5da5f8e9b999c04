//! Cluster management endpoints, available on any host's socket.

use berth_wire::cluster::{
    HostDetails, HostRow, JoinRequest, Machine, MoveRow, PlacementRow, SettingsChange, Strategy,
};
use berth_wire::message::Message;
use berth_wire::network::NetworkSetting;
use http::Method;
use http::header::{ACCEPT, HeaderValue};
use serde::Serialize;
use serde_json::{Value, json};

use super::{API_PREFIX, EngineClient, check_status, get_call, percent_encode_name, to_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::transport::Call;

const AUTHORITY_PATH: &str = "/berth/authority";

impl EngineClient {
    /// Creates a cluster with this host as its first host. Returns the ID from `/swarm/init`.
    ///
    /// # Errors
    /// Connection or API errors; 503 if the host is already in a cluster.
    pub async fn up(&self, listen: &str, advertise: &str) -> Result<String, SdkError> {
        self.up_with_network(listen, advertise, None).await
    }

    /// Like [`Self::up`], with another mode or range of the cluster network than the default.
    ///
    /// # Errors
    /// Also if the range is refused. No cluster is created then.
    pub async fn up_with_network(
        &self,
        listen: &str,
        advertise: &str,
        network: Option<&NetworkSetting>,
    ) -> Result<String, SdkError> {
        let body = json!({ "ListenAddr": listen, "AdvertiseAddr": advertise, "BerthNetwork": network });
        let call = Call::new(Method::POST, format!("{API_PREFIX}/swarm/init"));
        self.request_json(call.body("application/json", body.to_string())).await
    }

    /// The token that other hosts use to join.
    ///
    /// # Errors
    /// Connection or API errors; 503 if the host is not in a cluster.
    pub async fn join_token(&self) -> Result<String, SdkError> {
        let swarm: Value = self.get("/swarm", &Query::new()).await?;
        Ok(swarm["JoinTokens"]["Worker"].as_str().unwrap_or_default().to_owned())
    }

    /// Revokes the current join token.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn withdraw_join_token(&self) -> Result<(), SdkError> {
        let path = format!("{API_PREFIX}/swarm/update?version=1&rotateWorkerToken=true");
        let call = Call::new(Method::POST, path).body("application/json", "{}");
        let reply = self.transport.send(call).await?;
        check_status(&self.transport, &reply)
    }

    /// Rotates the cluster's CA and join token. Returns the names of the hosts that were offline and must rejoin.
    ///
    /// # Errors
    /// Connection or API errors. The cluster keeps working after a failure, and the request can be retried.
    pub async fn replace_authority(&self) -> Result<Vec<String>, SdkError> {
        self.request_json(Call::new(Method::POST, format!("{API_PREFIX}{AUTHORITY_PATH}")))
            .await
    }

    /// Returns recovery advice if the other hosts use a CA that this host does not trust.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn authority_problem(&self) -> Result<Option<Message>, SdkError> {
        let call = get_call(AUTHORITY_PATH, &Query::new());
        self.request_json(call.header(ACCEPT, HeaderValue::from_static("application/json")))
            .await
    }

    /// Joins the host to a cluster.
    ///
    /// # Errors
    /// Connection or API errors; the message explains why the host cannot join.
    pub async fn join(&self, request: &JoinRequest) -> Result<(), SdkError> {
        self.post_json("/swarm/join", request).await
    }

    async fn post_json(&self, path: &str, document: &impl Serialize) -> Result<(), SdkError> {
        let call = Call::new(Method::POST, format!("{API_PREFIX}{path}")).body("application/json", to_json(document)?);
        let reply = self.transport.send(call).await?;
        check_status(&self.transport, &reply)
    }

    /// The hosts provisioned by `berth machine`, sorted by name.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn machines(&self) -> Result<Vec<Machine>, SdkError> {
        self.get("/berth/machines", &Query::new()).await
    }

    /// Stores a machine record in the cluster.
    ///
    /// # Errors
    /// Connection or API errors; 409 if the name is in use.
    pub async fn add_machine(&self, machine: &Machine) -> Result<(), SdkError> {
        self.post_json("/berth/machines", machine).await
    }

    /// Removes the record of a machine.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn remove_machine(&self, name: &str) -> Result<(), SdkError> {
        let path = format!("{API_PREFIX}/berth/machines/{}", percent_encode_name(name));
        let reply = self.transport.send(Call::new(Method::DELETE, path)).await?;
        check_status(&self.transport, &reply)
    }

    /// Changes the labels or the availability of a host.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the host is unknown.
    pub async fn change_host(&self, host: &str, change: &SettingsChange) -> Result<(), SdkError> {
        self.post_json(&format!("/berth/hosts/{}", percent_encode_name(host)), change)
            .await
    }

    /// Sets the scheduling strategy that chooses among eligible hosts.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn set_strategy(&self, strategy: Strategy) -> Result<(), SdkError> {
        self.post_json("/berth/strategy", &strategy).await
    }

    /// Lists container placements with the scheduler's reasons. Given a name or ID, returns only that
    /// container's, or the last scheduling failure for that name.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn placements(&self, name: Option<&str>) -> Result<Vec<PlacementRow>, SdkError> {
        self.get(&placements_path(name), &Query::new()).await
    }

    /// Lists the moves of containers to other hosts that would rebalance the cluster.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn moves(&self) -> Result<Vec<MoveRow>, SdkError> {
        self.get("/berth/moves", &Query::new()).await
    }

    /// Asks the cluster to move a container to another host. Poll [`Self::placements`] to see when it is done.
    ///
    /// # Errors
    /// Connection or API errors; 404 if the container or host is unknown.
    pub async fn order_move(&self, wanted: &MoveRow) -> Result<(), SdkError> {
        self.post_json("/berth/moves", wanted).await
    }

    /// Leaves the cluster. With `force`, does so even if the other hosts are unreachable.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn leave(&self, force: bool) -> Result<(), SdkError> {
        self.leave_with_notes(force).await.map(drop)
    }

    /// Like `leave`, but returns notes on what happened to the host's containers and data.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn leave_with_notes(&self, force: bool) -> Result<Vec<String>, SdkError> {
        let call = Call::new(Method::POST, format!("{API_PREFIX}/swarm/leave?force={force}"));
        let response = self.transport.send(call).await?;
        check_status(&self.transport, &response)?;
        let mut document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let notes = document.get_mut("Notes").map(Value::take).unwrap_or_default();
        Ok(serde_json::from_value(notes).unwrap_or_default())
    }

    /// Like [`Self::hosts`], with disk space.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn host_details(&self) -> Result<Vec<HostDetails>, SdkError> {
        self.get("/berth/hosts", &Query::new()).await
    }

    /// Lists the cluster's hosts; empty if this host is not in a cluster.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn hosts(&self) -> Result<Vec<HostRow>, SdkError> {
        self.get("/berth/hosts", &Query::new()).await
    }

    /// Removes a permanently lost host. With `force`, also removes a host that is online.
    ///
    /// # Errors
    /// If the connection fails or the engine returns an error.
    pub async fn remove_host(&self, host: &str, force: bool) -> Result<(), SdkError> {
        let mut query = Query::new();
        query.add_flag("force", force);
        let path = query.append_to(&format!("{API_PREFIX}/nodes/{}", percent_encode_name(host)));
        let reply = self.transport.send(Call::new(Method::DELETE, path)).await?;
        check_status(&self.transport, &reply)
    }
}

fn placements_path(name: Option<&str>) -> String {
    match name {
        Some(name) => format!("/berth/placements/{}", percent_encode_name(name)),
        None => "/berth/placements".to_owned(),
    }
}
