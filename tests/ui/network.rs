//! The web UI's view of the cluster network, and its banner for a blocked port.

use std::process::Command;

use berth_harness::Hosts;

use crate::browser::Browser;

/// Starts and ends with the network off.
pub(crate) fn blocked_port_is_shown_until_it_opens(browser: &Browser, hosts: &Hosts) {
    let set_mode = |mode: &str| {
        hosts.set_network(mode).ok();
    };
    let change_firewall = |action: &str| {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &hosts.lan.host_netns(2), "iptables", action]);
        command.args(["INPUT", "-p", "udp", "--dport", "2377", "-j", "DROP"]);
        assert!(command.status().unwrap().success());
    };
    change_firewall("-I");
    set_mode("encrypted");
    browser.wait_text("#banner.is-mild", "its network has faults");
    browser.click("#banner .subject[href='#/network']");
    browser.wait_text(".facts", "2377/udp");
    browser.wait_text(".facts", "encrypted");
    browser.wait_text(".paths tr:first-child:has(.badge.mild) a", "host2");
    browser.wait_text(".paths tr:first-child .badge", "2 unreachable");
    browser.wait_text(".paths tr:first-child", "no response from host0host1");
    browser.wait_text(".paths tr:has(.badge.mild) .tag", "host2");
    browser.emulate_screen(390, 844, "dark");
    browser.wait("document.documentElement.scrollWidth <= 390");
    browser.emulate_screen(1280, 800, "light");

    change_firewall("-D");
    browser.wait_text(".title .count.good", "3 ok");
    browser.wait_text("[data-title=MTU]", "1390");
    browser.wait_text("#banner.is-noted", "Nothing is failing");

    set_mode("off");
    browser.wait_text(".notice", "The cluster network is off");
    browser.wait_text(".notice code", "berth cluster set --network encrypted");
}
