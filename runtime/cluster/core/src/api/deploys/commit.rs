//! Stores a deploy: first its parts, and then the head that makes them count.

use std::sync::Arc;

use berth_cluster_model::submit::{self, Draft, Next, Request};
use berth_cluster_model::{CommandError, State};
use berth_wire::deploys::{DeployProgress, Submitted};

use super::find;
use crate::caller::Limit;
use crate::cluster::JoinedHost;
use crate::error::ClusterError;

/// Makes the deploy from the state of the moment. `None` if what was resolved for it no longer holds.
type MakeDraft<'a> = dyn Fn(&State) -> Result<Option<Draft>, CommandError> + Sync + 'a;

/// A submission at the host that has received it.
pub(super) struct Submitter {
    pub(super) joined: Arc<JoinedHost>,
    pub(super) request: Request,
    pub(super) limit: Limit,
}

/// The outcome of one attempt at a submission.
pub(super) enum Attempt {
    Done(Box<Submitted>),
    /// Another deploy has changed what this one refers to, so it must be resolved again.
    Outdated,
}

/// How far a write has brought a deploy.
enum Written {
    Part,
    Head,
    Unchanged(Box<DeployProgress>),
    Outdated,
}

impl Submitter {
    /// Stores the deploy, and adds its progress to `submitted`. A dry run only checks that it is not overtaken.
    pub(super) async fn commit(
        &self,
        draft: &MakeDraft<'_>,
        mut submitted: Submitted,
    ) -> Result<Attempt, ClusterError> {
        let store = &self.joined.store;
        if self.request.is_dry_run {
            let view = store.snapshot();
            let Some(draft) = draft(&view)? else {
                return Ok(Attempt::Outdated);
            };
            draft.check_order(&view)?;
            return Ok(Attempt::Done(Box::new(submitted)));
        }

        let deploy = loop {
            match self.write_next(draft).await {
                Ok(Written::Part) => {}
                Ok(Written::Head) => break find(&store.snapshot(), &self.request.project, &self.request.id)?,
                Ok(Written::Unchanged(progress)) => break *progress,
                Ok(Written::Outdated) => {
                    self.discard().await;
                    return Ok(Attempt::Outdated);
                }
                Err(error) => {
                    self.discard().await;
                    return Err(error);
                }
            }
        };
        submitted.deploy = Some(deploy);
        Ok(Attempt::Done(Box::new(submitted)))
    }

    async fn write_next(&self, draft: &MakeDraft<'_>) -> Result<Written, ClusterError> {
        let decide = |state: &State| {
            let Some(draft) = draft(state)? else {
                return Ok((Written::Outdated, None));
            };
            Ok(match draft.next_write(state)? {
                Next::Stage(part) => (Written::Part, Some(part)),
                Next::Commit(head) => (Written::Head, Some(head)),
                Next::Stored => (Written::Head, None),
                Next::Unchanged(owners, progress) => (Written::Unchanged(Box::new(progress)), owners),
                Next::Outdated => (Written::Outdated, None),
            })
        };
        self.joined.store.commit_decision(&decide).await
    }

    /// Deletes the parts that have no head. If that fails, they expire.
    async fn discard(&self) {
        let store = &self.joined.store;
        if let Some(deletion) = submit::discard(&store.snapshot(), &self.request) {
            store.write(&deletion).await;
        }
    }
}
