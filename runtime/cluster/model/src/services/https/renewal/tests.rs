//! Runs the issuer's steps against a model of Let's Encrypt, which shares neither code nor numbers with the rules.

use std::collections::BTreeMap;

use serde_json::json;

use super::*;
use crate::services::parse::tests::put;

const START: i64 = 1_800_000_000;
const MINUTE: i64 = 60;
const NAME: &str = "a.example";

/// A token bucket of <https://letsencrypt.org/docs/rate-limits/>. A token is `refill_secs` of `credit`.
struct Bucket {
    size: i64,
    refill_secs: i64,
    credit: i64,
    time: i64,
}

impl Bucket {
    fn new(size: i64, refill_secs: i64) -> Self {
        Self {
            size,
            refill_secs,
            credit: size * refill_secs,
            time: START,
        }
    }

    fn tokens(&self, now: i64) -> i64 {
        ((self.credit + now - self.time) / self.refill_secs).min(self.size)
    }

    fn spend(&mut self, now: i64) {
        assert!(
            self.tokens(now) > 0,
            "the limit of {} is exceeded after {} s",
            self.size,
            now - START
        );
        self.credit = (self.credit + now - self.time).min(self.size * self.refill_secs) - self.refill_secs;
        self.time = now;
    }
}

/// A name, as DNS and the CA see it.
struct Site {
    address: u8,
    passes_check: bool,
    is_valid: bool,
    failures: Bucket,
    consecutive_failures: Bucket,
    certificates: Bucket,
    /// The result of the last order's validation, once there is one.
    outcome: Option<bool>,
    orders: Vec<i64>,
    retry_after: i64,
}

impl Default for Site {
    fn default() -> Self {
        Self {
            address: 1,
            passes_check: false,
            is_valid: false,
            failures: Bucket::new(5, 12 * MINUTE),
            consecutive_failures: Bucket::new(1_152, 24 * 60 * MINUTE),
            certificates: Bucket::new(5, 34 * 60 * MINUTE),
            outcome: None,
            orders: Vec::new(),
            retry_after: 0,
        }
    }
}

impl Site {
    fn accept_order(&mut self, now: i64) {
        assert!(now >= self.retry_after, "Retry-After is obeyed");
        for bucket in [&self.failures, &self.consecutive_failures, &self.certificates] {
            assert!(
                bucket.tokens(now) > 0,
                "an order exceeds the limit of {} after {} s",
                bucket.size,
                now - START
            );
        }
        self.orders.push(now);
        self.outcome = None;
    }

    fn validate(&mut self, now: i64) -> bool {
        if self.outcome.is_none() && self.is_valid {
            self.certificates.spend(now);
            self.consecutive_failures = Self::default().consecutive_failures;
        } else if self.outcome.is_none() {
            self.failures.spend(now);
            self.consecutive_failures.spend(now);
        }
        *self.outcome.get_or_insert(self.is_valid)
    }
}

/// What ends an attempt early. A successor knows only what is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mishap {
    CaIsBusy,
    CrashAfterOrdering,
    CrashAfterStoring,
    CrashAfterValidating,
}

