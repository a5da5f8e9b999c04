//! Binary encoding of auth changes in the log, and of users and roles in snapshots.

use super::{Auth, AuthChange, Permissions, Role, User};
use crate::codec::{CodecError, Reader, Writer};

/// Snapshot record tags: the enabled flag, a user, a role.
pub(crate) const TAG_AUTH: u8 = 6;
pub(crate) const TAG_USER: u8 = 7;
pub(crate) const TAG_ROLE: u8 = 8;

const CREATE_USER: u8 = 1;
const PUT_USER: u8 = 2;
const UPDATE_USER: u8 = 3;
const DELETE_USER: u8 = 4;
const CREATE_ROLE: u8 = 5;
const UPDATE_ROLE: u8 = 6;
const DELETE_ROLE: u8 = 7;
const ENABLE: u8 = 8;
const DISABLE: u8 = 9;

/// Flags an optional value as present.
const PRESENT: u8 = 1;

pub(crate) fn write_change(out: &mut Writer, change: &AuthChange) {
    match change {
        AuthChange::CreateUser { name, hash, roles } => {
            out.byte(CREATE_USER);
            write_string(out, name);
            write_optional(out, hash.as_ref(), |out, hash| write_string(out, hash));
            write_list(out, roles);
        }
        AuthChange::PutUser { name, hash } => {
            out.byte(PUT_USER);
            write_string(out, name);
            write_optional(out, hash.as_ref(), |out, hash| write_string(out, hash));
        }
        AuthChange::UpdateUser {
            name,
            hash,
            grant,
            revoke,
        } => {
            out.byte(UPDATE_USER);
            write_string(out, name);
            write_optional(out, hash.as_ref(), |out, hash| write_string(out, hash));
            write_list(out, grant);
            write_list(out, revoke);
        }
        AuthChange::DeleteUser { name } => {
            out.byte(DELETE_USER);
            write_string(out, name);
        }
        AuthChange::CreateRole(role) => {
            out.byte(CREATE_ROLE);
            write_role(out, role);
        }
        AuthChange::UpdateRole { name, grant, revoke } => {
            out.byte(UPDATE_ROLE);
            write_string(out, name);
            write_optional(out, grant.as_ref(), write_permissions);
            write_optional(out, revoke.as_ref(), write_permissions);
        }
        AuthChange::DeleteRole { name } => {
            out.byte(DELETE_ROLE);
            write_string(out, name);
        }
        AuthChange::Enable => out.byte(ENABLE),
        AuthChange::Disable => out.byte(DISABLE),
    }
}

pub(crate) fn read_change(from: &mut Reader<'_>) -> Result<AuthChange, CodecError> {
    Ok(match from.byte()? {
        CREATE_USER => AuthChange::CreateUser {
            name: from.read_string()?,
            hash: read_optional(from, |from| from.read_string())?,
            roles: read_list(from)?,
        },
        PUT_USER => AuthChange::PutUser {
            name: from.read_string()?,
            hash: read_optional(from, |from| from.read_string())?,
        },
        UPDATE_USER => AuthChange::UpdateUser {
            name: from.read_string()?,
            hash: read_optional(from, |from| from.read_string())?,
            grant: read_list(from)?,
            revoke: read_list(from)?,
        },
        DELETE_USER => AuthChange::DeleteUser {
            name: from.read_string()?,
        },
        CREATE_ROLE => AuthChange::CreateRole(read_role(from)?),
        UPDATE_ROLE => AuthChange::UpdateRole {
            name: from.read_string()?,
            grant: read_optional(from, read_permissions)?,
            revoke: read_optional(from, read_permissions)?,
        },
        DELETE_ROLE => AuthChange::DeleteRole {
            name: from.read_string()?,
        },
        ENABLE => AuthChange::Enable,
        DISABLE => AuthChange::Disable,
        tag => return Err(CodecError::Tag { tag }),
    })
}

pub(crate) fn auth_record(auth: &Auth) -> Vec<u8> {
    let mut out = Writer::default();
    out.byte(TAG_AUTH);
    out.byte(u8::from(auth.is_enabled()) * PRESENT);
    out.finish()
}

/// Reads whether authentication is enabled.
pub(crate) fn read_auth(from: &mut Reader<'_>) -> Result<bool, CodecError> {
    Ok(from.flags(PRESENT)? == PRESENT)
}

pub(crate) fn user_record(user: &User) -> Vec<u8> {
    let mut out = Writer::default();
    out.byte(TAG_USER);
    write_string(&mut out, &user.name);
    write_string(&mut out, &user.hash);
    write_optional(&mut out, user.roles.as_ref(), |out, roles| write_list(out, roles));
    out.finish()
}

pub(crate) fn read_user(from: &mut Reader<'_>) -> Result<User, CodecError> {
    Ok(User {
        name: from.read_string()?,
        hash: from.read_string()?,
        roles: read_optional(from, read_list)?,
    })
}

pub(crate) fn role_record(role: &Role) -> Vec<u8> {
    let mut out = Writer::default();
    out.byte(TAG_ROLE);
    write_role(&mut out, role);
    out.finish()
}

pub(crate) fn read_role(from: &mut Reader<'_>) -> Result<Role, CodecError> {
    Ok(Role {
        name: from.read_string()?,
        permissions: read_permissions(from)?,
    })
}

fn write_role(out: &mut Writer, role: &Role) {
    write_string(out, &role.name);
    write_permissions(out, &role.permissions);
}

fn write_permissions(out: &mut Writer, permissions: &Permissions) {
    for patterns in [&permissions.read, &permissions.write] {
        write_optional(out, patterns.as_ref(), |out, patterns| write_list(out, patterns));
    }
}

fn read_permissions(from: &mut Reader<'_>) -> Result<Permissions, CodecError> {
    Ok(Permissions {
        read: read_optional(from, read_list)?,
        write: read_optional(from, read_list)?,
    })
}

fn write_string(out: &mut Writer, text: &str) {
    out.bytes(text.as_bytes());
}

fn write_optional<T>(out: &mut Writer, value: Option<&T>, write: impl FnOnce(&mut Writer, &T)) {
    out.byte(u8::from(value.is_some()) * PRESENT);
    if let Some(value) = value {
        write(out, value);
    }
}

fn read_optional<T>(
    from: &mut Reader<'_>,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T, CodecError>,
) -> Result<Option<T>, CodecError> {
    if from.flags(PRESENT)? == 0 {
        return Ok(None);
    }
    read(from).map(Some)
}

fn write_list(out: &mut Writer, texts: &[String]) {
    out.varint(texts.len() as u64);
    for each in texts {
        write_string(out, each);
    }
}

/// Reads a string list. Each string takes at least one byte, so a bogus length fails at the end of the input.
fn read_list(from: &mut Reader<'_>) -> Result<Vec<String>, CodecError> {
    let length = from.varint()?;
    let mut texts = Vec::new();
    for _ in 0..length {
        texts.push(from.read_string()?);
    }
    Ok(texts)
}
