//! What this host knows about its tasks while its view of the store lacks it.

use std::sync::Arc;

use berth_cluster_model::services::agent::{TaskStep, plan_steps};
use berth_cluster_model::services::keys;
use berth_wire::labels::STACK_LABEL;
use berth_wire::transaction::Write;

use crate::agent::AgentState;
use crate::identity::machine::now_nanos;
use crate::state::view::View;

impl AgentState {
    /// Adds the reports that the store refuses, so that a dead task is not listed as running. Only for display.
    pub(crate) fn with_refused_reports(&self, mut view: Arc<View>) -> Arc<View> {
        if !self.store.refuses_writes() {
            return view;
        }
        let steps = plan_steps(&view, self.identity.as_agent(), &self.tasks.records.lock(), now_nanos());
        for (id, step) in steps {
            let TaskStep::Write(transaction) = step else { continue };
            for write in transaction.writes {
                if let Write::Set(write) = write
                    && write.key == keys::report(&id)
                {
                    let index = view.index + 1;
                    Arc::make_mut(&mut view)
                        .state
                        .apply(&write.key, Some(&write.value), index);
                }
            }
        }
        view
    }

    /// Whether this host has a record of that stack or, with `None`, of any.
    pub(crate) fn knows_stack(&self, wanted: Option<&str>) -> bool {
        let saved = self.tasks.services.snapshot();
        let mut stacks = saved
            .values()
            .filter_map(|saved| saved.service.current.spec.labels.get(STACK_LABEL));
        stacks.any(|stack| wanted.is_none_or(|wanted| wanted == stack))
    }
}
