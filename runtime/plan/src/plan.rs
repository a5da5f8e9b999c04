//! Puts the parts of a plan together, in the order in which they have to be done.
//!
//! Everything that a start can ask is decided here, before the kernel is touched: users, mounts, capabilities, the seccomp filter,
//! addresses. What comes out is a flat list of steps with owned, absolute data:
//!
//! ```text
//!   host:   addresses, ports, cgroups          carried out by the engine, undone in reverse order
//!   stage:  namespaces, mounts, rights, exec   carried out between clone and exec, where nothing may allocate
//! ```
//!
//! So the executor decides nothing and reads no configuration, and a plan is a text that tests compare. Steps that decide for themselves
//! would have to be tested on a kernel, one combination after the other.

use std::path::PathBuf;

use crate::cgroup::Cgroup;
use crate::error::PlanError;
use crate::host_features::HostFeatures;
use crate::remap::IdMap;
use crate::spec::{ExecPlacement, ExecSpec, Placement, Spec};
use crate::step::{Command, HostStep, PLAN_VERSION, Plan, StageStep, Stdin};
use crate::user::{Account, Accounts};
use crate::{capabilities, devices, fork_order, lsm, mounts, network, seccomp, sharing};

/// What a terminal is taken for unless somebody says otherwise; Docker's.
const DEFAULT_TERM: &str = "TERM=xterm";

/// Directories of `PATH` that are searched; nobody has more, and the stage opens nothing beyond its plan.
const MAX_PATH_DIRS: usize = 256;

/// Decides what it takes to start a container.
///
/// # Errors
/// Users and groups that the container does not know, and a placement that does not fit.
pub fn plan(spec: &Spec, features: &HostFeatures, placement: &Placement) -> Result<Plan, PlanError> {
    check(spec, placement)?;
    let accounts = Accounts {
        passwd: &placement.passwd,
        group: &placement.group,
    };
    let account = accounts.find(&spec.user, &spec.groups)?;
    let group = Cgroup::new(spec, features, &placement.cgroup_parent)?.with_devices(&placement.devices);
    let log = spec.log;
    Ok(Plan {
        version: PLAN_VERSION,
        id: spec.id.clone(),
        log_path: log
            .kept
            .then(|| placement.container_dir.join(format!("{}-json.log", spec.id))),
        log_limit: log.limit,
        stdin: spec.stdin,
        born_in: group.clone_target(),
        oom_counter: group.oom_counter(),
        host: host_steps(spec, features, placement, &group)?,
        stage: stage_steps(spec, features, placement, &group, &account)?,
    })
}

/// Decides what it takes to run another process in a running container: its rights are those of the container.
///
/// # Errors
/// Users and groups that the container does not know.
pub fn plan_exec(
    spec: &Spec,
    features: &HostFeatures,
    exec: &ExecSpec,
    placement: &ExecPlacement,
) -> Result<Plan, PlanError> {
    let accounts = Accounts {
        passwd: &placement.passwd,
        group: &placement.group,
    };
    let account = accounts.find(exec.user.as_ref().unwrap_or(&spec.user), &spec.groups)?;
    let group = Cgroup::new(spec, features, &placement.cgroup_parent)?;
    let mut stage = group.join_running();
    stage.extend(oom_score(spec));
    let users = sharing::id_map(spec, features);
    if users.is_some() {
        stage.extend(limits(spec));
    }
    stage.extend(lsm::steps(spec, features)?);
    stage.push(StageStep::EnterContainer {
        id: spec.id.clone(),
        root: users.map(IdMap::root),
    });
    match exec.terminal {
        Some(size) => stage.push(StageStep::Terminal { size, console: false }),
        None if exec.stdin == Stdin::Null => stage.push(StageStep::NullInput),
        None => {}
    }
    stage.push(keyring(spec));
    if users.is_none() {
        stage.extend(limits(spec));
    }
    let directory = exec.working_dir.as_ref().unwrap_or(&spec.working_dir);
    stage.extend(workdir_and_stdio_steps(&account, directory.clone(), true));
    let privileges = if exec.privileged {
        switch_user_steps(capabilities::grantable(features), &account).to_vec()
    } else {
        privilege_steps(spec, features, &account)?
    };
    let terminal = exec.terminal.is_some();
    stage.extend(fork_order::insert_fork_step(
        privileges, spec, features, terminal,
    )?);
    stage.push(StageStep::Exec(command(
        &exec.command,
        exec.env.clone(),
        &account,
        terminal,
    )));
    Ok(Plan {
        version: PLAN_VERSION,
        id: exec.id.clone(),
        log_path: None,
        log_limit: None,
        stdin: exec.stdin,
        born_in: group.clone_target(),
        oom_counter: None,
        host: Vec::new(),
        stage,
    })
}

