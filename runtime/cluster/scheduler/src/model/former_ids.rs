//! A host gets a new ID with each join. Its former IDs say whose disk it has.

use berth_wire::cluster::HostDocument;

use crate::model::State;

/// The host attribute with the IDs under which the machine has left a cluster, separated by commas.
pub const FORMER_IDS_ATTRIBUTE: &str = "former-ids";

/// The IDs that the host had before it last joined.
pub fn former_ids(host: &HostDocument) -> impl Iterator<Item = &str> {
    let ids = host.facts.get(FORMER_IDS_ATTRIBUTE);
    ids.into_iter().flat_map(|ids| ids.split(','))
}

impl State {
    /// Whether `id` is that of `host`, or was before it joined again.
    pub(crate) fn is_same_machine(&self, host: &str, id: &str) -> bool {
        id == host
            || self
                .hosts
                .get(host)
                .is_some_and(|host| former_ids(host).any(|former| former == id))
    }

    /// The host that had this ID before it joined again. Of several copies of its disk, the first to join counts.
    #[must_use]
    pub fn successor_of(&self, id: &str) -> Option<&HostDocument> {
        let hosts = self.hosts.values().map(|host| &**host);
        let successors = hosts.filter(|host| former_ids(host).any(|former| former == id));
        successors.min_by_key(|host| host.since)
    }
}
