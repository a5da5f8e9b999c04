//! Words what has become of a lost copy of a volume, and the ways out, from the one that loses least.

use std::fmt;

use berth_wire::remedy::Remedy;

use super::{Offer, or_else};

/// What has become of a copy.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Loss<'a> {
    /// Its disk belongs at this mount point.
    Unmounted(&'a str),
    /// Its host has only an old copy.
    MovedAway,
    Vanished,
    /// Its host has joined again, under this name.
    Rejoined(&'a str),
    HostLeft,
}

/// A copy that its users cannot have. Hosts are given by name.
#[derive(Debug)]
pub(crate) struct LostCopy<'a> {
    pub(crate) volume: &'a str,
    pub(crate) holder: &'a str,
    pub(crate) loss: Loss<'a>,
    pub(crate) offer: Offer<'a>,
    /// Whether the snapshot is known to be newer than the old copies.
    pub(crate) is_snapshot_newer: bool,
    /// Each with its host.
    pub(crate) old_copies: Vec<(&'a str, &'a str)>,
    /// Whether another replica has a copy. Nothing records which slot an old copy came from.
    pub(crate) has_sibling: bool,
    /// A host with a volume of that name that no replica has used.
    pub(crate) spare: Option<&'a str>,
    /// Whether that host has the holder's name, but has not taken it over.
    pub(crate) is_spare_on_namesake: bool,
    pub(crate) abandon: Remedy<'a>,
}

impl LostCopy<'_> {
    fn write_loss(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let holder = self.holder;
        match self.loss {
            Loss::Unmounted(point) => write!(
                f,
                "was on a disk at {point} on {holder}, which is not mounted. Mount it"
            ),
            Loss::MovedAway => write!(
                f,
                "has moved away from {holder}. First bring back any removed host that may have its newer data"
            ),
            Loss::Vanished => write!(
                f,
                "has vanished from {holder}. Put it back there while its services are stopped"
            ),
            Loss::Rejoined(name) => write!(
                f,
                "is on {name}, which has joined again with a new ID. Mount it by that exact name"
            ),
            Loss::HostLeft => write!(
                f,
                "is on {holder}, which has left the cluster. To bring it back, run there: {}",
                Remedy::Join
            ),
        }
    }

    fn write_old_copies(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let caution = super::only_if(self.has_sibling, ", but check first that it is not another replica's");
        for (old_copy, host) in &self.old_copies {
            let promote = Remedy::Promote(old_copy);
            write!(f, ". Or return to an old copy on {host}{caution}: {promote}")?;
        }
        if self.old_copies.len() > 1 {
            f.write_str(". Try any of these, since only the newest is accepted and the error names it")?;
        }
        Ok(())
    }
}

impl fmt::Display for LostCopy<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (volume, holder, abandon) = (self.volume, self.holder, self.abandon);
        let switch = |host: &str| format!("switch to the volume of that name on {host}, which deletes nothing");
        if self.is_spare_on_namesake {
            let switch = switch(holder);
            write!(
                f,
                "volume {volume} was on an earlier host named {holder}. If this is the same disk, {switch}: {abandon}"
            )?;
            return self.write_old_copies(f);
        }
        write!(f, "volume {volume} ")?;
        self.write_loss(f)?;
        if let Some(host) = self.spare {
            let switch = switch(host);
            write!(
                f,
                ". If {host} has the current data, as after a move, {switch}: {abandon}"
            )?;
        }

        // In doubt an old copy comes first, since its promotion is refused if a snapshot is newer.
        if self.is_snapshot_newer {
            f.write_str(&or_else(self.offer))?;
            self.write_old_copies(f)?;
        } else {
            self.write_old_copies(f)?;
            f.write_str(&or_else(self.offer))?;
        }

        if self.spare.is_none() {
            write!(f, ". Or give up its data, for a start without it: {abandon}")?;
        }
        Ok(())
    }
}
