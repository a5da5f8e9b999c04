//! Accessors for a plan's namespace and terminal settings.

use serde::Serializer;

use super::{HostStep, Namespace, Plan, StageStep};

/// Serializes only the host steps that can be undone, so that older versions of the engine and the keeper
/// (container shim) need not understand the others.
pub(super) fn serialize_undoable_steps<S: Serializer>(steps: &[HostStep], serializer: S) -> Result<S::Ok, S::Error> {
    let undone = |step: &&HostStep| !matches!(step, HostStep::Services { .. });
    serializer.collect_seq(steps.iter().filter(undone))
}

impl Plan {
    /// A copy of the plan without the steps that run in the container's process. The rest is enough to undo
    /// its host changes.
    #[must_use]
    pub fn with_host_steps_only(&self) -> Self {
        Self {
            version: self.version,
            id: self.id.clone(),
            log_path: self.log_path.clone(),
            log_limit: self.log_limit,
            stdin: self.stdin,
            born_in: self.born_in.clone(),
            oom_counter: self.oom_counter.clone(),
            host: self.host.clone(),
            stage: Vec::new(),
        }
    }

    /// The container that an exec plan enters; `None` for a container start plan.
    #[must_use]
    pub fn exec_target(&self) -> Option<&str> {
        self.stage.iter().find_map(|step| {
            if let StageStep::EnterContainer { id, .. } = step {
                Some(id.as_str())
            } else {
                None
            }
        })
    }

    /// The user namespace entered before other namespaces are created: `Some(Some(id))` for a container's,
    /// `Some(None)` for the one created by the host steps.
    #[must_use]
    pub fn user_namespace(&self) -> Option<Option<&str>> {
        self.stage.iter().find_map(|step| {
            if let StageStep::EnterUsers { with, .. } = step {
                Some(with.as_deref())
            } else {
                None
            }
        })
    }

    /// The host UID and GID of root in the process's user namespace; `None` without remapping.
    #[must_use]
    pub fn root_host_ids(&self) -> Option<(u32, u32)> {
        self.stage.iter().find_map(|step| {
            if let StageStep::EnterContainer { root: Some(root), .. } | StageStep::EnterUsers { root, .. } = step {
                Some(*root)
            } else {
                None
            }
        })
    }

    /// Returns `None` for a private namespace, `Some(None)` for the host's and `Some(Some(id))` for another
    /// container's.
    #[must_use]
    pub fn shared_namespace(&self, kind: Namespace) -> Option<Option<&str>> {
        self.stage.iter().find_map(|step| {
            if let StageStep::Share { namespace, with } = step
                && *namespace == kind
            {
                Some(with.as_deref())
            } else {
                None
            }
        })
    }

    /// Whether the process has a TTY.
    #[must_use]
    pub fn has_terminal(&self) -> bool {
        let terminal = |step: &StageStep| matches!(step, StageStep::Terminal { .. });
        self.stage.iter().any(terminal)
    }
}
