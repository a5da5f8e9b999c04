//! Small stories of a cluster without delays. `berth-cluster-sim` plays those with races.

mod agents;
mod cluster;
mod moves;
mod placement;
