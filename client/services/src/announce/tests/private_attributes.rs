//! Tests where the values of `SERVICE_…` variables are stored, and who gets them.

use berth_wire::access::CallingContainer;
use serde_json::{Value, json};

use super::*;
use crate::catalog::{Reader, Who};
use crate::registrations::listing_of;

fn container_with_secrets() -> Registration {
    let map = |pairs: &[(&str, &str)]| {
        let pairs = pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        BTreeMap::from_iter(pairs)
    };
    Registration {
        labels: map(&[
            ("com.docker.compose.project", "shop"),
            ("SERVICE_REGION", "eu"),
            ("SERVICE_TOKEN", "overridden"),
            ("SERVICE_80_ZONE", "a"),
        ]),
        service_variables: map(&[
            ("SERVICE_TAGS", "blue"),
            ("SERVICE_WEIGHT", "5"),
            ("SERVICE_TOKEN", "secret-token"),
            ("SERVICE_ZONE", "secret-zone"),
            ("SERVICE_80_KEY", "secret-80"),
            ("SERVICE_81_KEY", "secret-81"),
        ]),
        ..test_container("web", "10.0.0.2")
    }
}

fn node(key: String, value: String) -> Node {
    Node {
        key,
        value: Some(value),
        ..Node::default()
    }
}

/// The cache of another host than the container's.
fn cache_with(container: &Registration, change_document: impl Fn(&mut Value)) -> SharedServiceCache {
    let mut nodes = stored_nodes(container, "/services", "192.0.2.1");
    for stored in &mut nodes.documents {
        let mut document = serde_json::from_str(stored.value.as_ref().unwrap()).unwrap();
        change_document(&mut document);
        stored.value = Some(document.to_string());
    }
    let private = private_attributes_key(container).unwrap();

    let cache = SharedServiceCache::new("/services");
    cache.replace_from_listing(Some(&listing_of(nodes.keys)));
    cache.replace_instances(Some(&listing_of(nodes.documents)));
    cache.replace_private_attributes(Some(&node(private.key, private.value)));
    cache
}

fn attributes_for(cache: &SharedServiceCache, who: Who<'_>) -> Value {
    let caller = cache.caller(who, Reader::Dns);
    cache.with_cached_services(|all| json!(all.unwrap().catalog(&caller, "web", &|_| true)[0].attributes(&caller)))
}

fn client(id: &str, project: Option<&str>) -> CallingContainer {
    CallingContainer {
        id: id.to_owned(),
        project: project.map(str::to_owned),
        ..CallingContainer::default()
    }
}

#[test]
fn no_layout_stores_a_variable_where_local_users_read() {
    use RegistryLayout::{Json, Plain, Registrator, Skydns, Traefik, V3};
    let layouts = [Plain, Json, Registrator, Skydns, Traefik, V3];
    let container = container_with_secrets();

    for (is_in_cluster, expected) in [(true, &[PRIVATE_ATTRIBUTES_DIRECTORY][..]), (false, &[])] {
        let host_settings = HostSettings {
            prefix: "/services",
            is_in_cluster,
            ..HostSettings::default()
        };
        let has_leases = true;
        let mut keys = container_keys(&container, &layouts, host_settings, has_leases).own;
        keys.extend(layouts::v3_keys(
            std::slice::from_ref(&container),
            &layouts,
            "/services",
            None,
        ));
        keys.retain(|own| own.value.contains("secret"));
        assert_eq!(Vec::from_iter(keys.iter().map(|own| directory_of(&own.key))), expected);
    }
}

#[test]
fn only_root_and_the_project_read_variables() {
    let cache = cache_with(&container_with_secrets(), |_| {});
    let public = json!({"region": "eu", "weight": "5", "zone": "a"});
    let all = json!({"region": "eu", "weight": "5", "zone": "a", "token": "secret-token", "key": "secret-80"});

    for (who, expected) in [
        (Who::Root, &all),
        (Who::Container(&client("other", Some("shop"))), &all),
        (Who::Container(&client("other", Some("blog"))), &public),
        (Who::Container(&client("other", None)), &public),
        (Who::Host, &public),
        (Who::OtherMachine, &public),
    ] {
        assert_eq!(attributes_for(&cache, who), *expected, "{who:?}");
    }
}

#[test]
fn without_a_project_only_the_container_reads_its_variables() {
    let mut container = container_with_secrets();
    container.labels.clear();
    let cache = cache_with(&container, |_| {});

    for (id, expected) in [
        (&*container.container_id, json!("secret-token")),
        ("other", Value::Null),
    ] {
        assert_eq!(
            attributes_for(&cache, Who::Container(&client(id, None)))["token"],
            expected
        );
    }
}

#[test]
fn a_document_cannot_give_variables_to_another_project() {
    let cache = cache_with(&container_with_secrets(), |document| {
        document["project"] = json!("blog")
    });
    let found = attributes_for(&cache, Who::Container(&client("other", Some("blog"))));
    assert_eq!(found, json!({"region": "eu", "weight": "5", "zone": "a"}));
}

#[test]
fn the_attributes_of_a_host_with_0_4_0_stay_in_their_project() {
    let stored = r#"{"service":"web","name":"web","id":"ID","host":"a","image":"app","project":"shop","tags":["shop"],
        "attributes":{"token":"secret"},"ports":[{"port":80,"protocol":"tcp","address":"10.0.0.2:80"}],
        "state":"healthy","reason":"","since":"2026-12-21T03:00:00Z"}"#;
    let container = container_with_secrets();
    let stored = stored.replace("ID", &container.container_id[..SHORT_ID_LEN]);
    let cache = cache_with(&container, |document| {
        *document = serde_json::from_str(&stored).unwrap()
    });

    for (project, expected) in [("shop", json!({"token": "secret"})), ("blog", json!({}))] {
        assert_eq!(
            attributes_for(&cache, Who::Container(&client("other", Some(project)))),
            expected
        );
    }
}
