//! Tests of the order of commands.

use std::collections::BTreeMap;

use berth_wire::ids::ServiceId;
use berth_wire::labels::{COMPOSE_PROJECT_LABEL, COMPOSE_SERVICE_LABEL};
use serde_json::json;

use super::*;
use crate::services::commands::tests::{commit, deploy_spec};
use crate::services::commands::{create_service, remove_service};
use crate::services::guard::tests::Store;
use crate::services::parse::tests::{cluster, spec_with};

/// A store with the service `shop_web`.
fn store_with_web() -> (Store, Service) {
    let mut web = Service::new(ServiceId::new("web"));
    web.name = "shop_web".to_owned();
    let labels = json!({ COMPOSE_PROJECT_LABEL: "shop", COMPOSE_SERVICE_LABEL: "web" });
    web.current.spec = json!({ "Labels": labels }).try_into().unwrap();

    let mut store = Store::default();
    store.put("services/web", &web);
    (store, web)
}

/// Starts a command such as `up`, `up web` or `down`.
fn start(store: &mut Store, line: &str) -> (Ticket, Claim) {
    let mut words = line.split(' ');
    let command = serde_json::from_value(json!(words.next())).unwrap();
    let (transaction, ticket) = take_number(&store.state, "shop", command, 0).unwrap().unwrap();
    assert!(store.write(&transaction));

    let services = words.map(str::to_owned).collect();
    let claim = Claim {
        is_whole: !line.contains(' '),
        services,
        ..Claim::default()
    };
    (ticket, claim)
}

fn put_stamp(store: &mut Store, (ticket, claim): &(Ticket, Claim)) {
    assert!(store.write(&stamp(&store.state, ticket, claim).unwrap()));
}

fn record_ttl(transaction: &Transaction) -> Option<u64> {
    match &transaction.writes[0] {
        Write::Set(set) if set.key == keys::order_record("shop") => set.ttl,
        other @ (Write::Set(_) | Write::Delete(_)) => panic!("{other:?}"),
    }
}

#[test]
fn a_later_stamp_refuses_what_it_covers_whoever_stamps_first() {
    let subjects = [Subject::Service("web"), Subject::Service("api"), Subject::Shared];
    for (older, newer, refused) in [
        ("up", "up", [true, true, true]),
        ("up", "rollback", [true, true, true]),
        ("up web", "down", [true, true, true]),
        ("up", "up web", [true, false, false]),
        ("up api", "up web", [true, false, false]),
        ("up", "down web", [true, false, false]),
        ("rollback", "up web", [true, false, true]),
        ("down", "up web", [true, false, true]),
        ("down", "up", [true, true, true]),
        ("down", "down", [false, false, false]),
    ] {
        for order in [[0, 1], [1, 0]] {
            let (mut store, _) = store_with_web();
            let commands = [start(&mut store, older), start(&mut store, newer)];
            for (ticket, claim) in order.map(|index| &commands[index]) {
                if let Ok(transaction) = stamp(&store.state, ticket, claim) {
                    assert!(store.write(&transaction));
                }
            }

            let refusals = |ticket| subjects.map(|subject| check(&store.state, ticket, subject).is_err());
            assert_eq!(refusals(Some(&commands[0].0)), refused, "{older}, then {newer}");
            assert_eq!(refusals(Some(&commands[1].0)), [false; 3], "{older}, then {newer}");
            assert_eq!(refusals(None), [false; 3]);
        }
    }
}

#[test]
fn a_later_down_does_not_hide_a_deploy_from_an_earlier_one() {
    for (lines, subject, is_refused) in [
        (["down", "up", "down"], Subject::Shared, true),
        (["down", "up web", "down"], Subject::Shared, true),
        (["down", "up web", "down web"], Subject::Service("web"), true),
        (["down web", "rollback", "down"], Subject::Service("web"), true),
        (["down api", "up web", "down"], Subject::Service("api"), false),
    ] {
        let (mut store, _) = store_with_web();
        let commands = lines.map(|line| start(&mut store, line));
        for command in &commands {
            put_stamp(&mut store, command);
        }

        let refusals = commands.map(|(ticket, _)| check(&store.state, Some(&ticket), subject).is_err());
        assert_eq!(refusals, [is_refused, true, false], "{lines:?}");
    }
}

