//! The service labels that lift a safe default. They are read from the spec.

use super::documents::Service;
use crate::causes::OVERLAP_LABEL;

/// A label that is `true` or `false`, and `false` by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Switch {
    /// Two tasks may write a volume at once.
    Overlap,
    /// A new revision need not register itself, even if the old one did.
    OptionalRegistration,
    /// Accepted without effect: a running task takes all container commands.
    ContainerCommands,
}

impl Switch {
    pub(crate) const ALL: &[Self] = &[Self::Overlap, Self::OptionalRegistration, Self::ContainerCommands];

    /// The label's name.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Overlap => OVERLAP_LABEL,
            Self::OptionalRegistration => "berth.optional-registration",
            Self::ContainerCommands => "berth.container-commands",
        }
    }

    /// Whether the service's current spec sets it.
    #[must_use]
    pub fn is_on(self, service: &Service) -> bool {
        let value = service.current.spec.labels.get(self.label());
        value.is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }
}
