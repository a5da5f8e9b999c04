//! Pausing: from a request to freeze or thaw to its outcome. What is to end is thawed first.

use super::{Effect, Lifecycle, LifecycleEvent, Outcome, Phase, Ticket};

/// Whether the processes stand still.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum PauseState {
    /// They run.
    #[default]
    None,
    /// They are being stopped for this request.
    Freezing(Ticket),
    /// They stand still.
    Frozen,
    /// They are being let go on, for this request or because they are to end.
    Thawing(Option<Ticket>),
}

impl Lifecycle {
    /// The same container, found frozen.
    pub(crate) fn frozen(mut self) -> Self {
        self.pause_state = PauseState::Frozen;
        self
    }

    /// It stands still, or soon does.
    pub(crate) fn is_frozen(&self) -> bool {
        match self.pause_state {
            PauseState::Freezing(_) | PauseState::Frozen => true,
            PauseState::None | PauseState::Thawing(_) => false,
        }
    }

    pub(super) fn pause(&mut self, ticket: Ticket, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Running {
            return effects.push(Effect::Outcome(ticket, Outcome::MustRun));
        }
        match self.pause_state {
            PauseState::None => {
                self.pause_state = PauseState::Freezing(ticket);
                effects.push(Effect::Freeze(ticket));
            }
            PauseState::Freezing(_) | PauseState::Frozen | PauseState::Thawing(_) => {
                effects.push(Effect::Outcome(ticket, Outcome::AlreadyPaused));
            }
        }
    }

    pub(super) fn unpause(&mut self, ticket: Ticket, effects: &mut Vec<Effect>) {
        // What does not run is not paused either: dockerd's word for both.
        if self.phase != Phase::Running {
            return effects.push(Effect::Outcome(ticket, Outcome::NotPaused));
        }
        match self.pause_state {
            PauseState::Frozen => {
                self.pause_state = PauseState::Thawing(Some(ticket));
                effects.push(Effect::Thaw(Some(ticket)));
            }
            PauseState::None | PauseState::Freezing(_) | PauseState::Thawing(_) => {
                effects.push(Effect::Outcome(ticket, Outcome::NotPaused));
            }
        }
    }

    pub(super) fn froze(&mut self, ticket: Ticket, done: bool, effects: &mut Vec<Effect>) {
        if self.pause_state != PauseState::Freezing(ticket) {
            // It has ended meanwhile, and whoever asked for it knows. What came too late must not hold up another run.
            if done && matches!(self.phase, Phase::Starting | Phase::Running) {
                effects.push(Effect::Thaw(None));
            }
            return;
        }
        if !done {
            self.pause_state = PauseState::None;
            return effects.push(Effect::Outcome(ticket, Outcome::FreezeFailed));
        }
        self.pause_state = PauseState::Frozen;
        effects.extend([
            Effect::Emit(LifecycleEvent::Paused),
            Effect::Outcome(ticket, Outcome::Done),
        ]);
        let wanted = std::mem::take(&mut self.thaw_wanted);
        let is_stopping = !self.pending_stops.is_empty()
            || !self.pending_restarts.is_empty()
            || !self.pending_removals.is_empty();
        if wanted || is_stopping {
            self.thaw(effects);
        }
    }

    pub(super) fn thawed(&mut self, ticket: Option<Ticket>, done: bool, effects: &mut Vec<Effect>) {
        if self.pause_state != PauseState::Thawing(ticket) {
            // It has ended meanwhile.
            return;
        }
        let outcome = if done {
            self.pause_state = PauseState::None;
            effects.push(Effect::Emit(LifecycleEvent::Unpaused));
            Outcome::Done
        } else {
            self.pause_state = PauseState::Frozen;
            Outcome::FreezeFailed
        };
        effects.extend(ticket.map(|ticket| Effect::Outcome(ticket, outcome)));
    }

    /// It has ended: nobody waits for what is under way any more. That may take longer than the container is known.
    pub(super) fn reset_pause_state(&mut self, effects: &mut Vec<Effect>) {
        self.thaw_wanted = false;
        if let PauseState::Freezing(ticket) | PauseState::Thawing(Some(ticket)) =
            std::mem::take(&mut self.pause_state)
        {
            effects.push(Effect::Outcome(ticket, Outcome::MustRun));
        }
    }

