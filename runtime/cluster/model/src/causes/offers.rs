//! Words the ways back to a volume's data, which other causes include.

use berth_wire::message::{Fragment, Message};
use berth_wire::{message, remedy};

use super::{only_if, then, timestamp};

causes! {
    /// A way back to the data of a volume whose copy is out of reach. Times are in Unix seconds.
    Offer {
        HasSnapshot { volume: String, time: i64, is_in_earlier_repository: bool } => (
            "go back to the snapshot of {}{}: {}",
            timestamp(*time),
            only_if(*is_in_earlier_repository, ", once --backup-to names the earlier repository or a copy of it"),
            remedy::restore(volume, None)
        ),
        /// The target is named, since the restore would look for a host that meets the present constraints.
        HasSnapshotFor { volume: String, time: i64, target: String } => (
            "go back to the snapshot of {}: {}", timestamp(*time), remedy::restore(volume, None).arg("--to").arg(target)
        ),
        Restoring { volume: String, target: String, is_stalled: bool } => (
            "volume {volume} is being restored on {target}{}",
            is_stalled.then(|| message!(", and {}", RestoreStalled { target }))
        ),
    }
}

/// The host to which a volume is being restored does not respond.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RestoreStalled<'a> {
    pub(crate) target: &'a str,
}

impl Fragment for RestoreStalled<'_> {
    fn to_message(&self) -> Message {
        let target = self.target;
        let remove = remedy::force_remove_hosts(&[target]);
        message!("{target} does not respond. If it is gone for good: {}", remove).with_cause("RestoreStalled")
    }
}

/// The offer as a further sentence, after one that has named another way out.
pub(super) fn or_else(offer: Option<&Offer>) -> Message {
    match offer {
        Some(snapshot @ (Offer::HasSnapshot { .. } | Offer::HasSnapshotFor { .. })) => message!(". Or {}", snapshot),
        Some(Offer::Restoring { .. }) | None => then(offer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causes::PlacementCause;

    #[test]
    fn a_silent_host_has_few_remedies_on_lines_of_their_own() {
        let offer = Some(Offer::HasSnapshot {
            volume: "data".into(),
            time: 0,
            is_in_earlier_repository: false,
        });
        let host_name = "a".into();
        let message = PlacementCause::HostSilent { host_name, offer }.to_message();
        let expected = [
            "start a again, or repair its links: its tasks may still run and take writes.",
            "  Or go back to the snapshot of 1970-01-01T00:00:00Z:",
            "    berth volume restore data",
            "  If a cannot return to the cluster:",
            "    berth hosts rm --force a",
        ];
        assert_eq!(message.lay_out(&str::to_owned), expected.join("\n"));
    }
}
