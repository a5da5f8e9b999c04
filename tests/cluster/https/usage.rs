//! A service that is starved of processor time, then of memory, and then made slow.

use berth_harness::{Hosts, request_unix};
use berth_wire::usage::{Row, UsageReport};

use super::site::expect_slowly;
use super::*;

const PROJECT: &str = "
services:
  web:
    image: web
    environment: {PAGE: shop, STRAIN: '${STRAIN}'}
    labels: {berth.https: shop.example.com}
    cpus: ${CPUS}
    mem_limit: 48m
    memswap_limit: 48m
    deploy: {update_config: {monitor: 200ms}}
";

type Symptom = fn(&Row) -> bool;

/// Each release's `.env`, the number of requests that it gets, and what those cause.
const RELEASES: [(&str, u32, Symptom); 3] = [
    ("STRAIN=processor\nCPUS=0.1", 1, |row| {
        row.throttled_percent > row.cpu_percent
    }),
    ("STRAIN=memory\nCPUS=1", 1, |row| {
        row.memory_kills > 0 && row.peak.used > 40 << 20
    }),
    ("STRAIN=delay\nCPUS=1", 40, |row| row.p50_millis >= Some(1_500)),
];

fn unix_minute() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() / 60
}

#[test]
fn stats_show_each_shortage_with_the_release_that_caused_it() {
    let hosts = Hosts::start(&crate::berth().with_env("BERTH_TEST_USAGE_INTERVAL_MS", "500"), 1);
    hosts.join_all();
    let site = Site::without_directory(hosts);
    site.set_directory(0, &site.ca.directory_url()).ok();
    site.point(SHOP, 0);
    let project = Project::new(site.hosts(), "shop", PROJECT);
    let has_own_minutes = short_or_full(false, true);

    for (env, requests, symptom) in RELEASES {
        let minute = unix_minute();
        until("the next minute", 3 * TIMEOUT, || {
            (!has_own_minutes || unix_minute() > minute).then_some(())
        });
        project.write(".env", env);
        project.compose("up -d").ok();
        site.expect_page(0, SHOP, "shop");

        // The proxy would repeat a GET whose task is killed.
        site.curl(0, &format!("--parallel -d order https://{SHOP}/strain?[1-{requests}]"));
        let read = || {
            let output = site.berth("-o json stats --since 10m shop_web");
            serde_json::from_str::<UsageReport>(&output.stdout).unwrap()
        };
        expect_slowly(read, |report| {
            report.series.iter().flat_map(|usage| &usage.rows).any(symptom)
        });
    }

    let table = project.compose("stats --since 10m web");
    assert_prints(&table, 0, &["THROTTLED", "/ 48 MiB", "OOM", "P95", "shop release 1"]);
    let document: Value = serde_json::from_str(site.berth("-o json stats --since 10m shop_web").ok()).unwrap();
    let report: UsageReport = serde_json::from_value(document.clone()).unwrap();
    let total = &report.series[0].total;
    assert!(total.restarts > 0 && total.failures > 0, "{total:?}");
    for (release, (.., symptom)) in (1..).zip(RELEASES) {
        let mut marks = document["marks"].as_array().unwrap().iter();
        let time = marks.find(|mark| mark["release"] == release).unwrap()["time"]
            .as_i64()
            .unwrap();
        let first = report.series[0].rows.iter().find(|row| symptom(row)).unwrap();
        assert!(!has_own_minutes || first.time == time / 60 * 60, "{}", table.stdout);
    }
    assert_prints(
        &site.berth(&format!("stats --since 10m {SHOP}")),
        0,
        &["route shop.example.com of shop_web"],
    );

    prometheus_has_the_project(&site);
}

fn prometheus_has_the_project(site: &Site) {
    let socket = site.hosts().path(0, "berth.sock");
    let page = request_unix(&socket, "GET", "/metrics", &[], b"").unwrap().text();
    let is_labelled = |line: &str| {
        line.starts_with("berth_container_memory_bytes{") && line.contains(r#"project="shop",service="shop_web"}"#)
    };
    assert!(page.lines().any(is_labelled), "{page}");
}
