//! Words what is wrong with the input of a command about placement or volumes.

causes! {
    /// Why a command's arguments are invalid, or name nothing.
    InputCause {
        InvalidProjectName { project: String } => ("invalid project name {project:?}"),
        InvalidConstraint { constraint: String, fault: ConstraintFault } => (
            "invalid constraint {constraint:?}: {}", fault.describe()
        ),
        UnknownSlot { reference: String } => ("slot {reference} not found"),
        UnknownHost { reference: String } => ("node {reference} not found"),
        UnknownVolume { volume: String } => ("no host has a volume {volume}"),
        NoOldCopy { volume: String } => ("volume {volume} is not an old copy: expected NAME.moved-ID"),

        // Policies of backups.
        ClusterHasNoPause => ("the cluster's state is always saved without a pause: only --every applies"),
        IntervalOutOfRange => ("--every must be between 10s and 31d"),
        PauseOutOfRange => ("--max-pause must be between 1ms and 10m"),

        // Restores.
        ReservedVolumeName { name: String } => ("the name {name} is that of an old copy or anonymous volume"),
        RestoreWithoutPlan => ("expected a restore from a plan"),
        RestoreWithoutVolume => ("a snapshot or a new name needs a volume"),
    }
}

/// What is wrong with a placement constraint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConstraintFault {
    Syntax,
    UnknownKey,
    NoAddress,
    UnknownRole,
}

impl ConstraintFault {
    fn describe(self) -> &'static str {
        match self {
            Self::Syntax => "expected KEY==VALUE or KEY!=VALUE",
            Self::UnknownKey => {
                "the key must be node.id, node.hostname, node.ip, node.role, node.platform.os, node.platform.arch, \
                 node.labels.NAME or engine.labels.NAME"
            }
            Self::NoAddress => "expected an IP address or subnet",
            Self::UnknownRole => "the role must be manager or worker",
        }
    }
}