#[test]
fn a_number_alone_overtakes_nothing_and_a_stamp_fails_a_write_under_way() {
    let (mut store, _) = store_with_web();
    let older = start(&mut store, "up");
    let mut newer = start(&mut store, "up");
    put_stamp(&mut store, &older);
    let write = |state: &State| fence(state, Some(&older.0), Subject::Service("web"), Transaction::default());
    let under_way = write(&store.state).unwrap();
    assert!(store.write(&under_way));

    newer.0.who = "ann\n@laptop".to_owned();
    newer.0.commit = "abc1234".to_owned();
    put_stamp(&mut store, &(accept(newer.0).unwrap(), newer.1));
    assert!(!store.write(&under_way));
    assert_eq!(
        write(&store.state).unwrap_err().to_string(),
        "project shop: overtaken by a later up, which ann@laptop started at 1970-01-01T00:00:00Z with commit abc1234"
    );
}

#[test]
fn a_write_covers_a_dependency() {
    let subject = Subject::Service("db");
    let (mut store, _) = store_with_web();
    let (older, newer) = (start(&mut store, "up"), start(&mut store, "up web"));
    put_stamp(&mut store, &newer);
    assert_eq!(check(&store.state, Some(&older.0), subject), Ok(()));
    assert!(store.write(&fence(&store.state, Some(&newer.0), subject, Transaction::default()).unwrap()));
    assert!(check(&store.state, Some(&older.0), subject).is_err());
}

#[test]
fn a_claim_is_refused_only_for_a_change_that_no_twin_makes() {
    for (changes, fingerprints, is_refused) in [
        ("web", [None, None], true),
        ("web", [Some(1), Some(2)], true),
        ("web", [Some(1), Some(1)], false),
        ("api", [None, None], false),
    ] {
        let (mut store, _) = store_with_web();
        let (mut older, mut newer) = (start(&mut store, "up"), start(&mut store, "up web"));
        [older.0.fingerprint, newer.0.fingerprint] = fingerprints;
        older.1.changes.insert(changes.to_owned());
        put_stamp(&mut store, &newer);

        assert_eq!(stamp(&store.state, &older.0, &older.1).is_err(), is_refused);
        assert_eq!(standing(&store.state, &older.0, &older.1).error.is_some(), is_refused);
    }
}

#[test]
fn a_name_means_the_later_image_unless_both_were_built_alike_side_by_side() {
    let image = |id: &str, inputs: &str, is_requested| {
        let (id, inputs) = (id.to_owned(), Some(inputs.to_owned()));
        let image = BuiltImage {
            id,
            inputs,
            is_requested,
        };
        BTreeMap::from([("app".to_owned(), image)])
    };
    for (inputs, is_requested, is_concurrent, expected) in [
        ("same", false, true, "old"),
        ("same", true, true, "new"),
        ("same", false, false, "new"),
        ("other", false, true, "new"),
    ] {
        let (mut store, _) = store_with_web();
        let mut older = start(&mut store, "up api");
        older.1.images = image("old", "same", false);
        let early = is_concurrent.then(|| start(&mut store, "up web"));
        put_stamp(&mut store, &older);
        let mut newer = early.unwrap_or_else(|| start(&mut store, "up web"));
        newer.1.images = image("new", inputs, is_requested);
        put_stamp(&mut store, &newer);
        put_stamp(&mut store, &older);

        for (ticket, claim) in [older, newer] {
            assert_eq!(standing(&store.state, &ticket, &claim).images["app"].id, expected);
        }
    }
}

