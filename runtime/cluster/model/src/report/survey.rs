//! The hosts as `berth compose` sees them when it decides on binds.

use std::collections::BTreeSet;

use berth_wire::binds::SurveyedHost;
use berth_wire::cluster::{Availability, HostDocument};
use berth_wire::ids::HostId;
use berth_wire::labels::SWARM_EXPRESSION_KINDS;

use crate::containers::host_selection::meets_constraints;
use crate::schema::{Request, Rule, State, former_ids};
use crate::services::constraints::parse_constraint;

/// Describes a host, without its paths. No host meets an invalid constraint, which the deploy then reports.
#[must_use]
pub fn surveyed_host(state: &State, host: &HostDocument, constraints: &BTreeSet<String>) -> SurveyedHost {
    let id = HostId::new(&host.id);
    let is_met = |text: &str| match text.strip_prefix(SWARM_EXPRESSION_KINDS[0].0) {
        Some(classic) => Rule::parse(classic).is_ok_and(|rule| {
            let request = Request {
                constraints: vec![rule],
                ..Request::default()
            };
            meets_constraints(state, &id, &request)
        }),
        None => parse_constraint(text).is_ok_and(|constraint| constraint.holds_on(state, host)),
    };
    SurveyedHost {
        id: host.id.clone(),
        name: host.name.clone(),
        former_ids: former_ids(host).map(str::to_owned).collect(),
        is_available: state.is_host_ready(&id) && state.availability(&id) == Availability::Active,
        unmet: constraints.iter().filter(|text| !is_met(text)).cloned().collect(),
        ..SurveyedHost::default()
    }
}
