//! Pause and unpause transitions. A paused container is thawed so that it can exit.

use super::{Effect, Lifecycle, LifecycleEvent, Outcome, Phase, Ticket};

/// The state of the cgroup freezer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum PauseState {
    /// Not frozen.
    #[default]
    None,
    /// The cgroup is being frozen for the pause request with this ticket.
    Freezing(Ticket),
    Frozen,
    /// The cgroup is being thawed, either for an unpause request (`Some`) or so that the container can exit (`None`).
    Thawing(Option<Ticket>),
}

impl Lifecycle {
    /// Marks the container as paused, for a container found frozen at engine startup.
    pub(crate) fn with_paused_state(mut self) -> Self {
        self.pause_state = PauseState::Frozen;
        self
    }

    /// Whether the container is frozen or freezing.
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
        // Like dockerd, report "not paused" for a stopped container too.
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

    pub(super) fn on_freeze_finished(&mut self, ticket: Ticket, done: bool, effects: &mut Vec<Effect>) {
        if self.pause_state != PauseState::Freezing(ticket) {
            // This freeze is stale: the container exited in the meantime, and the pause request already got
            // its reply. If it froze the restarted container, thaw that.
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
        let is_stopping =
            !self.pending_stops.is_empty() || !self.pending_restarts.is_empty() || !self.pending_removals.is_empty();
        if wanted || is_stopping {
            self.thaw(effects);
        }
    }

    pub(super) fn on_thaw_finished(&mut self, ticket: Option<Ticket>, done: bool, effects: &mut Vec<Effect>) {
        if self.pause_state != PauseState::Thawing(ticket) {
            // Ignore this stale thaw result: the container has exited in the meantime.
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

    /// Fails any pending pause or unpause request when the container exits. Does not wait for the freezer's
    /// result, which may arrive after the container is removed.
    pub(super) fn reset_pause_state(&mut self, effects: &mut Vec<Effect>) {
        self.thaw_wanted = false;
        if let PauseState::Freezing(ticket) | PauseState::Thawing(Some(ticket)) = std::mem::take(&mut self.pause_state)
        {
            effects.push(Effect::Outcome(ticket, Outcome::MustRun));
        }
    }

    /// Thaws the container so that it can exit.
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
    use super::super::{Input, StopGracePeriod};
    use super::*;

    fn running_lifecycle() -> Lifecycle {
        Lifecycle::running(false)
    }

    fn outcome_effect(ticket: Ticket, outcome: Outcome) -> Effect {
        Effect::Outcome(ticket, outcome)
    }

    #[test]
    fn pause_and_unpause() {
        let mut lifecycle = running_lifecycle();
        assert_eq!(
            lifecycle.step(Input::Unpause(1)),
            [outcome_effect(1, Outcome::NotPaused)]
        );
        assert_eq!(lifecycle.step(Input::Pause(2)), [Effect::Freeze(2)]);
        assert_eq!(
            lifecycle.step(Input::Pause(3)),
            [outcome_effect(3, Outcome::AlreadyPaused)]
        );
        let froze = Input::Froze { ticket: 2, done: true };
        assert_eq!(
            lifecycle.step(froze),
            [Effect::Emit(LifecycleEvent::Paused), outcome_effect(2, Outcome::Done)]
        );
        assert!(lifecycle.is_frozen());
        let remove = Input::Remove {
            ticket: 4,
            force: false,
        };
        assert_eq!(lifecycle.step(remove), [outcome_effect(4, Outcome::StillPaused)]);
        assert_eq!(lifecycle.step(Input::Unpause(5)), [Effect::Thaw(Some(5))]);
        let thawed = Input::Thawed {
            ticket: Some(5),
            done: true,
        };
        assert_eq!(
            lifecycle.step(thawed),
            [Effect::Emit(LifecycleEvent::Unpaused), outcome_effect(5, Outcome::Done)]
        );
        let mut idle = Lifecycle::idle(false);
        assert_eq!(idle.step(Input::Pause(1)), [outcome_effect(1, Outcome::MustRun)]);
    }

    #[test]
    fn paused_container_is_thawed_to_stop() {
        let mut lifecycle = running_lifecycle().with_paused_state();
        let stop = |ticket| Input::Stop {
            ticket,
            signal: 15,
            grace: StopGracePeriod::Endless,
        };
        assert_eq!(lifecycle.step(stop(1)), [Effect::Signal(15), Effect::Thaw(None)]);
        let thawed = Input::Thawed {
            ticket: None,
            done: true,
        };
        assert_eq!(lifecycle.step(thawed), [Effect::Emit(LifecycleEvent::Unpaused)]);
        // If a stop arrives while the cgroup is being frozen, the container is thawed once the freeze completes.
        let mut lifecycle = running_lifecycle();
        lifecycle.step(Input::Pause(1));
        assert_eq!(lifecycle.step(stop(2)), [Effect::Signal(15)]);
        let froze = Input::Froze { ticket: 1, done: true };
        let effects = lifecycle.step(froze);
        assert_eq!(effects.last(), Some(&Effect::Thaw(None)));
        // A pause request fails if the container exits while its cgroup is being frozen.
        let mut lifecycle = running_lifecycle();
        lifecycle.step(Input::Pause(1));
        assert_eq!(
            lifecycle.step(Input::Exited),
            [outcome_effect(1, Outcome::MustRun), Effect::Clean]
        );
        let late = |done| Input::Froze { ticket: 1, done };
        assert_eq!(lifecycle.step(late(false)), []);
        assert!(!lifecycle.is_frozen());
        // If a freeze from the previous run completes after the container has restarted, the container must be thawed.
        for input in [Input::Cleaned, Input::Start(2), Input::Launched] {
            lifecycle.step(input);
        }
        assert_eq!(lifecycle.step(late(true)), [Effect::Thaw(None)]);
        let thawed = Input::Thawed {
            ticket: None,
            done: true,
        };
        assert_eq!(lifecycle.step(thawed), []);
        let mut killed = running_lifecycle().with_paused_state();
        let kill = |signal| Input::Kill { ticket: 1, signal };
        assert_eq!(killed.step(kill(10)).len(), 1, "the signal stays pending");
        assert_eq!(killed.step(kill(9)).last(), Some(&Effect::Thaw(None)));
    }
}