#[test]
fn the_record_expires_only_without_services_and_numbers_still_grow() {
    let (mut store, web) = store_with_web();
    let (transaction, _) = take_number(&store.state, "shop", Command::Up, 0).unwrap().unwrap();
    assert_eq!(record_ttl(&transaction), None);

    let down = start(&mut store, "down");
    put_stamp(&mut store, &down);
    let removal = remove_service(&store.state, &web.id, 0).unwrap();
    let removals = [None, Some(&down.0)].map(|ticket| fence_removal(&store.state, ticket, &web, removal.clone()));
    let removals = removals.map(Result::unwrap);
    assert_eq!(removals.each_ref().map(record_ttl), [Some(86_400); 2]);
    assert!(store.write(&removals[1]));

    let up = start(&mut store, "up");
    put_stamp(&mut store, &up);
    let creation = TransactionBuilder::default().set(keys::service(&web.id), &web).build();
    let creation = fence(&store.state, Some(&up.0), Subject::Service(&web.name), creation);
    assert_eq!(record_ttl(&creation.unwrap()), None);

    store.delete("order/shop");
    assert!(take_number(&store.state, "shop", Command::Down, 0).unwrap().is_none());
    assert!(start(&mut store, "up").0.number > up.0.number);
}

#[test]
fn only_a_deploy_waits_for_the_upgrade_of_all_hosts() {
    let (mut store, _) = store_with_web();
    store.put("hosts/old", &json!({ "name": "old", "version": "0.4.0" }));

    let is_numbered = |command| take_number(&store.state, "shop", command, 0).is_ok_and(|taken| taken.is_some());

    assert_eq!(
        [Command::Up, Command::Rollback, Command::Down].map(is_numbered),
        [false, true, true]
    );
    assert_eq!(take_number(&store.state, "a/b", Command::Up, 0), Ok(None));
}

#[test]
fn only_the_same_spec_and_image_change_nothing() {
    let deploy = |image, label| deploy_spec(image, &spec_with("Labels", json!({ "a": label })));
    let mut state = cluster();
    assert!(unchanged_service(&state, &deploy("1", "x")).is_none());
    commit(&mut state, |state| {
        create_service(state, &ServiceId::new("web"), &deploy("1", "x"))
    });
    for (image, label, is_unchanged) in [("1", "x", true), ("2", "x", false), ("1", "y", false)] {
        assert_eq!(unchanged_service(&state, &deploy(image, label)).is_some(), is_unchanged);
    }
}

#[test]
fn replaced_data_is_held_while_deploys_of_single_services_may_need_it() {
    let replace = |store: &mut Store, ticket: &Ticket, version: usize| {
        let secret = Secret {
            id: "x".to_owned(),
            version: version.to_string(),
            ..Secret::default()
        };
        let write = TransactionBuilder::default().set(keys::secret("x"), &secret).build();
        assert!(store.write(&fence_secret(&store.state, Some(ticket), &secret, write).unwrap()));
        Vec::from_iter(held_versions(&store.state.services).map(str::to_owned))
    };
    let (mut store, _) = store_with_web();
    let (api, web) = (start(&mut store, "up api"), start(&mut store, "up web"));
    put_stamp(&mut store, &web);
    assert!(replace(&mut store, &web.0, 0).is_empty());
    put_stamp(&mut store, &api);
    assert_eq!(replace(&mut store, &api.0, 1), ["1"]);
    assert_eq!(replace(&mut store, &web.0, 2), ["1", "0"]);

    // A command whose data is stored already writes none.
    let mut unchanged = start(&mut store, "up worker");
    unchanged.1.files.insert("x".to_owned());
    put_stamp(&mut store, &unchanged);
    assert_eq!(replace(&mut store, &web.0, 3), ["1", "0", "3"]);
    assert_eq!(store.state.services.secrets["x"].version, "2");

    for version in 4..20 {
        assert_eq!(
            replace(&mut store, &api.0, version).len(),
            version.min(MAX_HELD_VERSIONS)
        );
    }

    store.delete("secrets/x");
    assert_eq!(held_versions(&store.state.services).count(), 0);

    let whole = start(&mut store, "up");
    put_stamp(&mut store, &whole);
    for version in [20, 21] {
        assert!(replace(&mut store, &whole.0, version).is_empty());
    }
}
