//! Handles killed processes that cannot exit because they are blocked on unresponsive storage.

use super::{Effect, Lifecycle, Outcome, Phase, complete_requests};

impl Lifecycle {
    /// Handles a killed process that does not exit: fails all requests waiting for its exit. A requested
    /// restart still happens once it does exit.
    pub(super) fn on_process_stuck(&mut self, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Running {
            return;
        }
        self.restart_after_exit |= !self.pending_restarts.is_empty();
        for waiting in [
            &mut self.pending_stops,
            &mut self.pending_restarts,
            &mut self.pending_removals,
            &mut self.pending_kills,
        ] {
            complete_requests(waiting, Outcome::Stuck, effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Input, StopGracePeriod};
    use super::*;

    const SIGTERM: i32 = 15;

    fn restart_request(ticket: u64) -> Input {
        Input::Restart {
            ticket,
            signal: SIGTERM,
            grace: StopGracePeriod::Endless,
        }
    }

    fn stop_request(ticket: u64) -> Input {
        Input::Stop {
            ticket,
            signal: SIGTERM,
            grace: StopGracePeriod::Endless,
        }
    }

    #[test]
    fn stuck_fails_pending_requests_and_defers_restart() {
        let mut lifecycle = Lifecycle::running(false);
        lifecycle.step(stop_request(1));
        lifecycle.step(restart_request(2));
        lifecycle.step(Input::Remove { ticket: 3, force: true });
        let stuck = |ticket| Effect::Outcome(ticket, Outcome::Stuck);
        assert_eq!(lifecycle.step(Input::Stuck), [stuck(1), stuck(2), stuck(3)]);
        assert_eq!(lifecycle.step(Input::Stuck), []);
        assert!(lifecycle.will_restart());
        assert_eq!(lifecycle.step(Input::Exited), [Effect::Clean]);
        assert_eq!(lifecycle.step(Input::Cleaned), [Effect::Launch]);
    }

    #[test]
    fn later_stop_cancels_deferred_restart() {
        let mut lifecycle = Lifecycle::running(false);
        lifecycle.step(restart_request(1));
        lifecycle.step(Input::Stuck);
        lifecycle.step(stop_request(2));
        lifecycle.step(Input::Stuck);
        lifecycle.step(Input::Exited);
        assert_eq!(lifecycle.step(Input::Cleaned), []);
        assert_eq!(lifecycle.phase(), Phase::Idle);
        assert_eq!(lifecycle.step(Input::Stuck), [], "ignored after the exit");
    }
}
