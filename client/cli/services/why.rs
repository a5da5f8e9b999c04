//! `why`: for each instance of a service, or for a container, why it is found or not, and what changed last.

mod engine;
mod explain;
mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use berth_sdk::{EtcdClient, GetOptions, SdkError};
use berth_wire::cluster::PlacementRow;
use berth_wire::etcd::Node;

use crate::args::{Global, WhyArgs};
use crate::exit::{self, FAILED, Failure, Outcome};
use crate::keys::kv::Session;
use crate::terminal::{note, print, print_line};
use berth_discovery::announce::{
    CHANGES, Change, INSTANCES, InstanceDocument, services_directory, why_no_segment,
};
use berth_discovery::reach::{Leads, on_bridges_of};
use explain::{Evidence, explain};

/// Longest wait for a quorum read.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// Says why. Exit code 0 when something is found under the name, 1 when nothing is.
pub(crate) async fn why(global: &Global, session: &Session, args: WhyArgs) -> Outcome {
    let placed = placement::ask(global, &args.service).await;
    if let Some(placed) = placed.as_ref().filter(|_| !session.is_json()) {
        print(&placement::text(placed))?;
    }
    let evidence = gather(global, session.client(), &args, placed.as_ref()).await?;
    let explanation = explain(&evidence);
    if !has_majority(session.client(), &evidence.prefix).await {
        note("the member that was asked reaches no majority of the store, so this may be out of date");
    }
    if session.is_json() {
        let mut document = serde_json::to_value(&explanation)?;
        if let Some(placed) = &placed {
            document["placement"] = serde_json::to_value(placed)?;
        }
        print_line(&document.to_string())?;
    } else {
        print(&explanation.text(&evidence.now))?;
    }
    Ok(if explanation.found { 0 } else { FAILED })
}

async fn has_majority(store: &EtcdClient, prefix: &str) -> bool {
    let quorum = GetOptions {
        quorum: true,
        ..GetOptions::default()
    };
    // Whether the key exists does not matter.
    let key = format!("{prefix}/{CHANGES}/-");
    let read = tokio::time::timeout(QUORUM_TIMEOUT, store.get(&key, quorum)).await;
    matches!(read, Ok(Ok(_) | Err(SdkError::Store { status: ..500, .. })))
}

/// Asks the store, and the engine if one answers.
async fn gather(
    global: &Global,
    store: &EtcdClient,
    args: &WhyArgs,
    placed: Option<&PlacementRow>,
) -> Result<Evidence, Failure> {
    let (container, silent_hosts) = tokio::join!(
        engine::ask(global, &args.service, placed.is_some()),
        engine::silent_hosts(global)
    );
    // The cluster socket knows more names of a container, as NAME.HOST.
    let is_found = |instance: &InstanceDocument| matches!(&container, engine::Search::Found(found) if found.id == instance.id);
    let prefix = services_directory(&args.prefix);
    let all = list(store, &format!("{prefix}/{INSTANCES}")).await?;
    let told: Vec<InstanceDocument> = all.iter().filter_map(document).collect();
    let instances: Vec<InstanceDocument> = told
        .into_iter()
        .filter(|instance| explain::concerns(instance, &args.service) || is_found(instance))
        .collect();
    let leads = leads(&instances);
    let mut services: BTreeSet<&str> = instances
        .iter()
        .map(|instance| instance.service.as_str())
        .collect();
    services.insert(&args.service);
    services.retain(|service| why_no_segment(service).is_none());
    let (mut keys, mut changes) = (Vec::new(), Vec::<Change>::new());
    for service in services {
        keys.extend(list(store, &format!("{prefix}/{service}")).await?);
        let lists = list(store, &format!("{prefix}/{CHANGES}/{service}")).await?;
        let lists = lists.iter().filter_map(document::<Vec<Change>>);
        changes.extend(lists.flatten());
    }
    changes.sort_by(|one, other| other.time.cmp(&one.time));
    Ok(Evidence {
        container,
        silent_hosts,
        now: berth_engine::clock::render(berth_engine::clock::now()),
        name: args.service.clone(),
        prefix,
        instances,
        leads,
        keys: keys
            .into_iter()
            .filter_map(|node| Some((node.key, node.value?)))
            .collect(),
        changes,
    })
}

/// Where the addresses of instances lead from here that are on a bridge, by id and address. The kernel is asked once for each
/// network.
fn leads(instances: &[InstanceDocument]) -> BTreeMap<(String, String), Leads> {
    let mut networks: BTreeMap<&str, Vec<(&str, &str, Ipv4Addr)>> = BTreeMap::new();
    for instance in instances {
        let places = networks.entry(&instance.network).or_default();
        for port in instance.ports.iter().filter(|port| port.bridge) {
            if let Ok(SocketAddr::V4(address)) = port.address.parse() {
                places.push((&instance.id, &port.address, *address.ip()));
            }
        }
    }
    let leads = networks.into_iter().flat_map(|(network, places)| {
        let addresses: Vec<Ipv4Addr> = places.iter().map(|(.., address)| *address).collect();
        let places = places.into_iter().zip(on_bridges_of(network, &addresses));
        places.map(|((id, address, _), leads)| ((id.to_owned(), address.to_owned()), leads))
    });
    leads.collect()
}

/// What a document says; none for one that is no such document.
fn document<T: serde::de::DeserializeOwned>(node: &Node) -> Option<T> {
    serde_json::from_str(node.value.as_deref()?).ok()
}

/// All files at and below a key; none where there is nothing.
async fn list(store: &EtcdClient, key: &str) -> Result<Vec<Node>, Failure> {
    fn collect(node: Node, files: &mut Vec<Node>) {
        if node.dir {
            node.nodes.into_iter().for_each(|node| collect(node, files));
        } else {
            files.push(node);
        }
    }
    let options = GetOptions {
        recursive: true,
        ..GetOptions::default()
    };
    match store.get(key, options).await {
        Ok(answer) => {
            let mut files = Vec::new();
            collect(answer.event.node, &mut files);
            Ok(files)
        }
        Err(SdkError::Store { status: 404, .. }) => Ok(Vec::new()),
        Err(error) => Err(exit::keys(error)),
    }
}
