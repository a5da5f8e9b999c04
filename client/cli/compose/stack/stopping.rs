//! `berth compose stop` and `start`. They send no spec, so they deploy nothing.

use std::time::{Duration, Instant};

use berth_compose::has_unknown_state;
use berth_compose::stack::{StackService, StackStatus, Transition, removal_order};
use serde_json::json;

use super::check_stop_timeout;
use crate::args::ComposeStopArgs;
use crate::compose::ProjectContext;
use crate::compose::operations::container_display_name;
use crate::compose::state::{confirmed_stack_status, list_containers};
use crate::exit::{Failure, Outcome};
use crate::progress::Progress;
use crate::terminal::print_diagnostic;

/// A poll writes nothing and asks no engine, so it can be frequent.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Outlasts an election. The command fails after this time without quorum, or without a host for a task.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(30);
/// Allows for a long grace or start period. After it the command fails, and can be repeated.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(900);

/// What differs between a stop and a start.
struct Direction {
    route: &'static str,
    activity: &'static str,
    result: &'static str,
    progress: fn(&StackService) -> Transition,
}

const STOP: Direction = Direction {
    route: "stop",
    activity: "Stopping",
    result: "Stopped",
    progress: StackService::stop_progress,
};

const START: Direction = Direction {
    route: "start",
    activity: "Starting",
    result: "Started",
    progress: StackService::start_progress,
};

/// Stops each service once its dependents have stopped.
pub(in crate::compose) async fn stop(context: &ProjectContext, stack: &StackStatus, args: &ComposeStopArgs) -> Outcome {
    let batches = stop_order(stack, &args.services);
    let services = batches.concat();
    check_stop_timeout(&context.client, &services, args.timeout).await?;
    STOP.apply(context, &batches).await?;
    for row in list_containers(&context.client, &context.name).await? {
        if has_unknown_state(&row) && services.iter().any(|service| service.wants_task(&row.id)) {
            let name = container_display_name(&row);
            print_diagnostic(&format!(
                "warning: task {name} may still run: its host stops it when it is back"
            ));
        }
    }
    Ok(0)
}

/// Starts each service once those of its dependencies that are selected too are healthy or have completed.
pub(in crate::compose) async fn start(context: &ProjectContext, stack: &StackStatus, named: &[String]) -> Outcome {
    if let Some(name) = named.iter().find(|name| stack.service(name).is_none()) {
        return Err(Failure::usage(format!(
            "service {name} is not deployed: compose up deploys it"
        )));
    }
    let mut batches = stop_order(stack, named);
    batches.reverse();
    for service in named.iter().filter_map(|name| stack.service(name)) {
        if service.has_run_ended() {
            let name = service.compose_name();
            print_diagnostic(&format!(
                "note: job {name} has ended: compose restart {name} runs it again"
            ));
        }
    }
    for batch in &mut batches {
        batch.retain(|service| !service.has_run_ended());
    }
    START.apply(context, &batches).await.map(|()| 0)
}

/// The `named` services, or else all. The order also holds across a dependency that is not named.
fn stop_order<'a>(stack: &'a StackStatus, named: &[String]) -> Vec<Vec<&'a StackService>> {
    let mut batches = removal_order(stack.services().collect());
    for batch in &mut batches {
        batch.retain(|service| named.is_empty() || named.iter().any(|name| name == service.compose_name()));
    }
    batches
}

impl Direction {
    async fn apply(&self, context: &ProjectContext, batches: &[Vec<&StackService>]) -> Result<(), Failure> {
        let mut progress = Progress::new(false);
        for batch in batches {
            for service in batch {
                progress.show_pending(&format!("Service {}", service.name), self.activity);
                self.send(context, service).await?;
            }
            for service in batch {
                let result = self.wait(context, service).await;
                let state = if result.is_ok() { self.result } else { "Failed" };
                progress.set_state(&format!("Service {}", service.name), state);
                result?;
            }
        }
        progress.finish();
        Ok(())
    }

    async fn send(&self, context: &ProjectContext, service: &StackService) -> Result<(), Failure> {
        let (client, route, id) = (&context.client, self.route, &service.id);
        match client
            .post_value(&format!("/berth/services/{id}/{route}"), &json!({}))
            .await
        {
            Err(error) if error.engine_status() == Some(404) => {
                // Either the service or the route is missing.
                client.get_value(&format!("/services/{id}")).await?;
                Err(Failure::usage(format!(
                    "compose {route} on a stack needs a newer berth on every host: until then, use scale and up"
                )))
            }
            result => Ok(result.map(drop)?),
        }
    }

    async fn wait(&self, context: &ProjectContext, service: &StackService) -> Result<(), Failure> {
        let (name, started) = (service.compose_name(), Instant::now());
        let mut last_activity = started;
        let cause = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let is_blocked = last_activity.elapsed() >= BLOCKED_TIMEOUT;
            let status = match confirmed_stack_status(&context.client, &context.name).await {
                Err(_) if !is_blocked => continue,
                status => status?,
            };
            let Some(current) = status.service(name).filter(|current| current.id == service.id) else {
                break "another client has removed it".to_owned();
            };
            match (self.progress)(current) {
                Transition::Done => return Ok(()),
                Transition::Failed(cause) => break cause,
                Transition::Pending if is_blocked => break current.problem(),
                Transition::UnderWay if started.elapsed() >= TRANSITION_TIMEOUT => {
                    break format!(
                        "its {} has not ended after {} s",
                        self.route,
                        TRANSITION_TIMEOUT.as_secs()
                    );
                }
                Transition::UnderWay => last_activity = Instant::now(),
                Transition::Pending => {}
            }
        };
        Err(Failure::usage(format!("service {name}: {cause}")))
    }
}
