//! A stack with a secret and a schedule has the specs that 0.1.0 stored, so that a deploy after an upgrade replaces
//! no task.

use std::collections::BTreeMap;

use berth_harness::Hosts;
use serde_json::Value;

use super::*;
use crate::join::cluster_key_request;

/// What three hosts of 0.1.0 stored for `upgrade.yaml`.
const FIXTURE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/runtime/cluster/model/src/tests/c8dbb102.json"
);

/// The store index and value of each of the cluster's keys.
pub(crate) type Documents = BTreeMap<String, (u64, String)>;

fn write_project(cluster: &Fixture) -> Project {
    let project = Project::new(cluster.hosts(), "shop", include_str!("upgrade.yaml"));
    project.write("password", "sesame");
    project
}

pub(crate) fn read_documents(hosts: &Hosts) -> Documents {
    let mut nodes = vec![cluster_key_request(hosts, "GET", "?recursive=true", "").json()["node"].take()];
    let mut documents = Documents::new();
    while let Some(node) = nodes.pop() {
        nodes.extend(node["nodes"].as_array().cloned().unwrap_or_default());
        if let (Some(key), Some(value)) = (node["key"].as_str(), node["value"].as_str()) {
            let without_path = |value: String, index| value.replace(hosts.path(index, "").to_str().unwrap(), "/srv/");
            let value = (0..3).fold(value.to_owned(), without_path);
            documents.insert(key.to_owned(), (node["modifiedIndex"].as_u64().unwrap(), value));
        }
    }
    documents.retain(|key, _| !key.contains("/tokens/"));
    documents
}

/// Waits until no status or balancer is stored whole, and returns the documents.
pub(crate) fn expect_split_layout(hosts: &Hosts) -> Documents {
    let is_split = |all: &Documents, kind: &str| {
        let has = |directory: String| all.keys().any(|key| key.starts_with(&directory));
        has(format!("/_berth/cluster/parts/{kind}/")) && !has(format!("/_berth/cluster/{kind}/"))
    };
    crate::network::expect_that(
        || read_documents(hosts),
        |all| is_split(all, "status") && is_split(all, "balancers"),
    )
}

/// Each service's spec, settings and task spec, without the IDs that differ between clusters.
fn specs(documents: &Documents) -> BTreeMap<String, String> {
    let parse = |key: &str| serde_json::from_str::<Value>(&documents[key].1).unwrap();
    let services = documents
        .keys()
        .filter(|key| key.starts_with("/_berth/cluster/services/"));
    let describe = |service: Value| {
        let id = service["current"]["revision"].as_str().unwrap();
        let revision = parse(&format!("/_berth/cluster/service-revisions/{id}"));
        let text = json!([service["current"], revision["spec"]]).to_string();
        let is_id = |part: &str| part.len() >= 16 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        let parts: Vec<&str> = text.split('"').filter(|part| !is_id(part)).collect();
        (service["name"].to_string(), parts.join("'"))
    };
    services.map(|key| describe(parse(key))).collect()
}

#[test]
fn stack_is_stored_as_the_released_version_stored_it() {
    let cluster = Fixture::start_berth();
    assert_up(&write_project(&cluster), 0, &[]);
    let released = specs(&serde_json::from_slice(&std::fs::read(FIXTURE).unwrap()).unwrap());
    assert_eq!(released.len(), 4);
    assert_eq!(specs(&read_documents(cluster.hosts())), released);
}
