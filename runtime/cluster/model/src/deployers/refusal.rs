//! Why a deployer may not do something, and what an admin could do about it.

use std::fmt;

use berth_wire::message::Message;
use berth_wire::reasons::Reason;

use crate::schema::CommandError;

/// A rule that a deployer's request breaks. It names nothing of other projects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// The key in a Compose file, with the value at fault if it has several.
    key: String,
    rule: Rule,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    Privilege,
    HostFile,
    NotOwned,
    DefaultBridge,
    HostRoutes,
    VolumeTemplate,
    ReservedLabel,
    OtherKeys,
    SharedProxy,
    OtherName,
    OtherPrefix,
    SharedNetwork,
    UnlistedName,
    UnlistedPort,
    OtherImage,
    AdminsService,
    AdminsData,
    OnlyStacks,
}

impl Rule {
    pub(super) fn broken_by(self, key: impl Into<String>) -> Refusal {
        Refusal {
            key: key.into(),
            rule: self,
        }
    }

    /// Fails unless `is_kept`.
    pub(super) fn require(self, is_kept: bool, key: &str) -> Result<(), Refusal> {
        if is_kept { Ok(()) } else { Err(self.broken_by(key)) }
    }

    fn text(self) -> &'static str {
        match self {
            Self::Privilege => "a deployer gets no privileges on a host. An admin can deploy this service",
            Self::HostFile => {
                "a deployer gets no file of a host. Use a named volume, or send the project's files with \
                 --copy-binds. An admin can deploy this service as it is"
            }
            Self::NotOwned => {
                "it does not belong to the grant's projects. Choose another name, or have an admin deploy this \
                 service once: your later deploys may keep that connection"
            }
            Self::DefaultBridge => {
                "the hosts' default network is shared with other projects. Give the service a network that is not \
                 internal, or have an admin deploy it once: your later deploys may keep that connection"
            }
            Self::HostRoutes => {
                "a deployer's network is an overlay without a subnet or driver option, since those change the hosts' \
                 routes. An admin can create it by deploying the project once"
            }
            Self::VolumeTemplate => {
                "the name of a deployer's volume may have only a slot, host or task in it, after the project's name. \
                 An admin can deploy this service once: your later deploys may keep that volume"
            }
            Self::ReservedLabel => "Berth sets this label, or lets only an admin set it. Leave it out",
            Self::OtherKeys => {
                "these keys are outside the grant's projects. An admin can deploy this service once: your later \
                 deploys may keep the label"
            }
            Self::SharedProxy => {
                "this configures a proxy that serves other projects too. Use berth.https, or have an admin deploy \
                 this service once: your later deploys may keep the setting"
            }
            Self::OtherName => {
                "clients outside the project could take this name for another's. Choose another, or have an admin \
                 deploy this service once"
            }
            Self::OtherPrefix => {
                "it begins like the names of another project. Choose another, as with the key name, or have an admin \
                 deploy this service once"
            }
            Self::SharedNetwork => {
                "other projects would resolve it on a network that an admin has shared. Leave it out"
            }
            Self::UnlistedName => {
                "the grant does not list this name, or another project serves it. An admin can list it with --https \
                 in a new grant, or deploy this service once"
            }
            Self::UnlistedPort => {
                "the grant does not list this port. An admin can list it with --publish in a new grant, or deploy \
                 this service once"
            }
            Self::OtherImage => {
                "it was not built, loaded or pulled for the grant's projects, whose images have names such as \
                 berth.internal/PROJECT/NAME. An admin can deploy this service with it"
            }
            Self::AdminsService => {
                "with that, the service has privileges on its host. Only an admin can change, remove or enter it"
            }
            Self::AdminsData => "a service with privileges on its host uses it. Only an admin can share or change it",
            Self::OnlyStacks => {
                "a deployer runs only stacks, and the containers of `compose run`. An admin can do this"
            }
        }
    }
}

impl Refusal {
    /// The same key, as the reason why a deployed service is an admin's.
    pub(super) fn as_admins(&self) -> Self {
        Rule::AdminsService.broken_by(self.key.clone())
    }

    /// The error for the object with this kind and name, such as `service web`.
    #[must_use]
    pub fn of(&self, object: &str) -> CommandError {
        self.clone().into_error().context(object.to_owned())
    }

    pub(super) fn into_error(self) -> CommandError {
        CommandError::forbidden(Message::from(self.to_string()).with_reason(Reason::RoleTooLow))
    }

    /// That of an image that is not the project's.
    #[must_use]
    pub fn other_image(key: &str, reference: &str) -> Self {
        Rule::OtherImage.broken_by(format!("{key} {reference}"))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key.escape_debug(), self.rule.text())
    }
}
