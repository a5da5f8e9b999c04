//! The web UI's view of a cluster's hosts and their containers.

use berth_harness::{Hosts, Scratch, need_root};

use crate::access::add_users;
use crate::berth;
use crate::browser::Browser;

#[test]
fn the_page_shows_the_containers_of_all_hosts_and_their_logs() {
    need_root();
    let mut hosts = Hosts::start(&berth(), 2);
    hosts.join_all();
    let message = "<b>it works</b>";
    let script = format!("echo '{message}'; exec sleep 1000");
    // A container without ports, so it has no service registration.
    let args = ["run", "-d", "--name", "worker", "app", "sh", "-c", &script];
    hosts.docker(1)[0].ok(&args);
    let scratch = Scratch::new();
    let browser = hosts.lan.on_host(0, || {
        let browser = Browser::start(&scratch);
        browser.open("http://127.0.0.1:2379/ui/#/hosts");
        browser.wait_text(".group h2", "host0");
        browser.wait_text(".group", "worker");
        // Anyone can view the hosts page, but container logs require access to the engine or a login.
        browser.click(".container .quiet");
        browser.wait_text(".container .command", "berth -H cluster logs --tail 100 ");
        add_users("127.0.0.1:2379".parse().unwrap());
        browser.open("http://127.0.0.1:2379/ui/#/services");
        browser.click(".notice button");
        browser.fill("#login [name=user]", "root");
        browser.fill("#login [name=password]", "pw");
        browser.click("#login .first");
        browser.wait_text("#user", "root");
        browser.run_script("location.hash = '#/hosts'");
        browser.click(".container .quiet");
        browser.wait_text(".container .log", message);
        browser
    });
    hosts.process(1).kill();
    hosts.lan.on_host(0, || browser.wait_text(".group .bad", "silent for"));
}
