//! Matches containers' image references against the current image names.

use berth_wire::reference::normalize_with_tag;

use crate::model::container::Container;

/// The current name-to-image mapping, used to detect retagged images.
#[derive(Debug, Default)]
pub struct ImageNames {
    /// Full names (`repo:tag`) and the ids of their images.
    pub(crate) by_name: std::collections::BTreeMap<String, String>,
}

impl ImageNames {
    /// The image to display for a container: its ID if the name now points to another image.
    #[must_use]
    pub fn display_name(&self, container: &Container) -> String {
        match self.by_name.get(&normalize_with_tag(&container.image)) {
            Some(id) if *id != container.image_id => container.image_id.clone(),
            _ => container.image.clone(),
        }
    }

    /// Whether a reference matches a container's image by name, ID or ID prefix.
    #[must_use]
    pub fn matches(&self, reference: &str, container: &Container) -> bool {
        let hex = container
            .image_id
            .strip_prefix("sha256:")
            .unwrap_or(&container.image_id);
        let prefix = reference.strip_prefix("sha256:").unwrap_or(reference);
        container.image == reference
            || self.by_name.get(&normalize_with_tag(reference)) == Some(&container.image_id)
            || (!prefix.is_empty() && hex.starts_with(prefix))
    }
}
