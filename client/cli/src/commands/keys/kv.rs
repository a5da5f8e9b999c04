//! Key-value commands shared by `berth` and the etcdctl emulation: requests, output and exit codes.

mod endpoint_filter;
#[cfg(target_os = "linux")]
pub(crate) mod exec;
mod failures;
pub(crate) mod lookup;
pub(crate) mod members;
mod session;
mod show;
pub(crate) mod tree;
pub(crate) mod users;
pub(crate) mod watch;

use std::io::{self, Read};

use berth_sdk::KeysCall;
use berth_wire::etcd::Node;
use berth_wire::message::printable;

use crate::args::{DirArgs, GetArgs, LsArgs, MkArgs, RmArgs, SetArgs, UpdateArgs};
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::print;

pub(crate) use session::{CliStyle, ConnectionConfig, KeyFormat, StoreSession};

/// The kind of directory write: `mkdir`, `setdir` or `updatedir`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirWriteMode {
    /// `mkdir`: fails if the directory exists.
    Create,
    /// `setdir`: succeeds even if the directory, or a key with its name, exists.
    Set,
    /// `updatedir`: fails unless the directory exists.
    Update,
}

pub(crate) async fn set(session: &StoreSession, args: SetArgs) -> Outcome {
    let value = match args.value {
        Some(value) => value,
        None if args.dir || args.refresh => String::new(),
        None => read_value(session)?,
    };
    let prev_exist = match (args.create, args.update) {
        (true, _) => Some(false),
        (_, true) => Some(true),
        (false, false) => None,
    };
    let mut call = KeysCall::put(&args.key)
        .query_if("prevExist", prev_exist)
        .query_if("prevValue", args.swap_with_value)
        .query_if("prevIndex", args.swap_with_index)
        .query_if("dir", args.dir.then_some(true))
        .form_if("refresh", args.refresh.then_some(true))
        .form_if("ttl", args.ttl);
    if !args.refresh && !args.dir {
        call = call.form("value", value);
    }
    let response = session.send(&call).await?;
    // In the simple format, print nothing if the response has no value, as after creating a directory or
    // refreshing a TTL.
    if response.event.node.value.is_some() || !session.is_simple_format() {
        session.print_response(&response)?;
    }
    Ok(0)
}

fn read_value(session: &StoreSession) -> Result<String, Failure> {
    let mut value = Vec::new();
    io::stdin().lock().read_to_end(&mut value)?;
    if value.is_empty() {
        return Err(session.usage_error("value required"));
    }
    String::from_utf8(value).map_err(|_| session.usage_error("the value is not UTF-8"))
}

pub(crate) async fn mk(session: &StoreSession, args: MkArgs) -> Outcome {
    let value = args.value.map_or_else(|| read_value(session), Ok)?;
    let response = if args.in_order {
        let call = KeysCall::post(&args.key).form("value", value);
        session.send(&call.form_if("ttl", args.ttl)).await?
    } else {
        let call = KeysCall::put(&args.key).query("prevExist", false).form("value", value);
        session.send_with_brief_errors(&call.form_if("ttl", args.ttl)).await?
    };
    session.print_response(&response)?;
    Ok(0)
}

pub(crate) async fn update(session: &StoreSession, args: UpdateArgs) -> Outcome {
    let value = args.value.map_or_else(|| read_value(session), Ok)?;
    let call = KeysCall::put(&args.key)
        .query("prevExist", true)
        .form("value", value)
        .form_if("ttl", args.ttl);
    session.print_response(&session.send(&call).await?)?;
    Ok(0)
}

pub(crate) async fn write_directory(session: &StoreSession, args: DirArgs, request: DirWriteMode) -> Outcome {
    let call = KeysCall::put(&args.key).query("dir", true).form_if("ttl", args.ttl);
    let response = match request {
        DirWriteMode::Create => session.send_with_brief_errors(&call.query("prevExist", false)).await?,
        DirWriteMode::Set => session.send(&call).await?,
        DirWriteMode::Update => session.send(&call.query("prevExist", true)).await?,
    };
    if !session.is_simple_format() {
        session.print_response(&response)?;
    }
    Ok(0)
}

