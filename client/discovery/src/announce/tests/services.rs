//! Containers under the names of their services, several of them on one host.

use super::*;
use crate::announce::instances::refused_names;

const API: &str = "/services/api/80-tcp";

/// A container of the service `api`.
fn member(name: &str, address: &str) -> Registration {
    let mut member = container(name, address);
    let service = ("SERVICE_NAME".to_owned(), "api".to_owned());
    member.service_variables.extend([service]);
    member
}

fn beside(container: &Registration) -> String {
    format!("{API}.{}", &container.container_id[..12])
}

/// Waits until these are all keys of the service, the first one in its place.
async fn until_served(store: &FakeStore, members: &[(&str, &str)]) {
    let wanted: Vec<(String, String)> = members
        .iter()
        .map(|(key, value)| ((*key).to_owned(), format!("{value}:80")))
        .collect();
    let keys = || -> Vec<(String, String)> {
        let shelf = store.shelf.lock().expect("the shelf");
        let keys = shelf.keys.iter().filter(|(key, _)| key.starts_with(API));
        keys.map(|(key, value)| (key.clone(), value.clone())).collect()
    };
    until(&format!("{wanted:?}"), || keys() == wanted).await;
}

#[tokio::test]
async fn containers_of_one_service_stand_side_by_side() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let place = KeysPath::new("side-by-side");
    let bench = Bench::start(store.address, &place.0);
    let (one, two) = (member("one", "10.0.0.2"), member("two", "10.0.0.3"));
    bench.runs(&[one.clone(), two.clone()]);
    until_served(&store, &[(API, "10.0.0.2"), (&beside(&two), "10.0.0.3")]).await;
    for (name, address) in [("one", "10.0.0.2:80"), ("two", "10.0.0.3:80")] {
        let own = format!("/services/{name}/80-tcp");
        until("own name", || store.value(&own).as_deref() == Some(address)).await;
    }
    // Each keeps its place over a restart, also of the engine, and in whatever order the containers are told.
    let mut again = member("one", "10.0.0.4");
    again.container_id.clone_from(&one.container_id);
    bench.runs(&[two.clone(), again.clone()]);
    until_served(&store, &[(API, "10.0.0.4"), (&beside(&two), "10.0.0.3")]).await;
    bench.announcer.abort();
    let bench = Bench::start(store.address, &place.0);
    bench.runs(&[two.clone(), again]);
    let before = store.count("refresh=true");
    until("refresh", || store.count("refresh=true") > before + 8).await;
    until_served(&store, &[(API, "10.0.0.4"), (&beside(&two), "10.0.0.3")]).await;
    bench.runs(std::slice::from_ref(&two));
    until_served(&store, &[(API, "10.0.0.3")]).await;
    assert_eq!(store.count(&format!("DELETE /v2/keys{API}?")), 0);
    bench.stop().await;
    until_served(&store, &[]).await;
}

#[tokio::test]
async fn a_key_is_first_that_of_the_container_with_its_name() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let place = KeysPath::new("own-name");
    let bench = Bench::start(store.address, &place.0);
    let (other, own) = (member("other", "10.0.0.2"), container("api", "10.0.0.3"));
    bench.runs(std::slice::from_ref(&other));
    until_served(&store, &[(API, "10.0.0.2")]).await;
    bench.runs(&[other.clone(), own]);
    until_served(&store, &[(API, "10.0.0.3"), (&beside(&other), "10.0.0.2")]).await;
    bench.runs(std::slice::from_ref(&other));
    until_served(&store, &[(API, "10.0.0.2")]).await;
    bench.stop().await;
}

#[tokio::test]
async fn the_place_of_a_service_is_left_to_another_host_once() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let (place, other_place) = (KeysPath::new("leaves"), KeysPath::new("stays"));
    let leaves = Bench::start(store.address, &place.0);
    let (one, two) = (member("one", "10.0.0.2"), member("two", "10.0.0.3"));
    leaves.runs(&[one, two.clone()]);
    until_served(&store, &[(API, "10.0.0.2"), (&beside(&two), "10.0.0.3")]).await;
    let stays = Bench::start(store.address, &other_place.0);
    let far = member("far", "10.0.1.2");
    stays.runs(std::slice::from_ref(&far));
    let all = [
        (API, "10.0.0.2"),
        (&beside(&two), "10.0.0.3"),
        (&beside(&far), "10.0.1.2"),
    ];
    until_served(&store, &all).await;
    leaves.stop().await;
    until_served(&store, &[(API, "10.0.1.2")]).await;
    // Nobody was sent to the second one, which was about to go too.
    assert_eq!(
        store.count(&format!(
            "PUT /v2/keys{API}?prevValue=10.0.0.2:80 ttl=1&value=10.0.0.3:80"
        )),
        0
    );
    stays.stop().await;
}

#[tokio::test]
async fn the_next_engine_may_have_another_layout() {
    let store = FakeStore::start("127.0.0.1:0", Arc::default()).await;
    let place = KeysPath::new("layout");
    let one = member("one", "10.0.0.2");
    let json = format!("/services/_json/api/{}-80-tcp", &one.container_id[..12]);
    for (layout, there, gone) in [
        (RegistryLayout::Plain, API, json.as_str()),
        (RegistryLayout::Json, &json, API),
        (RegistryLayout::Plain, API, &json),
    ] {
        let bench = Bench::with_layout(store.address, &place.0, layout);
        bench.runs(std::slice::from_ref(&one));
        until(there, || {
            store.value(there).is_some() && store.value(gone).is_none()
        })
        .await;
        bench.announcer.abort();
    }
}

#[test]
fn a_service_may_have_the_name_of_its_container() {
    let mut same = container("api", "10.0.0.2");
    let label = ("com.docker.compose.service".to_owned(), "api".to_owned());
    same.labels.extend([label]);
    assert_eq!(wanted(&[same], "/services", None).len(), 1);
    let mut outside = member("one", "10.0.0.2");
    let name = ("SERVICE_NAME".to_owned(), "../../config".to_owned());
    outside.service_variables.extend([name]);
    let keys = wanted(std::slice::from_ref(&outside), "/services", None);
    let keys: Vec<_> = keys.iter().map(|found| found.key.as_str()).collect();
    assert_eq!(keys, ["/services/one/80-tcp"]);
    assert_eq!(refused_names(&[outside]).len(), 1);
}
