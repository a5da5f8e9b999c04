//! Tests registering several containers of one host under the same service name.

use super::*;
use crate::announce::instances::invalid_service_names;

const API_SERVICE_KEY: &str = "/services/api/80-tcp";

/// A container of the service `api`.
fn api_instance(name: &str, address: &str) -> Registration {
    let mut member = test_container(name, address);
    let service = ("SERVICE_NAME".to_owned(), "api".to_owned());
    member.service_variables.extend([service]);
    member
}

fn secondary_key(container: &Registration) -> String {
    format!("{API_SERVICE_KEY}.{}", &container.container_id[..12])
}

/// Waits until the service has exactly these keys, with the primary key listed first.
async fn wait_for_service_keys(store: &FakeStore, members: &[(&str, &str)]) {
    let wanted: Vec<(String, String)> = members
        .iter()
        .map(|(key, value)| ((*key).to_owned(), format!("{value}:80")))
        .collect();
    let keys = || -> Vec<(String, String)> {
        let state = store.state.lock().expect("the state lock");
        let keys = state.keys.iter().filter(|(key, _)| key.starts_with(API_SERVICE_KEY));
        keys.map(|(key, value)| (key.clone(), value.clone())).collect()
    };
    wait_until(&format!("{wanted:?}"), || keys() == wanted).await;
}

#[tokio::test]
async fn each_container_of_a_service_gets_a_key() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let keys_path = TempStateFile::new("side-by-side");
    let harness = AnnouncerHarness::start(store.address, &keys_path.0);
    let (one, two) = (api_instance("one", "10.0.0.2"), api_instance("two", "10.0.0.3"));
    harness.set_containers(&[one.clone(), two.clone()]);
    wait_for_service_keys(
        &store,
        &[(API_SERVICE_KEY, "10.0.0.2"), (&secondary_key(&two), "10.0.0.3")],
    )
    .await;
    for (name, address) in [("one", "10.0.0.2:80"), ("two", "10.0.0.3:80")] {
        let own = format!("/services/{name}/80-tcp");
        wait_until("own name", || store.value(&own).as_deref() == Some(address)).await;
    }
    // Each container keeps its key across container and engine restarts, regardless of list order.
    let mut again = api_instance("one", "10.0.0.4");
    again.container_id.clone_from(&one.container_id);
    harness.set_containers(&[two.clone(), again.clone()]);
    wait_for_service_keys(
        &store,
        &[(API_SERVICE_KEY, "10.0.0.4"), (&secondary_key(&two), "10.0.0.3")],
    )
    .await;
    harness.announcer.abort();
    let harness = AnnouncerHarness::start(store.address, &keys_path.0);
    harness.set_containers(&[two.clone(), again]);
    let before = store.count_requests_containing("refresh=true");
    wait_until("refresh", || {
        store.count_requests_containing("refresh=true") > before + 8
    })
    .await;
    wait_for_service_keys(
        &store,
        &[(API_SERVICE_KEY, "10.0.0.4"), (&secondary_key(&two), "10.0.0.3")],
    )
    .await;
    harness.set_containers(std::slice::from_ref(&two));
    wait_for_service_keys(&store, &[(API_SERVICE_KEY, "10.0.0.3")]).await;
    assert_eq!(
        store.count_requests_containing(&format!("DELETE /v2/keys{API_SERVICE_KEY}?")),
        0
    );
    harness.stop().await;
    wait_for_service_keys(&store, &[]).await;
}

#[tokio::test]
async fn container_named_after_service_gets_primary_key() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let keys_path = TempStateFile::new("own-name");
    let harness = AnnouncerHarness::start(store.address, &keys_path.0);
    let (other, own) = (api_instance("other", "10.0.0.2"), test_container("api", "10.0.0.3"));
    harness.set_containers(std::slice::from_ref(&other));
    wait_for_service_keys(&store, &[(API_SERVICE_KEY, "10.0.0.2")]).await;
    harness.set_containers(&[other.clone(), own]);
    wait_for_service_keys(
        &store,
        &[(API_SERVICE_KEY, "10.0.0.3"), (&secondary_key(&other), "10.0.0.2")],
    )
    .await;
    harness.set_containers(std::slice::from_ref(&other));
    wait_for_service_keys(&store, &[(API_SERVICE_KEY, "10.0.0.2")]).await;
    harness.stop().await;
}

#[tokio::test]
async fn primary_key_is_handed_over_once_on_shutdown() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let (keys_path, other_keys_path) = (TempStateFile::new("leaves"), TempStateFile::new("stays"));
    let leaves = AnnouncerHarness::start(store.address, &keys_path.0);
    let (one, two) = (api_instance("one", "10.0.0.2"), api_instance("two", "10.0.0.3"));
    leaves.set_containers(&[one, two.clone()]);
    wait_for_service_keys(
        &store,
        &[(API_SERVICE_KEY, "10.0.0.2"), (&secondary_key(&two), "10.0.0.3")],
    )
    .await;
    let stays = AnnouncerHarness::start(store.address, &other_keys_path.0);
    let remote = api_instance("far", "10.0.1.2");
    stays.set_containers(std::slice::from_ref(&remote));
    let all = [
        (API_SERVICE_KEY, "10.0.0.2"),
        (&secondary_key(&two), "10.0.0.3"),
        (&secondary_key(&remote), "10.0.1.2"),
    ];
    wait_for_service_keys(&store, &all).await;
    leaves.stop().await;
    wait_for_service_keys(&store, &[(API_SERVICE_KEY, "10.0.1.2")]).await;
    // During shutdown, the service key must never be handed to the same host's second container, which is
    // also being deregistered.
    assert_eq!(
        store.count_requests_containing(&format!(
            "PUT /v2/keys{API_SERVICE_KEY}?prevValue=10.0.0.2:80 ttl=1&value=10.0.0.3:80"
        )),
        0
    );
    stays.stop().await;
}

#[tokio::test]
async fn layout_can_change_across_engine_restarts() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let keys_path = TempStateFile::new("layout");
    let one = api_instance("one", "10.0.0.2");
    let json = format!("/services/_json/api/{}-80-tcp", &one.container_id[..12]);
    for (layout, present, gone) in [
        (RegistryLayout::Plain, API_SERVICE_KEY, json.as_str()),
        (RegistryLayout::Json, &json, API_SERVICE_KEY),
        (RegistryLayout::Plain, API_SERVICE_KEY, &json),
    ] {
        let harness = AnnouncerHarness::with_layout(store.address, &keys_path.0, layout);
        harness.set_containers(std::slice::from_ref(&one));
        wait_until(present, || {
            store.value(present).is_some() && store.value(gone).is_none()
        })
        .await;
        harness.announcer.abort();
    }
}

#[test]
fn a_service_may_have_the_name_of_its_container() {
    let mut same = test_container("api", "10.0.0.2");
    let label = ("com.docker.compose.service".to_owned(), "api".to_owned());
    same.labels.extend([label]);
    assert_eq!(desired_instances(&[same], "/services", None).len(), 1);
    let mut outside = api_instance("one", "10.0.0.2");
    let name = ("SERVICE_NAME".to_owned(), "../../config".to_owned());
    outside.service_variables.extend([name]);
    let keys = desired_instances(std::slice::from_ref(&outside), "/services", None);
    let keys: Vec<_> = keys.iter().map(|found| found.key.as_str()).collect();
    assert_eq!(keys, ["/services/one/80-tcp"]);
    assert_eq!(invalid_service_names(&[outside]).len(), 1);
}
