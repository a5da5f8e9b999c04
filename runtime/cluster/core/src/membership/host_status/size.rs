//! Keeps a host's status within what the store accepts and other hosts can hold.
//!
//! Sizes of text are those in a form, the longest encoding of a write.

use std::collections::{BTreeSet, BinaryHeap};

use berth_cluster_model::{KEPT_LABELS, StoredStatus};
use berth_wire::cluster::Inventory;
use berth_wire::docker::ContainerSummary;
use serde::Serialize;

/// Every host keeps every status in memory, so a larger one is trimmed. This fits about 3,000 tasks.
pub(super) const MAX_SPLIT_BYTES: usize = 3_000_000;
/// A row must fit into one transaction beside the whole status. A larger one is trimmed.
const MAX_ROW_BYTES: usize = 200_000;
/// The labels and commands that are trimmed first are longer than this.
const MAX_TRIMMED_TEXT_BYTES: usize = 256;
/// A trimmed row keeps this many ports and names.
const MAX_TRIMMED_ITEMS: usize = 100;
/// A row's text is in the store with its log and events, and twice in the view: as a part and in the whole status.
const TEXT_COPIES: usize = 5;
/// A parsed label besides its text, in both copies.
const LABEL_BYTES: usize = 224;

type Trim = fn(&mut ContainerSummary);

/// What a row loses first, in this order. Affinities read short labels.
const DETAIL_TRIMS: [Trim; 2] = [
    |row| {
        row.labels.retain(|_, value| value.len() <= MAX_TRIMMED_TEXT_BYTES);
        row.ports.truncate(MAX_TRIMMED_ITEMS);
        row.names.truncate(MAX_TRIMMED_ITEMS);
        if row.command.len() > MAX_TRIMMED_TEXT_BYTES {
            row.command.clear();
        }
    },
    |row| row.labels.retain(|name, _| KEPT_LABELS.contains(&name.as_str())),
];
/// What it loses if that is not enough. The scheduler protects volumes by the mounts and the remaining labels.
const LAST_TRIMS: [Trim; 2] = [
    |row| row.network_settings.networks.clear(),
    |row| {
        row.labels.clear();
        row.mounts.clear();
    },
];

/// The size of a document's JSON in a form, where each byte that is no letter or digit may take three.
fn encoded_len(document: &impl Serialize) -> usize {
    let text = serde_json::to_vec(document).unwrap_or_default();
    text.len() + 2 * text.iter().filter(|byte| !byte.is_ascii_alphanumeric()).count()
}

/// Trims a row until it fits [`MAX_ROW_BYTES`], and returns its remaining size.
pub(super) fn trim_row(row: &mut ContainerSummary) -> usize {
    let mut bytes = encoded_len(&*row);
    for trim in DETAIL_TRIMS.into_iter().chain(LAST_TRIMS) {
        if bytes > MAX_ROW_BYTES {
            trim(row);
            bytes = encoded_len(&*row);
        }
    }
    bytes
}

/// Gives the largest row its next trim, until `excess` bytes are saved or no trim is left.
fn trim_largest(
    rows: &mut [ContainerSummary],
    trims: &[Trim],
    size: fn(&ContainerSummary) -> usize,
    mut excess: usize,
) {
    // Each entry is a row's size, its index, and the index of its next trim.
    let sizes = rows.iter().enumerate().map(|(index, row)| (size(row), index, 0));
    let mut queue: BinaryHeap<(usize, usize, usize)> = sizes.collect();
    while excess > 0
        && let Some((before, index, step)) = queue.pop()
    {
        if let Some(trim) = trims.get(step) {
            trim(&mut rows[index]);
            let after = size(&rows[index]);
            excess = excess.saturating_sub(before.saturating_sub(after));
            queue.push((after, index, step + 1));
        }
    }
}

/// Estimates the memory that a row's labels and command take on every host.
fn detail_memory(row: &ContainerSummary) -> usize {
    let text: usize = row.labels.iter().map(|(name, value)| name.len() + value.len()).sum();
    TEXT_COPIES * (text + row.command.len()) + LABEL_BYTES * row.labels.len()
}

/// Trims labels and commands to `share` bytes of memory.
pub(super) fn trim_details(rows: &mut [ContainerSummary], share: usize) {
    if let Some(excess) = rows.iter().map(detail_memory).sum::<usize>().checked_sub(share) {
        trim_largest(rows, &DETAIL_TRIMS, detail_memory, excess);
    }
}

/// Drops the containers' details first, then the stopped containers, then the oldest, and the inventory last.
pub(super) fn trim_status(status: &mut StoredStatus, limit: usize) {
    let mut stages = [&DETAIL_TRIMS[..], &LAST_TRIMS[..1], &LAST_TRIMS[1..]].into_iter();
    while let excess @ 1.. = encoded_len(&*status).saturating_sub(limit) {
        let rows = &mut status.host.containers;
        if let Some(trims) = stages.next() {
            trim_largest(rows, trims, encoded_len, excess);
        } else if rows.iter().any(|row| row.state != "running") {
            rows.retain(|row| row.state == "running");
        } else if rows.is_empty() {
            status.host.inventory = Inventory::default();
            return;
        } else {
            rows.truncate(rows.len() / 2);
        }

        // Drop what refers to the rows that are gone.
        let short_ids: BTreeSet<&str> = rows.iter().map(|row| StoredStatus::short_id(&row.id)).collect();
        status.placed.retain(|short_id| short_ids.contains(short_id.as_str()));
        status
            .monitoring
            .services
            .retain(|short_id, _| short_ids.contains(short_id.as_str()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 1_400_000;

    fn trimmed(count: usize, label: &str) -> StoredStatus {
        let container = |number: usize| ContainerSummary {
            id: format!("{number:064}"),
            state: if number.is_multiple_of(2) { "running" } else { "exited" }.to_owned(),
            labels: [
                ("long".to_owned(), label.to_owned()),
                ("short".to_owned(), String::new()),
            ]
            .into(),
            ..ContainerSummary::default()
        };
        let mut status = StoredStatus::default();
        status.host.containers = (0..count).map(container).collect();
        trim_status(&mut status, LIMIT);
        assert!(encoded_len(&status) <= LIMIT, "{count}");
        status
    }

    #[test]
    fn large_status_is_trimmed_to_the_size_limit() {
        for count in [0, 100, 2_000, 20_000] {
            assert_eq!(trimmed(count, &"x".repeat(500)).containers.is_empty(), count == 0);
        }
    }

    #[test]
    fn labels_that_grow_in_a_form_are_dropped_first() {
        let rows = trimmed(40, &"{}".repeat(10_000)).host.containers;
        assert_eq!(rows.len(), 40);
        assert!(rows.iter().all(|row| row.labels.contains_key("short")));
    }

    #[test]
    fn many_labels_cost_no_row_its_mounts_and_a_small_row_nothing() {
        let row = |labels: usize| {
            let names = (0..labels)
                .map(|number| number.to_string())
                .chain([KEPT_LABELS[0].to_owned()]);
            ContainerSummary {
                labels: names.map(|name| (name, String::new())).collect(),
                mounts: vec![berth_wire::docker::MountPoint::default()],
                ..ContainerSummary::default()
            }
        };
        let mut rows = vec![row(8_000), row(5), row(2_000)];
        let mut status = StoredStatus::default();
        status.host.containers.clone_from(&rows);
        trim_status(&mut status, 100_000);
        trim_details(&mut rows, 1 << 20);
        assert_eq!(rows, [row(0), row(5), row(2_000)]);
        assert_eq!(status.host.containers, rows);
    }
}
