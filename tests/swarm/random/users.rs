//! What users do, and what they may expect from the outcome.

use berth_harness::{Finished, request_unix};

use super::{Container, Expected, World};
use crate::processes::sleepers;

pub(super) const CLUSTER: &str = "cluster.sock";
pub(super) const OWN: &str = "berth.sock";

impl World {
    /// The hosts that run and belong to the cluster for sure.
    pub(super) fn usable(&self) -> Vec<u8> {
        (0..self.count)
            .filter(|at| !self.powered_off.contains(at) && !self.outside.contains(at))
            .collect()
    }

    pub(super) fn act(&mut self) {
        let Some(at) = self.random.choice(self.usable()) else {
            return;
        };
        self.serial += 1;
        let known =
            (0..self.containers.len()).filter(|index| self.containers[*index].expected != Expected::Removed);
        let container = self.random.choice(known.collect::<Vec<_>>());
        match (self.random.u8(..100), container) {
            (0..12, _) => self.put(at),
            (12..18, _) => self.build(at),
            (18..28, _) => self.drain(at),
            (28..36, _) => self.leave_or_join(at),
            (36..58, _) | (_, None) => self.run(at),
            (58..66, Some(index)) => self.end(at, index, &["stop"], Expected::Stopped),
            (66..74, Some(index)) => self.end(at, index, &["rm", "-f"], Expected::Removed),
            (74..80, Some(index)) => self.update(at, index),
            (80..86, Some(index)) => {
                let name = format!("c{}", self.serial);
                self.containers[index].name =
                    (self.on(at, index, &["rename"], &[&name]).code == 0).then_some(name);
            }
            (_, Some(index)) => self.write(at, index),
        }
    }

    fn on(&self, at: u8, index: usize, before: &[&str], after: &[&str]) -> Finished {
        self.command(
            at,
            CLUSTER,
            &[before, &[&self.containers[index].id], after].concat(),
        )
    }

    /// `berth` has no `update`.
    fn update(&mut self, at: u8, index: usize) {
        let (shares, target) = (
            100 + self.serial,
            format!("/containers/{}/update", self.containers[index].id),
        );
        let (body, json) = (
            format!(r#"{{"CpuShares":{shares}}}"#),
            [("Content-Type", "application/json")],
        );
        let response = request_unix(
            &self.hosts.path(at, CLUSTER),
            "POST",
            &target,
            &json,
            body.as_bytes(),
        );
        let status = response.map(|response| response.status);
        self.log(&format!(
            "host{at}: update {} = {status:?}",
            self.containers[index].id
        ));
        self.containers[index].cpu_shares = status.is_ok_and(|status| status == 200).then_some(shares);
    }

    fn put(&mut self, at: u8) {
        let key = format!("random/{}", self.serial);
        if self.command(at, OWN, &["set", &key, "acknowledged"]).code == 0 {
            self.keys.push(key);
        }
    }

    fn build(&self, at: u8) {
        let context = self.hosts.path(at, "context");
        std::fs::create_dir_all(&context).unwrap();
        std::fs::write(
            context.join("Dockerfile"),
            format!("FROM app\nRUN echo {} > /version", self.serial),
        )
        .unwrap();
        self.command(
            at,
            CLUSTER,
            &["build", "-q", "-t", "app", &context.to_string_lossy()],
        );
    }

    /// The drain continues during the next commands.
    fn drain(&mut self, at: u8) {
        let availability = if self.random.bool() { "drain" } else { "active" };
        let target = format!("/berth/hosts/host{}", self.random.u8(..self.count));
        let body = format!(r#"{{"availability":"{availability}"}}"#);
        let response = request_unix(&self.hosts.path(at, OWN), "POST", &target, &[], body.as_bytes());
        self.log(&format!(
            "host{at}: {target} {availability} = {:?}",
            response.map(|response| response.status)
        ));
    }

    fn leave_or_join(&mut self, at: u8) {
        if let Some(other) = self
            .outside
            .iter()
            .copied()
            .find(|other| !self.powered_off.contains(other))
        {
            self.join(other, at, false);
        } else if self.outside.len() + 1 < usize::from(self.count) {
            let left = self.command(at, OWN, &["leave"]);
            if !left.stderr.contains("the host stays in its cluster") {
                self.outside.insert(at);
            }
        }
    }

    /// With `accepts_member` the cluster still lists the host, so it is in it if it says so too.
    pub(super) fn join(&mut self, at: u8, through: u8, accepts_member: bool) {
        let line = self.query(through, OWN, &["up"]);
        let Some(token) = line.stdout.split_whitespace().last().filter(|_| line.code == 0) else {
            return;
        };
        // It waits for a `leave` that is still at work after its client has given up.
        let joined = self.command(at, OWN, &["join", "--drop-keys", token]);
        if joined.code == 0 || accepts_member && joined.stderr.contains("already") {
            self.outside.remove(&at);
        }
    }

    fn run(&mut self, at: u8) {
        let (name, is_single) = (format!("c{}", self.serial), self.random.u8(..3) == 0);
        let mark = 2 * self.serial + u32::from(is_single);
        // A volume of a host that has left is unknown to the cluster, and its name is free.
        let is_reused = self.random.bool() && self.outside.is_empty() && !self.volumes.is_empty();
        let volume = (self.random.u8(..3) == 0).then(|| {
            if is_reused {
                return self.random.usize(..self.volumes.len());
            }
            self.volumes.push(Vec::new());
            self.volumes.len() - 1
        });
        let mount = volume
            .map(|volume| format!("-v v{volume}:/data"))
            .unwrap_or_default();
        let line = format!(
            "create --name {name} -l berth.single={is_single} {mount} --restart unless-stopped --stop-signal KILL -p 80 app sleep 10000 {mark}"
        );
        let created = self.command(at, CLUSTER, &line.split_whitespace().collect::<Vec<_>>());
        if created.code != 0 {
            return;
        }
        let id = created.stdout.trim().to_owned();
        let expected = if self.command(at, CLUSTER, &["start", &id]).code == 0 {
            Expected::Running
        } else {
            Expected::Unknown
        };
        let process = sleepers(&self.cgroups)
            .into_iter()
            .find(|process| process.mark == mark);
        let version = process
            .filter(|process| process.read("/etc/passwd").is_some())
            .map(|process| process.read("/version").unwrap_or_default());
        self.containers.push(Container {
            id,
            mark,
            expected,
            name: Some(name),
            cpu_shares: None,
            version,
            volume,
        });
    }

    fn end(&mut self, at: u8, index: usize, arguments: &[&str], confirmed: Expected) {
        let ended = self.on(at, index, arguments, &[]);
        // `rm -f` succeeds for a container that it cannot find, such as one of a host that has left.
        let is_confirmed = ended.code == 0 && ended.stderr.is_empty() && !ended.stdout.is_empty();
        self.containers[index].expected = if is_confirmed {
            confirmed
        } else {
            Expected::Unknown
        };
    }

    fn write(&mut self, at: u8, preferred: usize) {
        let mut all = (0..self.containers.len())
            .cycle()
            .skip(preferred)
            .take(self.containers.len());
        let found = all.find_map(|index| {
            let container = &self.containers[index];
            Some((
                index,
                container
                    .volume
                    .filter(|_| container.expected == Expected::Running)?,
            ))
        });
        let Some((index, volume)) = found else { return };
        let line = format!("line{}", self.serial);
        let script = format!("echo {line} >> /data/log && echo written");
        if self.on(at, index, &["exec"], &["sh", "-c", &script]).stdout == "written\n" {
            self.volumes[volume].push(line);
        }
    }
}
