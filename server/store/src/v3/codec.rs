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
        Caller::Certified(name) => texts(out, CERTIFIED, &[name]),
        Caller::LoggedIn {
            name,
            password_fingerprint: password,
        } => {
            texts(out, LOGGED_IN, &[name]);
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
        V3Write::Compact(revision) => numbers(out, COMPACT, &[*revision]),
        V3Write::Grant { id, ttl } => numbers(out, GRANT, &[*id, *ttl]),
        V3Write::Revoke(id) => numbers(out, REVOKE, &[*id]),
        V3Write::Expire(leases) => {
            out.byte(EXPIRE);
            out.varint(leases.len() as u64);
            for (id, serial) in leases {
                out.signed(*id);
                out.varint(*serial);
            }
        }
        V3Write::MarkManualLearner(id) => numbers(out, MARK_MANUAL_LEARNER, &[id.cast_signed()]),
        V3Write::Users(change) => write_users(out, change),
    }
}

fn write_users(out: &mut Writer, change: &UserChange) {
    match change {
        UserChange::AddUser { name, hash } => texts(out, ADD_USER, &[name, hash]),
        UserChange::DeleteUser(name) => texts(out, DELETE_USER, &[name]),
        UserChange::ChangePassword { name, hash } => texts(out, CHANGE_PASSWORD, &[name, hash]),
        UserChange::GrantRole { user, role } => texts(out, GRANT_ROLE, &[user, role]),
        UserChange::RevokeRole { user, role } => texts(out, REVOKE_ROLE, &[user, role]),
        UserChange::AddRole(role) => texts(out, ADD_ROLE, &[role]),
        UserChange::DeleteRole(role) => texts(out, DELETE_ROLE, &[role]),
        UserChange::GrantPermission(role, permission) => {
            texts(out, GRANT_PERMISSION, &[role]);
            out.bytes(&permission.encode_to_vec());
        }
        UserChange::RevokePermission(role, permission) => {
            texts(out, REVOKE_PERMISSION, &[role]);
            out.bytes(&permission.encode_to_vec());
        }
        UserChange::Enable => out.byte(ENABLE),
        UserChange::Disable => out.byte(DISABLE),
    }
}

fn texts(out: &mut Writer, tag: u8, texts: &[&String]) {
    out.byte(tag);
    texts.iter().for_each(|text| out.bytes(text.as_bytes()));
}

fn numbers(out: &mut Writer, tag: u8, numbers: &[i64]) {
    out.byte(tag);
    numbers.iter().for_each(|number| out.signed(*number));
}

pub(crate) fn read_command(from: &mut Reader<'_>) -> Result<V3Command, CodecError> {
    let caller = match from.byte()? {
        ANONYMOUS => Caller::Anonymous,
        CLUSTER => Caller::Cluster,
        CERTIFIED => Caller::Certified(from.text()?),
        LOGGED_IN => Caller::LoggedIn {
            name: from.text()?,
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
        COMPACT => V3Write::Compact(from.signed()?),
        GRANT => V3Write::Grant {
            id: from.signed()?,
            ttl: from.signed()?,
        },
        REVOKE => V3Write::Revoke(from.signed()?),
        EXPIRE => {
            // Each lease consumes input, so a bogus count fails at the end of the input.
            let leases = (0..from.varint()?).map(|_| Ok((from.signed()?, from.varint()?)));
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
            name: from.text()?,
            hash: from.text()?,
        },
        DELETE_USER => UserChange::DeleteUser(from.text()?),
        CHANGE_PASSWORD => UserChange::ChangePassword {
            name: from.text()?,
            hash: from.text()?,
        },
        GRANT_ROLE => UserChange::GrantRole {
            user: from.text()?,
            role: from.text()?,
        },
        REVOKE_ROLE => UserChange::RevokeRole {
            user: from.text()?,
            role: from.text()?,
        },
        ADD_ROLE => UserChange::AddRole(from.text()?),
        DELETE_ROLE => UserChange::DeleteRole(from.text()?),
        GRANT_PERMISSION => UserChange::GrantPermission(from.text()?, read_message(from)?),
        REVOKE_PERMISSION => UserChange::RevokePermission(from.text()?, read_message(from)?),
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
