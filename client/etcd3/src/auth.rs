//! The service `Auth`.

use crate::ResponseHeader;

enumerations! {
    /// What a permission allows.
    PermissionType { Read "READ", Write "WRITE", ReadWrite "READWRITE" }
}

messages! {
    /// A right to a key, or to those from `key` up to `range_end`.
    Permission { 1 perm_type as "permType": (named PermissionType), 2 key: bytes, 3 range_end: bytes, }

    /// Whether credentials count.
    AuthStatusResponse { 1 header: (one ResponseHeader), 2 enabled: bool, 3 auth_revision as "authRevision": uint64, }

    /// A user and a password: to log in, or to change the password.
    Credentials { 1 name: string, 2 password: string, }

    /// What a user shows with later requests.
    AuthenticateResponse { 1 header: (one ResponseHeader), 2 token: string, }

    /// A user without a password is known by a certificate alone.
    UserAddOptions { 1 no_password: bool, }

    /// Makes a user.
    AuthUserAddRequest { 1 name: string, 2 password: string, 3 options: (one UserAddOptions), }

    /// Names a user to get or delete, or a role to add.
    Name { 1 name: string, }

    /// Names a role to get or delete.
    RoleName { 1 role: string, }

    /// Gives a user a role.
    AuthUserGrantRoleRequest { 1 user: string, 2 role: string, }

    /// Takes a role from a user.
    AuthUserRevokeRoleRequest { 1 name: string, 2 role: string, }

    /// Gives a role a permission.
    AuthRoleGrantPermissionRequest { 1 name: string, 2 perm: (one Permission), }

    /// Takes a permission from a role.
    AuthRoleRevokePermissionRequest { 1 role: string, 2 key: bytes, 3 range_end: bytes, }

    /// All roles, or those of a user.
    RolesResponse { 1 header: (one ResponseHeader), 2 roles: (many string), }

    /// All users.
    AuthUserListResponse { 1 header: (one ResponseHeader), 2 users: (many string), }

    /// The permissions of a role.
    AuthRoleGetResponse { 1 header: (one ResponseHeader), 2 perm: (many Permission), }
}
