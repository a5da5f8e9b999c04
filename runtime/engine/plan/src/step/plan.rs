//! Accessors for a plan's namespace and terminal settings.

use serde::Serializer;

use super::{HostStep, Namespace, Plan, StageStep};

/// Serializes only the host-side setup steps that can be undone. The others are omitted so that older
/// versions of the engine and the keeper can still parse the result.
pub(super) fn serialize_undoable_steps<S: Serializer>(steps: &[HostStep], serializer: S) -> Result<S::Ok, S::Error> {
    let undone = |step: &&HostStep| !matches!(step, HostStep::Keys | HostStep::Services { .. });
    serializer.collect_seq(steps.iter().filter(undone))
}

impl Plan {
    /// A copy of this start plan without the steps that run in the container's process. The remaining
    /// host-side steps are all that cleanup needs.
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

    /// The user namespace that the process enters first, if any: `Some(Some(id))` for that of container `id`,
    /// `Some(None)` for a new one created by a `HostStep`.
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

    /// Whose namespace of this kind the container joins: `Some(None)` for the host's, `Some(Some(id))` for
    /// another container's, and `None` if it gets its own.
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
