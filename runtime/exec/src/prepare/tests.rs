//! What is refused before anything happens.

use super::*;

fn plan(stage: Vec<StageStep>) -> Plan {
    Plan {
        version: PLAN_VERSION,
        id: "a".to_owned(),
        log_path: None,
        log_limit: None,
        stdin: berth_plan::Stdin::Null,
        born_in: None,
        oom_counter: None,
        host: Vec::new(),
        stage,
    }
}

/// The least that a container needs, with one more step before the command.
fn with(step: StageStep) -> Plan {
    let exec = StageStep::Exec(Command {
        candidates: vec!["/bin/true".to_owned()],
        argv: vec!["true".to_owned()],
        env: vec![],
    });
    plan(vec![
        StageStep::PrivateMounts,
        StageStep::AttachRoot,
        StageStep::PivotRoot,
        step,
        exec,
    ])
}

fn given(plan: &Plan) -> PlanInputs {
    let root = || std::fs::File::open("/").unwrap().into();
    let enters = plan.enters().is_some();
    PlanInputs {
        gate: None,
        root: (!enters).then(root),
        network: None,
        container: enters.then(root),
        users: plan.users_of().is_some().then(root),
        joined: Vec::new(),
    }
}

fn prepared(plan: &Plan) -> Result<usize, String> {
    match prepare(plan, given(plan)) {
        Ok(prepared) => Ok(prepared.steps.len()),
        Err(Refusal::Plan(reason)) => Err(reason.to_owned()),
        Err(Refusal::Step(step, reason)) => Err(format!("{step}: {reason}")),
        Err(Refusal::Open(step, errno)) => Err(format!("{step}: {errno:?}")),
    }
}

#[test]
fn a_plan_keeps_its_order() {
    assert_eq!(prepared(&with(StageStep::NoNewPrivileges)), Ok(5));
    let mut late = with(StageStep::NoNewPrivileges);
    late.stage.swap(0, 1);
    prepared(&late).unwrap_err();
    let mut no_end = with(StageStep::NoNewPrivileges);
    no_end.stage.pop();
    prepared(&no_end).unwrap_err();
    prepared(&plan(vec![])).unwrap_err();
    let mut newer = with(StageStep::NoNewPrivileges);
    newer.version += 1;
    prepared(&newer).unwrap_err();
    let mut long = with(StageStep::NoNewPrivileges);
    let steps = std::iter::repeat_n(StageStep::NoNewPrivileges, MAX_STEPS);
    long.stage.splice(3..3, steps);
    prepared(&long).unwrap_err();
}

#[test]
fn steps_that_make_no_sense_are_named() {
    let path = || "relative".into();
    let name = || "x".repeat(NAME_LIMIT + 1);
    let who = |uid, gid| {
        StageStep::Credentials(Credentials {
            uid,
            gid,
            groups: vec![],
        })
    };
    for step in [
        StageStep::EnterNetwork,
        StageStep::MaskPath {
            path: path(),
            label: None,
        },
        StageStep::WorkingDirectory {
            path: "/a/../../b".into(),
            existing: false,
        },
        StageStep::Hostname { name: name() },
        StageStep::Domainname { name: name() },
        StageStep::Sysctl {
            name: "../kernel".to_owned(),
            value: String::new(),
        },
        StageStep::SessionKeyring {
            name: "a\0b".to_owned(),
        },
        who(u32::MAX, 0),
        who(0, u32::MAX),
    ] {
        let error = prepared(&with(step.clone())).unwrap_err();
        assert!(
            error.starts_with("3: the ") || error.starts_with("3: a ") || error.starts_with("3: no "),
            "{step:?}: {error}"
        );
    }
}

#[test]
fn a_process_among_those_of_another_container_is_born_there_last() {
    let share = |with: Option<&str>| StageStep::Share {
        namespace: Namespace::Processes,
        with: with.map(ToOwned::to_owned),
    };
    let umask = || StageStep::Umask { mode: 0 };
    for (other, steps, fits) in [
        (None, vec![umask()], true),
        (None, vec![umask(), StageStep::BeBorn], false),
        (Some("a"), vec![umask()], false),
        (Some("a"), vec![umask(), StageStep::BeBorn], true),
        (Some("a"), vec![StageStep::BeBorn, umask()], false),
    ] {
        let mut plan = with(share(other));
        let end = plan.stage.len() - 1;
        let shown = format!("{other:?} {steps:?}");
        plan.stage.splice(end..end, steps);
        assert_eq!(prepared(&plan).is_ok(), fits, "{shown}");
    }
}

