//! Which places of a service are meant: those of instances with a tag, and none that leads to somebody else from here.

use berth_sdk::{EtcdClient, GetOptions, SdkError};
use berth_wire::etcd::Node;

use berth_discovery::places::{DOCUMENTS, Holders, Instance, Place};

/// What is looked for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Choice<'a> {
    pub(super) store: &'a EtcdClient,
    /// The directory of all services.
    pub(super) directory: &'a str,
    pub(super) service: &'a str,
    pub(super) tag: Option<&'a str>,
}

impl Choice<'_> {
    /// Says of each place whether it is meant. The store is asked for documents only where it takes them.
    pub(super) async fn among(&self, mut places: Vec<Place>) -> Result<Vec<bool>, SdkError> {
        let mut told = Vec::new();
        // Under the own name of a container stand only its keys: its document is somewhere among all.
        let own = format!("{}/{DOCUMENTS}/{}", self.directory, self.service);
        for documents in [own, format!("{}/{DOCUMENTS}", self.directory)] {
            if !self.lacks(&places, &told) {
                break;
            }
            told = read(self.store, &documents).await?;
        }
        let holders = Holders::new(&told);
        holders.name(&mut places);
        let is_meant = |place: &Place| {
            let tags = holders.of(place).map(|instance| instance.tags.as_slice());
            let is_tagged = |tag: &str| tags.is_some_and(|tags| tags.iter().any(|found| found == tag));
            !holders.is_strangers(place) && self.tag.is_none_or(is_tagged)
        };
        Ok(places.iter().map(is_meant).collect())
    }

    fn lacks(&self, places: &[Place], told: &[Instance]) -> bool {
        let holders = Holders::new(told);
        let mut named = places.to_vec();
        holders.name(&mut named);
        let is_unknown = |place: &Place| holders.of(place).is_none();
        holders.lack(&named) || self.tag.is_some() && named.iter().any(is_unknown)
    }
}

/// The documents at and below a key.
async fn read(store: &EtcdClient, key: &str) -> Result<Vec<Instance>, SdkError> {
    fn collect(node: &Node, documents: &mut Vec<Instance>) {
        documents.extend(node.value.as_deref().map(Instance::new));
        node.nodes.iter().for_each(|node| collect(node, documents));
    }
    let options = GetOptions {
        recursive: true,
        ..GetOptions::default()
    };
    let mut documents = Vec::new();
    match store.get(key, options).await {
        Ok(answer) => collect(&answer.event.node, &mut documents),
        // There are none, or none for this user.
        Err(error) if error.is_store_refusal() => {}
        Err(error) => return Err(error),
    }
    Ok(documents)
}
