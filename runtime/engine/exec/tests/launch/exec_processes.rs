//! Tests for terminals and for exec in running containers.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use berth_exec::{AttachStreams, ExecError, LaunchError};
use berth_plan::{
    Credentials, MountFlags, MountOption, NewMount, PLAN_VERSION, Plan, StageStep, StdinMode, TerminalSize,
};

use crate::fixture::{DEFAULT_CAPABILITIES, LaunchFixture, TIMEOUT, exec_command_step, wait_for};

/// Reads until the output contains `wanted`.
fn read_until(client: &mut UnixStream, wanted: &str) -> String {
    let mut text = String::new();
    let mut buffer = [0; 1024];
    while !text.contains(wanted) {
        let count = client.read(&mut buffer).expect("more output");
        assert_ne!(count, 0, "{wanted:?} is missing in {text:?}");
        text.push_str(&String::from_utf8_lossy(&buffer[..count]));
    }
    text
}

fn attach_raw(world: &LaunchFixture, id: &str) -> UnixStream {
    let attach = AttachStreams {
        stdin: true,
        stdout: true,
        stderr: false,
        raw: true,
    };
    let socket = world.with_launcher(|launcher| launcher.attach(id, attach)).unwrap();
    let socket = UnixStream::from(socket.socket);
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Adds a devpts mount and a terminal to a launch plan.
fn with_terminal(mut plan: Plan) -> Plan {
    let position = |wanted: fn(&StageStep) -> bool| plan.stage.iter().position(wanted);
    let pivot = position(|step| *step == StageStep::PivotRoot).unwrap();
    let null = position(|step| *step == StageStep::NullInput).unwrap();
    plan.stage[null] = terminal_setup_step(true);
    let pts = NewMount {
        kind: "devpts".to_owned(),
        source: "devpts".to_owned(),
        target: "/dev/pts".into(),
        strict: true,
        flags: MountFlags::default(),
        options: vec![MountOption::flag("newinstance"), MountOption::new("ptmxmode", "0666")],
    };
    plan.stage.insert(pivot, StageStep::Mount(pts));
    plan.stdin = StdinMode::Open;
    plan
}

fn terminal_setup_step(console: bool) -> StageStep {
    StageStep::Terminal {
        size: TerminalSize { rows: 20, columns: 30 },
        console,
    }
}

/// Builds a launch plan that execs `command` in the running container whose ID is `inside`.
pub(crate) fn exec_plan(world: &LaunchFixture, id: &str, inside: &str, command: &[&str]) -> Plan {
    let tasks = |mount: &std::path::Path| mount.join(&world.tag).join(inside).join("tasks");
    let joins = world
        .trees
        .iter()
        .map(|(_, mount)| StageStep::JoinCgroup { tasks: tasks(mount) });
    let mut stage: Vec<StageStep> = joins.collect();
    stage.extend([
        StageStep::OomScoreAdj { value: 9 },
        StageStep::EnterContainer {
            id: inside.to_owned(),
            root: None,
        },
        StageStep::NullInput,
        StageStep::SessionKeyring {
            name: inside.to_owned(),
        },
        StageStep::Umask { mode: 0o22 },
        StageStep::WorkingDirectory {
            path: "/home/here".into(),
            existing: true,
        },
        StageStep::DropBounding {
            keep: DEFAULT_CAPABILITIES,
        },
        StageStep::Credentials(Credentials {
            uid: 0,
            gid: 0,
            groups: vec![0],
        }),
        StageStep::Capabilities {
            permitted: DEFAULT_CAPABILITIES,
            effective: DEFAULT_CAPABILITIES,
        },
        StageStep::BeBorn,
        exec_command_step(command),
    ]);
    Plan {
        version: PLAN_VERSION,
        id: id.to_owned(),
        log_path: None,
        log_limit: None,
        stdin: StdinMode::Null,
        born_in: None,
        oom_counter: None,
        host: Vec::new(),
        stage,
    }
}

pub(crate) fn tty_supports_input_and_resize(world: &LaunchFixture) {
    let mut client = attach_raw(world, "tty");
    let plan = with_terminal(world.plan("tty", &["sh"]));
    world.start(&plan).unwrap();
    client.write_all(b"busybox stty size; echo 1$((1+1))3\n").unwrap();
    let text = read_until(&mut client, "\r\n123\r\n");
    assert!(text.contains("20 30\r\n"), "{text}");
    world.with_launcher(|launcher| launcher.resize("tty", 5, 6)).unwrap();
    client
        .write_all(b"busybox stty size; busybox tty; ls -l /dev/console; exit 4\n")
        .unwrap();
    let text = read_until(&mut client, "console\r\n");
    assert!(text.contains("5 6\r\n") && text.contains("/dev/pts/0"), "{text}");
    assert_eq!(world.wait_for_exit("tty").code, 4);
    assert!(world.log("tty").contains("20 30\r\n"));
    world.clean_up_container(&plan);
    let none = world
        .with_launcher(|launcher| launcher.resize("tty", 1, 1))
        .unwrap_err();
    assert!(matches!(none, ExecError::NotRunning { .. }), "{none}");
}

pub(crate) fn exec_runs_inside_container(world: &LaunchFixture) {
    let plan = world.plan("base", &["sleep", "100"]);
    world.start(&plan).unwrap();
    let script = "for n in mnt pid uts ipc net cgroup; do test $(readlink /proc/1/ns/$n) = $(readlink /proc/self/ns/$n) \
        || echo differs $n; done; cat /proc/1/cgroup > /tmp/1; cat /proc/self/cgroup > /tmp/2; busybox cmp /tmp/1 /tmp/2; \
        cat /proc/self/oom_score_adj; pwd; ls /proc/$$/fd; grep CapBnd /proc/self/status; exit 6";
    let mut client = world.attach("more", false);
    let more = exec_plan(world, "more", "base", &["sh", "-c", script]);
    let started = world.with_launcher(|launcher| launcher.exec(&more)).unwrap();
    assert!(started.pid > 1);
    let mut bytes = Vec::new();
    client.read_to_end(&mut bytes).unwrap();
    let text = String::from_utf8_lossy(&bytes).into_owned();
    assert!(!text.contains("differs"), "{text}");
    for expected in ["9\n", "/home/here\n", "CapBnd:\t00000000a80425fb\n"] {
        assert!(text.contains(expected), "{expected:?} in {text:?}");
    }
    assert_eq!(world.wait_for_exit("more").code, 6);
    world
        .with_launcher(|launcher| launcher.forget_container("more"))
        .unwrap();
    let missing = exec_plan(world, "more", "base", &["nothing"]);
    let error = world.with_launcher(|launcher| launcher.exec(&missing)).unwrap_err();
    assert!(matches!(error, LaunchError::NotFound(_)), "{error}");
    let mut elsewhere = exec_plan(world, "more", "base", &["true"]);
    for step in &mut elsewhere.stage {
        if let StageStep::WorkingDirectory { path, .. } = step {
            *path = "/proc/self/fd/4".into();
        }
    }
    let error = world.with_launcher(|launcher| launcher.exec(&elsewhere)).unwrap_err();
    assert!(error.to_string().contains("chdir to cwd"), "{error}");
    let mut profiled = exec_plan(world, "more", "base", &["true"]);
    let profile = "no-such-profile".to_owned();
    profiled.stage.insert(0, StageStep::AppArmorProfile { profile });
    let error = world.with_launcher(|launcher| launcher.exec(&profiled)).unwrap_err();
    assert!(error.to_string().contains("no-such-profile"), "{error}");
    let no_container = exec_plan(world, "more", "nobody", &["true"]);
    world
        .with_launcher(|launcher| launcher.exec(&no_container))
        .unwrap_err();
    world.with_launcher(|launcher| launcher.signal("base", 9)).unwrap();
    assert_eq!(world.wait_for_exit("base").code, 137);
    let error = world.with_launcher(|launcher| launcher.exec(&missing)).unwrap_err();
    assert!(
        matches!(
            error,
            LaunchError::Keeper(ExecError::NotRunning { .. }) | LaunchError::Stage { .. }
        ),
        "{error}"
    );
    world.clean_up_container(&plan);
}

/// The number of concurrent exec threads, and of execs per thread.
const EXEC_THREADS: usize = 8;
const EXECS_PER_THREAD: usize = 40;

/// The result of an exec must be reported even if it exits before the intermediate process that forked it.
pub(crate) fn every_exec_gets_a_response(world: &LaunchFixture) {
    let plan = world.plan("base", &["sleep", "1000"]);
    world.start(&plan).unwrap();
    let plan_for = |id: &str, directory: &str, command: &str| {
        let mut plan = exec_plan(world, id, "base", &[command]);
        for step in &mut plan.stage {
            if let StageStep::WorkingDirectory { path, .. } = step {
                *path = directory.into();
            }
        }
        plan
    };
    let plan_for = &plan_for;
    world.with_launcher(|launcher| {
        let (sender, outcomes) = std::sync::mpsc::channel();
        std::thread::scope(|scope| {
            for worker in 0..EXEC_THREADS {
                let sender = sender.clone();
                scope.spawn(move || {
                    for round in 0..EXECS_PER_THREAD {
                        let id = format!("more{worker}-{round}");
                        let fails = round % 2 == 0;
                        let directory = if fails { "/proc/self/fd/9" } else { "/" };
                        let outcome = launcher.exec(&plan_for(&id, directory, "true"));
                        sender.send((fails, outcome)).unwrap();
                    }
                });
            }
            for _ in 0..EXEC_THREADS * EXECS_PER_THREAD {
                let response = outcomes.recv_timeout(TIMEOUT);
                let Ok((fails, outcome)) = response else {
                    // Unblock the waiting threads, so that they can be joined.
                    launcher.shutdown(false).unwrap();
                    panic!("an exec got no response");
                };
                assert_eq!(outcome.is_err(), fails, "{outcome:?}");
            }
        });
    });
    for _ in 0..EXEC_THREADS * EXECS_PER_THREAD / 2 {
        let (id, exit) = world.next_exit();
        assert_eq!(exit.code, 0, "{id}");
        world.with_launcher(|launcher| launcher.forget_container(&id)).unwrap();
    }
    world.with_launcher(|launcher| launcher.signal("base", 9)).unwrap();
    assert_eq!(world.wait_for_exit("base").code, 137);
    world.clean_up_container(&plan);
}

pub(crate) fn exec_dies_with_its_container(world: &LaunchFixture) {
    let plan = world.plan("base", &["sleep", "100"]);
    world.start(&plan).unwrap();
    let more = exec_plan(world, "more", "base", &["sleep", "100"]);
    let started = world.with_launcher(|launcher| launcher.exec(&more)).unwrap();
    // A restarted daemon learns which container the exec belongs to.
    world.simulate_daemon_crash();
    let adopted = world.open_launcher();
    let found = adopted.iter().find(|one| one.id == "more").expect("known");
    assert_eq!(
        (found.pid, found.parent_container.as_deref()),
        (started.pid, Some("base"))
    );
    world.with_launcher(|launcher| launcher.signal("base", 9)).unwrap();
    // A container's exit is reported after that of its exec processes.
    assert_eq!(world.wait_for_exit("more").code, 137);
    assert_eq!(world.wait_for_exit("base").code, 137);
    world
        .with_launcher(|launcher| launcher.forget_container("more"))
        .unwrap();
    world.clean_up_container(&plan);
    wait_for("the process to be gone", || {
        fs::metadata(format!("/proc/{}", started.pid)).is_err()
    });
}

/// Measures the time until an exec is running, and until its exit is reported.
pub(crate) fn measure_exec_latency(world: &LaunchFixture, rounds: u8) -> Vec<(Duration, Duration)> {
    let plan = world.plan("base", &["sleep", "100"]);
    world.start(&plan).unwrap();
    let times = (0..rounds).map(|round| {
        let id = format!("more{round}");
        let more = exec_plan(world, &id, "base", &["true"]);
        let start_time = Instant::now();
        world.with_launcher(|launcher| launcher.exec(&more)).unwrap();
        let started = start_time.elapsed();
        world.wait_for_exit(&id);
        let ended = start_time.elapsed();
        world.with_launcher(|launcher| launcher.forget_container(&id)).unwrap();
        (started, ended)
    });
    let times = times.collect();
    world.with_launcher(|launcher| launcher.signal("base", 9)).unwrap();
    world.wait_for_exit("base");
    world.clean_up_container(&plan);
    times
}
