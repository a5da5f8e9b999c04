//! Configuration and state of exec instances. No I/O; owned by the event loop.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use berth_wire::docker::ExecConfig;
use tokio::sync::watch;

/// Limit on execs across all containers. At the limit the oldest idle one is evicted; if all are running, a
/// new one is rejected.
pub(crate) const MAX_EXECS: usize = 2048;

/// An exec instance.
#[derive(Debug)]
pub struct Exec {
    /// The exec ID, 64 hexadecimal digits.
    pub id: String,
    /// ID of the container that the exec runs in.
    pub container_id: String,
    /// The configuration from the client's exec create request.
    pub config: ExecConfig,
}

/// The mutable state of an exec.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExecState {
    /// An exec can be started only once.
    pub(crate) was_started: bool,
    /// The process is running or about to start.
    pub running: bool,
    /// Host PID; 0 if not running.
    pub pid: i64,
    /// `None` until the process exits.
    pub exit_code: Option<i64>,
}

/// An exec and a subscription to its state.
#[derive(Debug, Clone)]
pub struct ExecHandle {
    /// The exec's ID and configuration.
    pub exec: Arc<Exec>,
    /// Receives the exec instance's state changes.
    pub state: watch::Receiver<ExecState>,
}

/// The table of exec instances.
#[derive(Debug, Default)]
pub(crate) struct Execs {
    by_id: BTreeMap<String, (Arc<Exec>, watch::Sender<ExecState>)>,
    /// Exec IDs in creation order, oldest first.
    order: VecDeque<String>,
}

impl Execs {
    /// Adds an exec; returns false if too many are running.
    pub(crate) fn insert(&mut self, exec: Exec) -> bool {
        if self.by_id.len() >= MAX_EXECS {
            let idle = |id: &String| !self.by_id[id].1.borrow().running;
            let Some(index) = self.order.iter().position(idle) else {
                return false;
            };
            if let Some(id) = self.order.remove(index) {
                self.by_id.remove(&id);
            }
        }
        self.order.push_back(exec.id.clone());
        let id = exec.id.clone();
        self.by_id
            .insert(id, (Arc::new(exec), watch::Sender::new(ExecState::default())));
        true
    }

    pub(crate) fn find(&self, id: &str) -> Option<ExecHandle> {
        let (exec, state) = self.by_id.get(id)?;
        Some(ExecHandle {
            exec: Arc::clone(exec),
            state: state.subscribe(),
        })
    }

    /// Marks an exec as started; returns false if it already was.
    pub(crate) fn mark_started(&self, id: &str) -> bool {
        self.by_id.get(id).is_some_and(|(_, state)| {
            state.send_if_modified(|state| {
                let first = !state.was_started;
                if first {
                    state.was_started = true;
                    state.running = true;
                }
                first
            })
        })
    }

    /// Records the PID, unless the exec has already exited.
    pub(crate) fn record_pid(&self, id: &str, pid: i64) {
        if let Some((_, state)) = self.by_id.get(id) {
            state.send_modify(|state| {
                if state.running {
                    state.pid = pid;
                }
            });
        }
    }

    /// Records an exit. Returns `None` if the exec is unknown or had already exited.
    pub(crate) fn record_exit(&self, id: &str, exit_code: i64) -> Option<Arc<Exec>> {
        let (exec, state) = self.by_id.get(id)?;
        let first = state.send_if_modified(|state| {
            let first = state.exit_code.is_none();
            if first {
                state.was_started = true;
                state.running = false;
                state.pid = 0;
                state.exit_code = Some(exit_code);
            }
            first
        });
        first.then(|| Arc::clone(exec))
    }

    /// IDs of the execs running in a container.
    pub(crate) fn running_in(&self, container: &str) -> Vec<String> {
        let all = self.by_id.values();
        all.filter(|(exec, state)| exec.container_id == container && state.borrow().running)
            .map(|(exec, _)| exec.id.clone())
            .collect()
    }

    /// Removes an exec that is no longer needed.
    pub(crate) fn remove(&mut self, id: &str) {
        self.by_id.remove(id);
        self.order.retain(|known| known != id);
    }

    /// Removes all execs of a removed container.
    pub(crate) fn remove_for_container(&mut self, container: &str) {
        self.by_id.retain(|_, (exec, _)| exec.container_id != container);
        let known = &self.by_id;
        self.order.retain(|id| known.contains_key(id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_exec(id: usize, container: &str) -> Exec {
        Exec {
            id: id.to_string(),
            container_id: container.to_owned(),
            config: ExecConfig::default(),
        }
    }

    #[test]
    fn exec_starts_and_exits_once() {
        let mut execs = Execs::default();
        assert!(execs.insert(test_exec(1, "a")));
        assert!(execs.mark_started("1") && !execs.mark_started("1") && !execs.mark_started("2"));
        execs.record_pid("1", 7);
        assert_eq!(execs.running_in("a"), ["1"]);
        assert_eq!(execs.find("1").expect("known").state.borrow().pid, 7);
        assert!(execs.record_exit("1", 3).is_some() && execs.record_exit("1", 4).is_none());
        // A start reported after the exit must not mark the exec as running again.
        execs.record_pid("1", 7);
        let known = execs.find("1").expect("known");
        let state = known.state.borrow();
        assert_eq!((state.exit_code, state.running, state.pid), (Some(3), false, 0));
        assert!(execs.running_in("a").is_empty());
        execs.remove_for_container("a");
        assert!(execs.find("1").is_none());
    }

    #[test]
    fn oldest_idle_exec_is_evicted() {
        let mut execs = Execs::default();
        for id in 0..MAX_EXECS {
            assert!(execs.insert(test_exec(id, "a")));
        }
        execs.mark_started("0");
        assert!(execs.insert(test_exec(MAX_EXECS, "a")));
        assert!(execs.find("0").is_some() && execs.find("1").is_none());
        for id in 0..=MAX_EXECS {
            execs.mark_started(&id.to_string());
        }
        assert!(!execs.insert(test_exec(MAX_EXECS + 1, "a")));
    }
}
