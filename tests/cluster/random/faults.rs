//! Host fault injection and the final repair. A simulated power cut kills all processes of a host but keeps
//! its page cache; `tests/store/power.rs` tests the loss of unsynced data.

use std::time::{Duration, Instant};

use berth_harness::until;
use serde_json::Value;

use super::RandomClusterTest;
use super::users::LOCAL_SOCKET;
use crate::power::{boot, kill_host};
use crate::{TIMEOUT, run_shell_on_host};

/// How long a rebooted host is alone. It restarts its tasks after 5 s.
const TIME_WITHOUT_QUORUM: Duration = Duration::from_secs(8);

impl RandomClusterTest {
    /// All hosts lose power. One returns before the others, and is pruned meanwhile.
    pub(super) fn reboot_without_quorum(&mut self) {
        for host_index in 0..self.count {
            if !self.powered_off.contains(&host_index) {
                self.power_off(host_index);
            }
        }
        let first = self.project_random.u8(..self.count);
        self.clear_host_faults(first);
        let end = Instant::now() + TIME_WITHOUT_QUORUM;
        self.prune(first, None);
        until("the other hosts to return", TIMEOUT, || {
            self.assert_safety();
            (Instant::now() >= end).then_some(())
        });
        (0..self.count).for_each(|host_index| self.clear_host_faults(host_index));
    }

    pub(super) fn inject_fault(&mut self) {
        let host_index = self.random.u8(..self.count);
        if self.powered_off.contains(&host_index) {
            return self.clear_host_faults(host_index);
        }
        let iptables = self.settings.iptables();
        match self.random.u8(..100) {
            0..20 => self.power_off(host_index),
            20..35 => {
                self.log(&format!("host{host_index} restarts"));
                self.hosts.set_free_space(host_index, 4_096);
                if self.random.bool() {
                    self.hosts.process(host_index).kill();
                } else {
                    self.hosts.process(host_index).stop();
                }
                self.hosts.start_host(host_index, &format!("host{host_index}"));
            }
            35..45 => {
                self.log(&format!("the disk of host{host_index} is full"));
                self.hosts.set_free_space(host_index, 0);
            }
            45..52 if self.knows_current_member_address(host_index) => {
                let old = self.addresses[usize::from(host_index)];
                let new = (old + 100) % 200;
                self.addresses[usize::from(host_index)] = new;
                self.disconnected.insert(host_index);
                let [old, new] = [old, new].map(|number| self.hosts.lan.address_arguments(number));
                self.run_network_command(
                    host_index,
                    &format!("ip addr del {old} dev eth0; ip addr add {new} dev eth0"),
                );
            }
            52..62 => {
                let port = self.random.choice([2377, 2380]).unwrap();
                self.run_network_command(
                    host_index,
                    &format!("{iptables} -A INPUT -i eth0 -p tcp -m multiport --ports {port} -j DROP"),
                );
            }
            62..72 => {
                self.disconnected.insert(host_index);
                let from = self
                    .hosts
                    .lan
                    .address(self.addresses[self.random.usize(..self.addresses.len())]);
                self.run_network_command(host_index, &format!("{iptables} -A INPUT -i eth0 -s {from} -j DROP"));
            }
            _ => {
                (0..self.count).for_each(|host_index| self.clear_host_faults(host_index));
                if self.has_network && self.departed.is_empty() {
                    self.assert_full_reachability();
                }
            }
        }
    }

    /// Whether the host knows the current address of another store member, or no other member exists. Members
    /// that all change address at once cannot find each other (`docs/reference/cluster.md`).
    fn knows_current_member_address(&self, host_index: u8) -> bool {
        let rows = self.host_rows(host_index).unwrap_or_default();
        let is_member =
            |row: &&Value| row["host"]["is_member"] == true && row["host"]["name"] != format!("host{host_index}");
        let members: Vec<&Value> = rows.iter().filter(is_member).collect();
        let is_current =
            |row: &&Value| (0..self.count).any(|host| row["host"]["address"] == self.address(host).to_string());
        members.is_empty() || members.iter().any(is_current)
    }

    fn run_network_command(&self, host_index: u8, script: &str) {
        self.log(&format!("host{host_index}: {script}"));
        run_shell_on_host(&self.hosts, host_index, script);
    }

    fn power_off(&mut self, host_index: u8) {
        self.log(&format!("host{host_index} loses power"));
        run_shell_on_host(
            &self.hosts,
            host_index,
            &format!(
                "{0} -A INPUT -i eth0 -j DROP; {0} -A OUTPUT -o eth0 -j DROP",
                self.settings.iptables()
            ),
        );
        kill_host(&mut self.hosts, host_index);
        self.powered_off.insert(host_index);
    }

    fn clear_host_faults(&mut self, host_index: u8) {
        self.log(&format!("host{host_index} recovers"));
        self.disconnected.remove(&host_index);
        run_shell_on_host(
            &self.hosts,
            host_index,
            &format!("{0} -F INPUT; {0} -F OUTPUT", self.settings.iptables()),
        );
        self.hosts.set_free_space(host_index, 4_096);
        if self.powered_off.remove(&host_index) {
            boot(&mut self.hosts, host_index);
        }
    }

    /// The rows of `berth hosts` on a host.
    pub(super) fn host_rows(&self, host_index: u8) -> Option<Vec<Value>> {
        serde_json::from_str(
            &self
                .run_unlogged_command(host_index, LOCAL_SOCKET, &["--output", "json", "hosts"])
                .stdout,
        )
        .ok()
    }

    /// Clears all faults and rejoins the hosts that have left, following the advice in the error messages.
    pub(super) fn heal_and_rejoin_hosts(&mut self) {
        (0..self.count).for_each(|host_index| self.clear_host_faults(host_index));
        let via = self.usable_hosts()[0];
        until("a majority", 2 * TIMEOUT, || {
            (self
                .run_unlogged_command(via, LOCAL_SOCKET, &["set", "repaired", "yes"])
                .code
                == 0)
                .then_some(())
        });
        for host_index in self.departed.clone() {
            until(&format!("host{host_index} to be in the cluster"), 3 * TIMEOUT, || {
                let (local_view, cluster_view) = (self.host_rows(host_index)?, self.host_rows(via)?);
                let listed = cluster_view
                    .iter()
                    .find(|row| row["host"]["name"] == format!("host{host_index}"));
                match (local_view.is_empty(), listed) {
                    (true, None) => self.join(host_index, via, false),
                    (true, Some(_)) => drop(self.run_and_log_command(
                        via,
                        LOCAL_SOCKET,
                        &["hosts", "rm", &format!("host{host_index}")],
                    )),
                    (false, None) => drop(self.run_and_log_command(host_index, LOCAL_SOCKET, &["leave", "--force"])),
                    (false, Some(_)) => self.join(host_index, via, true),
                }
                (!self.departed.contains(&host_index)).then_some(())
            });
        }
        for host_index in 0..self.count {
            let name = format!("host{host_index}");
            until(&format!("the drain of {name} to be undone"), TIMEOUT, || {
                (self
                    .run_unlogged_command(via, LOCAL_SOCKET, &["drain", "--undo", &name])
                    .code
                    == 0)
                    .then_some(())
            });
        }
        self.log("all faults cleared");
    }
}
