//! The `Auth` service. Users, roles and the enabled flag are shared with v2.

use super::call::{Call, ReadConsistency, allow_any_user, require_root};
use super::failure::RpcFailure;
use super::token;
use crate::api::auth::{MAX_PASSWORD_BYTES, check_role_count};
use crate::api::wait_for_slot;
use berth_etcd3::auth::{
    AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserGrantRoleRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthenticateResponse, Credentials, Name, Permission, PermissionType, RoleName, RolesResponse,
};
use berth_etcd3::{Done, Empty, Error};
use berth_grpc::Code;
use berth_store::{Access, NO_PASSWORD, UserChange, V3Write};

pub(super) async fn authenticate(call: Call, request: Credentials) -> Result<AuthenticateResponse, RpcFailure> {
    call.wait_for_quorum_read().await?;
    let user = {
        let published = call.app.handle.latest_state();
        let users = published.view.auth();
        if !users.is_enabled() {
            return Err(Error::AuthNotEnabled.into());
        }
        users
            .user(&request.name)
            .filter(|user| user.hash != NO_PASSWORD)
            .cloned()
    };
    let (name, password) = (request.name.as_bytes(), request.password.as_bytes());
    let hash = user.as_ref().map(|user| user.hash.as_str());
    let is_valid = call.app.passwords.check(name, password, hash).await?;
    if !is_valid {
        crate::api::auth::audit_failed_login(&call.client, user.as_deref());
    }
    let user = user.filter(|_| is_valid).ok_or(Error::AuthFailed)?;
    Ok(AuthenticateResponse {
        header: call.header(),
        token: token::Signer::for_login(&call).await?.issue(&user),
    })
}

pub(super) async fn enable(call: Call, _: Empty) -> Result<Done, RpcFailure> {
    let done = apply_user_change(&call, UserChange::Enable).await?;
    let published = call.app.handle.latest_state();
    let guests_may = |access| published.view.auth().permits_guest(b"/", access);
    if guests_may(Access::Read) || guests_may(Access::Write) {
        tracing::warn!(
            "authentication is enabled, but v2 keys stay open to guests; 'etcdctl role delete guest' closes them"
        );
    }
    Ok(done)
}

pub(super) async fn disable(call: Call, _: Empty) -> Result<Done, RpcFailure> {
    apply_user_change(&call, UserChange::Disable).await
}

/// Reports whether auth is enabled. Needs no credentials, as in v2, because clients use it to find out
/// whether to log in.
pub(super) async fn status(call: Call, _: Empty) -> Result<AuthStatusResponse, RpcFailure> {
    call.wait_for_quorum_read().await?;
    let published = call.app.handle.latest_state();
    Ok(AuthStatusResponse {
        header: call.header(),
        enabled: published.view.auth().is_enabled(),
        auth_revision: published.view.auth().revision() + 1,
    })
}

pub(super) async fn add_user(call: Call, request: AuthUserAddRequest) -> Result<Done, RpcFailure> {
    let hash = match request.options {
        Some(options) if options.no_password => NO_PASSWORD.to_owned(),
        Some(_) | None => hash_password(&call, request.password).await?,
    };
    let name = request.name;
    apply_user_change(&call, UserChange::AddUser { name, hash }).await
}

/// Setting the current password writes nothing, because a new salt would end the user's tokens and watches.
/// Writing the old hash again would not do: it could revive the tokens that a concurrent change has ended.
pub(super) async fn change_password(call: Call, request: Credentials) -> Result<Done, RpcFailure> {
    let current = {
        let (_, published) = call.read(ReadConsistency::Linearizable, require_root).await?;
        published.view.auth().user(&request.name).map(|user| user.hash.clone())
    };
    let (name, password) = (request.name.as_bytes(), request.password.as_bytes());
    if let Some(hash) = current.filter(|hash| hash != NO_PASSWORD)
        && call.app.passwords.check(name, password, Some(&hash)).await?
    {
        return Ok(Done { header: call.header() });
    }
    let (name, hash) = (request.name, hash_password(&call, request.password).await?);
    apply_user_change(&call, UserChange::ChangePassword { name, hash }).await
}

pub(super) async fn delete_user(call: Call, request: Name) -> Result<Done, RpcFailure> {
    apply_user_change(&call, UserChange::DeleteUser(request.name)).await
}

pub(super) async fn grant_role(call: Call, request: AuthUserGrantRoleRequest) -> Result<Done, RpcFailure> {
    let AuthUserGrantRoleRequest { user, role } = request;
    apply_user_change(&call, UserChange::GrantRole { user, role }).await
}

