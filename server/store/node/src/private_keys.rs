//! The keys that a host's ordinary users can neither read nor change (`docs/adr/0047-every-connection-has-a-caller.md`).

use berth_etcd3::auth::{Permission, PermissionType};
use berth_etcd3::kv::prefix_end;
use berth_mvcc::HiddenKeys;
use berth_store::{Access, CallerPermissions, Key, NodeView, View};
use bytes::Bytes;
use std::sync::LazyLock;

/// The private v3 keys, in key order.
pub(crate) const V3_KEYS: HiddenKeys = HiddenKeys(&[b"/containers/", b"/projects/"]);

/// The ranges before, between and after the prefixes of [`V3_KEYS`].
static OTHER_V3_KEYS: LazyLock<Vec<Permission>> = LazyLock::new(|| {
    let (first_key, no_end) = (Bytes::new(), Bytes::from_static(b"\0"));
    let starts = [first_key]
        .into_iter()
        .chain(V3_KEYS.0.iter().map(|prefix| prefix_end(prefix)));
    let ends = V3_KEYS.0.iter().copied().map(Bytes::from_static).chain([no_end]);

    let permission = |(key, range_end)| Permission {
        perm_type: PermissionType::ReadWrite as i32,
        key,
        range_end,
    };
    starts.zip(ends).map(permission).collect()
});

/// The private v2 directories: the containers' keys, the queues of their locks, and what a new cluster would take for
/// its own documents.
static V2_DIRECTORIES: LazyLock<[Key; 5]> = LazyLock::new(|| {
    let paths = [
        "/containers",
        "/projects",
        "/_etcd/mod/lock/containers",
        "/_etcd/mod/lock/projects",
        berth_wire::cluster::DIRECTORY,
    ];
    paths.map(|path| Key::parse(path).expect("the constants are valid keys"))
});

/// What an ordinary user may do in v3.
pub(crate) fn v3_permissions() -> CallerPermissions<'static> {
    CallerPermissions::all_except(V3_KEYS, &OTHER_V3_KEYS)
}

/// Whether a v2 key is private.
pub(crate) fn contains(key: &Key) -> bool {
    V2_DIRECTORIES
        .iter()
        .any(|directory| directory == key || directory.is_ancestor_of(key))
}

/// Whether private v2 keys can lie below this one, which is not private itself.
pub(crate) fn lie_below(key: &Key) -> bool {
    V2_DIRECTORIES.iter().any(|directory| key.is_ancestor_of(directory))
}

/// Whether a v2 request for `key` is one for private keys. A delete or a TTL also reaches those below it, and those that
/// have it as their lease. The root takes neither.
pub(crate) fn are_reached(view: &View, key: &Key, access: Access) -> bool {
    let reaches_others = || lie_below(key) || view.is_lease_of_keys_in(key, &*V2_DIRECTORIES);
    contains(key) || (access == Access::Write && !key.is_root() && reaches_others())
}

/// Removes the private keys from a v2 listing.
pub(crate) fn omit_from(listing: &mut NodeView) {
    if lie_below(&listing.key) {
        listing.nodes.retain(|child| !contains(&child.key));
        listing.nodes.iter_mut().for_each(omit_from);
    }
}
