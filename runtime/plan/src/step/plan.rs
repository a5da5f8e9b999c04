//! What a plan says about the namespaces and the terminal of its process.

use serde::Serializer;

use super::{HostStep, Namespace, Plan, StageStep};

/// Writes the steps that can be undone: a keeper or an engine of an older version need not know the others.
pub(super) fn undoable<S: Serializer>(steps: &[HostStep], serializer: S) -> Result<S::Ok, S::Error> {
    let undone = |step: &&HostStep| !matches!(step, HostStep::Services { .. });
    serializer.collect_seq(steps.iter().filter(undone))
}

impl Plan {
    /// The same without what its process does: enough to take the rest back.
    #[must_use]
    pub fn without_stage(&self) -> Self {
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

    /// The running container that the plan's process enters; none when it is a container's first process.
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

    /// The user namespace that the process takes before it has any other of its own: that of a container, or an empty
    /// choice for the one of the host steps.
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

    /// The user and group of the host that are root in the process's user namespace; none for the host's own root.
    #[must_use]
    pub fn root_on_host(&self) -> Option<(u32, u32)> {
        self.stage.iter().find_map(|step| {
            if let StageStep::EnterContainer { root: Some(root), .. } | StageStep::EnterUsers { root, .. } =
                step
            {
                Some(*root)
            } else {
                None
            }
        })
    }

    /// Whose namespace of a kind the process has: none for its own, an empty choice for the host's.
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

    /// The process has a terminal.
    #[must_use]
    pub fn has_terminal(&self) -> bool {
        let terminal = |step: &StageStep| matches!(step, StageStep::Terminal { .. });
        self.stage.iter().any(terminal)
    }
}
