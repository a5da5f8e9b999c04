//! Names of images, as containers have them.

use crate::model::container::Container;

/// Which image every name means now, to tell names that have moved on.
#[derive(Debug, Default)]
pub struct ImageNames {
    /// Full names (`repo:tag`) and the ids of their images.
    pub(crate) by_name: std::collections::BTreeMap<String, String>,
}

impl ImageNames {
    /// The name to show for a container's image: its id once the name means another one.
    #[must_use]
    pub fn display_name(&self, container: &Container) -> String {
        match self.by_name.get(&with_tag(&container.image)) {
            Some(id) if *id != container.image_id => container.image_id.clone(),
            _ => container.image.clone(),
        }
    }

    /// Whether a reference means the image of a container: by name, by id or by its beginning.
    #[must_use]
    pub fn matches(&self, reference: &str, container: &Container) -> bool {
        let hex = container
            .image_id
            .strip_prefix("sha256:")
            .unwrap_or(&container.image_id);
        let prefix = reference.strip_prefix("sha256:").unwrap_or(reference);
        container.image == reference
            || self.by_name.get(&with_tag(reference)) == Some(&container.image_id)
            || (!prefix.is_empty() && hex.starts_with(prefix))
    }
}

/// A short name with its tag.
#[must_use]
pub fn with_tag(reference: &str) -> String {
    let short = reference.strip_prefix("docker.io/").unwrap_or(reference);
    let short = short.strip_prefix("library/").unwrap_or(short);
    let has_tag = short.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_tag {
        short.to_owned()
    } else {
        format!("{short}:latest")
    }
}