struct World {
    state: State,
    now: i64,
    sites: BTreeMap<String, Site>,
    account_orders: Bucket,
    random: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            state: State::default(),
            now: START,
            sites: BTreeMap::new(),
            account_orders: Bucket::new(300, 36),
            random: seed,
        }
    }

    fn below(&mut self, bound: u32) -> u32 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        u32::try_from(self.random >> 33).unwrap() % bound
    }

    fn site(&mut self, name: &str) -> &mut Site {
        self.sites.entry(name.to_owned()).or_default()
    }

    fn change(&mut self, name: &str, change: impl FnOnce(Name<'_>) -> NameRecord) {
        let name = Name::new(&self.state, name);
        let record = change(name);
        if record != name.record() {
            let write = name.write(&record);
            self.state.preview(&write);
        }
    }

    fn retry(&mut self) {
        put(&mut self.state, &setting_key(), &json!({}));
        for site in self.sites.values_mut() {
            site.retry_after = 0;
        }
    }

    fn has_certificate(&self, name: &str) -> bool {
        Name::new(&self.state, name).record().certificate.is_some()
    }

    /// One attempt of the issuer.
    fn attempt(&mut self, name: &str, mishap: Option<Mishap>) {
        let now = self.now;
        let step = Name::new(&self.state, name).step(now);
        if matches!(step, Step::Wait(_)) {
            return;
        }

        let addresses = BTreeSet::from([IpAddr::from([192, 0, 2, self.site(name).address])]);
        let misdirection = (!self.site(name).passes_check).then_some("elsewhere");
        self.change(name, |name| name.with_check(Some(&addresses), misdirection));
        let failure = |kind, retry_after| Failure {
            kind,
            retry_after,
            time: now,
            misdirection: misdirection.map(str::to_owned),
            ..Failure::default()
        };

        if step == Step::Check {
            let Some(reservation) = Name::new(&self.state, name).reserve_order(Some(&addresses), now) else {
                return;
            };
            self.state.preview(&reservation);
            self.site(name).accept_order(now);
            if !self.has_certificate(name) {
                self.account_orders.spend(now);
            }
            if mishap == Some(Mishap::CrashAfterOrdering) {
                return;
            }
            let order = Order {
                is_blind: misdirection.is_some(),
                ..Order::default()
            };
            self.change(name, |name| name.with_order(order, now));
        }

        if mishap == Some(Mishap::CaIsBusy) {
            self.site(name).retry_after = now + 20 * MINUTE;
            self.change(name, |name| {
                name.with_failure(failure(FailureKind::Unavailable, now + 20 * MINUTE))
            });
        }
        if matches!(mishap, Some(Mishap::CaIsBusy | Mishap::CrashAfterStoring)) {
            return;
        }
        let is_valid = self.site(name).validate(now);
        if mishap == Some(Mishap::CrashAfterValidating) {
            return;
        }

        self.change(name, |name| match name.record().order.unwrap() {
            _ if is_valid => name.with_certificate(certificate(now), now),
            order if order.is_blind => name.with_failure(failure(FailureKind::Blind, 0)),
            _ => name.with_failure(failure(FailureKind::Refused, 0)),
        });
    }

    /// Runs the issuer for [`NAME`] without mishaps.
    fn run(&mut self, seconds: i64) {
        for _ in 0..seconds / 30 {
            self.attempt(NAME, None);
            self.now += 30;
        }
    }
}

fn certificate(issued: i64) -> Certificate {
    Certificate {
        directory: LETS_ENCRYPT.to_owned(),
        issued,
        not_after: issued + 90 * DAY,
        ..Certificate::default()
    }
}

#[test]
fn no_limit_is_exceeded_in_a_month_of_broken_names_retries_and_failovers() {
    const MISHAPS: [Mishap; 4] = [
        Mishap::CaIsBusy,
        Mishap::CrashAfterOrdering,
        Mishap::CrashAfterStoring,
        Mishap::CrashAfterValidating,
    ];
    const NAMES: [&str; 4] = [
        "elsewhere.example",
        "firewalled.example",
        "rotating.example",
        "flapping.example",
    ];
    // The operator retries incessantly, now and then, or almost never.
    for (seed, rounds_per_retry) in [(1, 2), (2, 30), (3, 5_000)] {
        let mut world = World::new(seed);
        world.site("firewalled.example").passes_check = true;
        while world.now < START + 31 * DAY {
            world.site("rotating.example").address = u8::try_from(world.below(9)).unwrap();
            world.site("flapping.example").passes_check = world.below(2) == 0;
            if world.below(rounds_per_retry) == 0 {
                world.retry();
            }
            for name in NAMES {
                let mishap = MISHAPS.get(world.below(16) as usize).copied();
                world.attempt(name, mishap);
            }
            let max_pause = if world.below(4) == 0 { 1_500 } else { 30 };
            world.now += i64::from(world.below(max_pause));
        }

        // Even an operator who has used everything up gets a certificate within a day.
        world.retry();
        for name in NAMES {
            world.site(name).is_valid = true;
            world.attempt(name, None);
        }
        world.now += DAY;
        world.retry();
        for name in NAMES {
            world.attempt(name, None);
            assert!(world.has_certificate(name), "seed {seed}: {name}");
        }
    }
}