    /// Lets it go on, so that it can end.
    pub(super) fn thaw(&mut self, effects: &mut Vec<Effect>) {
        match self.pause_state {
            PauseState::Frozen => {
                self.pause_state = PauseState::Thawing(None);
                effects.push(Effect::Thaw(None));
            }
            PauseState::Freezing(_) => self.thaw_wanted = true,
            PauseState::None | PauseState::Thawing(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Grace, Input};
    use super::*;

    fn running() -> Lifecycle {
        Lifecycle::running(false)
    }

    fn outcome(ticket: Ticket, outcome: Outcome) -> Effect {
        Effect::Outcome(ticket, outcome)
    }

    #[test]
    fn pause_and_unpause() {
        let mut lifecycle = running();
        assert_eq!(
            lifecycle.step(Input::Unpause(1)),
            [outcome(1, Outcome::NotPaused)]
        );
        assert_eq!(lifecycle.step(Input::Pause(2)), [Effect::Freeze(2)]);
        assert_eq!(
            lifecycle.step(Input::Pause(3)),
            [outcome(3, Outcome::AlreadyPaused)]
        );
        let froze = Input::Froze {
            ticket: 2,
            done: true,
        };
        assert_eq!(
            lifecycle.step(froze),
            [Effect::Emit(LifecycleEvent::Paused), outcome(2, Outcome::Done)]
        );
        assert!(lifecycle.is_frozen());
        let remove = Input::Remove {
            ticket: 4,
            force: false,
        };
        assert_eq!(lifecycle.step(remove), [outcome(4, Outcome::StillPaused)]);
        assert_eq!(lifecycle.step(Input::Unpause(5)), [Effect::Thaw(Some(5))]);
        let thawed = Input::Thawed {
            ticket: Some(5),
            done: true,
        };
        assert_eq!(
            lifecycle.step(thawed),
            [Effect::Emit(LifecycleEvent::Unpaused), outcome(5, Outcome::Done)]
        );
        let mut idle = Lifecycle::idle(false);
        assert_eq!(idle.step(Input::Pause(1)), [outcome(1, Outcome::MustRun)]);
    }

    #[test]
    fn paused_container_is_thawed_to_stop() {
        let mut lifecycle = running().frozen();
        let stop = |ticket| Input::Stop {
            ticket,
            signal: 15,
            grace: Grace::Endless,
        };
        assert_eq!(lifecycle.step(stop(1)), [Effect::Signal(15), Effect::Thaw(None)]);
        let thawed = Input::Thawed {
            ticket: None,
            done: true,
        };
        assert_eq!(lifecycle.step(thawed), [Effect::Emit(LifecycleEvent::Unpaused)]);
        // A stop that overtakes a pause.
        let mut lifecycle = running();
        lifecycle.step(Input::Pause(1));
        assert_eq!(lifecycle.step(stop(2)), [Effect::Signal(15)]);
        let froze = Input::Froze {
            ticket: 1,
            done: true,
        };
        let effects = lifecycle.step(froze);
        assert_eq!(effects.last(), Some(&Effect::Thaw(None)));
        // An end that overtakes both.
        let mut lifecycle = running();
        lifecycle.step(Input::Pause(1));
        assert_eq!(
            lifecycle.step(Input::Exited),
            [outcome(1, Outcome::MustRun), Effect::Clean]
        );
        let late = |done| Input::Froze { ticket: 1, done };
        assert_eq!(lifecycle.step(late(false)), []);
        assert!(!lifecycle.is_frozen());
        // It froze the next run.
        for input in [Input::Cleaned, Input::Start(2), Input::Launched] {
            lifecycle.step(input);
        }
        assert_eq!(lifecycle.step(late(true)), [Effect::Thaw(None)]);
        let thawed = Input::Thawed {
            ticket: None,
            done: true,
        };
        assert_eq!(lifecycle.step(thawed), []);
        let mut killed = running().frozen();
        let kill = |signal| Input::Kill { ticket: 1, signal };
        assert_eq!(killed.step(kill(10)).len(), 1, "waits in the kernel");
        assert_eq!(killed.step(kill(9)).last(), Some(&Effect::Thaw(None)));
    }
}
