//! What happens to hosts, and the repair at the end. A power cut ends all processes of a host, and keeps its page cache;
//! `tests/cluster/power.rs` cuts disks off.

use berth_harness::until;
use serde_json::Value;

use super::World;
use super::users::OWN;
use crate::processes::{end, sleepers};
use crate::{PATIENCE, shell};

impl World {
    pub(super) fn fault(&mut self) {
        let at = self.random.u8(..self.count);
        if self.powered_off.contains(&at) {
            return self.recover(at);
        }
        match self.random.u8(..100) {
            0..20 => self.power_off(at),
            20..35 => {
                self.log(&format!("host{at} restarts"));
                self.hosts.leave_free(at, 4_096);
                if self.random.bool() {
                    self.hosts.process(at).kill();
                } else {
                    self.hosts.process(at).stop();
                }
                self.hosts.begin(at, &format!("host{at}"));
            }
            35..45 => {
                self.log(&format!("the disk of host{at} is full"));
                self.hosts.leave_free(at, 0);
            }
            45..52 if self.knows_a_member(at) => {
                let old = self.addresses[usize::from(at)];
                let new = (old + 100) % 200;
                self.addresses[usize::from(at)] = new;
                self.network(
                    at,
                    &format!("ip addr del 192.0.2.{old}/24 dev eth0; ip addr add 192.0.2.{new}/24 dev eth0"),
                );
            }
            52..62 => {
                let port = self.random.choice([2377, 2380]).unwrap();
                self.network(
                    at,
                    &format!("iptables -A INPUT -i eth0 -p tcp -m multiport --ports {port} -j DROP"),
                );
            }
            62..72 => {
                let from = self.addresses[self.random.usize(..self.addresses.len())];
                self.network(
                    at,
                    &format!("iptables -A INPUT -i eth0 -s 192.0.2.{from} -j DROP"),
                );
            }
            _ => (0..self.count).for_each(|at| self.recover(at)),
        }
    }

    /// Whether a host has the present address of another member, if there is one. Members that all get new addresses at once do
    /// not find each other (`docs/CLUSTER.md`).
    fn knows_a_member(&self, at: u8) -> bool {
        let rows = self.rows(at).unwrap_or_default();
        let is_member =
            |row: &&Value| row["host"]["is_member"] == true && row["host"]["name"] != format!("host{at}");
        let members: Vec<&Value> = rows.iter().filter(is_member).collect();
        let is_current = |row: &&Value| {
            self.addresses
                .iter()
                .any(|last| row["host"]["address"] == format!("192.0.2.{last}"))
        };
        members.is_empty() || members.iter().any(is_current)
    }

    fn network(&self, at: u8, line: &str) {
        self.log(&format!("host{at}: {line}"));
        shell(&self.hosts, at, line);
    }

    fn power_off(&mut self, at: u8) {
        self.log(&format!("host{at} loses power"));
        shell(
            &self.hosts,
            at,
            "iptables -A INPUT -i eth0 -j DROP; iptables -A OUTPUT -o eth0 -j DROP",
        );
        self.hosts.process(at).kill();
        for process in sleepers(&self.cgroups)
            .iter()
            .filter(|process| process.host == at)
        {
            process.keeper().into_iter().chain([process.pid]).for_each(end);
        }
        self.powered_off.insert(at);
    }

    fn recover(&mut self, at: u8) {
        self.log(&format!("host{at} recovers"));
        shell(&self.hosts, at, "iptables -F INPUT; iptables -F OUTPUT");
        self.hosts.leave_free(at, 4_096);
        if self.powered_off.remove(&at) {
            self.hosts.begin(at, &format!("host{at}"));
        }
    }

    /// The rows of `berth hosts` on a host.
    pub(super) fn rows(&self, at: u8) -> Option<Vec<Value>> {
        serde_json::from_str(&self.query(at, OWN, &["--output", "json", "hosts"]).stdout).ok()
    }

    /// Ends all faults, and brings the hosts that have left back in, as the error messages tell an operator to.
    pub(super) fn repair(&mut self) {
        (0..self.count).for_each(|at| self.recover(at));
        let through = self.usable()[0];
        until("a majority", 2 * PATIENCE, || {
            (self.query(through, OWN, &["set", "repaired", "yes"]).code == 0).then_some(())
        });
        for at in self.outside.clone() {
            until(&format!("host{at} to be in the cluster"), 3 * PATIENCE, || {
                let (own, others) = (self.rows(at)?, self.rows(through)?);
                let listed = others
                    .iter()
                    .find(|row| row["host"]["name"] == format!("host{at}"));
                match (own.is_empty(), listed) {
                    (true, None) => self.join(at, through, false),
                    (true, Some(_)) => {
                        drop(self.command(through, OWN, &["hosts", "rm", &format!("host{at}")]))
                    }
                    (false, None) => drop(self.command(at, OWN, &["leave", "--force"])),
                    (false, Some(_)) => self.join(at, through, true),
                }
                (!self.outside.contains(&at)).then_some(())
            });
        }
        for at in 0..self.count {
            let name = format!("host{at}");
            until(&format!("the end of the drain of {name}"), PATIENCE, || {
                (self.query(through, OWN, &["drain", "--undo", &name]).code == 0).then_some(())
            });
        }
        self.log("all faults have ended");
    }
}