#[test]
fn five_hundred_names_keep_the_accounts_limit_and_delay_no_renewal() {
    let mut world = World::new(0);
    world.change(NAME, |name| {
        name.with_certificate(certificate(START - 61 * DAY), START - 61 * DAY)
    });
    let names = Vec::from_iter((0..499).map(|number| format!("n{number}.example")));
    for round in 0..15 {
        for name in &names {
            world.site(name).is_valid = round > 0;
            world.attempt(name, None);
        }
        world.site(NAME).is_valid = true;
        world.attempt(NAME, None);
        assert_eq!(world.site(NAME).orders, [START]);
        world.retry();
        world.now += 30 * MINUTE;
    }
    assert!(names.iter().all(|name| world.has_certificate(name)));
}

#[test]
fn certificates_that_are_renewed_at_once_keep_the_limit_for_duplicates() {
    let mut world = World::new(0);
    world.site(NAME).is_valid = true;
    while world.now < START + 31 * DAY {
        world.attempt(NAME, None);
        world.change(NAME, |name| {
            let mut record = name.record();
            record.certificate.as_mut().unwrap().plan_renewal(0);
            record
        });
        world.now += HOUR;
    }
    assert_eq!(world.site(NAME).orders.len(), 4 + 31 * 24 / 34);
}

/// <https://github.com/Dokploy/dokploy/issues/3724>: there was no retry after DNS was corrected.
#[test]
fn a_corrected_name_is_ordered_at_the_next_check() {
    type Correction = fn(&mut World);
    let corrections: [(bool, Correction); 4] = [
        (false, |world| world.site(NAME).passes_check = true),
        (false, |world| world.site(NAME).address = 2),
        (true, |world| world.site(NAME).address = 2),
        (true, World::retry),
    ];
    for (row, (passes_check, correct)) in corrections.into_iter().enumerate() {
        for broken_for in [MINUTE, 3 * MINUTE, 13 * MINUTE, DAY] {
            let mut world = World::new(0);
            world.site(NAME).passes_check = passes_check;
            world.run(broken_for);
            world.site(NAME).is_valid = true;
            correct(&mut world);
            world.run(30);
            assert!(world.has_certificate(NAME), "row {row} after {broken_for} s");
        }
    }
}

#[test]
fn changed_answers_cause_three_orders_a_day() {
    let mut world = World::new(0);
    for address in 0..100 {
        world.site(NAME).address = address;
        world.run(2 * MINUTE);
    }
    let minutes = Vec::from_iter(world.site(NAME).orders.iter().map(|time| (time - START) / MINUTE));
    assert_eq!(minutes, [0, 2, 4, 6]);
}

#[test]
fn the_last_attempt_is_the_operators_and_the_next_comes_at_the_stated_time() {
    let mut world = World::new(0);
    for round in 0..20 {
        world.site(NAME).passes_check = round % 2 == 0;
        world.run(30);
    }
    assert_eq!(world.site(NAME).orders.len(), 4);
    assert!(Name::new(&world.state, NAME).is_retry_sooner(world.now));
    world.retry();
    world.run(30);
    assert_eq!(world.site(NAME).orders.len(), 5);

    world.retry();
    assert_eq!(Name::new(&world.state, NAME).next_order(world.now), START + 12 * MINUTE);
    // What the checks store in the meantime does not undo the retry.
    world.site(NAME).passes_check = true;
    world.run(5 * MINUTE);
    assert_eq!(world.site(NAME).orders[5..], [START + 12 * MINUTE]);
}

#[test]
fn a_retry_during_an_order_outlasts_its_failure() {
    let mut world = World::new(0);
    world.attempt(NAME, Some(Mishap::CrashAfterValidating));
    world.site(NAME).is_valid = true;
    world.retry();
    world.run(MINUTE);
    assert!(world.has_certificate(NAME));
}

#[test]
fn the_orders_of_version_0_3_0_count() {
    let mut world = World::new(0);
    let failure = json!({ "kind": "refused", "count": 1, "time": START, "retry_after": 0, "misdirection": null });
    let attempts = [START; 4];
    let record = json!({ "certificate": null, "order": null, "attempts": attempts, "failure": failure });
    put(&mut world.state, &name_key(NAME), &record);
    assert_eq!(Name::new(&world.state, NAME).next_order(START), START + 24 * MINUTE);
    world.retry();
    assert!(Name::new(&world.state, NAME).may_order(START));
}
