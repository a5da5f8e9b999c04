//! UID and GID mapping for the files of a container in a user namespace.

/// The xattr that holds file capabilities.
pub const CAPABILITY_XATTR: &[u8] = b"security.capability";

/// The first `u32` of a capability xattr has the revision in its top byte and flags in the rest.
const VFS_CAP_REVISION_MASK: u32 = 0xff00_0000;
const VFS_CAP_REVISION_2: u32 = 0x0200_0000;
const VFS_CAP_REVISION_3: u32 = 0x0300_0000;

/// Size of a revision 2 capability xattr. Revision 3 appends four bytes with the namespace's root UID.
const VFS_CAP_REVISION_2_BYTES: usize = 20;

/// The kernel's overflow ID, shown for owners that are not mapped into the container.
const OVERFLOW_ID: u32 = 65_534;

/// Maps a container's UIDs and GIDs to contiguous ranges on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdMapping {
    /// The host UID of the container's root user.
    pub first_user: u32,
    /// Number of mapped UIDs.
    pub users: u32,
    /// The host GID of the container's root group.
    pub first_group: u32,
    /// Number of mapped GIDs.
    pub groups: u32,
}

impl IdMapping {
    /// Maps a host UID and GID to container IDs.
    pub fn to_container(self, user: u32, group: u32) -> (u32, u32) {
        let inside = |id: u32, first: u32, count: u32| {
            let id = id.checked_sub(first).filter(|id| *id < count);
            id.unwrap_or(OVERFLOW_ID)
        };
        (
            inside(user, self.first_user, self.users),
            inside(group, self.first_group, self.groups),
        )
    }

    /// Maps a container UID and GID to host IDs. Returns `None` if either is unmapped.
    pub fn to_host(self, user: u32, group: u32) -> Option<(u32, u32)> {
        let on_disk = |id: u32, first: u32, count: u32| {
            let is_mapped = id < count;
            is_mapped.then(|| first.checked_add(id)).flatten()
        };
        on_disk(user, self.first_user, self.users).zip(on_disk(group, self.first_group, self.groups))
    }

    /// Converts a revision 3 capability xattr that belongs to the container's root to plain revision 2.
    pub(crate) fn xattr_to_container(self, name: &[u8], value: &mut Vec<u8>) {
        let root = value.get(VFS_CAP_REVISION_2_BYTES..).and_then(read_u32_le);
        if name != CAPABILITY_XATTR || root != Some(self.first_user) {
            return;
        }
        if let Some(magic) = value.first_chunk().copied().map(u32::from_le_bytes)
            && magic & VFS_CAP_REVISION_MASK == VFS_CAP_REVISION_3
        {
            value.truncate(VFS_CAP_REVISION_2_BYTES);
            value[..4].copy_from_slice(&(magic & !VFS_CAP_REVISION_MASK | VFS_CAP_REVISION_2).to_le_bytes());
        }
    }

    /// Converts a capability xattr to revision 3, so that it applies only in the container's user namespace.
    pub fn xattr_to_host(self, name: &[u8], value: &mut Vec<u8>) {
        if name != CAPABILITY_XATTR || value.len() != VFS_CAP_REVISION_2_BYTES {
            return;
        }
        if let Some(magic) = value.first_chunk().copied().map(u32::from_le_bytes)
            && magic & VFS_CAP_REVISION_MASK == VFS_CAP_REVISION_2
        {
            value[..4].copy_from_slice(&(magic & !VFS_CAP_REVISION_MASK | VFS_CAP_REVISION_3).to_le_bytes());
            value.extend_from_slice(&self.first_user.to_le_bytes());
        }
    }
}

/// Decodes exactly four bytes as a little-endian `u32`.
fn read_u32_le(bytes: &[u8]) -> Option<u32> {
    bytes.try_into().ok().map(u32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST_ID_MAPPING: IdMapping = IdMapping {
        first_user: 100_000,
        users: 65_536,
        first_group: 200_000,
        groups: 70_000,
    };

    #[test]
    fn maps_owners_between_host_and_container() {
        assert_eq!(TEST_ID_MAPPING.to_container(100_000, 200_007), (0, 7));
        assert_eq!(TEST_ID_MAPPING.to_container(165_535, 269_999), (65_535, 69_999));
        for (user, group) in [(0, 0), (99_999, 199_999), (165_536, 270_000), (u32::MAX, u32::MAX)] {
            assert_eq!(
                TEST_ID_MAPPING.to_container(user, group),
                (OVERFLOW_ID, OVERFLOW_ID),
                "{user}"
            );
        }
        assert_eq!(TEST_ID_MAPPING.to_host(0, 7), Some((100_000, 200_007)));
        assert_eq!(TEST_ID_MAPPING.to_host(65_536, 0), None);
        assert_eq!(TEST_ID_MAPPING.to_host(0, 70_000), None);
        assert_eq!(TEST_ID_MAPPING.to_host(u32::MAX, 0), None);
    }

    #[test]
    fn file_capabilities_are_scoped_to_the_user_namespace() {
        let plain = [&0x0200_0001_u32.to_le_bytes()[..], &[7; 16]].concat();
        let mut value = plain.clone();
        TEST_ID_MAPPING.xattr_to_host(CAPABILITY_XATTR, &mut value);
        let owned = [&0x0300_0001_u32.to_le_bytes()[..], &[7; 16], &100_000_u32.to_le_bytes()].concat();
        assert_eq!(value, owned);
        TEST_ID_MAPPING.xattr_to_container(CAPABILITY_XATTR, &mut value);
        assert_eq!(value, plain);
        // The conversion must not change file capabilities of another namespace's root UID, other xattrs, or
        // malformed values.
        let other = [&owned[..20], &7_u32.to_le_bytes()].concat();
        for (name, bytes) in [
            (CAPABILITY_XATTR, other),
            (&b"user.x"[..], owned),
            (CAPABILITY_XATTR, vec![]),
            (CAPABILITY_XATTR, vec![3]),
            (CAPABILITY_XATTR, vec![0; 24]),
        ] {
            let mut value = bytes.clone();
            TEST_ID_MAPPING.xattr_to_container(name, &mut value);
            assert_eq!(value, bytes);
        }
        for bytes in [vec![], vec![1; 20], vec![0; 20], vec![0; 19]] {
            let mut value = bytes.clone();
            TEST_ID_MAPPING.xattr_to_host(CAPABILITY_XATTR, &mut value);
            assert_eq!(value, bytes);
        }
    }
}
