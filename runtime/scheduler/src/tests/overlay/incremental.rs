//! Updated tables and indexes equal those that are computed from scratch.

use std::collections::BTreeSet;

use berth_wire::network::{HostNetwork, LocalAttachment};
use serde_json::json;

use crate::keys;
use crate::model::State;
use crate::network::{AddressTables, Attachments};
use crate::tests::cluster::Cluster;

struct Random(u32);

impl Random {
    fn below(&mut self, limit: u32) -> u32 {
        self.0 = self.0.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (self.0 >> 16) % limit
    }
}

fn change_randomly(state: &mut State, local: &mut Attachments, random: &mut Random) {
    let address = state.network.overlays["red"].subnet.nth(random.below(300));
    let host = ["a", "b", "c", "removed"][random.below(4) as usize];
    let id = format!("c{}", random.below(100));
    let (key, document) = match random.below(20) {
        0 => (keys::document_key("leases", host), json!(1)),
        1 => (keys::claim(address), json!({"network": "red", "service": "b"})),
        2 => {
            let task = json!({"host": host, "addresses": {"red": address}, "is_endpoint": true});
            (
                keys::document_key("balancers", host),
                json!({"name": "web", "tasks": [task]}),
            )
        }
        3 => (keys::container(&id, "place"), json!({"host": host, "generation": 1})),
        4 => {
            let attachment = LocalAttachment {
                network: "red".to_owned(),
                container: id.clone(),
                address,
                names: Vec::new(),
                running: true,
            };
            return drop(local.insert(id, vec![attachment]));
        }
        kind => {
            let network = if kind == 5 { "missing" } else { "red" };
            let claim = json!({"network": network, "container": id, "host": host, "names": [id, "Web"],
                "running": kind > 8});
            (keys::claim(address), claim)
        }
    };
    let value = (random.below(4) > 0).then(|| document.to_string());
    state.apply(&key, value.as_deref(), state.index + 1);
}

#[test]
fn incremental_network_equals_the_full_one() {
    let mut state = Cluster::with_network(&[]).state;
    let (mut backup, mut local, mut random) = (state.clone(), Attachments::new(), Random(1));
    let (mut tables, none) = (AddressTables::default(), BTreeSet::new());
    // As text, because `==` uses the same structural comparison as the updates.
    let text = |tables: &mut AddressTables, state: &State, local: &Attachments| {
        let network: HostNetwork = tables.desired(state, "a", local, &none, 1390).unwrap();
        serde_json::to_string(&(network, tables.reach(state, "a", &none))).unwrap()
    };
    for step in 0..300 {
        for _ in 0..random.below(12) {
            change_randomly(&mut state, &mut local, &mut random);
        }
        if random.below(40) == 0 {
            std::mem::swap(&mut state, &mut backup);
        }
        let mut reloaded = state.clone();
        reloaded.apply_claim("", None, 0);
        for (address, claim) in &state.network.claims {
            reloaded.apply(&keys::claim(*address), Some(&json!(**claim).to_string()), claim.index);
        }
        assert_eq!(state.network.index, reloaded.network.index, "step {step}");
        let full = text(&mut AddressTables::default(), &reloaded, &local);
        assert_eq!(text(&mut tables, &state, &local), full, "step {step}");
    }
    assert!(state.network.claims.len() > 100 && state.containers.values().any(|one| one.host().is_some()));
}

#[test]
fn claim_of_a_placed_container_on_a_live_host_starts_no_round() {
    let mut cluster = Cluster::with_network(&[]);
    for (last, host, generation, starts_round) in [(1, "a", 1, false), (2, "a", 0, true), (3, "removed", 1, true)] {
        let before = cluster.state.scheduling_version();
        let claim = json!({"network": "red", "host": host, "generation": generation, "running": true});
        cluster.put_json(&keys::claim([10, 0, 0, last].into()), &claim);
        cluster.put_json(&keys::claim_guard("red"), &last);
        assert_eq!(cluster.state.scheduling_version() != before, starts_round);
    }
}
