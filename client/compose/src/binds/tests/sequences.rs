//! Generated sequences of deploys: without a flag, `up` leaves no written file behind unless it would also do so on
//! hosts that report no times.

use super::World;

const SEEDS: u64 = 40;
const STEPS: usize = 24;
const HOSTS: [&str; 2] = ["a", "b"];
const LAYOUTS: [&str; 4] = [
    "./src:/app",
    "./src:/app ./data:/data",
    "./src:/app ./src/up:/app/up",
    "./src:/app ./src/up:/up",
];

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(self.0 >> 33).unwrap() % limit
    }
}

#[derive(Default)]
struct Run {
    world: World,
    /// The host of the running service, and its sources.
    running: Option<(&'static str, Vec<String>)>,
    /// The written files that the service must see: the index of the mount, the name and the content.
    owed: Vec<(usize, String, String)>,
    /// Whether files were left behind, so that `owed` no longer has all that a refusal may protect.
    has_lost: bool,
    log: Vec<String>,
    releases: usize,
    /// How many deploys only the times have allowed, and how many they have refused.
    gains: [usize; 2],
}

impl Run {
    fn write(&mut self, place: String, content: String) {
        self.log.push(format!("files {place}={content}"));
        self.world.write(place, content);
    }

    fn unpack(&mut self) {
        self.releases += 1;
        for host in HOSTS {
            let number = self.releases;
            self.write(format!("{host}:/r{number}/src"), format!("{number}.php"));
            self.write(format!("{host}:/r{number}/src/config"), "text".to_owned());
        }
    }

    /// The service creates a file, or changes a shipped one.
    fn work(&mut self, random: &mut Random) {
        let Some((host, sources)) = self.running.clone() else {
            return;
        };
        let (index, content) = (random.below(sources.len()), format!("text{}", self.world.tick));
        let name = ["config", "upload"][random.below(2)];
        let directory = format!("{host}:{}", sources[index]);
        if !self.world.files.contains_key(&directory) {
            self.write(directory.clone(), "tree".to_owned());
        }
        self.write(format!("{directory}/{name}"), content.clone());
        self.owed
            .retain(|(mount, file, _)| (*mount, file.as_str()) != (index, name));
        self.owed.push((index, name.to_owned(), content));
    }

    fn copy_to_other_host(&mut self) {
        let Some((host, _)) = self.running else {
            return;
        };
        let other = HOSTS[usize::from(host == "a")];
        for (place, content) in self.world.files.clone() {
            if let Some(path) = place.strip_prefix(host) {
                self.write(format!("{other}{path}"), content);
            }
        }
    }

    fn sees_all(&self, host: &str, sources: &[String]) -> bool {
        let mut owed = self.owed.iter();
        owed.all(|(index, name, content)| {
            self.world.files.get(&format!("{host}:{}/{name}", sources[*index])) == Some(content)
        })
    }

    fn up(&mut self, mounts: &str, host: &'static str, flags: &str) {
        let line = format!("{host}:/r{} {flags}", self.releases);
        self.log.push(format!("define web {mounts} =={host}\nup {line}"));
        self.world.define(&format!("web {mounts} =={host}"));
        let mut timeless = self.world.clone();
        timeless.fates = HOSTS.map(|host| (host.to_owned(), "timeless".to_owned())).into();
        let [new, old] = [&mut self.world, &mut timeless].map(|world| {
            let output = world.command("up", &Vec::from_iter(line.split(' '))).ok()?;
            let sources = output.rsplit_once("[web ")?.1.trim_end_matches(']').split(' ');
            Some(Vec::from_iter(
                sources.filter(|one| one.starts_with('/')).map(str::to_owned),
            ))
        });
        self.gains[0] += usize::from(new.is_some() && old.is_none());
        let Some(sources) = new else {
            let is_needed = old.as_ref().is_none_or(|old| !self.sees_all(host, old)) || self.has_lost;
            assert!(is_needed, "a harmless deploy is refused:\n{}", self.log.join("\n"));
            self.gains[1] += usize::from(old.is_some());
            return;
        };
        if !self.sees_all(host, &sources) {
            let is_excused = flags.contains("forget") || old.is_some_and(|old| !self.sees_all(host, &old));
            assert!(is_excused, "a file is left behind:\n{}", self.log.join("\n"));
            self.owed.clear();
            self.has_lost = true;
        }
        self.running = Some((host, sources));
    }
}

#[test]
fn no_written_file_is_left_behind() {
    let mut gains = [0; 2];
    for seed in 0..SEEDS {
        let (mut random, mut run) = (Random(seed), Run::default());
        let (mounts, mut host) = (LAYOUTS[random.below(LAYOUTS.len())], "a");
        run.unpack();
        run.up(mounts, host, "");
        for _ in 0..STEPS {
            match random.below(12) {
                0..=2 => run.work(&mut random),
                3 | 4 => run.unpack(),
                5 => run.copy_to_other_host(),
                6 => {
                    run.world.services.clear();
                    run.running = None;
                }
                7 | 8 => {
                    host = HOSTS[usize::from(host == "a")];
                    run.up(mounts, host, "");
                }
                _ => run.up(mounts, host, ["", "", "follow=yes", "forget=src"][random.below(4)]),
            }
        }
        gains = [0, 1].map(|index| gains[index] + run.gains[index]);
    }
    assert!(gains.iter().all(|count| *count > 0), "{gains:?}");
}
