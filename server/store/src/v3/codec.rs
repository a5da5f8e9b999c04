//! Binary encoding of v3 commands in the log. Transactions are stored as protobuf.

use super::{TokenKey, V3Command, V3Write};
use crate::auth::{Caller, UserChange};
use crate::codec::{CodecError, Reader, Writer};
use berth_etcd3::Message;

const ANONYMOUS: u8 = 0;
const CLUSTER: u8 = 1;
const CERTIFIED: u8 = 2;
const LOGGED_IN: u8 = 3;

const TXN: u8 = 1;
const COMPACT: u8 = 2;
const GRANT: u8 = 3;
const REVOKE: u8 = 4;
const EXPIRE: u8 = 5;
const MARK_MANUAL_LEARNER: u8 = 6;
const ADD_USER: u8 = 7;
const DELETE_USER: u8 = 8;
const CHANGE_PASSWORD: u8 = 9;
const GRANT_ROLE: u8 = 10;
const REVOKE_ROLE: u8 = 11;
const ADD_ROLE: u8 = 12;
const DELETE_ROLE: u8 = 13;
const GRANT_PERMISSION: u8 = 14;
const REVOKE_PERMISSION: u8 = 15;
const ENABLE: u8 = 16;
const DISABLE: u8 = 17;
const LIMITED_TXN: u8 = 18;
const SET_TOKEN_KEY: u8 = 19;

pub(crate) fn write_command(out: &mut Writer, command: &V3Command) {
    match &command.caller {
        Caller::Anonymous => out.byte(ANONYMOUS),
        Caller::Cluster => out.byte(CLUSTER),
        Caller::Certified(name) => write_tagged_strings(out, CERTIFIED, &[name]),
        Caller::LoggedIn {
            name,
            password_fingerprint: password,
        } => {
            write_tagged_strings(out, LOGGED_IN, &[name]);
            out.varint(*password);
        }
    }
    match &command.write {
        V3Write::Txn(txn) => {
            out.byte(TXN);
            out.varint(txn.encoded_len() as u64);
            txn.encode_raw(out.buffer());
        }
        V3Write::LimitedTxn { txn, max_steps, quota } => {
            out.byte(LIMITED_TXN);
            out.bytes(&txn.encode_to_vec());
            out.varint(*max_steps);
            out.varint(*quota);
        }
        V3Write::SetTokenKey(key) => {
            out.byte(SET_TOKEN_KEY);
            out.bytes(&key.0);
        }
        V3Write::Compact(revision) => write_tagged_integers(out, COMPACT, &[*revision]),
        V3Write::Grant { id, ttl } => write_tagged_integers(out, GRANT, &[*id, *ttl]),
        V3Write::Revoke(id) => write_tagged_integers(out, REVOKE, &[*id]),
        V3Write::Expire(leases) => {
            out.byte(EXPIRE);
            out.varint(leases.len() as u64);
            for (id, serial) in leases {
                out.write_i64(*id);
                out.varint(*serial);
            }
        }
        V3Write::MarkManualLearner(id) => write_tagged_integers(out, MARK_MANUAL_LEARNER, &[id.cast_signed()]),
        V3Write::Users(change) => write_users(out, change),
    }
}

fn write_users(out: &mut Writer, change: &UserChange) {
    match change {
        UserChange::AddUser { name, hash } => write_tagged_strings(out, ADD_USER, &[name, hash]),
        UserChange::DeleteUser(name) => write_tagged_strings(out, DELETE_USER, &[name]),
        UserChange::ChangePassword { name, hash } => write_tagged_strings(out, CHANGE_PASSWORD, &[name, hash]),
        UserChange::GrantRole { user, role } => write_tagged_strings(out, GRANT_ROLE, &[user, role]),
        UserChange::RevokeRole { user, role } => write_tagged_strings(out, REVOKE_ROLE, &[user, role]),
        UserChange::AddRole(role) => write_tagged_strings(out, ADD_ROLE, &[role]),
        UserChange::DeleteRole(role) => write_tagged_strings(out, DELETE_ROLE, &[role]),
        UserChange::GrantPermission(role, permission) => {
            write_tagged_strings(out, GRANT_PERMISSION, &[role]);
            out.bytes(&permission.encode_to_vec());
        }
        UserChange::RevokePermission(role, permission) => {
            write_tagged_strings(out, REVOKE_PERMISSION, &[role]);
            out.bytes(&permission.encode_to_vec());
        }
        UserChange::Enable => out.byte(ENABLE),
        UserChange::Disable => out.byte(DISABLE),
    }
}

