//! The charts of usage: without data, with gaps, and with 30 days.

use std::time::UNIX_EPOCH;

use base64::Engine as _;
use berth_harness::{Hosts, Project, Scratch, need_root};
use berth_usage::{Archive, Frame, MAX_BYTES};
use berth_wire::usage::{Fill, Series, SeriesKind, Totals};

use crate::berth;
use crate::browser::Browser;
use crate::hosts::KEYS_PORT;

const PROJECT: &str = "
services:
  web: {image: app, command: sleep 10000, stop_signal: SIGKILL, deploy: {update_config: {monitor: 200ms}}}
";
const HOUR: i64 = 3_600;
const MIB: u64 = 1 << 20;

#[test]
fn charts_show_a_month_with_its_gaps_and_releases_on_every_screen() {
    need_root();
    // So the page has only what this test records.
    let hosts = Hosts::start(&berth().with_env("BERTH_TEST_USAGE_INTERVAL_MS", "1000000000000"), 1);
    hosts.join_all();
    Project::new(&hosts, "shop", PROJECT).compose("up -d").ok();
    let scratch = Scratch::new();

    hosts.lan.on_host(0, || {
        let browser = Browser::start(&scratch);
        browser.open(&format!("http://{KEYS_PORT}/ui#/stacks/shop_web"));
        browser.wait_text(".charts .notice", "Nothing is recorded");
        fits_every_screen(&browser, "empty");

        record_month(&hosts);
        browser.click(".charts button:nth-child(4)");
        browser.wait("document.querySelectorAll('.charts canvas').length === 5");
        browser.wait_text(".charts .marks", "#1");
        browser.wait_text(".charts .legend", "limit 128 MiB");
        fits_every_screen(&browser, "month");

        browser.click(".charts button:nth-child(2)");
        browser.wait_text(".charts .omission", "Host host0 has nothing of the 2 h");
        browser.wait_text(".charts .marks", "deploy of release 1 succeeded");
        fits_every_screen(&browser, "day");

        browser.run_script("document.querySelector('.tasks [data-title=Host] a').click()");
        browser.wait_text(".charts figure", "Disk");
        browser.wait_text(".charts .legend", "all cores 200 %");
        fits_every_screen(&browser, "host");
    });
}

/// With `BERTH_TEST_SCREENSHOTS`, it also saves what it sees in that directory.
fn fits_every_screen(browser: &Browser, name: &str) {
    for (width, height, theme) in [(320, 2_200, "dark"), (1_280, 1_200, "light")] {
        browser.emulate_screen(width, height, theme);
        browser.wait(&format!(
            "innerWidth === {width} && document.documentElement.scrollWidth <= {width}"
        ));
        browser.wait(
            "[...document.querySelectorAll('.plot')]
                .every((plot) => plot.querySelector('canvas')?.clientWidth === plot.clientWidth)",
        );

        if let Some(directory) = std::env::var_os("BERTH_TEST_SCREENSHOTS") {
            let image = base64::engine::general_purpose::STANDARD.decode(browser.screenshot());
            let file = std::path::Path::new(&directory).join(format!("charts-{name}-{width}.png"));
            std::fs::write(file, image.unwrap()).unwrap();
        }
    }
}

/// A daily rhythm, a bad hour, and two hours without the host.
fn record_month(hosts: &Hosts) {
    let archive = Archive::new(&hosts.path(0, "data/usage"), MAX_BYTES);
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed();
    let web = Series {
        project: "shop".to_owned(),
        service: "web".to_owned(),
        ..Series::new(SeriesKind::Service, "shop_web")
    };

    for age in (0..30 * 24 * HOUR).step_by(300).collect::<Vec<_>>().into_iter().rev() {
        if (14 * HOUR..16 * HOUR).contains(&age) || (200 * HOUR..260 * HOUR).contains(&age) {
            continue;
        }
        let is_bad = (5 * HOUR..6 * HOUR).contains(&age);
        let load = 10 + (age % (24 * HOUR) - 12 * HOUR).unsigned_abs() / 1_800;

        let mut frame = Frame::around(now - age, 300);
        let host = Series::new(SeriesKind::Host, "");
        frame.add(
            300_000,
            [(web.clone(), service_totals(load, is_bad)), (host, host_totals(load))],
        );
        archive.append(&frame).unwrap();
    }
}

/// Five minutes at `load` % of a core.
fn service_totals(load: u64, is_bad: bool) -> Totals {
    let bad = u64::from(is_bad);
    let mut totals = Totals {
        cpu_micros: (load + 60 * bad) * 3_000_000,
        throttled_micros: 40 * bad * 3_000_000,
        restarts: 2 * bad,
        memory_kills: bad,
        durations: [(40, 200 * load), (if is_bad { 3_072 } else { 96 }, 40 * load)].into(),
        failures: 30 * load * bad,
        ..Totals::default()
    };
    let (used, limit) = ((if is_bad { 126 } else { 50 + load }) * MIB, Some(128 * MIB));
    totals.count_memory(Fill { used, limit }, 300_000);
    totals
}

fn host_totals(load: u64) -> Totals {
    let fill = |used: u64, size: u64| Fill {
        used: used * MIB,
        limit: Some(size * MIB),
    };
    let mut totals = Totals {
        cpu_micros: 2 * load * 3_000_000,
        cpus: 2,
        disk: fill(30_000, 81_920),
        ..Totals::default()
    };
    totals.count_memory(fill(1_500 + 20 * load, 4_096), 300_000);
    totals
}
