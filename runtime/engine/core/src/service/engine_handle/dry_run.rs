//! Checks whether this host could run a container that comes from another one, without creating anything.

use berth_plan::{MountSource, ResolveContext};
use berth_wire::docker::CreateRequest;
use berth_wire::host_paths::{holds_files, shows_engine_data};

use super::Containers;
use crate::host::random::new_id;
use crate::model::error::Failure;

impl Containers<'_> {
    /// Checks a request that refers to no other container. Networks and ports are left to the caller.
    ///
    /// # Errors
    /// If this host would reject the request, or lacks the image, a device or a bind source. That includes a source
    /// that a start would create, since it would be empty.
    pub async fn check_create(self, image: &str, request: &CreateRequest) -> Result<(), Failure> {
        let (actions, id) = (&self.0.actions, new_id());
        let image = actions.resolve_image(image).await?;
        let resolved = actions.resolve_create_request(request, &image.config, &id, &id, &ResolveContext::default())?;
        let spec = resolved.spec;
        let check = move || -> Result<(), Failure> {
            for mount in &spec.mounts {
                if let MountSource::Host { path, make, .. } = &mount.source
                    && (!*make || holds_files(&path.to_string_lossy()))
                    && !shows_engine_data(path, mount.flags.read_only)
                    && !path.exists()
                {
                    return Err(Failure::NoBindSource(path.display().to_string()));
                }
            }
            berth_exec::find_devices(&spec.devices)?;
            Ok(())
        };
        actions.run_blocking(check).await?
    }
}
