//! The `since` and `before` filters of a container list. The router applies them, because only one engine
//! knows the referenced container.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_wire::clock::Timestamp;
use berth_wire::docker::ContainerSummary;
use berth_wire::ids::{ContainerId, HostId};

use super::Router;
use crate::error::ClusterError;

/// A `since` or `before` filter.
pub(super) struct AgeFilter {
    /// When the container that the filter names was created.
    reference_time: Timestamp,
    /// How a listed container's creation time must compare to that.
    wanted: Ordering,
}

impl Router {
    /// Takes the `since` and `before` filters out of `filters` and resolves them to creation times. A filter
    /// that names an unknown container is left for the engine to reject.
    pub(super) async fn take_age_filters(
        self: &Arc<Self>,
        filters: &mut BTreeMap<String, Vec<String>>,
    ) -> Result<Vec<AgeFilter>, ClusterError> {
        let mut taken = Vec::new();
        for (kind, wanted) in [("since", Ordering::Greater), ("before", Ordering::Less)] {
            for reference in filters.remove(kind).unwrap_or_default() {
                let created = match self.find_container(&reference).await {
                    Ok((host, id)) => self.creation_time(&host, &id).await?,
                    Err(error) if error.status() == 404 => None,
                    Err(error) => return Err(error),
                };
                match created {
                    Some(created) => taken.push(AgeFilter {
                        reference_time: created,
                        wanted,
                    }),
                    None => filters.entry(kind.to_owned()).or_default().push(reference),
                }
            }
        }
        Ok(taken)
    }

    /// Filters a host's containers by creation time. List entries have one-second precision, so ties are
    /// resolved by inspecting the container.
    pub(super) async fn filter_by_age(
        &self,
        host: &HostId,
        rows: Vec<ContainerSummary>,
        filters: &[AgeFilter],
    ) -> Vec<ContainerSummary> {
        let mut passed = Vec::new();
        for row in rows {
            if self.passes_age_filters(host, &row, filters).await {
                passed.push(row);
            }
        }
        passed
    }

    async fn passes_age_filters(&self, host: &HostId, row: &ContainerSummary, filters: &[AgeFilter]) -> bool {
        for filter in filters {
            let mut order = row.created.cmp(&filter.reference_time.as_second());
            // The state is unknown if the host does not respond, so it cannot be asked.
            if order == Ordering::Equal
                && row.state != "unknown"
                && let Ok(Some(created)) = self.creation_time(host, &ContainerId::new(&row.id)).await
            {
                order = created.cmp(&filter.reference_time);
            }

            // The creation time is 0 for a container that is in the store, but that no engine has listed yet.
            if order != filter.wanted || row.created == 0 {
                return false;
            }
        }
        true
    }

    async fn creation_time(&self, host: &HostId, id: &ContainerId) -> Result<Option<Timestamp>, ClusterError> {
        let container = self.engines.for_host(host).container(id.as_str()).await?;
        Ok(container.and_then(|container| container.created.parse().ok()))
    }
}