fn write_tagged_strings(out: &mut Writer, tag: u8, texts: &[&String]) {
    out.byte(tag);
    texts.iter().for_each(|text| out.bytes(text.as_bytes()));
}

fn write_tagged_integers(out: &mut Writer, tag: u8, numbers: &[i64]) {
    out.byte(tag);
    numbers.iter().for_each(|number| out.write_i64(*number));
}

pub(crate) fn read_command(from: &mut Reader<'_>) -> Result<V3Command, CodecError> {
    let caller = match from.byte()? {
        ANONYMOUS => Caller::Anonymous,
        CLUSTER => Caller::Cluster,
        CERTIFIED => Caller::Certified(from.read_string()?),
        LOGGED_IN => Caller::LoggedIn {
            name: from.read_string()?,
            password_fingerprint: from.varint()?,
        },
        tag => return Err(CodecError::Tag { tag }),
    };
    let write = match from.byte()? {
        TXN => V3Write::Txn(read_message(from)?),
        LIMITED_TXN => V3Write::LimitedTxn {
            txn: read_message(from)?,
            max_steps: from.varint()?,
            quota: from.varint()?,
        },
        SET_TOKEN_KEY => V3Write::SetTokenKey(read_token_key(from)?),
        COMPACT => V3Write::Compact(from.read_i64()?),
        GRANT => V3Write::Grant {
            id: from.read_i64()?,
            ttl: from.read_i64()?,
        },
        REVOKE => V3Write::Revoke(from.read_i64()?),
        EXPIRE => {
            // Each lease consumes input, so a bogus count fails at the end of the input.
            let leases = (0..from.varint()?).map(|_| Ok((from.read_i64()?, from.varint()?)));
            V3Write::Expire(leases.collect::<Result<_, CodecError>>()?)
        }
        MARK_MANUAL_LEARNER => V3Write::MarkManualLearner(from.varint()?),
        tag => V3Write::Users(read_users(from, tag)?),
    };
    Ok(V3Command { caller, write })
}

fn read_users(from: &mut Reader<'_>, tag: u8) -> Result<UserChange, CodecError> {
    Ok(match tag {
        ADD_USER => UserChange::AddUser {
            name: from.read_string()?,
            hash: from.read_string()?,
        },
        DELETE_USER => UserChange::DeleteUser(from.read_string()?),
        CHANGE_PASSWORD => UserChange::ChangePassword {
            name: from.read_string()?,
            hash: from.read_string()?,
        },
        GRANT_ROLE => UserChange::GrantRole {
            user: from.read_string()?,
            role: from.read_string()?,
        },
        REVOKE_ROLE => UserChange::RevokeRole {
            user: from.read_string()?,
            role: from.read_string()?,
        },
        ADD_ROLE => UserChange::AddRole(from.read_string()?),
        DELETE_ROLE => UserChange::DeleteRole(from.read_string()?),
        GRANT_PERMISSION => UserChange::GrantPermission(from.read_string()?, read_message(from)?),
        REVOKE_PERMISSION => UserChange::RevokePermission(from.read_string()?, read_message(from)?),
        ENABLE => UserChange::Enable,
        DISABLE => UserChange::Disable,
        tag => return Err(CodecError::Tag { tag }),
    })
}

pub(super) fn read_message<M: Message + Default>(from: &mut Reader<'_>) -> Result<M, CodecError> {
    M::decode(from.bytes()?).map_err(|_| CodecError::Message)
}

pub(super) fn read_token_key(from: &mut Reader<'_>) -> Result<TokenKey, CodecError> {
    from.bytes()?.try_into().map(TokenKey).map_err(|_| CodecError::Message)
}
