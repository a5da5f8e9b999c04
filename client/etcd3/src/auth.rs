//! Messages of the etcd v3 `Auth` service.

use crate::ResponseHeader;

enumerations! {
    /// The type of access that a permission grants.
    PermissionType { Read "READ", Write "WRITE", ReadWrite "READWRITE" }
}

messages! {
    /// A permission on a key, or on the range from `key` to `range_end`.
    Permission { 1 perm_type as "permType": (named PermissionType), 2 key: bytes, 3 range_end: bytes, }

    /// Whether authentication is enabled.
    AuthStatusResponse { 1 header: (one ResponseHeader), 2 enabled: bool, 3 auth_revision as "authRevision": uint64, }

    /// A user name and password, for authenticating or changing the password.
    Credentials { 1 name: string, 2 password: string, }

    /// The auth token to send with later requests.
    AuthenticateResponse { 1 header: (one ResponseHeader), 2 token: string, }

    /// With `no_password`, the user can authenticate only by client certificate.
    UserAddOptions { 1 no_password: bool, }

    /// Creates a user.
    AuthUserAddRequest { 1 name: string, 2 password: string, 3 options: (one UserAddOptions), }

    /// Names a user to get or delete, or a role to add.
    Name { 1 name: string, }

    /// Names a role to get or delete.
    RoleName { 1 role: string, }

    /// Grants a role to a user.
    AuthUserGrantRoleRequest { 1 user: string, 2 role: string, }

    /// Revokes a role from a user.
    AuthUserRevokeRoleRequest { 1 name: string, 2 role: string, }

    /// Grants a permission to a role.
    AuthRoleGrantPermissionRequest { 1 name: string, 2 perm: (one Permission), }

    /// Revokes a permission from a role.
    AuthRoleRevokePermissionRequest { 1 role: string, 2 key: bytes, 3 range_end: bytes, }

    /// All roles, or the roles of one user.
    RolesResponse { 1 header: (one ResponseHeader), 2 roles: (many string), }

    /// The response that lists all user names.
    AuthUserListResponse { 1 header: (one ResponseHeader), 2 users: (many string), }

    /// The permissions of a role.
    AuthRoleGetResponse { 1 header: (one ResponseHeader), 2 perm: (many Permission), }
}
