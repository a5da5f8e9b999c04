//! Parses keys requests. All parameters are validated for every method, in the same order as etcd.

use crate::api::error::request_error;
use crate::http::form::{self, Form};
use berth_store::{Condition, Key, KeyError, Kind, MAX_TTL_SECONDS, Put, StoreError, code};
use http::Method;
use std::borrow::Cow;
use std::num::NonZeroU64;

/// Length of the in-order key name that a POST creates.
const IN_ORDER_NAME_LEN: usize = 20;

/// A parsed keys request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum KeysRequest {
    /// Reads a node (GET or HEAD).
    Get { key: Key, recursive: bool, quorum: bool },
    /// A watch request (`wait=true`).
    Watch {
        key: Key,
        recursive: bool,
        stream: bool,
        since: Option<u64>,
        progress: Option<NonZeroU64>,
    },
    /// A write. With `brief` (`noValueOnSuccess`), the response contains only the action. With `keeps_lease`, a key
    /// that has a lease stays on it, whatever the TTL.
    Write { kind: Kind, brief: bool, keeps_lease: bool },
}

impl KeysRequest {
    /// Whether the request may wait on Raft or on events.
    pub(crate) fn may_block(&self) -> bool {
        !matches!(self, KeysRequest::Get { quorum: false, .. })
    }
}

/// Parses a request from the decoded path after `/v2/keys`, the query, and the form body, if any.
pub(crate) fn parse(
    method: &Method,
    path: &[u8],
    query: &[u8],
    body: Option<&[u8]>,
) -> Result<KeysRequest, StoreError> {
    if *method == Method::GET && query.is_empty() && body.is_none() {
        // Fast path: a GET without parameters, the most common request.
        let key = Key::parse(path).map_err(|error| invalid_key_error(&error))?;
        return Ok(KeysRequest::Get {
            key,
            recursive: false,
            quorum: false,
        });
    }
    let form = form::parse(body, query).map_err(|cause| request_error(code::INVALID_FORM, cause))?;
    let given = Parameters::from_form(method, form)?;
    let key = Key::parse(path).map_err(|error| invalid_key_error(&error))?;
    if *method == Method::POST {
        // POST creates a child key with a generated name, so check that the child's path is also within the key limits.
        let child = [key.as_bytes(), b"/", &[b'0'; IN_ORDER_NAME_LEN]].concat();
        Key::parse(child).map_err(|error| invalid_key_error(&error))?;
    }
    Ok(given.into_request(method, key))
}

/// The validated parameters.
struct Parameters<'a> {
    value: Cow<'a, [u8]>,
    ttl: Option<u64>,
    dir: bool,
    prev_exist: Option<bool>,
    condition: Condition,
    recursive: bool,
    quorum: bool,
    wait: bool,
    wait_index: Option<u64>,
    stream: bool,
    progress: Option<NonZeroU64>,
    refresh: bool,
    brief: bool,
    keeps_lease: bool,
}

