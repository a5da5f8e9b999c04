//! Users, roles and the switch that makes them count.

use berth_wire::etcd::{Permissions, Role, RoleChange, User, UserChange};
use http::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{EtcdClient, FORM_ENCODE_SET, Failures, JSON_TYPE, MembersError, OutgoingRequest};
use crate::transport::Answer;

/// A user with its roles in full, as the store shows it.
#[derive(Debug, Deserialize)]
struct FullUser {
    user: String,
    #[serde(default)]
    roles: Vec<Role>,
}

impl From<FullUser> for User {
    fn from(full: FullUser) -> Self {
        let roles = full.roles.into_iter().map(|role| role.role);
        Self {
            user: full.user,
            roles: roles.collect(),
        }
    }
}

#[derive(Debug, Deserialize)]
struct UsersBody {
    users: Option<Vec<FullUser>>,
}

#[derive(Debug, Deserialize)]
struct RolesBody {
    roles: Option<Vec<Role>>,
}

#[derive(Debug, Deserialize)]
struct AuthEnabledBody {
    enabled: bool,
}

/// The body of a refusal.
#[derive(Debug, Deserialize)]
struct AuthErrorBody {
    message: String,
}

impl EtcdClient {
    /// Lets credentials count, or not any more.
    ///
    /// # Errors
    /// What the store refuses, or no member that answers. A request that was not refused may have been carried out.
    pub async fn set_auth(&self, enabled: bool) -> Result<(), MembersError> {
        let method = if enabled { Method::PUT } else { Method::DELETE };
        self.auth_request(&method, "/v2/auth/enable", None)
            .await
            .map(drop)
    }

    /// Whether credentials count.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn auth_enabled(&self) -> Result<bool, MembersError> {
        let reply = self.auth_request(&Method::GET, "/v2/auth/enable", None).await?;
        Ok(self.decode::<AuthEnabledBody>(&reply)?.enabled)
    }

    /// All users, by name.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn users(&self) -> Result<Vec<User>, MembersError> {
        let reply = self.auth_request(&Method::GET, "/v2/auth/users", None).await?;
        let body: UsersBody = self.decode(&reply)?;
        Ok(body.users.into_iter().flatten().map(User::from).collect())
    }

    /// A user.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`]; a user with a role that is not there is refused.
    pub async fn user(&self, name: &str) -> Result<User, MembersError> {
        let reply = self
            .auth_request(&Method::GET, &path("users", name), None)
            .await?;
        self.decode::<FullUser>(&reply).map(User::from)
    }

    /// Makes a user, or changes one.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn put_user(&self, change: &UserChange) -> Result<(), MembersError> {
        let path = path("users", &change.user);
        self.auth_request(&Method::PUT, &path, to_json(change))
            .await
            .map(drop)
    }

    /// Removes a user.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn remove_user(&self, name: &str) -> Result<(), MembersError> {
        self.auth_request(&Method::DELETE, &path("users", name), None)
            .await
            .map(drop)
    }

    /// All roles, by name.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn roles(&self) -> Result<Vec<Role>, MembersError> {
        let reply = self.auth_request(&Method::GET, "/v2/auth/roles", None).await?;
        let body: RolesBody = self.decode(&reply)?;
        Ok(body.roles.unwrap_or_default())
    }

    /// A role.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn role(&self, name: &str) -> Result<Role, MembersError> {
        let reply = self
            .auth_request(&Method::GET, &path("roles", name), None)
            .await?;
        self.decode(&reply)
    }

    /// Makes a role.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn add_role(&self, name: &str, permissions: Permissions) -> Result<(), MembersError> {
        let role = Role {
            role: name.to_owned(),
            permissions,
        };
        self.auth_request(&Method::PUT, &path("roles", name), to_json(&role))
            .await
            .map(drop)
    }

    /// Changes what a role permits; gives the role as it is then.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn change_role(&self, change: &RoleChange) -> Result<Role, MembersError> {
        let path = path("roles", &change.role);
        let reply = self.auth_request(&Method::PUT, &path, to_json(change)).await?;
        self.decode(&reply)
    }

    /// Removes a role.
    ///
    /// # Errors
    /// As [`EtcdClient::set_auth`].
    pub async fn remove_role(&self, name: &str) -> Result<(), MembersError> {
        self.auth_request(&Method::DELETE, &path("roles", name), None)
            .await
            .map(drop)
    }

    async fn auth_request(
        &self,
        method: &Method,
        path: &str,
        document: Option<String>,
    ) -> Result<Answer, MembersError> {
        let outgoing = OutgoingRequest {
            method,
            path,
            body: document.as_deref().map(|text| (JSON_TYPE, text)),
        };
        let reply = self.send_with_failover(&outgoing).await?;
        if reply.status.is_success() {
            return Ok(reply);
        }
        if super::no_leader(reply.status) {
            return Err(self.unexpected_auth_response(&reply));
        }
        let error = serde_json::from_slice(&reply.body).unwrap_or_else(|_| AuthErrorBody {
            message: reply.text().trim().to_owned(),
        });
        Err(MembersError::Refused {
            status: reply.status.as_u16(),
            message: error.message,
        })
    }

    fn decode<T: DeserializeOwned>(&self, reply: &Answer) -> Result<T, MembersError> {
        serde_json::from_slice(&reply.body).map_err(|_| self.unexpected_auth_response(reply))
    }

    fn unexpected_auth_response(&self, reply: &Answer) -> MembersError {
        let member = self.member(self.preferred.load(std::sync::atomic::Ordering::Relaxed));
        MembersError::Unanswered(Failures::from(member.unexpected(reply)))
    }
}

/// Names from a person may hold anything.
fn path(kind: &str, name: &str) -> String {
    let name: String = percent_encoding::utf8_percent_encode(name, FORM_ENCODE_SET).collect();
    format!("/v2/auth/{kind}/{name}")
}

/// Texts and lists of texts always can be written.
fn to_json(value: &impl Serialize) -> Option<String> {
    serde_json::to_string(value).ok()
}