/// The user and the group that a container's user is, by its own files.
///
/// # Errors
/// When the container does not know it.
pub fn account(passwd: &str, group: &str, user: &str) -> Result<(u32, u32), PlanError> {
    let account = Accounts { passwd, group }.find(user, &[])?;
    Ok((account.credentials.uid, account.credentials.gid))
}

fn check(spec: &Spec, placement: &Placement) -> Result<(), PlanError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    let mismatch = |reason| {
        Err(PlanError::Placement {
            id: spec.id.clone(),
            reason,
        })
    };
    if spec.id.is_empty() || spec.id.starts_with('.') || !spec.id.bytes().all(is_allowed) {
        return mismatch("the id has other characters than letters, digits, '_', '.' and '-'");
    }
    if !placement.container_dir.is_absolute() {
        return mismatch("the container's directory is not absolute");
    }
    network::check(spec, placement)
}

fn host_steps(
    spec: &Spec,
    features: &HostFeatures,
    placement: &Placement,
    group: &Cgroup<'_>,
) -> Result<Vec<HostStep>, PlanError> {
    let mut steps = network::etc_file_steps(spec, features, placement);
    steps.extend(mounts::relabel_steps(spec, features, placement));
    steps.extend(group.host_steps()?);
    steps.extend(network::host_steps(spec, features, placement));
    Ok(steps)
}

fn stage_steps(
    spec: &Spec,
    features: &HostFeatures,
    placement: &Placement,
    group: &Cgroup<'_>,
    account: &Account,
) -> Result<Vec<StageStep>, PlanError> {
    let shared = sharing::joins_pid_namespace(spec);
    let users = sharing::enter_user_namespace(spec, features);
    let mut steps = Vec::new();
    if let Some(users) = &users {
        // What root of the container has no right to.
        steps.extend(group.join_running());
        steps.extend(oom_score(spec));
        steps.extend(limits(spec));
        steps.push(users.clone());
    }
    steps.extend(sharing::steps(spec));
    if shared {
        // It cannot be found by its number among the processes of another container yet.
        steps.extend(oom_score(spec).filter(|_| users.is_none()));
        steps.extend(lsm::steps(spec, features)?);
    }
    steps.extend(network::enter(spec));
    match &users {
        None => steps.extend(group.join()),
        Some(_) => steps.extend(group.unshare()),
    }
    steps.extend([StageStep::PrivateMounts, StageStep::AttachRoot]);
    steps.extend(mounts::stage_steps(spec, features, placement, group));
    steps.push(StageStep::PivotRoot);
    steps.extend(post_pivot_steps(spec, features, placement, group));
    steps.extend(process_setup_steps(spec, features, account, users.is_some())?);
    let terminal = spec.terminal.is_some();
    let privileges = privilege_steps(spec, features, account)?;
    steps.extend(if shared {
        fork_order::insert_fork_step(privileges, spec, features, terminal)?
    } else {
        privileges
    });
    let command = command(&spec.command, environment(spec, placement), account, terminal);
    steps.push(StageStep::Exec(if spec.init {
        mounts::wrap_with_init(command)
    } else {
        command
    }));
    Ok(steps)
}

/// What belongs to the file system and the namespaces, once the root is the root.
fn post_pivot_steps(
    spec: &Spec,
    features: &HostFeatures,
    placement: &Placement,
    group: &Cgroup<'_>,
) -> Vec<StageStep> {
    let mut steps = Vec::new();
    if spec.readonly_rootfs {
        steps.push(StageStep::ReadonlyRoot);
    }
    match spec.terminal {
        Some(size) => steps.push(StageStep::Terminal { size, console: true }),
        None if spec.stdin == Stdin::Null => steps.push(StageStep::NullInput),
        None => {}
    }
    if !spec.host_names {
        steps.push(StageStep::Hostname {
            name: spec.hostname.clone(),
        });
    }
    if !spec.domainname.is_empty() {
        steps.push(StageStep::Domainname {
            name: spec.domainname.clone(),
        });
    }
    steps.extend(network::sysctl_steps(spec, features, placement));
    steps.extend(group.remount_read_only());
    steps.extend(
        spec.readonly_paths
            .iter()
            .cloned()
            .map(|path| StageStep::ReadonlyPath { path }),
    );
    let thermal = devices::thermal_paths(features).filter(|_| !spec.masked_paths.is_empty());
    steps.extend(
        spec.masked_paths
            .iter()
            .cloned()
            .chain(thermal)
            .map(|path| StageStep::MaskPath {
                path,
                label: lsm::mount_label(spec, features).map(ToOwned::to_owned),
            }),
    );
    steps
}