impl<'a> Parameters<'a> {
    /// Validates the fields. The order of the checks is etcd's, and decides which error an invalid request gets.
    fn from_form(method: &Method, form: Form<'a>) -> Result<Parameters<'a>, StoreError> {
        let prev_index = parse_u64(form.prev_index.as_deref(), code::INDEX_NOT_A_NUMBER, "prevIndex")?;
        let wait_index = parse_u64(form.wait_index.as_deref(), code::INDEX_NOT_A_NUMBER, "waitIndex")?;
        let recursive = parse_bool_parameter(form.recursive.as_deref(), "recursive")?;
        // The value of `sorted` is only validated.
        parse_bool_parameter(form.sorted.as_deref(), "sorted")?;
        let wait = parse_bool_parameter(form.wait.as_deref(), "wait")?;
        let dir = parse_bool_parameter(form.dir.as_deref(), "dir")?;
        let quorum = parse_bool_parameter(form.quorum.as_deref(), "quorum")?;
        let stream = parse_bool_parameter(form.stream.as_deref(), "stream")?;
        let progress = form.progress.as_deref().filter(|_| wait);
        let progress = parse_u64(progress, code::INVALID_FIELD, "progress")?.and_then(NonZeroU64::new);

        if wait && *method != Method::GET {
            return Err(request_error(
                code::INVALID_FIELD,
                "\"wait\" can only be used with GET requests",
            ));
        }
        if form.prev_value.as_deref().is_some_and(<[u8]>::is_empty) {
            return Err(request_error(
                code::PREV_VALUE_REQUIRED,
                "\"prevValue\" cannot be empty",
            ));
        }

        let brief = parse_bool_parameter(form.no_value_on_success.as_deref(), "noValueOnSuccess")?;
        let ttl = form.ttl.as_deref().filter(|ttl| !ttl.is_empty());
        let ttl = parse_u64(ttl, code::TTL_NOT_A_NUMBER, "ttl")?;
        // Reject huge TTLs. In etcd they overflow, giving an expiration time in the past.
        if ttl.is_some_and(|ttl| ttl > MAX_TTL_SECONDS) {
            return Err(request_error(code::TTL_NOT_A_NUMBER, "invalid value for \"ttl\""));
        }

        let prev_exist = form
            .prev_exist
            .as_deref()
            .map(|raw| parse_bool(raw, || "invalid value for prevExist".to_owned()))
            .transpose()?;
        let refresh = match form.refresh.as_deref() {
            Some(raw) => parse_bool(raw, || "invalid value for refresh".to_owned())?,
            None => false,
        };

        let value = form.value.unwrap_or_default();
        if refresh && !value.is_empty() {
            return Err(request_error(
                code::REFRESH_WITH_VALUE,
                "A value was provided on a refresh",
            ));
        }
        if refresh && ttl.is_none() {
            return Err(request_error(code::REFRESH_WITHOUT_TTL, "No TTL value set"));
        }

        Ok(Parameters {
            value,
            ttl,
            dir,
            prev_exist,
            condition: Condition {
                prev_value: form.prev_value.map(|value| (&*value).into()),
                prev_index: prev_index.unwrap_or(0),
            },
            recursive,
            quorum,
            wait,
            wait_index,
            stream,
            progress,
            refresh,
            brief,
            keeps_lease: parse_bool_parameter(form.keep_lease.as_deref(), "keepLease")?,
        })
    }

    /// Chooses the operation by the method: a write, a watch or a read. A read with both `wait` and `quorum` is no
    /// watch.
    fn into_request(self, method: &Method, key: Key) -> KeysRequest {
        let Parameters { recursive, stream, .. } = self;
        let brief = self.brief && (*method == Method::PUT || *method == Method::POST);
        let keeps_lease = self.keeps_lease;

        match *method {
            Method::PUT => {
                let prev_exist = self.prev_exist;
                let condition = self.condition.clone();
                let kind = put_operation(self.into_put(key), prev_exist, condition);
                KeysRequest::Write {
                    kind,
                    brief,
                    keeps_lease,
                }
            }
            Method::POST => KeysRequest::Write {
                kind: Kind::CreateInOrder(self.into_put(key)),
                brief,
                keeps_lease,
            },
            Method::DELETE => KeysRequest::Write {
                kind: delete_operation(key, self.dir, recursive, self.condition),
                brief,
                keeps_lease,
            },
            _ if self.wait && !self.quorum => KeysRequest::Watch {
                key,
                recursive,
                stream,
                since: self.wait_index,
                progress: self.progress,
            },
            _ => KeysRequest::Get {
                key,
                recursive,
                quorum: self.quorum && *method == Method::GET,
            },
        }
    }

    fn into_put(self, key: Key) -> Put {
        Put {
            key,
            value: (&*self.value).into(),
            dir: self.dir,
            ttl: self.ttl,
            refresh: self.refresh,
            lease: None,
        }
    }
}

/// Selects the write operation for a PUT from its conditions.
pub(crate) fn put_operation(put: Put, prev_exist: Option<bool>, condition: Condition) -> Kind {
    let conditional = condition != Condition::default();
    match prev_exist {
        Some(false) => Kind::Create(put),
        Some(true) if !conditional => Kind::Update(put),
        Some(true) | None if conditional => Kind::CompareAndSwap(put, condition),
        Some(true) | None => Kind::Set(put),
    }
}

/// Builds a plain delete, or a compare-and-delete if the request has a condition.
pub(crate) fn delete_operation(key: Key, dir: bool, recursive: bool, condition: Condition) -> Kind {
    if condition == Condition::default() {
        Kind::Delete { key, dir, recursive }
    } else {
        Kind::CompareAndDelete { key, condition }
    }
}

/// Parses a `u64` from decimal digits only.
fn parse_u64(text: Option<&[u8]>, code: u16, name: &str) -> Result<Option<u64>, StoreError> {
    let Some(text) = text else { return Ok(None) };
    let digits = Some(text).filter(|text| !text.is_empty() && text.iter().all(u8::is_ascii_digit));
    digits
        .and_then(|digits| str::from_utf8(digits).ok()?.parse().ok())
        .map(Some)
        .ok_or_else(|| request_error(code, format_args!("invalid value for \"{name}\"")))
}

fn parse_bool_parameter(raw: Option<&[u8]>, name: &str) -> Result<bool, StoreError> {
    match raw {
        Some(raw) => parse_bool(raw, || format!("invalid value for \"{name}\"")),
        None => Ok(false),
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`.
fn parse_bool(raw: &[u8], cause: impl FnOnce() -> String) -> Result<bool, StoreError> {
    match raw {
        b"1" | b"t" | b"T" | b"TRUE" | b"true" | b"True" => Ok(true),
        b"0" | b"f" | b"F" | b"FALSE" | b"false" | b"False" => Ok(false),
        _ => Err(request_error(code::INVALID_FIELD, cause())),
    }
}

fn invalid_key_error(error: &KeyError) -> StoreError {
    request_error(code::INVALID_FIELD, error)
}

#[cfg(test)]
mod tests;
