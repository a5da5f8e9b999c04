//! Waiting for the end of a container.

use tokio::sync::watch;

use super::Containers;
use crate::model::container::RunState;
use crate::model::error::Failure;

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// It does not run.
    NotRunning,
    /// It does not run, or does so anew.
    RunOver,
    /// A run ends from now on.
    NextExit,
    /// It is gone.
    Removed,
}

/// Somebody who waits for a container since it was asked for.
#[derive(Debug)]
pub struct ExitWaiter {
    condition: Condition,
    exits: u64,
    run: watch::Receiver<RunState>,
}

impl Containers<'_> {
    /// Begins to wait: what happens from now on counts.
    ///
    /// # Errors
    /// When there is no such container.
    pub async fn wait(self, reference: &str, condition: Condition) -> Result<ExitWaiter, Failure> {
        Ok(ExitWaiter::new(condition, self.find(reference).await?.run))
    }
}

impl ExitWaiter {
    fn new(condition: Condition, run: watch::Receiver<RunState>) -> Self {
        let exits = run.borrow().exits;
        Self {
            condition,
            exits,
            run,
        }
    }

    /// The exit code when it is so; none when the engine ends before.
    pub async fn finished(mut self) -> Option<i64> {
        loop {
            let state = self.run.borrow_and_update().clone();
            let over = match self.condition {
                Condition::NotRunning => !state.running,
                Condition::RunOver => !state.running || state.exits > self.exits,
                Condition::NextExit => state.exits > self.exits,
                Condition::Removed => state.removed,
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

    fn exited(code: i64) -> RunState {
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
        let waiting = |condition| ExitWaiter::new(condition, run.clone()).finished();
        assert_eq!(waiting(Condition::NotRunning).await, Some(0));
        let next = tokio::spawn(waiting(Condition::NextExit));
        let removed = tokio::spawn(waiting(Condition::Removed));
        sender.send_replace(RunState {
            running: true,
            ..RunState::default()
        });
        let run_over = waiting(Condition::RunOver);
        sender.send_replace(RunState {
            running: true,
            ..exited(3)
        });
        assert_eq!(run_over.await, Some(3));
        sender.send_replace(exited(3));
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
        assert_eq!(ExitWaiter::new(Condition::NotRunning, run).finished().await, None);
    }
}
