//! JSON for users and roles: request decoding compatible with Go's `encoding/json`, and response encoding.

use crate::json;
use berth_store::{Permissions, Role, User};
use serde_json::{Deserializer, Map, Value};

/// The body of `PUT /v2/auth/users/{name}`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct UserRequest {
    pub(super) user: String,
    pub(super) password: String,
    pub(super) roles: Vec<String>,
    pub(super) grant: Vec<String>,
    pub(super) revoke: Vec<String>,
}

/// The body of `PUT /v2/auth/roles/{name}`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RoleRequest {
    pub(super) role: String,
    pub(super) permissions: Permissions,
    pub(super) grant: Option<Permissions>,
    pub(super) revoke: Option<Permissions>,
}

/// The body is not valid JSON, or a field has the wrong type.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidJson;

pub(super) fn parse_user_request(body: &[u8]) -> Result<UserRequest, InvalidJson> {
    let fields = parse_first_json_object(body)?;
    Ok(UserRequest {
        user: string_field(&fields, "user")?,
        password: string_field(&fields, "password")?,
        roles: string_list_field(&fields, "roles")?.unwrap_or_default(),
        grant: string_list_field(&fields, "grant")?.unwrap_or_default(),
        revoke: string_list_field(&fields, "revoke")?.unwrap_or_default(),
    })
}

pub(super) fn parse_role_request(body: &[u8]) -> Result<RoleRequest, InvalidJson> {
    let fields = parse_first_json_object(body)?;
    Ok(RoleRequest {
        role: string_field(&fields, "role")?,
        permissions: permissions_field(&fields, "permissions")?.unwrap_or_default(),
        grant: permissions_field(&fields, "grant")?,
        revoke: permissions_field(&fields, "revoke")?,
    })
}

/// Parses the first JSON value, ignoring trailing data; `null` yields no fields. serde limits the nesting
/// depth, and the body limit the size.
fn parse_first_json_object(body: &[u8]) -> Result<Map<String, Value>, InvalidJson> {
    let mut documents = Deserializer::from_slice(body).into_iter::<Value>();
    match documents.next() {
        Some(Ok(Value::Object(fields))) => Ok(fields),
        Some(Ok(Value::Null)) => Ok(Map::new()),
        Some(_) | None => Err(InvalidJson),
    }
}

/// Looks up a field case-insensitively, preferring an exact match. `null` counts as absent.
fn get_field_ignoring_case<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a Value> {
    let same = || fields.iter().find(|(given, _)| given.eq_ignore_ascii_case(name));
    let value = fields.get(name).or_else(|| same().map(|(_, value)| value));
    value.filter(|value| !value.is_null())
}

fn string_field(fields: &Map<String, Value>, name: &str) -> Result<String, InvalidJson> {
    match get_field_ignoring_case(fields, name) {
        None => Ok(String::new()),
        Some(value) => value.as_str().map(str::to_owned).ok_or(InvalidJson),
    }
}

fn string_list_field(fields: &Map<String, Value>, name: &str) -> Result<Option<Vec<String>>, InvalidJson> {
    let Some(value) = get_field_ignoring_case(fields, name) else {
        return Ok(None);
    };
    let texts = value.as_array().ok_or(InvalidJson)?.iter().map(|each| {
        let text = if each.is_null() { Some("") } else { each.as_str() };
        text.map(str::to_owned).ok_or(InvalidJson)
    });
    texts.collect::<Result<_, _>>().map(Some)
}

fn permissions_field(fields: &Map<String, Value>, name: &str) -> Result<Option<Permissions>, InvalidJson> {
    let Some(value) = get_field_ignoring_case(fields, name) else {
        return Ok(None);
    };
    let kinds = value.as_object().ok_or(InvalidJson)?;
    let Some(value) = get_field_ignoring_case(kinds, "kv") else {
        return Ok(Some(Permissions::default()));
    };
    let lists = value.as_object().ok_or(InvalidJson)?;
    Ok(Some(Permissions {
        read: string_list_field(lists, "read")?,
        write: string_list_field(lists, "write")?,
    }))
}

/// A JSON response body of the auth API, with a trailing newline.
pub(super) struct Document(Vec<u8>);

impl Document {
    /// The response to a user change, listing roles by name only.
    pub(super) fn render_changed_user(user: &User) -> Document {
        let mut out = b"{\"user\":".to_vec();
        json::write_string(&mut out, user.name.as_bytes());
        out.extend_from_slice(b",\"roles\":");
        write_list(&mut out, user.roles.as_deref());
        Document::close_object(out)
    }

    /// A user with full role details.
    pub(super) fn render_user(name: &str, roles: &[Role]) -> Document {
        let mut out = Vec::new();
        write_user(&mut out, name, roles);
        Document::finish(out)
    }

    /// All users with full role details.
    pub(super) fn render_users(users: impl Iterator<Item = (String, Vec<Role>)>, max_bytes: usize) -> Option<Document> {
        let (mut out, mut separator) = (b"{\"users\":".to_vec(), b'[');
        for (name, roles) in users {
            out.push(std::mem::replace(&mut separator, b','));
            write_user(&mut out, &name, &roles);
            if out.len() > max_bytes {
                return None;
            }
        }
        out.extend_from_slice(if separator == b'[' { b"null" } else { b"]" });
        Some(Document::close_object(out))
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn render_role(role: &Role) -> Document {
        let mut out = Vec::new();
        write_role(&mut out, role);
        Document::finish(out)
    }

    pub(super) fn render_roles(roles: &[Role]) -> Document {
        let mut out = b"{\"roles\":".to_vec();
        write_array_or_null(&mut out, roles, write_role);
        Document::close_object(out)
    }

    pub(super) fn render_auth_status(enabled: bool) -> Document {
        Document(format!("{{\"enabled\":{enabled}}}\n").into_bytes())
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    fn close_object(mut out: Vec<u8>) -> Document {
        out.push(b'}');
        Document::finish(out)
    }

    fn finish(mut out: Vec<u8>) -> Document {
        out.push(b'\n');
        Document(out)
    }
}

fn write_user(out: &mut Vec<u8>, name: &str, roles: &[Role]) {
    out.extend_from_slice(b"{\"user\":");
    json::write_string(out, name.as_bytes());
    if !roles.is_empty() {
        out.extend_from_slice(b",\"roles\":");
        write_array_or_null(out, roles, write_role);
    }
    out.push(b'}');
}

fn write_role(out: &mut Vec<u8>, role: &Role) {
    out.extend_from_slice(b"{\"role\":");
    json::write_string(out, role.name.as_bytes());
    out.extend_from_slice(b",\"permissions\":{\"kv\":{\"read\":");
    write_list(out, role.permissions.read.as_deref());
    out.extend_from_slice(b",\"write\":");
    write_list(out, role.permissions.write.as_deref());
    out.extend_from_slice(b"}}}");
}

/// Writes a string array, or `null` for an unset list.
fn write_list(out: &mut Vec<u8>, list: Option<&[String]>) {
    match list {
        Some([]) => out.extend_from_slice(b"[]"),
        Some(list) => write_array_or_null(out, list, |out, text| json::write_string(out, text.as_bytes())),
        None => out.extend_from_slice(b"null"),
    }
}

/// Writes an array, or `null` if it is empty.
fn write_array_or_null<T>(out: &mut Vec<u8>, list: &[T], write: impl Fn(&mut Vec<u8>, &T)) {
    if list.is_empty() {
        out.extend_from_slice(b"null");
        return;
    }
    let mut separator = b'[';
    for each in list {
        out.push(std::mem::replace(&mut separator, b','));
        write(out, each);
    }
    out.push(b']');
}
