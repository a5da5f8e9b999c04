//! Waits for a container to exit.

use tokio::sync::watch;

use super::Containers;
use crate::model::container::RunState;
use crate::model::error::Failure;

/// The condition to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerWaitCondition {
    /// Wait until the container is not running.
    NotRunning,
    /// Wait until the current process has exited, even if the container is then restarted.
    RunOver,
    /// Wait for the container's next exit.
    NextExit,
    /// Wait until the container has been removed.
    Removed,
}

/// A pending `docker wait` on a container.
#[derive(Debug)]
pub struct ExitWaiter {
    condition: ContainerWaitCondition,
    exits: u64,
    run: watch::Receiver<RunState>,
}

impl Containers<'_> {
    /// Starts waiting for a container to meet `condition`. The returned waiter sees every exit from now on.
    ///
    /// # Errors
    /// When there is no such container.
    pub async fn wait(self, reference: &str, condition: ContainerWaitCondition) -> Result<ExitWaiter, Failure> {
        Ok(ExitWaiter::new(condition, self.find(reference).await?.run))
    }
}

impl ExitWaiter {
    fn new(condition: ContainerWaitCondition, run: watch::Receiver<RunState>) -> Self {
        let exits = run.borrow().exits;
        Self { condition, exits, run }
    }

    /// Returns the exit code once the condition holds; `None` if the engine stops first.
    pub async fn wait_for_exit_code(mut self) -> Option<i64> {
        loop {
            let state = self.run.borrow_and_update().clone();
            let over = match self.condition {
                ContainerWaitCondition::NotRunning => !state.running,
                ContainerWaitCondition::RunOver => !state.running || state.exits > self.exits,
                ContainerWaitCondition::NextExit => state.exits > self.exits,
                ContainerWaitCondition::Removed => state.removed,
            };
            if over || state.removed {
                return Some(state.exit_code);
            }
            if self.run.changed().await.is_err() && !self.run.borrow().removed {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exited_run_state(code: i64) -> RunState {
        RunState {
            running: false,
            exits: 1,
            exit_code: code,
            removed: false,
        }
    }

    #[tokio::test]
    async fn each_condition_returns_the_exit_code() {
        let (sender, run) = watch::channel(RunState::default());
        let waiting = |condition| ExitWaiter::new(condition, run.clone()).wait_for_exit_code();
        assert_eq!(waiting(ContainerWaitCondition::NotRunning).await, Some(0));
        let next = tokio::spawn(waiting(ContainerWaitCondition::NextExit));
        let removed = tokio::spawn(waiting(ContainerWaitCondition::Removed));
        sender.send_replace(RunState {
            running: true,
            ..RunState::default()
        });
        let run_over = waiting(ContainerWaitCondition::RunOver);
        sender.send_replace(RunState {
            running: true,
            ..exited_run_state(3)
        });
        assert_eq!(run_over.await, Some(3));
        sender.send_replace(exited_run_state(3));
        assert_eq!(next.await.expect("joined"), Some(3));
        sender.send_modify(|state| state.removed = true);
        assert_eq!(removed.await.expect("joined"), Some(3));
    }

    #[tokio::test]
    async fn engine_shutdown_is_not_a_container_exit() {
        let (sender, run) = watch::channel(RunState {
            running: true,
            ..RunState::default()
        });
        drop(sender);
        assert_eq!(
            ExitWaiter::new(ContainerWaitCondition::NotRunning, run)
                .wait_for_exit_code()
                .await,
            None
        );
    }
}
