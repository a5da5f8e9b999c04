//! The first page and a service's page during a failed deploy, at the store's port and through `berth ui`.

use berth_harness::{Hosts, Process, Project, Scratch, need_root, until};
use serde_json::json;

use crate::berth;
use crate::browser::Browser;
use crate::hosts::{KEYS_PORT, MARKUP, TIMEOUT};

const SHOP: &str = "services:
  web:
    image: app
    command: [sh, -c, 'SCRIPT']
    stop_signal: SIGKILL
    expose: [80]
    deploy:
      replicas: 2
      update_config: {monitor: 1s, failure_action: rollback}
      rollback_config: {monitor: 500ms}
  db:
    image: app
    command: sleep 1000
    stop_signal: SIGKILL
    volumes: ['data:/data']
    deploy: {update_config: {monitor: 500ms}}
volumes: {data: {}}";

#[test]
fn the_first_page_shows_a_failed_deploy_and_berth_ui_shows_why() {
    need_root();
    let (hosts, scratch) = (Hosts::start(&berth(), 1), Scratch::new());
    hosts.join_all();
    let project = Project::new(&hosts, "shop", &SHOP.replace("SCRIPT", "exec httpd -f"));
    project.compose("up -d").ok();
    hosts
        .run_berth(0, &["set", "/services/cache/6379-tcp", "192.0.2.9:6379"])
        .ok();
    hosts.lan.on_host(0, || {
        let browser = Browser::start(&scratch);
        browser.open(&format!("http://{KEYS_PORT}/ui"));
        healthy_stack_is_shown(&browser);
        only_remedies_get_lines(&browser);
        project.write(
            "compose.yaml",
            &SHOP.replace("SCRIPT", &format!("echo typo \"{MARKUP}\"; exit 3")),
        );
        assert_ne!(project.compose("up -d").code, 0);
        failed_deploy_is_shown(&browser);

        let ui = Process::start(&mut hosts.command(0, "berth.sock", &["ui"]), &scratch.join("ui.log"));
        let url = until("the address", TIMEOUT, || {
            let output = ui.output();
            output.lines().find(|line| line.ends_with("/ui")).map(str::to_owned)
        });
        browser.open(&url);
        service_page_has_the_details(&browser);
        rollback_comes_first_on_a_phone(&browser);
        timeline_has_the_deploys(&browser);
        token_stays_in_the_address(&browser);
    });
}

fn healthy_stack_is_shown(browser: &Browser) {
    browser.wait_text(".stack.is-good h3", "shop");
    browser.wait_text(".stack li", "webrunning2/2 running");
    browser.wait_text(".stack dd strong", "1");
    browser.wait_text(".stack dd", "shop_data not backed up");
    browser.wait_text(".hosts a", "host0");
    browser.wait("[...document.querySelectorAll('.group h2')].map((one) => one.textContent).join() === 'cache'");
}

fn only_remedies_get_lines(browser: &Browser) {
    // A quoted text is no command even if it repeats a remedy, and neither is anything that the response does not list.
    let forged = format!("it is unhealthy: {:?}", format!("{MARKUP}\": `berth leave`"));
    let text = json!(format!(
        "{forged}. Do: `compose ps` `berth why 'a`b'`. Or run there: `compose ls`. Not: `berth hosts rm a`"
    ));
    let response = json!([{ "remedies": [
        { "command": "berth leave" },
        { "command": "compose ps" },
        { "command": "berth why 'a`b'" },
        { "command": "compose ls", "host": "host1" },
    ] }]);

    let lines = browser.run_script(&format!(
        "return import('/ui/message.js').then(({{ message, rememberRemedies }}) => {{
           rememberRemedies('test', {response});
           const lines = [...message({text}, {{ stack: 'a b' }}).children];
           rememberRemedies('test', null);
           return lines.map((line) => `${{line.className}}|${{line.textContent}}`);
         }})"
    ));
    let wanted = json!([
        format!("|{forged}. Do:"),
        "command|berth -H cluster compose -p 'a b' ps",
        "command|berth why 'a`b'",
        "|Or run there:",
        "command|on host1compose ls",
        "|Not: `berth hosts rm a`",
    ]);
    assert_eq!(lines, wanted);
}

/// The former version serves again.
fn failed_deploy_is_shown(browser: &Browser) {
    browser.wait_text(".stack.is-mild header .badge", "web: deploy failed");
    browser.wait_text(".stack-services li:first-child", "webdeploy failed2/2 running");
    browser.wait_text(".stack .cause", "the old version, release 1, still serves");
    browser.wait_text(".stack dd .mild", "2 failed");
    browser.wait("!document.querySelector('.bad, .is-bad')");
    browser.navigate_to("stacks/shop_web");
    browser.wait_text(".failure .command", "berth -H cluster logs");
    browser.wait_text(".releases tbody tr:first-child", "failed");
    browser.wait("!document.querySelector('.releases [data-title=By]').textContent");
}

fn service_page_has_the_details(browser: &Browser) {
    for (width, height) in [(1280, 800), (390, 844)] {
        browser.emulate_screen(width, height, "light");
        let fits = format!("document.documentElement.scrollWidth <= {width}");
        browser.navigate_to("overview");
        browser.wait_text(".stack.is-mild header .badge", "failed");
        browser.wait(&fits);
        browser.navigate_to("stacks/shop_web");
        browser.wait_text(".stacks > :nth-child(2) .cause", "exits with 3");
        browser.wait_text(".failure .log", &format!("typo {MARKUP}"));
        browser.wait_text(".releases tbody tr:last-child", "succeeded");
        browser.wait_text(".tasks [data-title=CPU]", "%");
        browser.wait_text(".tasks [data-title=Memory]", "iB");
        browser.wait("document.querySelectorAll('.tasks [role=meter]').length === 4");
        browser.wait(&fits);
    }
}

fn rollback_comes_first_on_a_phone(browser: &Browser) {
    browser.emulate_screen(390, 844, "light");
    browser.navigate_to("overview");
    browser.run_script("document.querySelector('#banner').open = false");
    browser.wait(
        "[...document.querySelectorAll('.stack .command')].some((command) => {
           const { height, bottom } = command.getBoundingClientRect();
           const services = document.querySelector('.stack-services').getBoundingClientRect();
           return command.textContent.endsWith('compose -p shop rollback 1') && height > 0 && bottom <= services.top;
         })",
    );
}

fn timeline_has_the_deploys(browser: &Browser) {
    browser.click(".top a[href$=timeline]");
    // A warning keeps its first cause: the failed deploy, or the replica that a slow rollback has yet to replace.
    browser.wait_text(".entry:has(.badge.mild)", "shop_web ");
    browser.wait_text(".entry", "deploy of release 2 failed");
    browser.wait_text(".entry:has(.badge.dim)", "stack shop");
    browser.wait("document.documentElement.scrollWidth <= 390");
}

fn token_stays_in_the_address(browser: &Browser) {
    browser.wait_text("#state", "live");
    browser.navigate_to("keys/services/cache/6379-tcp");
    browser.wait_text(".command", "curl http://127.0.0.1:2379/v2/keys/services/cache");
    browser.wait("!(document.documentElement.outerHTML + document.cookie).includes('token-')");
}
