//! Small stories of a cluster without delays. `berth-cluster-sim` plays those with races.

mod agents;
mod cluster;
mod handover;
mod moves;
mod placement;
mod restore;
