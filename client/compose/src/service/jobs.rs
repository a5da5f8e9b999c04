//! Reads a service's schedule and time limit, which may be in `labels` or in `deploy.labels`.

use std::collections::BTreeMap;

use berth_wire::jobs::TIMEOUT_LABEL;
use berth_wire::labels::CRON_LABEL;
use berth_wire::message;

use crate::context::ServiceParseContext;
use crate::fields::Fields;
use crate::tree::Node;

/// The labels of a job. They go to the service and to no container, and the cluster validates them.
#[derive(Debug, Clone, Default)]
pub(crate) struct JobLabels(pub(crate) BTreeMap<String, String>);

impl JobLabels {
    /// Takes the labels out of `container_labels`, and overrides them with those of `deploy`.
    pub(super) fn read(
        fields: &Fields<'_>,
        container_labels: &mut BTreeMap<String, String>,
        deploy: Option<&Node>,
        context: &ServiceParseContext<'_>,
    ) -> Self {
        let mut job = Self::default();
        for name in [CRON_LABEL, TIMEOUT_LABEL] {
            let of_container = container_labels.remove(name);
            let node = deploy.and_then(|deploy| deploy.get("labels")?.get(name));
            let of_deploy = node.map(|node| node.as_text().unwrap_or_default().to_owned());
            if let Some(value) = of_deploy.or(of_container) {
                job.0.insert(name.to_owned(), value);
            }
        }

        // Plain containers refuse a schedule anyway.
        if job.has_time_limit() && !job.has_schedule() {
            let Fields { path, location, .. } = fields;
            let message = message!("{path}: {TIMEOUT_LABEL} has no effect on plain containers, only on a stack's jobs");
            context.warnings.add_plain_only(location, &message);
        }
        job
    }

    /// An empty schedule counts too, and the cluster refuses it: an unset variable must not make a job run at once.
    pub(crate) fn has_schedule(&self) -> bool {
        self.0.contains_key(CRON_LABEL)
    }

    fn has_time_limit(&self) -> bool {
        self.0.get(TIMEOUT_LABEL).is_some_and(|limit| !limit.is_empty())
    }
}
