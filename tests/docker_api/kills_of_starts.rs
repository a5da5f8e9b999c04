//! `kill -9` of the engine at every step of a start: the container runs or does not, whole, and nothing is left.
#![allow(
    clippy::print_stdout,
    reason = "which steps a run reached is worth a line in its log"
)]

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use berth_harness::{rounds, until};
use nix::unistd::Pid;

use crate::kills::{Api, PATIENCE, keeper_of, no_cgroup};
use crate::stress::{Host, becomes};
use crate::{Bench, skipped};

/// Kills at each step of a start, and with `BERTH_TEST_FULL`: more than 200 altogether then.
const ROUNDS: usize = 1;
const ROUNDS_IN_FULL: usize = 19;

/// Further tries for a step that was over each time before the kill came: one may take less time than a look does.
const MORE_ROUNDS: usize = 150;

/// A kill comes so much later than the look at most, in nanoseconds: less than the next step takes.
const LATER: u64 = 200_000;

/// How far a start has got, by what the host shows of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// It was asked for.
    Asked,
    /// Overlay has used its work directory.
    RootMounted,
    /// The records have the plan.
    PlanRecorded,
    /// The files that name things are written.
    FilesWritten,
    CgroupMade,
    /// The bridge has its interface; its ports are published next.
    NetworkMade,
    /// The keeper has its process.
    ProcessBorn,
    /// Its root is the container's.
    RootEntered,
    /// It has lost its rights and has a filter of system calls.
    FilterLoaded,
    /// It is the command.
    CommandRuns,
    /// The client has the answer.
    Answered,
}

impl Step {
    const ALL: [Self; 11] = [
        Self::Asked,
        Self::RootMounted,
        Self::PlanRecorded,
        Self::FilesWritten,
        Self::CgroupMade,
        Self::NetworkMade,
        Self::ProcessBorn,
        Self::RootEntered,
        Self::FilterLoaded,
        Self::CommandRuns,
        Self::Answered,
    ];
}

/// The places where the steps of a start show, and what was there before.
struct Watch {
    directory: PathBuf,
    records: PathBuf,
    recorded: SystemTime,
    cgroups: Vec<PathBuf>,
    bridge: PathBuf,
    interfaces: usize,
    children: PathBuf,
    born: String,
    /// The new process, once it is there.
    process: Option<PathBuf>,
    root: u64,
    reached: usize,
}

/// When the records were written last.
fn written(records: &Path) -> SystemTime {
    let times = ["a", "b"].map(|name| fs::metadata(records.join(name)).unwrap().modified().unwrap());
    times[0].max(times[1])
}

fn entries(path: &Path) -> usize {
    fs::read_dir(path).map_or(0, Iterator::count)
}

impl Watch {
    fn new(bench: &Bench, keeper: Pid, id: &str) -> Self {
        let (name, data) = (bench.scratch.name(), bench.scratch.join("engine"));
        let groups = Path::new("/sys/fs/cgroup");
        let controllers = fs::read_dir(groups).unwrap().flatten();
        let mut cgroups: Vec<PathBuf> = controllers.map(|entry| entry.path().join(&name)).collect();
        cgroups.push(groups.join(&name));
        cgroups.retain(|group| group.is_dir());
        cgroups.iter_mut().for_each(|group| group.push(id));
        let records = data.join("journal");
        let bridge = Path::new("/sys/class/net").join(&name).join("brif");
        let children = PathBuf::from(format!("/proc/{keeper}/task/{keeper}/children"));
        Self {
            directory: data.join("containers").join(id),
            recorded: written(&records),
            records,
            cgroups,
            interfaces: entries(&bridge),
            bridge,
            born: fs::read_to_string(&children).expect("the kernel tells a process's children"),
            children,
            process: None,
            root: fs::metadata("/").unwrap().dev(),
            reached: 0,
        }
    }

    /// Whether this step is done, when all before are.
    fn shows(&mut self, step: Step, answered: bool) -> bool {
        match step {
            Step::Asked => true,
            Step::RootMounted => self.directory.join("work/work").exists(),
            Step::PlanRecorded => written(&self.records) != self.recorded,
            Step::FilesWritten => self.directory.join("hosts").exists(),
            Step::CgroupMade => self.cgroups.iter().any(|group| group.exists()),
            Step::NetworkMade => entries(&self.bridge) > self.interfaces,
            Step::ProcessBorn => {
                let now = fs::read_to_string(&self.children).unwrap_or_default();
                let new = now
                    .split_whitespace()
                    .find(|pid| !self.born.split_whitespace().any(|old| old == *pid));
                self.process = new.map(|pid| Path::new("/proc").join(pid));
                self.process.is_some()
            }
            Step::RootEntered => {
                fs::metadata(self.of_process("root/")).is_ok_and(|root| root.dev() != self.root)
            }
            Step::FilterLoaded => fs::read_to_string(self.of_process("status"))
                .is_ok_and(|status| status.contains("\nSeccomp:\t2")),
            Step::CommandRuns => {
                fs::read(self.of_process("cmdline")).is_ok_and(|words| words.starts_with(b"sleep"))
            }
            Step::Answered => answered,
        }
    }

    fn of_process(&self, name: &str) -> PathBuf {
        self.process
            .as_deref()
            .unwrap_or(Path::new("/nowhere"))
            .join(name)
    }