/// What belongs to the process, while it is still root.
fn process_setup_steps(
    spec: &Spec,
    features: &HostFeatures,
    account: &Account,
    remapped: bool,
) -> Result<Vec<StageStep>, PlanError> {
    let mut steps = Vec::new();
    let shared = sharing::joins_pid_namespace(spec);
    if !shared {
        steps.extend(lsm::steps(spec, features)?);
    }
    steps.push(keyring(spec));
    if !remapped {
        steps.extend(limits(spec));
        steps.extend(oom_score(spec).filter(|_| !shared));
    }
    steps.extend(workdir_and_stdio_steps(account, spec.working_dir.clone(), false));
    Ok(steps)
}

fn keyring(spec: &Spec) -> StageStep {
    StageStep::SessionKeyring {
        name: spec.id.clone(),
    }
}

fn limits(spec: &Spec) -> impl Iterator<Item = StageStep> {
    spec.rlimits.iter().cloned().map(StageStep::Rlimit)
}

fn oom_score(spec: &Spec) -> Option<StageStep> {
    (spec.oom_score_adj != 0).then_some(StageStep::OomScoreAdj {
        value: spec.oom_score_adj,
    })
}

fn workdir_and_stdio_steps(account: &Account, path: PathBuf, existing: bool) -> Vec<StageStep> {
    let mut steps = vec![
        StageStep::Umask { mode: 0o022 },
        StageStep::WorkingDirectory { path, existing },
    ];
    let uid = account.credentials.uid;
    if uid != 0 {
        steps.push(StageStep::OwnStreams { uid });
    }
    steps
}

/// Gives up rights. The filter needs a right to be loaded, unless no program can gain any: then it is loaded last, so
/// that what is done before it need not pass it.
fn privilege_steps(
    spec: &Spec,
    features: &HostFeatures,
    account: &Account,
) -> Result<Vec<StageStep>, PlanError> {
    let filter = if spec.seccomp {
        let architecture = features.architecture.filter(|_| features.seccomp);
        let architecture = architecture.ok_or(PlanError::NoSeccomp)?;
        let program = match &spec.seccomp_profile {
            Some(profile) => seccomp::compile_custom(profile, architecture, spec.capabilities, features)?,
            None => seccomp::filter(architecture, spec.capabilities)?,
        };
        Some(StageStep::Seccomp { program })
    } else {
        None
    };
    let switch_user = switch_user_steps(spec.capabilities, account);
    Ok(if spec.no_new_privileges {
        let first = [StageStep::NoNewPrivileges];
        first.into_iter().chain(switch_user).chain(filter).collect()
    } else {
        filter.into_iter().chain(switch_user).collect()
    })
}

/// Becomes the user, with these capabilities at most.
fn switch_user_steps(capabilities: u64, account: &Account) -> [StageStep; 3] {
    let usable = if account.credentials.uid == 0 {
        capabilities
    } else {
        0
    };
    [
        StageStep::DropBounding { keep: capabilities },
        StageStep::Credentials(account.credentials.clone()),
        StageStep::Capabilities {
            permitted: usable,
            effective: usable,
        },
    ]
}

/// What the container has of its own goes before what its links give.
fn environment(spec: &Spec, placement: &Placement) -> Vec<String> {
    let name = |variable: &str| variable.split('=').next().unwrap_or_default().to_owned();
    let from_links = placement.link_env.iter();
    let from_links = from_links.filter(|variable| spec.env.iter().all(|own| name(own) != name(variable)));
    spec.env.iter().chain(from_links).cloned().collect()
}

fn command(argv: &[String], mut env: Vec<String>, account: &Account, terminal: bool) -> Command {
    if terminal && !env.iter().any(|variable| variable.starts_with("TERM=")) {
        env.push(DEFAULT_TERM.to_owned());
    }
    if !env.iter().any(|variable| variable.starts_with("HOME=")) {
        env.push(format!("HOME={}", account.home));
    }
    let name = argv.first().map_or("", |name| name.as_str());
    Command {
        candidates: candidates(name, &env),
        argv: argv.to_vec(),
        env,
    }
}

/// Where the command may be. Relative directories of `PATH` are not searched: a file in the working directory must not
/// be taken for a command.
fn candidates(name: &str, env: &[String]) -> Vec<String> {
    if name.contains('/') {
        return vec![name.to_owned()];
    }
    if name.is_empty() {
        return Vec::new();
    }
    let path = env.iter().find_map(|variable| variable.strip_prefix("PATH="));
    let directories = path
        .unwrap_or_default()
        .split(':')
        .filter(|directory| directory.starts_with('/'));
    directories
        .take(MAX_PATH_DIRS)
        .map(|directory| format!("{}/{name}", directory.trim_end_matches('/')))
        .collect()
}