pub(super) async fn revoke_role(call: Call, request: AuthUserRevokeRoleRequest) -> Result<Done, RpcFailure> {
    let AuthUserRevokeRoleRequest { name: user, role } = request;
    apply_user_change(&call, UserChange::RevokeRole { user, role }).await
}

pub(super) async fn add_role(call: Call, request: Name) -> Result<Done, RpcFailure> {
    apply_user_change(&call, UserChange::AddRole(request.name)).await
}

pub(super) async fn delete_role(call: Call, request: RoleName) -> Result<Done, RpcFailure> {
    apply_user_change(&call, UserChange::DeleteRole(request.role)).await
}

pub(super) async fn grant_permission(call: Call, request: AuthRoleGrantPermissionRequest) -> Result<Done, RpcFailure> {
    let permission = request.perm.filter(|perm| PermissionType::of(perm.perm_type).is_some());
    let permission = permission.ok_or(Error::PermissionNotGiven)?;
    apply_user_change(&call, UserChange::GrantPermission(request.name, permission)).await
}

pub(super) async fn revoke_permission(
    call: Call,
    request: AuthRoleRevokePermissionRequest,
) -> Result<Done, RpcFailure> {
    let range = Permission {
        perm_type: 0,
        key: request.key,
        range_end: request.range_end,
    };
    apply_user_change(&call, UserChange::RevokePermission(request.role, range)).await
}

/// Returns a user's roles. Users other than root may read only their own.
pub(super) async fn get_user(call: Call, Name { name }: Name) -> Result<RolesResponse, RpcFailure> {
    let (caller, published) = call.read(ReadConsistency::Linearizable, allow_any_user).await?;
    let users = published.view.auth();
    if caller.name() != Some(&name) {
        call.permissions(users, &caller)?.check_root()?;
    }
    Ok(RolesResponse {
        header: call.header(),
        roles: users
            .user(&name)
            .ok_or(Error::UserNotFound)?
            .roles
            .clone()
            .unwrap_or_default(),
    })
}

/// Returns a role's permissions. Users other than root may read only the roles they have.
pub(super) async fn get_role(call: Call, RoleName { role }: RoleName) -> Result<AuthRoleGetResponse, RpcFailure> {
    let (caller, published) = call.read(ReadConsistency::Linearizable, allow_any_user).await?;
    let users = published.view.auth();
    let user = caller.name().and_then(|name| users.user(name));
    if !user.is_some_and(|user| user.has_role(&role)) {
        call.permissions(users, &caller)?.check_root()?;
    }
    Ok(AuthRoleGetResponse {
        header: call.header(),
        perm: users.permissions_of(&role)?.to_vec(),
    })
}

pub(super) async fn list_users(call: Call, _: Empty) -> Result<AuthUserListResponse, RpcFailure> {
    let (_, published) = call.read(ReadConsistency::Linearizable, require_root).await?;
    Ok(AuthUserListResponse {
        header: call.header(),
        users: published.view.auth().users().map(|user| user.name.clone()).collect(),
    })
}

pub(super) async fn list_roles(call: Call, _: Empty) -> Result<RolesResponse, RpcFailure> {
    let (_, published) = call.read(ReadConsistency::Linearizable, require_root).await?;
    Ok(RolesResponse {
        header: call.header(),
        roles: published
            .view
            .auth()
            .role_names()
            .into_iter()
            .map(str::to_owned)
            .collect(),
    })
}

async fn apply_user_change(call: &Call, change: UserChange) -> Result<Done, RpcFailure> {
    let (caller, _) = call.authorize(require_root).await?;
    // A change to a large user or role takes milliseconds to apply, so let other writes run between them.
    let permit = wait_for_slot(&call.app.auth_changes).await?;
    if let UserChange::GrantRole { user, role } = &change {
        check_role_count(&call.app, user, std::slice::from_ref(role), &[])
            .map_err(|text| RpcFailure::new(Code::InvalidArgument, text))?;
    }
    let written = call.write_with_permit(caller, V3Write::Users(change), permit).await?;
    Ok(written.into_header_only_response())
}

/// Hashes a new password. Checks first that the caller is root, because hashing is deliberately slow.
async fn hash_password(call: &Call, password: String) -> Result<String, RpcFailure> {
    call.authorize(require_root).await?;
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(Error::PasswordTooLong.into());
    }
    Ok(call.app.passwords.hash(password).await?)
}
