//! Connection draining: delays a container's stop signal until its clients have had time to disconnect.

use super::{Effect, Input, Lifecycle, Phase};

impl Lifecycle {
    /// Handles a stop or restart request, delaying its signal until the container's connections have drained.
    /// Other requests, such as kill, are never delayed.
    pub(super) fn stop_after_drain(&mut self, request: Input) -> Vec<Effect> {
        self.drains_first = true;
        let effects = self.step(request);
        self.drains_first = false;
        effects
    }

    pub(super) fn begin_connection_drain(&mut self, effects: &mut Vec<Effect>) {
        if !std::mem::replace(&mut self.draining, true) {
            effects.push(Effect::Drain(self.run_number));
        }
    }

    pub(super) fn on_drained(&mut self, number: u64, effects: &mut Vec<Effect>) {
        if number != self.run_number || self.phase != Phase::Running {
            return;
        }
        self.draining = false;
        for (signal, grace) in std::mem::take(&mut self.pending_signals) {
            self.signal(signal, grace, effects);
        }
    }

    /// Stops waiting for connections to drain, because the container exited or was killed.
    pub(super) fn cancel_drain(&mut self) {
        self.draining = false;
        self.pending_signals.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::super::{LifecycleEvent, Outcome, StopGracePeriod};
    use super::*;

    fn stop_request(ticket: u64) -> Input {
        Input::Stop {
            ticket,
            signal: 15,
            grace: StopGracePeriod::Seconds(10),
        }
    }

    fn request_with_drain(request: Input) -> Input {
        Input::Drain(Box::new(request))
    }

    fn grace_timer_effect(number: u64) -> Effect {
        Effect::ArmGrace { number, seconds: 10 }
    }

    #[test]
    fn signal_and_grace_period_start_after_drain() {
        let mut lifecycle = Lifecycle::running(false);
        assert_eq!(lifecycle.step(request_with_drain(stop_request(1))), [Effect::Drain(0)]);
        assert_eq!(
            lifecycle.step(request_with_drain(stop_request(2))),
            [],
            "both wait for the same drain"
        );
        assert_eq!(lifecycle.step(Input::Drained(7)), [], "a stale drain is ignored");
        let sent = [
            Effect::Signal(15),
            grace_timer_effect(0),
            Effect::Signal(15),
            grace_timer_effect(0),
        ];
        assert_eq!(lifecycle.step(Input::Drained(0)), sent);
        assert_eq!(lifecycle.step(Input::Exited), [Effect::Clean]);
        let done = |ticket| Effect::Outcome(ticket, Outcome::Done);
        assert_eq!(
            lifecycle.step(Input::Cleaned),
            [Effect::Emit(LifecycleEvent::Stopped), done(1), done(2)]
        );
        assert_eq!(
            lifecycle.step(request_with_drain(stop_request(3))),
            [Effect::Outcome(3, Outcome::NotModified)]
        );
    }

    #[test]
    fn kill_and_force_remove_skip_the_drain() {
        let mut lifecycle = Lifecycle::running(false);
        lifecycle.step(request_with_drain(stop_request(1)));
        let kill = Input::Kill { ticket: 2, signal: 9 };
        assert_eq!(lifecycle.step(kill), [Effect::Deliver { ticket: 2, signal: 9 }]);
        let remove = Input::Remove { ticket: 3, force: true };
        assert_eq!(lifecycle.step(remove), [Effect::Signal(9)]);
        assert_eq!(lifecycle.step(Input::Exited), [Effect::Clean]);
        assert_eq!(lifecycle.step(Input::Drained(0)), []);
    }

    #[test]
    fn restart_proceeds_if_container_exits_during_drain() {
        let mut lifecycle = Lifecycle::running(false);
        let restart = Input::Restart {
            ticket: 1,
            signal: 15,
            grace: StopGracePeriod::Seconds(10),
        };
        assert_eq!(lifecycle.step(request_with_drain(restart)), [Effect::Drain(0)]);
        assert!(lifecycle.will_restart());
        lifecycle.step(Input::Exited);
        let effects = lifecycle.step(Input::Cleaned);
        assert_eq!(effects.last(), Some(&Effect::Launch));
        let effects = lifecycle.step(Input::Launched);
        assert!(
            !effects.contains(&Effect::Signal(15)),
            "stale signal from the previous run: {effects:?}"
        );
        assert_eq!(lifecycle.step(Input::Drained(0)), []);
    }
}
