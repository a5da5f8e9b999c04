//! The members API, and what a member says about its health.

use std::sync::atomic::Ordering;

use berth_wire::etcd::{Health, Member, MembersBody, Standing, StandingsBody};
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{EtcdClient, Failures, JSON_TYPE, OutgoingRequest};
use crate::endpoints::Endpoint;
use crate::error::SdkError;
use crate::transport::{Answer, Call, Transport};

/// Why a request to the members API came to nothing.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    /// The store refused, in its own words.
    #[error("{message}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// What it says.
        message: String,
    },
    /// No member answered.
    #[error("no member of the store answered")]
    Unanswered(Failures),
}

impl From<Failures> for MembersError {
    fn from(failures: Failures) -> Self {
        Self::Unanswered(failures)
    }
}

/// The body of a refusal.
#[derive(Debug, Default, Deserialize)]
struct MembersErrorBody {
    message: String,
}

/// What `/health` says: the word of 2.x and 3.x, or the truth value of some proxies.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum HealthBody {
    Word(Health),
    Truth { health: bool },
}

impl EtcdClient {
    /// All members.
    ///
    /// # Errors
    /// What the store refuses, or no member that answers.
    pub async fn members(&self) -> Result<Vec<Member>, MembersError> {
        let body: MembersBody = self.get_members_json("/v2/members").await?;
        Ok(body.members)
    }

    /// All members with what etcd's list does not tell: who leads, and who has no vote yet.
    ///
    /// # Errors
    /// As [`EtcdClient::members`]; etcd itself does not know the question.
    pub async fn standings(&self) -> Result<Vec<Standing>, MembersError> {
        let body: StandingsBody = self.get_members_json("/berth/members").await?;
        Ok(body.members)
    }

    /// The member that leads.
    ///
    /// # Errors
    /// As [`EtcdClient::members`]; during an election there is none.
    pub async fn leader(&self) -> Result<Member, MembersError> {
        self.get_members_json("/v2/members/leader").await
    }

    /// Adds a member that the others reach at these URLs.
    ///
    /// # Errors
    /// As [`EtcdClient::members`].
    pub async fn add_member(&self, peer_urls: &[String]) -> Result<Member, MembersError> {
        let reply = self
            .members_request(&Method::POST, "/v2/members", Some(peer_urls))
            .await?;
        self.parse_members_json(&reply)
    }

    /// Removes a member for good.
    ///
    /// # Errors
    /// As [`EtcdClient::members`].
    pub async fn remove_member(&self, id: &str) -> Result<(), MembersError> {
        self.members_request(&Method::DELETE, &member_path(id), None)
            .await
            .map(drop)
    }

    /// Gives a member other peer URLs.
    ///
    /// # Errors
    /// As [`EtcdClient::members`].
    pub async fn update_member(&self, id: &str, peer_urls: &[String]) -> Result<(), MembersError> {
        self.members_request(&Method::PUT, &member_path(id), Some(peer_urls))
            .await
            .map(drop)
    }

    /// Makes the member with this id lead, or any other if there is none, and waits until it does. It is Berth's own: etcd
    /// has no such request.
    ///
    /// # Errors
    /// As [`EtcdClient::members`].
    pub async fn move_leader(&self, id: Option<&str>) -> Result<(), MembersError> {
        let text = serde_json::json!({ "id": id }).to_string();
        self.send_json(&Method::PUT, "/v2/members/leader", Some(&text))
            .await
            .map(drop)
    }

    /// Whether the member at `endpoint` calls itself healthy.
    ///
    /// # Errors
    /// No answer, or one that is not `/health`'s.
    pub async fn health(&self, endpoint: &Endpoint) -> Result<bool, SdkError> {
        let member = Transport::new(endpoint.clone()).with_tls(self.tls.clone());
        let call = Call::new(Method::GET, "/health").within(self.limit);
        let reply = member.send(call).await?;
        match serde_json::from_slice(&reply.body) {
            Ok(HealthBody::Word(body)) => Ok(body.health == "true"),
            Ok(HealthBody::Truth { health }) => Ok(health),
            Err(_) => Err(member.unexpected(&reply)),
        }
    }

    /// The id of the cluster to which the member at `endpoint` belongs; none if it does not tell. Without an endpoint it is that of
    /// the member that answers all other requests.
    ///
    /// # Errors
    /// No answer.
    pub async fn cluster_id(&self, endpoint: Option<&Endpoint>) -> Result<Option<String>, SdkError> {
        let path = "/v2/members";
        let reply = match endpoint {
            // An observer is shown what the caller asks, and this is beside it.
            None => {
                let quiet = Self {
                    observer: None,
                    ..self.clone()
                };
                quiet.raw(Method::GET, path, None).await?
            }
            Some(endpoint) => {
                let member = Transport::new(endpoint.clone()).with_tls(self.tls.clone());
                member
                    .send(Call::new(Method::GET, path).within(self.limit))
                    .await?
            }
        };
        let id = reply.headers.get("x-etcd-cluster-id");
        Ok(id.and_then(|id| id.to_str().ok()).map(str::to_owned))
    }

    async fn get_members_json<T: DeserializeOwned>(&self, path: &str) -> Result<T, MembersError> {
        let reply = self.members_request(&Method::GET, path, None).await?;
        self.parse_members_json(&reply)
    }

    async fn members_request(
        &self,
        method: &Method,
        path: &str,
        peer_urls: Option<&[String]>,
    ) -> Result<Answer, MembersError> {
        let text = peer_urls.map(|urls| serde_json::json!({ "peerURLs": urls }).to_string());
        self.send_json(method, path, text.as_deref()).await
    }

    async fn send_json(
        &self,
        method: &Method,
        path: &str,
        text: Option<&str>,
    ) -> Result<Answer, MembersError> {
        let outgoing = OutgoingRequest {
            method,
            path,
            body: text.map(|text| (JSON_TYPE, text)),
        };
        let reply = self.send_with_failover(&outgoing).await?;
        if reply.status.is_success() {
            return Ok(reply);
        }
        if super::no_leader(reply.status) {
            return Err(self.unexpected_members_response(&reply));
        }
        let error: MembersErrorBody =
            serde_json::from_slice(&reply.body).unwrap_or_else(|_| MembersErrorBody {
                message: reply.text().trim().to_owned(),
            });
        Err(MembersError::Refused {
            status: reply.status.as_u16(),
            message: error.message,
        })
    }

    fn parse_members_json<T: DeserializeOwned>(&self, reply: &Answer) -> Result<T, MembersError> {
        serde_json::from_slice(&reply.body).map_err(|_| self.unexpected_members_response(reply))
    }

    fn unexpected_members_response(&self, reply: &Answer) -> MembersError {
        let member = self.member(self.preferred.load(Ordering::Relaxed));
        MembersError::Unanswered(Failures::from(member.unexpected(reply)))
    }
}

/// An id from a person may hold anything.
fn member_path(id: &str) -> String {
    let id: String = percent_encoding::utf8_percent_encode(id, super::FORM_ENCODE_SET).collect();
    format!("/v2/members/{id}")
}
