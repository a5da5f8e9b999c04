//! Tests of a deploy's documents: their staging, what they own, and their end.

use berth_wire::clock::NANOS_PER_SECOND;
use berth_wire::deploys::Adjustment;

use super::*;
use crate::schema::{Scope, to_json};
use crate::services::deploys::expiry::delete_expired;
use crate::services::deploys::{cancel, cancel_all, cancel_early};
use crate::services::ownership::{Owned, deploy_versions, image_owner};
use crate::submit::draft::MAX_UNFINISHED_DEPLOYS;

/// Files that exceed a transaction by their specs, by their data and by the number of their secrets.
fn large_files() -> Files {
    let names = Vec::from_iter((0..20).map(|number| format!("s{number}:image")));
    let mut files = Files::of(&names.join(" "));
    for service in &mut files.up.services {
        service.spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!([format!("A={}", "a".repeat(100_000))]);
    }
    for number in 0..120 {
        let bytes = if number < 3 { 1_366_000 } else { 1 };
        files.secrets.insert(format!("key{number}"), "a".repeat(bytes));
    }
    files
}

impl Shop {
    /// Stores all of a deploy but its last transaction, and returns that.
    fn stage(&mut self, checked: &CheckedUp) -> Transaction {
        loop {
            match checked.draft(self.state()).unwrap().next_write(self.state()).unwrap() {
                Next::Stage(part) => self.write(&part),
                Next::Commit(head) => return head,
                other @ (Next::Unchanged(..) | Next::Stored | Next::Outdated) => panic!("{other:?}"),
            }
        }
    }

    fn expire(&mut self) {
        for deletion in delete_expired(self.state(), None, TransactionBuilder::default) {
            self.write(&deletion);
        }
    }
}

#[test]
fn a_large_deploy_is_staged_and_counts_only_with_its_head() {
    let mut shop = Shop::new();
    let request = shop.start(Command::Up);
    let checked = shop.check(&request, &large_files()).unwrap();
    let owners = shop.state().services.order.clone();

    let head = shop.stage(&checked);
    shop.expire();
    let services = &shop.state().services;
    assert!(services.unfinished_deploys().next().is_none() && services.secrets.is_empty() && services.order == owners);
    let owned = BTreeSet::from_iter(deploy_versions(services));
    assert!(services.secret_data.len() >= 3 && services.secret_data.keys().all(|one| owned.contains(one.as_str())));

    shop.write(&head);
    assert!(matches!(shop.submit(|state| checked.draft(state)), Ok(Next::Stored)));
    assert_eq!(discard(shop.state(), &request), None);
    shop.finish(&request);

    let services = &shop.state().services;
    assert_eq!((services.live().count(), services.secrets.len()), (20, 120));
    assert!(matches!(shop.submit(|state| checked.draft(state)), Ok(Next::Stored)));
}

#[test]
fn parts_without_a_head_expire_or_are_discarded() {
    for is_discarded in [false, true] {
        let mut shop = Shop::new();
        let request = shop.start(Command::Up);
        let checked = shop.check(&request, &large_files()).unwrap();
        let head = shop.stage(&checked);

        if is_discarded {
            shop.write(&discard(shop.state(), &request).unwrap());
        } else {
            shop.store.delete("deploys/shop.d1/staging");
            shop.expire();
        }

        assert!(!shop.store.write(&head));
        assert!(shop.state().services.deploys.is_empty());
        assert_eq!(shop.state().sizes.of_other_deploys("none"), 0);
    }
}

#[test]
fn a_second_request_with_one_id_replaces_the_parts_of_the_first() {
    let mut shop = Shop::new();
    let request = shop.start(Command::Up);
    let mut large = large_files();
    large.secrets.clear();
    let first_head = shop.stage(&shop.check(&request, &large).unwrap());

    shop.up(&request, &Files::of("web:1")).unwrap();

    assert!(!shop.store.write(&first_head));
    assert_eq!(
        Vec::from_iter(shop.deploy(&request).steps().map(|step| &step.name)),
        ["web"]
    );
}

#[test]
fn a_deploy_owns_its_images_and_data_until_it_ends() {
    let mut shop = Shop::new();
    let request = shop.start(Command::Up);
    shop.up(&request, &Files::of("web:new").with_key("one")).unwrap();
    shop.make_resources(&request);
    let owned = |state: &State| {
        let on_host = Owned::on_host(state, &HostId::new("a"));
        let versions = Vec::from_iter(deploy_versions(&state.services));
        json!([image_owner(state, "new"), on_host.owner("new"), versions])
    };
    assert_eq!(owned(shop.state()), json!(["shop_web", "shop_web", ["d1-key-data"]]));

    shop.end(&request, 0);

    assert_eq!(owned(shop.state()), json!([null, null, []]));
}

#[test]
fn a_cancellation_fails_the_write_under_way() {
    let mut shop = Shop::new();
    let request = shop.start(Command::Up);
    shop.up(&request, &Files::of("web:1")).unwrap();
    let under_way = shop.step_write(&request, "web");

    shop.write(&cancel(shop.state(), "shop", "d1", "ann").unwrap());
    assert!(!shop.store.write(&under_way));

    assert_eq!(cancel(shop.state(), "shop", "d1", "bob"), Ok(Transaction::default()));
    shop.end(&request, 0);
    assert_eq!(cancel(shop.state(), "shop", "d1", "bob"), Ok(Transaction::default()));
    assert!(matches!(
        cancel(shop.state(), "blog", "d1", "bob"),
        Err(CommandError::NotFound(_))
    ));
}