pub(crate) async fn get(session: &StoreSession, args: GetArgs) -> Outcome {
    let sorted = args.sort || session.style() == CliStyle::Berth;
    let call = KeysCall::get(&args.key, false, sorted, args.quorum);
    let response = session.send(&call).await?;
    if response.event.node.dir {
        let key = &response.event.node.key;
        return Err(Failure::usage(format!("{key}: is a directory")));
    }
    session.print_response(&response)?;
    Ok(0)
}

pub(crate) async fn ls(session: &StoreSession, args: LsArgs) -> Outcome {
    let sorted = args.sort || session.style() == CliStyle::Berth;
    let call = KeysCall::get(&args.key, args.recursive, sorted, args.quorum);
    let response = session.send(&call).await?;
    if session.is_simple_format() {
        print(&format_listing(&response.event.node, args.slash))?;
    } else {
        session.print_response(&response)?;
    }
    Ok(0)
}

/// Lists a single key, or a directory's contents in the order the store returned them.
fn format_listing(node: &Node, slash: bool) -> String {
    fn append_keys_recursively(nodes: &[Node], slash: bool, text: &mut String) {
        for node in nodes {
            text.push_str(&printable(&node.key));
            if node.dir && slash {
                text.push('/');
            }
            text.push('\n');
            append_keys_recursively(&node.nodes, slash, text);
        }
    }
    let mut text = String::new();
    if node.dir {
        append_keys_recursively(&node.nodes, slash, &mut text);
    } else {
        append_keys_recursively(std::slice::from_ref(node), slash, &mut text);
    }
    text
}

/// Whether an argument of `berth rm` names a store key (leading slash) rather than a container.
pub(crate) fn is_key(name: &str) -> bool {
    name.starts_with('/')
}

pub(crate) async fn remove(session: &StoreSession, args: RmArgs) -> Outcome {
    if args.force || args.volumes {
        return Err(Failure::usage(
            "--force and --volumes are for containers, and a name with a leading slash is a key".to_owned(),
        ));
    }
    for key in &args.names {
        let call = KeysCall::delete(key)
            .query_if("dir", args.dir.then_some(true))
            .query_if("recursive", args.recursive.then_some(true))
            .query_if("prevValue", args.with_value.as_deref())
            .query_if("prevIndex", args.with_index);
        send_delete(session, &call).await?;
    }
    Ok(0)
}

pub(crate) async fn rmdir(session: &StoreSession, key: &str) -> Outcome {
    send_delete(session, &KeysCall::delete(key).query("dir", true)).await?;
    Ok(0)
}

async fn send_delete(session: &StoreSession, call: &KeysCall) -> Result<(), Failure> {
    let response = session.send_with_brief_errors(call).await?;
    // In the `simple` output format, print nothing for a deleted directory, since it has no value.
    if !response.event.node.dir || !session.is_simple_format() {
        session.print_response(&response)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_from_json(text: &str) -> Node {
        serde_json::from_str(text).expect("a node")
    }

    #[test]
    fn formats_directory_listings() {
        let tree = node_from_json(
            r#"{"key":"/","dir":true,"nodes":[{"key":"/d","dir":true,"nodes":[{"key":"/d/x","value":"1"}]},{"key":"/f","value":""}]}"#,
        );
        assert_eq!(format_listing(&tree, false), "/d\n/d/x\n/f\n");
        assert_eq!(format_listing(&tree, true), "/d/\n/d/x\n/f\n");
        assert_eq!(
            format_listing(&node_from_json(r#"{"key":"/f","value":"1"}"#), false),
            "/f\n"
        );
        assert_eq!(format_listing(&node_from_json(r#"{"dir":true}"#), false), "");
    }

    #[test]
    fn leading_slash_distinguishes_keys_from_containers() {
        assert!(is_key("/message") && !is_key("web"));
    }
}
