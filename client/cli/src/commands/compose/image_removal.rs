//! `down --rmi` of a stack. The cluster removes the images, since only it knows which ones other projects need.

use berth_compose::{EngineCall, Plan};
use berth_wire::project_images::{ImageOutcome, RemovalReport, RemovalRequest};

use super::state::{lacks_route, percent_encode};
use super::{ProjectContext, calls};
use crate::args::DownArgs;
use crate::commands::documents;
use crate::plumbing::exit::Failure;
use crate::plumbing::progress::Progress;
use crate::plumbing::terminal::print_diagnostic;

fn path(project: &str) -> String {
    format!("/berth/images/{}", percent_encode(project))
}

/// The images that `down` removes once the stack is gone.
pub(super) struct StackImages(RemovalRequest);

impl StackImages {
    /// Reads them while the services and releases still name them. `None` if the command removes no images of a whole
    /// project, or the engine is in no cluster.
    pub(super) async fn find(context: &ProjectContext, args: &DownArgs) -> Result<Option<Self>, Failure> {
        let Some(which) = args.rmi.as_deref().filter(|_| args.services.is_empty()) else {
            return Ok(None);
        };
        let uses = calls::get_unless(&context.client, &path(&context.name), lacks_route).await?;
        Ok(uses.map(|uses| {
            Self(RemovalRequest {
                uses,
                all: which == "all",
                ..RemovalRequest::default()
            })
        }))
    }

    /// Takes over the plan's removals of images, which are its last steps. They would untag what another project uses.
    pub(super) fn take_from(&mut self, plan: &mut Plan) {
        while let Some(EngineCall::RemoveImage(name)) = plan.steps.last().map(|step| &step.call) {
            self.0.names.insert(name.clone());
            plan.steps.pop();
        }
    }

    /// Removes them, and returns whether there were any. As in Docker Compose, an image that stays is no failure.
    pub(super) async fn remove(&self, context: &ProjectContext) -> Result<bool, Failure> {
        let path = format!("{}/remove", path(&context.name));
        let report: RemovalReport = documents::post(&context.client, &path, &self.0).await?;
        let has_images = !report.images.is_empty();

        let mut progress = Progress::new(false);
        for ImageOutcome { name, reason } in report.images {
            let state = reason.map_or_else(|| "Removed".to_owned(), |reason| format!("left: {reason}"));
            progress.set_state(&format!("Image {name}"), &state);
        }
        progress.finish();

        for cause in report.skipped_hosts {
            print_diagnostic(format!(
                "warning: {cause}, so it keeps its images: repeat the command when it is back"
            ));
        }
        Ok(has_images)
    }
}