#[test]
fn of_a_submission_and_its_early_cancellation_only_the_first_is_stored() {
    for is_cancelled_first in [true, false] {
        let mut shop = Shop::new();
        let request = shop.start(Command::Up);
        let checked = shop.check(&request, &Files::of("web:1")).unwrap();
        let head = shop.stage(&checked);
        let cancellation = cancel_early("shop", "d1", "ann", 0).unwrap();

        if is_cancelled_first {
            shop.write(&cancellation);
            assert!(!shop.store.write(&head));
        } else {
            shop.write(&head);
            assert!(!shop.store.write(&cancellation));
        }

        assert!(matches!(shop.submit(|state| checked.draft(state)), Ok(Next::Stored)));
        assert_eq!(shop.state().services.deploys.is_empty(), is_cancelled_first);
    }
    assert_eq!(cancel_early("shop", "d1/head", "ann", 0), None);
}

#[test]
fn results_from_the_future_expire_no_others() {
    let mut shop = Shop::new();
    for (project, hours) in [("wiki", 0), ("blog", 72), ("docs", 72), ("shop", 0)] {
        let result = DeployResult {
            project: project.to_owned(),
            ended: hours * 3600 * NANOS_PER_SECOND,
            ..DeployResult::default()
        };
        shop.store.put(&format!("deploy-results/{project}.1"), &result);
        shop.expire();
    }

    assert_eq!(shop.state().services.deploy_results.len(), 4);
}

#[test]
fn a_restore_cancels_each_unfinished_deploy() {
    let mut shop = Shop::running(&Files::of("web:1"));
    let down = shop.start(Command::Down);
    shop.down(&down, None).unwrap();
    let backup = [(keys::deploy("shop.d2", "head"), to_json(&shop.deploy(&down).head.value))].into();

    let writes = crate::writes_after_restore(&backup);
    shop.write(&Transaction {
        conditions: Vec::new(),
        writes,
    });

    assert_eq!(shop.deploy(&down).documents.cancellation.as_ref().unwrap().who, None);
    assert!(cancel_all(shop.state()).is_empty());
}

#[test]
fn old_results_go_but_the_last_ones_stay_with_the_services() {
    // The clock is the end of another project's deploys.
    let remaining_after = |shop: &mut Shop, hours: i64| {
        let result = DeployResult {
            project: "blog".to_owned(),
            ended: hours * 3600 * NANOS_PER_SECOND,
            ..DeployResult::default()
        };
        for number in 1..=3 {
            shop.store.put(&format!("deploy-results/blog.{number}"), &result);
        }
        shop.expire();
        let results = shop.state().services.deploy_results.keys();
        Vec::from_iter(results.filter_map(|name| Some(name.strip_prefix("shop.")?.to_owned())))
    };

    let mut shop = Shop::running(&Files::of("web:1"));
    let scale = [Adjustment {
        name: "web".to_owned(),
        replicas: Some(2),
    }];
    for _ in 0..40 {
        let request = shop.request();
        shop.submit(|state| Draft::adjust(state, &request, &scale)).unwrap();
        shop.end(&request, 0);
    }

    assert_eq!(remaining_after(&mut shop, 0).len(), 33);
    assert_eq!(remaining_after(&mut shop, 25), ["d1", "d41"]);

    shop.store.delete("services/d1-web");
    assert_eq!(remaining_after(&mut shop, 23), ["d1", "d41"]);
    assert!(remaining_after(&mut shop, 25).is_empty());
}

#[test]
fn limits_keep_out_a_further_up_but_no_down() {
    let mut shop = Shop::running(&Files::of("web:1"));
    let accepted = (0..=MAX_UNFINISHED_DEPLOYS).take_while(|_| {
        let request = shop.request();
        shop.up(&request, &Files::of("web:2")).is_ok()
    });
    assert_eq!(accepted.count(), MAX_UNFINISHED_DEPLOYS);
    let down = shop.start(Command::Down);
    assert!(shop.down(&down, None).is_ok());

    let mut shop = Shop::new();
    let mut host = HostDocument::clone(&shop.state().hosts["a"]);
    host.memory = 4 << 20;
    shop.store.put("hosts/a", &host);
    let mut files = Files::of("web:1");
    files.service("web").spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!([format!("A={}", "a".repeat(100_000))]);
    let errors = [(); 4].map(|()| {
        let request = shop.request();
        shop.up(&request, &files).err().map(|error| error.to_string())
    });
    assert_eq!(errors[..3], [None, None, None]);
    assert!(
        errors[3].as_ref().unwrap().contains("would take more than 1 MiB"),
        "{errors:?}"
    );
}

#[test]
fn an_unreadable_part_holds_its_project_until_the_deploy_is_deleted() {
    let mut shop = Shop::running(&Files::of("web:1"));
    let request = shop.start(Command::Up);
    shop.up(&request, &Files::of("web:2")).unwrap();
    let under_way = shop.step_write(&request, "web");

    shop.store.put("deploys/shop.d2/parts/0", &"damaged");
    let scopes = [Scope::Project("shop"), Scope::Owners, Scope::Project("blog")];
    assert_eq!(scopes.map(|scope| shop.state().is_held(scope)), [true, true, false]);
    assert!(shop.state().check_holds(&under_way).is_err());

    shop.write(&shop.state().repair("deploys/shop.d2/parts/0", None).unwrap());
    assert!(shop.state().services.deploys.is_empty() && shop.state().unreadable.is_empty());
}
