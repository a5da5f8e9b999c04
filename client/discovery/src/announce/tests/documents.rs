//! What documents say of an instance, and what they leave out.

use super::*;

/// The document of a container, as an engine in the network `a:1` writes it.
fn document(container: &Registration, advertised: Option<&str>) -> InstanceDocument {
    let surroundings = HostSettings {
        prefix: "/services",
        advertised,
        hostname: "h1",
        engine: "",
        network: "a:1",
    };
    let documents = instance_documents(std::slice::from_ref(container), surroundings);
    let [document] = documents.as_slice() else {
        panic!("one document: {documents:?}")
    };
    serde_json::from_str(&document.value).expect("a document")
}

#[test]
fn one_long_label_costs_no_other() {
    let mut web = container("web", "10.0.0.2");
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
    let whole = document(&web, None);
    assert_eq!((whole.tags.len(), whole.ports.len()), (1, 60));
    assert_eq!(whole.attributes["rule"].len(), 8 << 10);
    assert_eq!(whole.reason, "");
    web.labels.insert("SERVICE_CERT".to_owned(), "x".repeat(20 << 10));
    let cut = document(&web, None);
    assert_eq!((cut.tags.len(), cut.attributes.len()), (1, 1));
    assert_eq!(
        cut.reason,
        "SERVICE_CERT of 20480 bytes is too long and is left out"
    );
    web.labels.clear();
    let more = (1000..2000).map(|number| RegisteredPort {
        port: number,
        ..port.clone()
    });
    web.endpoints.extend(more);
    let cut = document(&web, None);
    assert_eq!(cut.ports.len(), 1000);
    assert!(
        cut.reason.starts_with("of its 1060 ports only 1000 are told"),
        "{}",
        cut.reason
    );
}

#[test]
fn addresses_on_bridges_are_told_from_others() {
    let mut web = container("web", "10.0.0.2");
    let found = document(&web, Some("192.0.2.1"));
    assert_eq!((found.network.as_str(), found.ports[0].bridge), ("a:1", true));
    web.endpoints[0].published = Some("0.0.0.0:8000".to_owned());
    let found = document(&web, Some("192.0.2.1"));
    assert_eq!(found.ports[0].address, "192.0.2.1:8000");
    assert_eq!((found.network.as_str(), found.ports[0].bridge), ("a:1", false));
    assert_eq!(found.ports[0].direct, "10.0.0.2:80");
}
