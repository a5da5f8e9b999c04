//! The v2 auth API: users, roles, and enabling authentication.

use berth_wire::etcd::{Permissions, Role, RoleChange, User, UserChange};
use http::Method;
use serde::{Deserialize, Serialize};

use super::{EtcdClient, FORM_ENCODE_SET, MembersError};

/// A user with full role objects, as the store returns it.
#[derive(Debug, Deserialize)]
struct UserWithRoles {
    user: String,
    #[serde(default)]
    roles: Vec<Role>,
}

impl From<UserWithRoles> for User {
    fn from(full: UserWithRoles) -> Self {
        let roles = full.roles.into_iter().map(|role| role.role);
        Self {
            user: full.user,
            roles: roles.collect(),
        }
    }
}

#[derive(Debug, Deserialize)]
struct UsersBody {
    users: Option<Vec<UserWithRoles>>,
}

#[derive(Debug, Deserialize)]
struct RolesBody {
    roles: Option<Vec<Role>>,
}

#[derive(Debug, Deserialize)]
struct AuthEnabledBody {
    enabled: bool,
}

impl EtcdClient {
    /// Enables or disables authentication.
    ///
    /// # Errors
    /// If the store rejects the request or no member responds. Unless it was rejected, the request may have
    /// been applied.
    pub async fn set_auth(&self, enabled: bool) -> Result<(), MembersError> {
        let method = if enabled { Method::PUT } else { Method::DELETE };
        self.send_json(&method, "/v2/auth/enable", None).await.map(drop)
    }

    /// Whether authentication is enabled.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn auth_enabled(&self) -> Result<bool, MembersError> {
        let reply = self.send_json(&Method::GET, "/v2/auth/enable", None).await?;
        Ok(self.decode::<AuthEnabledBody>(&reply)?.enabled)
    }

    /// Lists all users, sorted by name.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn users(&self) -> Result<Vec<User>, MembersError> {
        let reply = self.send_json(&Method::GET, "/v2/auth/users", None).await?;
        let body: UsersBody = self.decode(&reply)?;
        Ok(body.users.into_iter().flatten().map(User::from).collect())
    }

    /// Gets a user.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`]; also fails if one of the user's roles does not exist.
    pub async fn user(&self, name: &str) -> Result<User, MembersError> {
        let reply = self
            .send_json(&Method::GET, &auth_resource_path("users", name), None)
            .await?;
        self.decode::<UserWithRoles>(&reply).map(User::from)
    }

    /// Creates or updates a user.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn put_user(&self, change: &UserChange) -> Result<(), MembersError> {
        let path = auth_resource_path("users", &change.user);
        self.send_json(&Method::PUT, &path, to_json(change)).await.map(drop)
    }

    /// Removes a user.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn remove_user(&self, name: &str) -> Result<(), MembersError> {
        self.send_json(&Method::DELETE, &auth_resource_path("users", name), None)
            .await
            .map(drop)
    }

    /// Lists all roles, sorted by name.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn roles(&self) -> Result<Vec<Role>, MembersError> {
        let reply = self.send_json(&Method::GET, "/v2/auth/roles", None).await?;
        let body: RolesBody = self.decode(&reply)?;
        Ok(body.roles.unwrap_or_default())
    }

    /// Gets a role.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn role(&self, name: &str) -> Result<Role, MembersError> {
        let reply = self
            .send_json(&Method::GET, &auth_resource_path("roles", name), None)
            .await?;
        self.decode(&reply)
    }

    /// Creates a role.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn add_role(&self, name: &str, permissions: Permissions) -> Result<(), MembersError> {
        let role = Role {
            role: name.to_owned(),
            permissions,
        };
        self.send_json(&Method::PUT, &auth_resource_path("roles", name), to_json(&role))
            .await
            .map(drop)
    }

    /// Changes a role's permissions and returns the updated role.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn change_role(&self, change: &RoleChange) -> Result<Role, MembersError> {
        let path = auth_resource_path("roles", &change.role);
        let reply = self.send_json(&Method::PUT, &path, to_json(change)).await?;
        self.decode(&reply)
    }

    /// Removes a role.
    ///
    /// # Errors
    /// Same errors as [`EtcdClient::set_auth`].
    pub async fn remove_role(&self, name: &str) -> Result<(), MembersError> {
        self.send_json(&Method::DELETE, &auth_resource_path("roles", name), None)
            .await
            .map(drop)
    }
}

/// Builds the URL path of a user or role. Percent-encodes the name, which is arbitrary user input.
fn auth_resource_path(kind: &str, name: &str) -> String {
    let name: String = percent_encoding::utf8_percent_encode(name, FORM_ENCODE_SET).collect();
    format!("/v2/auth/{kind}/{name}")
}

/// Serializes to JSON, which cannot fail for strings and lists of strings.
fn to_json(value: &impl Serialize) -> Option<String> {
    serde_json::to_string(value).ok()
}
