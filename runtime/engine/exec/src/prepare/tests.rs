//! Tests for launch plan validation.

use super::*;

fn plan_from_steps(stage: Vec<StageStep>) -> Plan {
    Plan {
        version: PLAN_VERSION,
        id: "a".to_owned(),
        log_path: None,
        log_limit: None,
        stdin: berth_plan::StdinMode::Null,
        born_in: None,
        oom_counter: None,
        host: Vec::new(),
        stage,
    }
}

/// A minimal container launch plan with `step` inserted before the exec.
fn plan_with(step: StageStep) -> Plan {
    let exec = StageStep::Exec(Command {
        candidates: vec!["/bin/true".to_owned()],
        argv: vec!["true".to_owned()],
        env: vec![],
    });
    plan_from_steps(vec![
        StageStep::PrivateMounts,
        StageStep::AttachRoot,
        StageStep::PivotRoot,
        step,
        exec,
    ])
}

fn dummy_plan_inputs(plan: &Plan) -> PlanInputs {
    let root = || std::fs::File::open("/").unwrap().into();
    let enters = plan.exec_target().is_some();
    PlanInputs {
        gate: None,
        root: (!enters).then(root),
        network: None,
        container: enters.then(root),
        users: plan.user_namespace().is_some().then(root),
        joined: Vec::new(),
    }
}

fn prepared_step_count(plan: &Plan) -> Result<usize, String> {
    match prepare_launch_plan(plan, dummy_plan_inputs(plan)) {
        Ok(prepared) => Ok(prepared.steps.len()),
        Err(PrepareError::Plan(reason)) => Err(reason.to_owned()),
        Err(PrepareError::Step(step, reason)) => Err(format!("{step}: {reason}")),
        Err(PrepareError::Open(step, errno)) => Err(format!("{step}: {errno:?}")),
    }
}

#[test]
fn plan_order_version_and_length_are_validated() {
    assert_eq!(prepared_step_count(&plan_with(StageStep::NoNewPrivileges)), Ok(5));
    let mut late = plan_with(StageStep::NoNewPrivileges);
    late.stage.swap(0, 1);
    prepared_step_count(&late).unwrap_err();
    let mut no_end = plan_with(StageStep::NoNewPrivileges);
    no_end.stage.pop();
    prepared_step_count(&no_end).unwrap_err();
    prepared_step_count(&plan_from_steps(vec![])).unwrap_err();
    let mut newer = plan_with(StageStep::NoNewPrivileges);
    newer.version += 1;
    prepared_step_count(&newer).unwrap_err();
    let mut long = plan_with(StageStep::NoNewPrivileges);
    let steps = std::iter::repeat_n(StageStep::NoNewPrivileges, MAX_STEPS);
    long.stage.splice(3..3, steps);
    prepared_step_count(&long).unwrap_err();
}

#[test]
fn invalid_step_is_reported_by_index() {
    let path = || "relative".into();
    let name = || "x".repeat(MAX_UTS_NAME_BYTES + 1);
    let credentials = |uid, gid| {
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
        credentials(u32::MAX, 0),
        credentials(0, u32::MAX),
    ] {
        let error = prepared_step_count(&plan_with(step.clone())).unwrap_err();
        assert!(
            error.starts_with("3: the ") || error.starts_with("3: a ") || error.starts_with("3: no "),
            "{step:?}: {error}"
        );
    }
}

#[test]
fn fork_into_shared_pid_namespace_must_come_last() {
    let share = |with: Option<&str>| StageStep::Share {
        namespace: Namespace::Processes,
        with: with.map(ToOwned::to_owned),
    };
    let umask = || StageStep::Umask { mode: 0 };
    for (other, steps, is_valid) in [
        (None, vec![umask()], true),
        (None, vec![umask(), StageStep::BeBorn], false),
        (Some("a"), vec![umask()], false),
        (Some("a"), vec![umask(), StageStep::BeBorn], true),
        (Some("a"), vec![StageStep::BeBorn, umask()], false),
    ] {
        let mut plan = plan_with(share(other));
        let end = plan.stage.len() - 1;
        let shown = format!("{other:?} {steps:?}");
        plan.stage.splice(end..end, steps);
        assert_eq!(prepared_step_count(&plan).is_ok(), is_valid, "{shown}");
    }
}

