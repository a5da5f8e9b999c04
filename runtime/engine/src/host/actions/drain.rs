//! Waiting before a stop: for the announcer, and for the connections that a container has.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Actions, report};
use crate::model::container::Container;
use crate::model::drain::{drain_time, open_connections};
use crate::model::inputs::Input;
use crate::model::registration::{Confirmed, InstanceState, Registration};

/// Longest wait for the announcer. A store that is away must not hold up a stop; the keys go later then, or by their TTL.
const DEREGISTER_TIMEOUT: Duration = Duration::from_millis(200);

/// Between two looks at the connections.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long nobody has to be connected before the rest of the time is let go: whoever has just read the address comes within it.
const IDLE_PERIOD: Duration = Duration::from_secs(1);

impl Actions {
    /// Waits until the announcer has taken the container out, and then for its connections, as long as its label says;
    /// `Drained` comes back.
    pub(crate) fn drain(
        &self,
        container: &Arc<Container>,
        number: u64,
        mut confirmed: watch::Receiver<Confirmed>,
    ) {
        let (inputs, container) = (self.shared.inputs.clone(), Arc::clone(container));
        self.shared.runtime.spawn(async move {
            let id = &container.id;
            let is_draining = |registration: &Arc<Registration>| {
                registration.container_id == *id && registration.state == InstanceState::Draining
            };
            let announced = confirmed.wait_for(|announced| {
                announced
                    .as_ref()
                    .is_none_or(|announced| announced.registrations.iter().any(is_draining))
            });
            if timeout(DEREGISTER_TIMEOUT, announced).await.is_err() {
                tracing::warn!(container = id, "stopping before its keys are known to be gone");
            }
            let time = drain_time(&container.config.labels).unwrap_or_default();
            if !time.is_zero() {
                wait_until_idle(&container, time).await;
            }
            let id = id.clone();
            report(&inputs, Input::Drained { id, number }).await;
        });
    }
}

/// Returns when nobody has been connected for a while, the time is over, or the container has ended. Only TCP has connections
/// that can be seen: a container with other ports has all of the time.
async fn wait_until_idle(container: &Container, time: Duration) {
    let ports = container.ports();
    let tcp_only = ports.iter().all(|(_, protocol)| protocol == "tcp");
    let ports: Vec<u16> = ports.into_iter().map(|(port, _)| port).collect();
    let deadline = Instant::now() + time;
    let mut last_seen = Instant::now();
    loop {
        let now = Instant::now();
        if now >= deadline || (tcp_only && now >= last_seen + IDLE_PERIOD) {
            return;
        }
        sleep(POLL_INTERVAL.min(deadline - now)).await;
        match connections(container.run.pid, &ports).await {
            None => return,
            Some(0) => {}
            Some(_) => last_seen = Instant::now(),
        }
    }
}

/// How many are open to the container's ports; none when its process has gone.
async fn connections(pid: i64, ports: &[u16]) -> Option<usize> {
    let table = tokio::fs::read_to_string(format!("/proc/{pid}/net/tcp"))
        .await
        .ok()?;
    // A kernel may have no IPv6.
    let table6 = tokio::fs::read_to_string(format!("/proc/{pid}/net/tcp6")).await;
    Some(open_connections(&table, ports) + open_connections(&table6.unwrap_or_default(), ports))
}
