//! Placed containers: their groups, the choice of their host, and their agent.

pub(crate) mod commands;
pub(crate) mod group;
pub(crate) mod host_selection;
pub(crate) mod lease_clock;
pub(crate) mod networks;
mod paths;
pub(crate) mod rebalance;
pub(crate) mod reconcile;
