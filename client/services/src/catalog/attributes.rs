//! Which of an instance's `SERVICE_…` attributes a caller may read.

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::{Caller, Entry, Who};
use crate::announce::{PrivateAttributes, SHORT_ID_LEN};
use crate::registrations::InstanceInfo;

impl<'a> Entry<'a> {
    /// The attributes from labels, and for the container itself, its project and root also those from variables.
    pub fn attributes(&self, caller: &Caller<'_>) -> Cow<'a, BTreeMap<String, String>> {
        let Some(instance) = self.instance() else {
            return Cow::default();
        };
        if !instance.are_attributes_public && !caller.is_trusted_by(&instance.id, instance.project.as_deref()) {
            return Cow::default();
        }

        match self.private_attributes(caller, instance) {
            Some(private) if caller.is_trusted_by(&instance.id, private.project.as_deref()) => {
                Cow::Owned(private.merge(self.endpoint.port, &instance.attributes))
            }
            Some(_) | None => Cow::Borrowed(&instance.attributes),
        }
    }

    /// This host's engine knows those of its own containers sooner than the store, and also without a majority.
    fn private_attributes(&self, caller: &Caller<'_>, instance: &InstanceInfo) -> Option<Cow<'a, PrivateAttributes>> {
        // A shorter ID, in a document that was written by hand, could match both the caller and another container.
        if !instance.has_private_attributes || instance.id.len() != SHORT_ID_LEN {
            return None;
        }

        match caller.local.and_then(|local| local.registration(&instance.id)) {
            Some(container) => Some(Cow::Owned(PrivateAttributes::of(&container))),
            None => self.stored_private_attributes.map(Cow::Borrowed),
        }
    }
}

impl Caller<'_> {
    /// Whether it may read the variables of the container with this short ID and project.
    fn is_trusted_by(&self, id: &str, project: Option<&str>) -> bool {
        match self.who {
            Who::Root => true,
            Who::Container(own) if project.is_some() => own.project.as_deref() == project,
            Who::Container(own) => own.id.starts_with(id),
            Who::Host | Who::OtherMachine => false,
        }
    }
}