#[test]
fn words_for_security_modules_are_whole() {
    let profile = |name: &str| StageStep::AppArmorProfile {
        profile: name.to_owned(),
    };
    let label = |label: &str| StageStep::ProcessLabel {
        label: label.to_owned(),
    };
    for (word, fits) in [
        ("docker-default", true),
        ("two words", true),
        ("", false),
        ("a\nb", false),
        ("a\0", false),
    ] {
        for step in [profile(word), label(word)] {
            assert_eq!(prepared(&with(step)).is_ok(), fits, "{word:?}");
        }
    }
}

#[test]
fn a_process_with_users_of_its_own_is_born_once() {
    let users = |with: Option<&str>| StageStep::EnterUsers {
        with: with.map(ToOwned::to_owned),
        root: (1, 1),
    };
    let share = |with: Option<&str>| StageStep::Share {
        namespace: Namespace::Processes,
        with: with.map(ToOwned::to_owned),
    };
    let born = || StageStep::BeBorn;
    for (first, last, is_born_later) in [
        (vec![users(None)], vec![], Some(true)),
        (vec![users(Some("a"))], vec![], Some(true)),
        // Its processes are the host's.
        (vec![users(None), share(None)], vec![], Some(false)),
        (vec![users(Some("a")), share(Some("a"))], vec![born()], Some(true)),
        // Twice, too early, or not at all.
        (vec![users(None)], vec![born()], None),
        (vec![users(Some("a")), born(), share(Some("a"))], vec![], None),
        (vec![users(Some("a")), share(Some("a"))], vec![], None),
        // With rights of the host that the container has not.
        (vec![share(Some("a")), users(Some("a"))], vec![born()], None),
        (vec![StageStep::Umask { mode: 0 }, users(None)], vec![], None),
    ] {
        let mut plan = with(StageStep::Umask { mode: 0 });
        let shown = format!("{first:?} {last:?}");
        plan.stage.splice(4..4, last);
        plan.stage.splice(0..0, first);
        let found = prepare(&plan, given(&plan));
        if let Ok(prepared) = &found {
            let namespaces = prepared.steps.iter().find_map(|step| {
                if let PreparedStep::EnterUsers { namespaces, .. } = step {
                    Some(namespaces.with_processes())
                } else {
                    None
                }
            });
            let shares = plan.shares(Namespace::Processes).is_some();
            assert_eq!(namespaces, Some(!shares), "{shown}");
        }
        let found = found.map(|prepared| prepared.is_born_later()).ok();
        assert_eq!(found, is_born_later, "{shown}");
    }
}

#[test]
fn a_file_that_is_not_there_is_the_steps_fault() {
    let tasks = StageStep::JoinCgroup {
        tasks: "/nowhere/tasks".into(),
    };
    assert_eq!(
        prepared(&with(tasks)),
        Err("3: Os { code: 2, kind: NotFound, message: \"No such file or directory\" }".to_owned())
    );
}

#[test]
fn a_process_that_enters_a_container_makes_nothing() {
    let enter = || StageStep::EnterContainer {
        id: "a".to_owned(),
        root: None,
    };
    let exec = || {
        StageStep::Exec(Command {
            candidates: vec![],
            argv: vec![],
            env: vec![],
        })
    };
    let umask = || StageStep::Umask { mode: 0 };
    let born = || StageStep::BeBorn;
    let bounding = || StageStep::DropBounding { keep: 0 };
    for stage in [
        vec![enter(), umask(), bounding(), born(), exec()],
        vec![enter(), umask(), born(), bounding(), exec()],
    ] {
        assert_eq!(prepared(&plan(stage)), Ok(5));
    }
    for stage in [
        vec![enter(), umask(), born()],
        vec![enter(), umask(), exec()],
        vec![enter(), born(), umask(), exec()],
        vec![enter(), born(), born(), exec()],
        vec![umask(), enter(), born(), exec()],
        vec![enter(), enter(), born(), exec()],
        vec![enter(), StageStep::PivotRoot, born(), exec()],
        vec![
            enter(),
            StageStep::JoinCgroup {
                tasks: "/tasks".into(),
            },
            born(),
            exec(),
        ],
        vec![
            enter(),
            StageStep::WorkingDirectory {
                path: "/".into(),
                existing: false,
            },
            born(),
            exec(),
        ],
    ] {
        prepared(&plan(stage)).unwrap_err();
    }
}
