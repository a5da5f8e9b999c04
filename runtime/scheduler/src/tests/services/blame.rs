//! Only the application's own exit counts, and a failure that is known in advance is a filter.

use berth_wire::network::Transport;

use super::*;

#[test]
fn update_avoids_a_host_that_cannot_fetch_the_image() {
    let mut web = Web::create(|_| {});
    let status = json!({ "monitoring": { "is_image_disk_full": true }, "inventory": { "images": { "v2": [] } } });
    web.cluster.put_json(&keys::document_key("status", "c"), &status);
    for (image, uses_host) in [("v2", true), ("v3", false)] {
        web.set_image(image);
        web.wait(MONITOR_MS);
        assert_eq!((web.images(), web.hosts().contains(&"c")), (vec![image; 3], uses_host));
    }
}

#[test]
fn drain_stops_no_task_for_a_host_that_the_mesh_cannot_enter() {
    let mut web = Web::create_in(Cluster::with_network(&["abcd"]), |spec| {
        (spec.settings.replicas, spec.task.network_mode) = (Some(1), "bridge".to_owned());
        spec.task.ingress_targets = [(80, Transport::Tcp)].into();
    });
    for number in 2..=4_u8 {
        let mut tunnel = json!(*web.cluster.state.network.tunnels[&number].value);
        tunnel["has_explicit_subnet"] = json!(true);
        web.cluster.put_json(&keys::tunnel(number), &tunnel);
    }
    web.drain("a");
    assert_eq!((web.hosts(), web.min_running), (vec!["a"], 1));
    assert!(explain_slots(&web.cluster.state)[0].stays.contains("--subnet"));
}
