//! Tests of what a protection refuses, and of what it leaves to deploys.

use super::*;
use crate::services::Revision;
use crate::services::guard::tests::Store;

fn put_service(store: &mut Store, project: &str, name: &str, volume: &str) {
    let mut revision = Revision::default();
    revision.spec.volumes.insert(volume.to_owned());

    let mut service = Service {
        name: format!("{project}_{name}"),
        ..Service::new(ServiceId::new(name))
    };
    service.current.revision = name.to_owned();
    service.current.settings.replicas = Some(1);
    service.current.spec = serde_json::json!({ "Labels": { STACK_LABEL: project } })
        .try_into()
        .unwrap();

    store.put(&format!("service-revisions/{name}"), &revision);
    store.put(&format!("services/{name}"), &service);
}

/// The protected project `shop` with `web` and `db`, beside `blog`.
fn protected_shop() -> Store {
    let mut store = Store::default();
    put_service(&mut store, "shop", "web", "cache-{{.Task.Slot}}");
    put_service(&mut store, "shop", "db", "external");
    put_service(&mut store, "blog", "posts", "shop_posts");
    assert!(store.write(&protect(&store.state, "shop").unwrap()));
    store
}

fn removes(store: &mut Store, name: &str, ticket: Option<&Ticket>) -> bool {
    remove_service(&store.state, &ServiceId::new(name), ticket, 1).is_ok_and(|removal| store.write(&removal))
}

#[test]
fn only_a_deploy_of_the_project_removes_its_last_service() {
    for (sender, is_removed) in [
        (None, false),
        (Some(("shop", Command::Up)), true),
        (Some(("shop", Command::Rollback)), true),
        (Some(("shop", Command::Down)), false),
        (Some(("blog", Command::Up)), false),
    ] {
        let ticket = sender.map(|(project, command)| Ticket {
            project: project.to_owned(),
            command,
            ..Ticket::default()
        });

        let mut store = protected_shop();
        assert!(removes(&mut store, "posts", None) && removes(&mut store, "web", None));
        assert_eq!(removes(&mut store, "db", ticket.as_ref()), is_removed, "{sender:?}");
    }
}

#[test]
fn two_removals_cannot_each_leave_the_last_service_to_the_other() {
    let mut store = protected_shop();
    let [web, db] = ["web", "db"].map(|name| remove_service(&store.state, &ServiceId::new(name), None, 1).unwrap());
    assert!(store.write(&web) && !store.write(&db));
    assert!(check_discard(&store.state).is_err());

    assert!(store.write(&unprotect(&store.state, "shop")));
    assert_eq!(check_discard(&store.state), Ok(()));
    assert!(removes(&mut store, "db", None));
}

#[test]
fn a_volume_is_protected_by_its_label_or_its_user() {
    let mut store = protected_shop();
    store.add_host("a");
    let protected = ProtectedVolumes::on_host(&store.state, &HostId::new("a"));

    for (volume, label, is_kept, is_known_by_name) in [
        ("external", None, true, true),
        ("cache-7", None, true, true),
        ("shop_unused", Some((COMPOSE_PROJECT_LABEL, "shop")), true, false),
        ("shop_unused", Some((STACK_LABEL, "shop")), true, false),
        ("shop_posts", Some((COMPOSE_PROJECT_LABEL, "blog")), false, false),
        ("external.moved-0123456789ab", None, false, false),
    ] {
        let labels = BTreeMap::from_iter(label.map(|(name, value)| (name.to_owned(), value.to_owned())));
        assert_eq!(protected.veto(volume, &labels).is_some(), is_kept, "{volume}");
        assert_eq!(
            check_giving_up(&store.state, volume).is_err(),
            is_known_by_name,
            "{volume}"
        );
    }
}

#[test]
fn protecting_needs_a_valid_name() {
    let store = Store::default();
    for name in ["", "_hidden", "a/b", "..", &"a".repeat(MAX_NAME_BYTES + 1)] {
        assert!(matches!(protect(&store.state, name), Err(CommandError::Invalid(_))));
    }
}
