//! The web UI on three hosts whose projects share service names. With `RECORD=1`, it saves the README's picture.

use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use berth_harness::{Hosts, Project, Scratch, need_root, request, until};
use serde_json::json;

use crate::berth;
use crate::browser::Browser;
use crate::hosts::{KEYS_PORT, TIMEOUT, wait_for_three_voters};
use crate::stacks::read;

const SHOP: &str = "services:
  web: {image: app, command: httpd -f, stop_signal: SIGKILL, expose: [80], deploy: {replicas: 3}}
  api:
    image: app
    command: httpd -f -p 8000
    stop_signal: SIGKILL
    expose: [8000]
    deploy: {replicas: 1, placement: {constraints: [node.hostname == host2]}}";
const BLOG: &str = "services:
  web:
    image: app
    command: httpd -f
    stop_signal: SIGKILL
    expose: [80]
    deploy: {replicas: 2, placement: {constraints: [node.hostname != host0], max_replicas_per_node: 1}}";
const PLAIN: &str = "services: {web: {image: app, command: httpd -f, init: true, expose: [80]}}";

#[test]
fn each_service_of_each_project_is_shown_once_with_its_own_state() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 3);
    hosts.join_all();
    hosts.lan.on_host(0, wait_for_three_voters);
    for (name, file) in [("shop", SHOP), ("blog", BLOG)] {
        Project::new(&hosts, name, file).compose("up -d").ok();
    }
    let scratch = Scratch::new();
    let browser = hosts.lan.on_host(0, || {
        let browser = Browser::start(&scratch);
        browser.emulate_screen(960, 760, "light");
        browser.open(&format!("http://{KEYS_PORT}/ui"));
        wait_list(&browser, ".stack h3", "blog, shop");
        if std::env::var_os("RECORD").is_some() {
            save_picture(&browser);
        }
        hosts.run_berth(0, &["compose", "-p", "shop", "protect"]).ok();
        wait_list(&browser, ".stack > header :is(h3, .protected)", "blog, shop, protected");
        browser.navigate_to("services");
        stacks_are_listed_once(&browser);
        tasks_have_short_names(&browser, &hosts);
        plain_projects_stay_apart(&browser, &hosts);
        browser
    });
    hosts.power_off(2);
    hosts.lan.on_host(0, || service_without_replicas_is_down(&browser));
    hosts
        .lan
        .on_host(0, || slow_deploy_is_no_problem_until_it_is_blocked(&browser, &hosts));
}

/// Waits until the texts of all matching elements, joined by commas, are `expected`.
fn wait_list(browser: &Browser, css: &str, expected: &str) {
    let (css, expected) = (json!(css), json!(expected));
    browser.wait(&format!(
        "[...document.querySelectorAll({css})].map((one) => one.textContent).join(', ') === {expected}"
    ));
}

fn stacks_are_listed_once(browser: &Browser) {
    let tasks = "blog_web.1, blog_web.2, shop_api.1, shop_web.1, shop_web.2, shop_web.3";
    wait_list(browser, ".instance .name", tasks);
    wait_list(browser, ".group h2", "blog_web, shop_api, shop_web");
    browser.wait_text(".group header", "also registered as api");
}

fn save_picture(browser: &Browser) {
    browser.wait_text("#banner.is-noted", "6 containers running · 3 members");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/page.png");
    std::fs::write(path, BASE64_STANDARD.decode(browser.screenshot()).unwrap()).unwrap();
}

fn tasks_have_short_names(browser: &Browser, hosts: &Hosts) {
    let global = "service create -d --no-resolve-image --name agent --mode global --constraint node.hostname==host1 \
                  --stop-signal KILL app sleep 1000";
    hosts.cluster_docker_clis(0)[0].ok(&global.split(' ').collect::<Vec<_>>());
    browser.navigate_to("containers");
    browser.wait_text(".containers a", "agent.host1");
    browser.navigate_to("stacks/shop_api");
    wait_list(browser, "[data-title=Task] a", "shop_api.1");
    browser.run_script("document.querySelector('[data-title=Task] a').click()");
    wait_list(browser, "h1", "shop_api.1");
    browser.wait_text(".card", "A task of shop_api");
}

fn plain_projects_stay_apart(browser: &Browser, hosts: &Hosts) {
    for name in ["docs", "wiki"] {
        let file = Project::new(hosts, name, PLAIN).path("compose.yaml");
        hosts
            .run_berth(0, &["compose", "-f", file.to_str().unwrap(), "up", "-d"])
            .ok();
    }
    browser.navigate_to("services");
    wait_list(
        browser,
        ".group h2",
        "blog_web, shop_api, shop_web, web (docs), web (wiki)",
    );
    // A host expects a registration only once it has reported it.
    until("the report of the registration", TIMEOUT, || {
        read("summary")["services"]
            .to_string()
            .contains("wiki-web-1")
            .then_some(())
    });
    hosts.run_berth(0, &["kill", "-s", "USR1", "wiki-web-1"]).ok();
    wait_list(browser, ".group:has(.missing) h2", "web (wiki)");
    browser.wait_text("#banner .problem", "wiki-web-1 has exited with an error");
    hosts.run_berth(0, &["rm", "wiki-web-1"]).ok();
}

/// Without host2, `shop_api` has 0 of 1 replicas, and `blog_web` 1 of 2.
fn service_without_replicas_is_down(browser: &Browser) {
    until("the outage", TIMEOUT, || {
        read("summary")["down_services"]
            .to_string()
            .contains("shop_api")
            .then_some(())
    });
    until("the end of the registration", TIMEOUT, || {
        let response = request(KEYS_PORT, "GET", "/v2/keys/services/shop_api/8000-tcp", &[], b"").ok()?;
        (response.status == 404).then_some(())
    });
    browser.wait_text("#banner.is-bad", "host host2 is lost; down with it: shop_api");
    browser.wait_text("#banner .affected", "blog_web");
    wait_list(browser, ".group:has(.missing) :is(h2, .badge)", "shop_api, down");
    browser.run_script("document.querySelector('.missing a').click()");
    browser.wait_text(".title .badge.bad", "down");
    browser.navigate_to("stacks");
    browser.wait_text(".services tr:first-child", "down0/1 running");
    browser.wait_text(".services tr:has(.badge.mild)", "degraded1/2 running");
}

/// A replica that is not ready yet is a problem only after the deploy's deadline.
fn slow_deploy_is_no_problem_until_it_is_blocked(browser: &Browser, hosts: &Hosts) {
    const SUBJECTS: &str = "#banner .problem > div > div > .subject";
    let docker = |command: &str| hosts.cluster_docker_clis(0)[0].ok(&Vec::from_iter(command.split(' ')));

    docker(
        "service create -d --no-resolve-image --name stuck --replicas-max-per-node 1 -p 8099:80 \
         --constraint node.hostname==host0 --health-cmd false --health-start-period 1h --stop-signal KILL \
         app sleep 1000",
    );
    browser.wait_text(".services tr:has(.badge.new)", "stuck");
    wait_list(browser, SUBJECTS, "host host2");

    // No host can take a second replica, so waiting will not help.
    docker("service scale -d stuck=2");
    wait_list(browser, SUBJECTS, "host host2, stuck");
}
