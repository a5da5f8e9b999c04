//! Tests the contents and size limits of the JSON metadata published for service instances.

use super::*;

/// Builds the service instance metadata that an engine with network namespace ID `a:1` would publish for `container`.
fn instance_document_for(container: &Registration, advertised: Option<&str>) -> InstanceDocument {
    let host_settings = HostSettings {
        prefix: "/services",
        advertised,
        hostname: "h1",
        engine: "",
        network: "a:1",
        is_in_cluster: false,
    };
    let documents = instance_documents(std::slice::from_ref(container), host_settings);
    let [document] = documents.as_slice() else {
        panic!("one document: {documents:?}")
    };
    serde_json::from_str(&document.value).expect("a document")
}

#[test]
fn oversized_label_does_not_drop_other_labels() {
    let mut web = test_container("web", "10.0.0.2");
    let port = web.endpoints[0].clone();
    let ports = (81..140).map(|number| RegisteredPort {
        port: number,
        address: Some(format!("10.0.0.2:{number}")),
        ..port.clone()
    });
    web.endpoints.extend(ports);
    let mut label = |name: &str, value: String| drop(web.labels.insert(name.to_owned(), value));
    label("SERVICE_TAGS", "blue".to_owned());
    label("SERVICE_RULE", "x".repeat(8 << 10));
    let whole = instance_document_for(&web, None);
    assert_eq!((whole.tags.len(), whole.ports.len()), (1, 60));
    assert_eq!(whole.attributes["rule"].len(), 8 << 10);
    assert_eq!(whole.reason, "");
    web.labels.insert("SERVICE_CERT".to_owned(), "x".repeat(20 << 10));
    let truncated = instance_document_for(&web, None);
    assert_eq!((truncated.tags.len(), truncated.attributes.len()), (1, 1));
    assert_eq!(
        truncated.reason,
        "SERVICE_CERT of 20480 bytes is too long and is left out"
    );
    web.labels.clear();
    let more = (1000..2000).map(|number| RegisteredPort {
        port: number,
        ..port.clone()
    });
    web.endpoints.extend(more);
    let truncated = instance_document_for(&web, None);
    assert_eq!(truncated.ports.len(), 1000);
    assert!(
        truncated.reason.starts_with("of its 1060 ports only 1000 are told"),
        "{}",
        truncated.reason
    );
}

#[test]
fn bridge_addresses_are_flagged() {
    let mut web = test_container("web", "10.0.0.2");
    let found = instance_document_for(&web, Some("192.0.2.1"));
    assert_eq!((found.network.as_str(), found.ports[0].bridge), ("a:1", true));
    web.endpoints[0].published = vec![([0, 0, 0, 0], 8000).into()];
    let found = instance_document_for(&web, Some("192.0.2.1"));
    assert_eq!(found.ports[0].address, "192.0.2.1:8000");
    assert_eq!((found.network.as_str(), found.ports[0].bridge), ("a:1", false));
    assert_eq!(found.ports[0].direct, "10.0.0.2:80");
}

#[test]
fn task_is_registered_under_its_service_instead_of_its_name() {
    let host_settings = HostSettings {
        prefix: "",
        advertised: None,
        hostname: "h1",
        engine: "",
        network: "a:1",
        is_in_cluster: false,
    };
    for (name, service, keys, documents) in [
        (
            "task",
            "shop_web",
            "/shop_web/80-tcp /web/80-tcp",
            "shop_web:shop web:shop",
        ),
        ("task", "web", "/web/80-tcp", "web:shop"),
        ("task", "../x", "/task/80-tcp /web/80-tcp", "web:shop"),
        ("committed", "shop_web", "/committed/80-tcp /web/80-tcp", "web:"),
    ] {
        let labels = [
            ("com.docker.swarm.task.name", "task"),
            ("com.docker.swarm.service.name", service),
            ("com.docker.stack.namespace", "shop"),
            ("berth.service", "web"),
        ];
        let running = [Registration {
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            ..test_container(name, "10.0.0.2")
        }];
        let instances = desired_instances(&running, "", None).into_iter();
        assert_eq!(instances.map(|one| one.key).collect::<Vec<_>>().join(" "), keys);
        let described = instance_documents(&running, host_settings).into_iter().map(|key| {
            let document: InstanceDocument = serde_json::from_str(&key.value).expect("a document");
            format!("{}:{}", document.service, document.tags.join(","))
        });
        assert_eq!(described.collect::<Vec<_>>().join(" "), documents);
        assert_eq!(belongs_to_service(&running[0], service), keys.contains(service));
    }
}

#[test]
fn the_settings_of_further_ports_are_limited() {
    let mut web = test_container("web", "10.0.0.2");
    let first = web.endpoints[0].clone();
    web.endpoints
        .extend((81..100).map(|port| RegisteredPort { port, ..first.clone() }));
    web.labels.insert("SERVICE_TAGS".to_owned(), "all".to_owned());
    for port in 80..100 {
        web.labels.insert(format!("SERVICE_{port}_TAGS"), port.to_string());
    }

    let document = instance_document_for(&web, None);
    let tags_of = |port| {
        document
            .settings_of(port)
            .map_or(&document.tags, |own| &own.tags)
            .join(",")
    };
    assert_eq!([80, 81, 88, 89, 99].map(tags_of), ["80", "81", "88", "all", "all"]);
    assert_eq!(document.port_settings.len(), 9);
    assert!(
        document.reason.starts_with("only 8 further ports"),
        "{}",
        document.reason
    );
}