#[test]
fn lsm_values_must_be_single_lines() {
    let profile = |name: &str| StageStep::AppArmorProfile {
        profile: name.to_owned(),
    };
    let label = |label: &str| StageStep::ProcessLabel {
        label: label.to_owned(),
    };
    for (value, is_valid) in [
        ("docker-default", true),
        ("two words", true),
        ("", false),
        ("a\nb", false),
        ("a\0", false),
    ] {
        for step in [profile(value), label(value)] {
            assert_eq!(prepared_step_count(&plan_with(step)).is_ok(), is_valid, "{value:?}");
        }
    }
}

#[test]
fn user_namespace_plan_forks_at_most_once() {
    let users = |with: Option<&str>| StageStep::EnterUsers {
        with: with.map(ToOwned::to_owned),
        root: (1, 1),
    };
    let share = |with: Option<&str>| StageStep::Share {
        namespace: Namespace::Processes,
        with: with.map(ToOwned::to_owned),
    };
    let fork = || StageStep::BeBorn;
    for (first, last, forks_again) in [
        (vec![users(None)], vec![], Some(true)),
        (vec![users(Some("a"))], vec![], Some(true)),
        // With the host's PID namespace, no second fork is needed.
        (vec![users(None), share(None)], vec![], Some(false)),
        (vec![users(Some("a")), share(Some("a"))], vec![fork()], Some(true)),
        // Invalid launch plans, which fork twice, too early, or not at all.
        (vec![users(None)], vec![fork()], None),
        (vec![users(Some("a")), fork(), share(Some("a"))], vec![], None),
        (vec![users(Some("a")), share(Some("a"))], vec![], None),
        // Invalid: a step comes before entering the user namespace, so it would run with host privileges.
        (vec![share(Some("a")), users(Some("a"))], vec![fork()], None),
        (vec![StageStep::Umask { mode: 0 }, users(None)], vec![], None),
    ] {
        let mut plan = plan_with(StageStep::Umask { mode: 0 });
        let shown = format!("{first:?} {last:?}");
        plan.stage.splice(4..4, last);
        plan.stage.splice(0..0, first);
        let found = prepare_launch_plan(&plan, dummy_plan_inputs(&plan));
        if let Ok(prepared) = &found {
            let namespaces = prepared.steps.iter().find_map(|step| {
                if let PreparedStep::EnterUsers { namespaces, .. } = step {
                    Some(namespaces.has_pid())
                } else {
                    None
                }
            });
            let shares = plan.shared_namespace(Namespace::Processes).is_some();
            assert_eq!(namespaces, Some(!shares), "{shown}");
        }
        let found = found.map(|prepared| prepared.forks_again()).ok();
        assert_eq!(found, forks_again, "{shown}");
    }
}

#[test]
fn missing_file_is_attributed_to_its_step() {
    let tasks = StageStep::JoinCgroup {
        tasks: "/nowhere/tasks".into(),
    };
    assert_eq!(
        prepared_step_count(&plan_with(tasks)),
        Err("3: Os { code: 2, kind: NotFound, message: \"No such file or directory\" }".to_owned())
    );
}

#[test]
fn exec_plan_cannot_modify_container() {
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
    let fork = || StageStep::BeBorn;
    let bounding = || StageStep::DropBounding { keep: 0 };
    for stage in [
        vec![enter(), umask(), bounding(), fork(), exec()],
        vec![enter(), umask(), fork(), bounding(), exec()],
    ] {
        assert_eq!(prepared_step_count(&plan_from_steps(stage)), Ok(5));
    }
    for stage in [
        vec![enter(), umask(), fork()],
        vec![enter(), umask(), exec()],
        vec![enter(), fork(), umask(), exec()],
        vec![enter(), fork(), fork(), exec()],
        vec![umask(), enter(), fork(), exec()],
        vec![enter(), enter(), fork(), exec()],
        vec![enter(), StageStep::PivotRoot, fork(), exec()],
        vec![
            enter(),
            StageStep::JoinCgroup { tasks: "/tasks".into() },
            fork(),
            exec(),
        ],
        vec![
            enter(),
            StageStep::WorkingDirectory {
                path: "/".into(),
                existing: false,
            },
            fork(),
            exec(),
        ],
    ] {
        prepared_step_count(&plan_from_steps(stage)).unwrap_err();
    }
}
