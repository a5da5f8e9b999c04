//! A host gets a new ID with each join. Its former IDs say whose disk it has.

use berth_wire::cluster::HostDocument;
use berth_wire::ids::HostId;

use crate::schema::State;

/// The host attribute with the IDs under which the machine has left a cluster, separated by commas.
pub const FORMER_IDS_ATTRIBUTE: &str = "former-ids";

/// The IDs that the host had before it last joined. They stay text, so that matching a constraint allocates nothing.
pub fn former_ids(host: &HostDocument) -> impl Iterator<Item = &str> {
    let ids = host.facts.get(FORMER_IDS_ATTRIBUTE);
    ids.into_iter().flat_map(|ids| ids.split(','))
}

impl State {
    /// Whether `id` is that of `host`, or was before it joined again.
    pub(crate) fn is_same_machine(&self, host: &HostId, id: &HostId) -> bool {
        id == host
            || self
                .hosts
                .get(host)
                .is_some_and(|host| former_ids(host).any(|former| former == id.as_str()))
    }

    /// The host that had this ID before it joined again. Of several copies of its disk, the first to join counts.
    #[must_use]
    pub fn successor_of(&self, id: &HostId) -> Option<&HostDocument> {
        self.find_successor(id).map(|(_, host)| host)
    }

    /// The ID of [`Self::successor_of`].
    #[must_use]
    pub fn successor_id_of(&self, id: &HostId) -> Option<&HostId> {
        self.find_successor(id).map(|(successor, _)| successor)
    }

    pub(super) fn find_successor(&self, id: &HostId) -> Option<(&HostId, &HostDocument)> {
        let hosts = self.hosts.iter().map(|(successor, host)| (successor, &**host));
        let successors = hosts.filter(|(_, host)| former_ids(host).any(|former| former == id.as_str()));
        successors.min_by_key(|(_, host)| host.since)
    }
}
