//! `berth https retry`. The scheduler's tests cover the CA's limits over longer times.

use super::*;

#[test]
fn retry_orders_at_once_until_the_allowance_is_used() {
    let site = Site::start(1);
    assert_prints(&site.berth("https retry"), 0, &["nothing to retry"]);

    // Nothing listens there.
    site.resolver.point(SHOP, &[site.hosts().lan.bridge_address()]);
    site.create("shop", SHOP, "").ok();
    for failed_count in 1..=5 {
        let route = site.expect_route(SHOP, |route| route["problem"].to_string().contains("Next order: 2"));
        assert_eq!(site.ca.failed_validation_count(), failed_count);
        let is_retry_advised = route["problem"].to_string().contains("berth https retry");
        assert!(is_retry_advised, "{route}");
        site.berth("https retry").ok();
    }

    // The sixth order waits, and no further retry would bring it forward.
    let output = site.berth("https");
    assert_prints(&output, 1, &["Next order: 2"]);
    assert!(!output.stdout.contains("berth https retry"), "{}", output.stdout);
    assert_eq!(site.ca.order_count(), 5);
}
