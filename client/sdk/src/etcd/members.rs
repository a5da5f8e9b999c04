//! The members API and member health checks.

use std::sync::atomic::Ordering;

use berth_wire::etcd::{Health, Member, MembersBody, Standing, StandingsBody};
use berth_wire::message::Message;
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{EtcdClient, Failures, JSON_TYPE, OutgoingRequest};
use crate::endpoints::Endpoint;
use crate::error::SdkError;
use crate::transport::{Answer, Call, Transport};

/// Why a members API request failed.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    /// The store rejected the request.
    #[error("{}", .message.text())]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The store's message, with its remedies.
        message: Message,
    },
    /// No member responded.
    #[error("no member of the store responded")]
    Unanswered(Failures),
}

impl From<Failures> for MembersError {
    fn from(failures: Failures) -> Self {
        Self::Unanswered(failures)
    }
}

/// The `/health` response. The value is a string in etcd 2.x and 3.x, and a boolean in some proxies.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum HealthBody {
    Word(Health),
    Truth { health: bool },
}

impl EtcdClient {
    /// Lists all members.
    ///
    /// # Errors
    /// If the store rejects the request or no member responds.
    pub async fn members(&self) -> Result<Vec<Member>, MembersError> {
        let body: MembersBody = self.get_members_json("/v2/members").await?;
        Ok(body.members)
    }

    /// Lists all members with their leader and learner status, which etcd's member list lacks.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::members`]; etcd does not have this endpoint.
    pub async fn standings(&self) -> Result<Vec<Standing>, MembersError> {
        let body: StandingsBody = self.get_members_json("/berth/members").await?;
        Ok(body.members)
    }

    /// The current leader.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::members`]; also fails during an election.
    pub async fn leader(&self) -> Result<Member, MembersError> {
        self.get_members_json("/v2/members/leader").await
    }

    /// Adds a member with these peer URLs.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::members`].
    pub async fn add_member(&self, peer_urls: &[String]) -> Result<Member, MembersError> {
        let reply = self
            .members_request(&Method::POST, "/v2/members", Some(peer_urls))
            .await?;
        self.decode(&reply)
    }

    /// Permanently removes a member.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::members`].
    pub async fn remove_member(&self, id: &str) -> Result<(), MembersError> {
        self.members_request(&Method::DELETE, &member_path(id), None)
            .await
            .map(drop)
    }

    /// Updates a member's peer URLs.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::members`].
    pub async fn update_member(&self, id: &str, peer_urls: &[String]) -> Result<(), MembersError> {
        self.members_request(&Method::PUT, &member_path(id), Some(peer_urls))
            .await
            .map(drop)
    }

    /// Transfers leadership to the member with this ID, or to any other member for `None`, and waits for
    /// completion. A Berth extension to the v2 API.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::members`].
    pub async fn move_leader(&self, id: Option<&str>) -> Result<(), MembersError> {
        let text = serde_json::json!({ "id": id }).to_string();
        self.send_json(&Method::PUT, "/v2/members/leader", Some(text))
            .await
            .map(drop)
    }

    /// Whether the member at `endpoint` reports itself healthy.
    ///
    /// # Errors
    /// If there is no response, or it is not a valid `/health` response.
    pub async fn health(&self, endpoint: &Endpoint) -> Result<bool, SdkError> {
        let member = Transport::new(endpoint.clone()).with_tls(self.tls.clone());
        let call = Call::new(Method::GET, "/health").within(self.limit);
        let reply = member.send(call).await?;
        match serde_json::from_slice(&reply.body) {
            Ok(HealthBody::Word(body)) => Ok(body.health == "true"),
            Ok(HealthBody::Truth { health }) => Ok(health),
            Err(_) => Err(member.unexpected_response_error(&reply)),
        }
    }

    /// The cluster ID reported by the member at `endpoint`, if any. Without an endpoint, uses the member that
    /// serves this client's other requests.
    ///
    /// # Errors
    /// If the member does not respond.
    pub async fn cluster_id(&self, endpoint: Option<&Endpoint>) -> Result<Option<String>, SdkError> {
        let path = "/v2/members";
        let reply = match endpoint {
            // Do not report this internal request to the `observer` callback, which should see only the
            // caller's requests.
            None => {
                let quiet = Self {
                    observer: None,
                    ..self.clone()
                };
                quiet.raw(Method::GET, path, None).await?
            }
            Some(endpoint) => {
                let member = Transport::new(endpoint.clone()).with_tls(self.tls.clone());
                member.send(Call::new(Method::GET, path).within(self.limit)).await?
            }
        };
        let id = reply.headers.get("x-etcd-cluster-id");
        Ok(id.and_then(|id| id.to_str().ok()).map(str::to_owned))
    }

    async fn get_members_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, MembersError> {
        let reply = self.members_request(&Method::GET, path, None).await?;
        self.decode(&reply)
    }

    async fn members_request(
        &self,
        method: &Method,
        path: &str,
        peer_urls: Option<&[String]>,
    ) -> Result<Answer, MembersError> {
        let text = peer_urls.map(|urls| serde_json::json!({ "peerURLs": urls }).to_string());
        self.send_json(method, path, text).await
    }

    pub(super) async fn send_json(
        &self,
        method: &Method,
        path: &str,
        text: Option<String>,
    ) -> Result<Answer, MembersError> {
        let outgoing = OutgoingRequest {
            method,
            path,
            body: text.as_deref().map(|text| (JSON_TYPE, text)),
        };
        let reply = self.send_with_failover(&outgoing).await?;
        if reply.status.is_success() {
            return Ok(reply);
        }
        if super::is_unavailable_status(reply.status) {
            return Err(self.unexpected_members_response(&reply));
        }
        let sent = serde_json::from_slice(&reply.body)
            .ok()
            .filter(|message: &Message| !message.is_empty());
        Err(MembersError::Refused {
            status: reply.status.as_u16(),
            message: sent.unwrap_or_else(|| reply.text().trim().into()),
        })
    }

    pub(super) fn decode<T: DeserializeOwned>(&self, reply: &Answer) -> Result<T, MembersError> {
        serde_json::from_slice(&reply.body).map_err(|_| self.unexpected_members_response(reply))
    }

    fn unexpected_members_response(&self, reply: &Answer) -> MembersError {
        let member = self.member_transport(self.preferred.load(Ordering::Relaxed));
        MembersError::Unanswered(Failures::from(member.unexpected_response_error(reply)))
    }
}

/// Builds the URL path of a member. Percent-encodes the ID, which is arbitrary user input.
fn member_path(id: &str) -> String {
    let id: String = percent_encoding::utf8_percent_encode(id, super::FORM_ENCODE_SET).collect();
    format!("/v2/members/{id}")
}