    /// Goes on to the last step that is done.
    fn look(&mut self, answered: &AtomicBool) -> Step {
        let answered = answered.load(Ordering::Acquire);
        while let Some(next) = Step::ALL.get(self.reached + 1)
            && self.shows(*next, answered)
        {
            self.reached += 1;
        }
        if answered {
            self.reached = Step::ALL.len() - 1;
        }
        Step::ALL[self.reached]
    }
}

/// Starts a container, kills the engine `later` after this step, and says how far the start had got.
fn kill_at(bench: &mut Bench, api: &Api, keeper: Pid, round: usize, step: Step, later: Duration) -> Step {
    let name = format!("start{round}");
    let wish = r#"{"Image":"app","Cmd":["sleep","1000"],"ExposedPorts":{"80/tcp":{}},
        "HostConfig":{"PortBindings":{"80/tcp":[{"HostIp":"127.0.0.1","HostPort":"0"}]}}}"#;
    let made = api.must("POST", &format!("/containers/create?name={name}"), wish, 201);
    let id = made.json()["Id"].as_str().unwrap().to_owned();
    let mut watch = Watch::new(bench, keeper, &id);
    let (asking, answered) = (AtomicBool::new(false), AtomicBool::new(false));
    let reached = std::thread::scope(|scope| {
        let client = scope.spawn(|| {
            asking.store(true, Ordering::Release);
            if let Ok(answer) = api.ask("POST", &format!("/containers/{name}/start"), "") {
                assert_eq!(answer.status, 204, "{name}: {}", answer.text());
                answered.store(true, Ordering::Release);
            }
        });
        while !asking.load(Ordering::Acquire) {
            std::hint::spin_loop();
        }
        let end = Instant::now() + PATIENCE;
        while watch.look(&answered) < step {
            assert!(Instant::now() < end, "{name} has not come to {step:?}");
        }
        let due = Instant::now() + later;
        while Instant::now() < due {
            watch.look(&answered);
        }
        let reached = watch.look(&answered);
        bench.engine.kill();
        client.join().unwrap();
        if answered.load(Ordering::Acquire) {
            Step::Answered
        } else {
            reached
        }
    });
    bench.engine.restart();
    judge(bench, api, &name, &id, reached);
    reached
}

/// The container runs, or it can be started as if nothing had been.
fn judge(bench: &Bench, api: &Api, name: &str, id: &str, reached: Step) {
    let state = || api.must("GET", &format!("/containers/{id}/json"), "", 200).json()["State"].clone();
    let before = state();
    match before["Status"].as_str().unwrap() {
        "running" => assert!(reached > Step::PlanRecorded, "{name} runs after {reached:?}"),
        "created" => {
            assert!(reached < Step::Answered, "{name} was started: {before}");
            assert_eq!(before["Pid"], 0, "{before}");
            no_cgroup(bench, id);
            api.must("POST", &format!("/containers/{id}/start"), "", 204);
        }
        other => panic!("{name} is {other} after {reached:?}: {before}"),
    }
    let pid = state()["Pid"].as_u64().unwrap();
    let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap();
    assert_eq!(words, b"sleep\x001000\x00", "{name}: {before}");
    assert_eq!(bench.docker.ok(&["exec", name, "echo", "there"]), "there");
    api.must("DELETE", &format!("/containers/{id}?force=1"), "", 204);
}

#[test]
fn a_start_is_whole_or_nothing_at_whichever_step_the_engine_is_killed() {
    if skipped("a killed engine") {
        return;
    }
    let mut bench = Bench::new();
    let api = Api::of(&bench);
    bench
        .docker
        .ok(&["run", "-d", "--name", "beside", "app", "sleep", "2000"]);
    let keeper = keeper_of(&bench, "beside");
    // The same start once without a kill: all that is made once is made.
    bench
        .docker
        .ok(&["run", "--rm", "-p", "127.0.0.1::80", "app", "true"]);
    let host = |bench: &Bench| Host::of(bench).without_descriptors();
    let before = until("the first start to be gone", PATIENCE, || {
        let before = host(&bench);
        (before.ports.len() == 1).then_some(before)
    });
    let mut reached: BTreeMap<Step, usize> = BTreeMap::new();
    let (begun, mut round) = (Instant::now(), 0);
    let rounds = rounds(ROUNDS, ROUNDS_IN_FULL);
    fastrand::seed(berth_harness::seed(1));
    for (place, step) in Step::ALL.into_iter().enumerate() {
        for turn in 0..rounds + MORE_ROUNDS {
            if turn >= rounds && reached.contains_key(&step) {
                break;
            }
            // At once, and some time later.
            let later = if turn % 2 == 0 { 0 } else { fastrand::u64(..LATER) };
            // What is over before it is seen may still be met some time after the step before it.
            let before = turn >= rounds && turn % 2 == 1;
            let aim = Step::ALL[place.saturating_sub(usize::from(before))];
            let at = kill_at(&mut bench, &api, keeper, round, aim, Duration::from_nanos(later));
            *reached.entry(at).or_insert(0) += 1;
            round += 1;
        }
    }
    println!("{round} kills in {:?}, after: {reached:?}", begun.elapsed());
    for step in Step::ALL {
        assert!(
            reached.contains_key(&step),
            "no kill fell after {step:?}: {reached:?}"
        );
    }
    becomes(&before, || host(&bench));
    assert_eq!(
        keeper_of(&bench, "beside"),
        keeper,
        "the keeper outlives all engines"
    );
    bench.docker.ok(&["rm", "-f", "beside"]);
    bench.finish();
}
