//! Hosts that belong together, at the socket of one of them.

use berth_wire::cluster::{HostRow, JoinRequest, Machine, MoveRow, PlacementRow, SettingsChange, Strategy};
use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::{API, EngineClient, check_status, escape, to_json};
use crate::error::SdkError;
use crate::etcd::Query;
use crate::transport::Call;

impl EngineClient {
    /// Makes a cluster of which the host is the first; its id.
    ///
    /// # Errors
    /// As every request; 503 when it belongs to one already.
    pub async fn up(&self, listen: &str, advertise: &str) -> Result<String, SdkError> {
        let body = json!({ "ListenAddr": listen, "AdvertiseAddr": advertise });
        let call = Call::new(Method::POST, format!("{API}/swarm/init"));
        self.request_json(call.body("application/json", body.to_string()))
            .await
    }

    /// What lets other hosts join.
    ///
    /// # Errors
    /// As every request; 503 without a cluster.
    pub async fn join_token(&self) -> Result<String, SdkError> {
        let swarm: Value = self.get("/swarm", &Query::new()).await?;
        Ok(swarm["JoinTokens"]["Worker"]
            .as_str()
            .unwrap_or_default()
            .to_owned())
    }

    /// Has the present token let nobody in any more.
    ///
    /// # Errors
    /// As every request.
    pub async fn withdraw_join_token(&self) -> Result<(), SdkError> {
        let path = format!("{API}/swarm/update?version=1&rotateWorkerToken=true");
        let call = Call::new(Method::POST, path).body("application/json", "{}");
        let reply = self.transport.send(call).await?;
        check_status(&self.transport, &reply)
    }

    /// Replaces the cluster's authority and its token. Returns the names of the hosts that were off, and have to join again.
    ///
    /// # Errors
    /// As every request. The cluster works on after one, and the request can be repeated.
    pub async fn replace_authority(&self) -> Result<Vec<String>, SdkError> {
        self.request_json(Call::new(Method::POST, format!("{API}/berth/authority")))
            .await
    }

    /// What to do, if the other hosts have an authority that this one does not know.
    ///
    /// # Errors
    /// As every request.
    pub async fn authority_problem(&self) -> Result<Option<String>, SdkError> {
        self.get("/berth/authority", &Query::new()).await
    }

    /// Has the host join a cluster.
    ///
    /// # Errors
    /// As every request; the text says what speaks against it.
    pub async fn join(&self, request: &JoinRequest) -> Result<(), SdkError> {
        self.post_json("/swarm/join", request).await
    }

    async fn post_json(&self, path: &str, document: &impl Serialize) -> Result<(), SdkError> {
        let call =
            Call::new(Method::POST, format!("{API}{path}")).body("application/json", to_json(document)?);
        let reply = self.transport.send(call).await?;
        check_status(&self.transport, &reply)
    }

    /// The hosts that `berth machine` has set up, by their names.
    ///
    /// # Errors
    /// As every request.
    pub async fn machines(&self) -> Result<Vec<Machine>, SdkError> {
        self.get("/berth/machines", &Query::new()).await
    }

    /// Keeps the record of a machine in the cluster.
    ///
    /// # Errors
    /// As every request; 409 when another one has its name.
    pub async fn add_machine(&self, machine: &Machine) -> Result<(), SdkError> {
        self.post_json("/berth/machines", machine).await
    }

    /// Removes the record of a machine.
    ///
    /// # Errors
    /// As every request.
    pub async fn remove_machine(&self, name: &str) -> Result<(), SdkError> {
        let path = format!("{API}/berth/machines/{}", escape(name));
        let reply = self.transport.send(Call::new(Method::DELETE, path)).await?;
        check_status(&self.transport, &reply)
    }

    /// Changes the labels or the availability of a host.
    ///
    /// # Errors
    /// As every request; 404 for an unknown host.
    pub async fn change_host(&self, host: &str, change: &SettingsChange) -> Result<(), SdkError> {
        self.post_json(&format!("/berth/hosts/{}", escape(host)), change)
            .await
    }

    /// Says which of several hosts that fit gets a container from now on.
    ///
    /// # Errors
    /// As every request.
    pub async fn set_strategy(&self, strategy: Strategy) -> Result<(), SdkError> {
        self.post_json("/berth/strategy", &strategy).await
    }

    /// Where the cluster has put its containers, and why; with a name or an id that one only, or the last refusal of that name.
    ///
    /// # Errors
    /// As every request.
    pub async fn placements(&self, name: Option<&str>) -> Result<Vec<PlacementRow>, SdkError> {
        let name = name.map(|name| format!("/{}", escape(name))).unwrap_or_default();
        self.get(&format!("/berth/placements{name}"), &Query::new()).await
    }

    /// The moves that would make the hosts more even.
    ///
    /// # Errors
    /// As every request.
    pub async fn moves(&self) -> Result<Vec<MoveRow>, SdkError> {
        self.get("/berth/moves", &Query::new()).await
    }

    /// Asks for a move; [`Self::placements`] tells when it is done.
    ///
    /// # Errors
    /// As every request; 404 for an unknown container or host.
    pub async fn order_move(&self, wanted: &MoveRow) -> Result<(), SdkError> {
        self.post_json("/berth/moves", wanted).await
    }

    /// Has the host leave its cluster; with `force` also when the others cannot be told.
    ///
    /// # Errors
    /// As every request.
    pub async fn leave(&self, force: bool) -> Result<(), SdkError> {
        self.leave_with_notes(force).await.map(drop)
    }

    /// The same; returns sentences about what has become of the host's containers and data. An older engine has none.
    ///
    /// # Errors
    /// As every request.
    pub async fn leave_with_notes(&self, force: bool) -> Result<Vec<String>, SdkError> {
        let call = Call::new(Method::POST, format!("{API}/swarm/leave?force={force}"));
        let response = self.transport.send(call).await?;
        check_status(&self.transport, &response)?;
        let mut document: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let notes = document.get_mut("Notes").map(Value::take).unwrap_or_default();
        Ok(serde_json::from_value(notes).unwrap_or_default())
    }

    /// All hosts of the cluster; none without one.
    ///
    /// # Errors
    /// As every request.
    pub async fn hosts(&self) -> Result<Vec<HostRow>, SdkError> {
        self.get("/berth/hosts", &Query::new()).await
    }

    /// Removes a host that does not come back.
    ///
    /// # Errors
    /// As every request; with `force` also one that is there.
    pub async fn remove_host(&self, host: &str, force: bool) -> Result<(), SdkError> {
        let mut query = Query::new();
        query.flag("force", force);
        let path = query.append_to(&format!("{API}/nodes/{}", escape(host)));
        let reply = self.transport.send(Call::new(Method::DELETE, path)).await?;
        check_status(&self.transport, &reply)
    }
}
