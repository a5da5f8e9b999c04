//! `docker search` against two local registries, one with a search endpoint and one without.

use berth_harness::{ProxyRules, Registry, RegistryProxy};

use crate::registry::run_berth;
use crate::{TestBench, skip_on_reference, with_each_client};

const SEARCH_RESULTS: &str = r#"{"num_results": 3, "results": [
    {"name": "team/app", "description": "All that\nan app needs", "star_count": 12, "is_official": false, "is_automated": true},
    {"name": "app", "description": "", "star_count": 7, "is_official": true},
    {"name": "other/app", "description": null, "star_count": 0}
]}"#;

/// Starts a registry proxy that returns canned search results.
fn start_search_proxy(registry: &Registry) -> RegistryProxy {
    let rules = ProxyRules {
        search_response: Some(SEARCH_RESULTS.to_owned()),
        ..ProxyRules::default()
    };
    RegistryProxy::open(registry.address(), rules)
}

#[test]
fn docker_search_queries_the_registry_in_the_search_term() {
    with_each_client(&[], |bench| {
        let registry = Registry::start(&bench.scratch);
        let gate = start_search_proxy(&registry);
        let docker = &bench.docker;
        let names = |flags: &[&str], term: &str| {
            let term = format!("{}/{term}", gate.address());
            let all = [&["search", "--format", "{{.Name}}"], flags, &[&term]].concat();
            docker.ok(&all).replace('\n', " ")
        };
        assert_eq!(names(&[], "team/app"), "team/app app other/app");
        let requests = gate.take_request_log();
        assert!(
            requests.iter().any(|line| line == "GET /v1/search?q=team%2Fapp&n=25"),
            "{requests:?}"
        );
        assert_eq!(names(&["--filter", "stars=7"], "app"), "team/app app");
        assert_eq!(names(&["--filter", "is-official=true"], "app"), "app");
        names(&["--limit", "3"], "app");
        assert!(gate.take_request_log().iter().any(|line| line.ends_with("?q=app&n=3")));
        let term = format!("{}/app", gate.address());
        docker
            .run(&["search", "--limit", "101", &term])
            .assert_fails("Limit 101 is outside the range of [1, 100]");
        docker
            .run(&["search", "--filter", "stars=many", &term])
            .assert_fails("Invalid filter 'stars=many'");
        let other = format!("{}/app", registry.address());
        docker
            .run(&["search", &other])
            .assert_fails("Unexpected status code 404");
    });
}

#[test]
fn berth_search_lists_results() {
    if skip_on_reference("the berth CLI") {
        return;
    }
    let bench = TestBench::new();
    let registry = Registry::start(&bench.scratch);
    let gate = start_search_proxy(&registry);
    let term = format!("{}/app", gate.address());
    let found = run_berth(&bench, &["search", "-f", "stars=1", &term]);
    let lines: Vec<Vec<&str>> = found
        .ok()
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(lines[0], ["NAME", "DESCRIPTION", "STARS", "OFFICIAL"]);
    assert_eq!(lines[1], ["team/app", "All", "that", "an", "app", "needs", "12"]);
    assert_eq!(lines[2], ["app", "7", "[OK]"]);
    let other = format!("{}/app", registry.address());
    run_berth(&bench, &["search", &other]).assert_fails("has no search");
    drop(registry);
    bench.finish();
}
