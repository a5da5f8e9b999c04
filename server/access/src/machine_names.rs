//! The names by which this machine's programs reach it without asking anybody else's DNS.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How soon the files are read again for a name that they lacked.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The names, in lower case, and when they were read.
#[derive(Debug, Default)]
pub(crate) struct MachineNames(Mutex<(BTreeSet<String>, Option<Instant>)>);

impl MachineNames {
    /// `name` is in lower case, and has no final dot.
    pub(crate) fn contains(&self, name: &str) -> bool {
        let (names, read_at) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !names.contains(name) && read_at.is_none_or(|read_at| read_at.elapsed() > RELOAD_INTERVAL) {
            let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
            let host_name = read("/proc/sys/kernel/hostname");
            *names = parse(host_name.trim(), &read("/etc/hosts"), &read("/etc/resolv.conf"));
            *read_at = Some(Instant::now());
        }
        names.contains(name)
    }
}

/// The host name, alone and in each domain that the resolver searches, and all names in `/etc/hosts`. No other site
/// can change the address of those, whichever it is.
fn parse(host_name: &str, hosts: &str, resolv_conf: &str) -> BTreeSet<String> {
    let listed = hosts.lines().flat_map(|line| fields(line).skip(1)).map(str::to_owned);

    let searches = |line: &&str| matches!(fields(line).next(), Some("search" | "domain"));
    let domains = resolv_conf
        .lines()
        .filter(searches)
        .flat_map(|line| fields(line).skip(1));
    let qualified = domains.chain(["local"]).map(|domain| format!("{host_name}.{domain}"));

    let names = listed.chain(qualified).chain([host_name.to_owned()]);
    names
        .map(|name| name.trim_end_matches('.').to_ascii_lowercase())
        .collect()
}

fn fields(line: &str) -> impl Iterator<Item = &str> {
    line.split('#').next().unwrap_or_default().split_whitespace()
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_come_from_the_host_name_the_search_domains_and_the_hosts_file() {
        let hosts = "127.0.1.1\tStore.example store # not.this\r\n# 10.0.0.1 nor.this\n";
        let resolv_conf = "nameserver 10.0.0.53\nsearch corp.example. lab.example\n";

        let names = Vec::from_iter(super::parse("A", hosts, resolv_conf)).join(" ");

        assert_eq!(names, "a a.corp.example a.lab.example a.local store store.example");
    }
}
