//! Scenario tests on a cluster without delays. `berth-cluster-sim` covers race conditions.

mod agents;
mod budget;
mod cluster;
mod handover;
mod moves;
mod overlay;
mod parts;
mod placement;
mod released;
mod restore;
mod services;
mod volumes;
