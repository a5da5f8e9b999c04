//! An end that does not come: the kernel holds a killed process as long as it waits for storage that does not answer.

use super::{Effect, Lifecycle, Outcome, Phase, answer_all};

impl Lifecycle {
    /// Whoever waits for the end hears that it does not come. A restart is carried out when it does.
    pub(super) fn stuck(&mut self, effects: &mut Vec<Effect>) {
        if self.phase != Phase::Running {
            return;
        }
        self.returns |= !self.restarters.is_empty();
        for waiting in [
            &mut self.stoppers,
            &mut self.restarters,
            &mut self.removers,
            &mut self.killers,
        ] {
            answer_all(waiting, Outcome::Stuck, effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Grace, Input};
    use super::*;

    const SIGTERM: i32 = 15;

    fn restart(ticket: u64) -> Input {
        Input::Restart {
            ticket,
            signal: SIGTERM,
            grace: Grace::Endless,
        }
    }

    fn stop(ticket: u64) -> Input {
        Input::Stop {
            ticket,
            signal: SIGTERM,
            grace: Grace::Endless,
        }
    }

    #[test]
    fn all_who_wait_are_told_and_a_restart_is_made_up_for() {
        let mut life = Lifecycle::running(false);
        life.step(stop(1));
        life.step(restart(2));
        life.step(Input::Remove {
            ticket: 3,
            force: true,
        });
        let told = |ticket| Effect::Outcome(ticket, Outcome::Stuck);
        assert_eq!(life.step(Input::Stuck), [told(1), told(2), told(3)]);
        assert_eq!(life.step(Input::Stuck), []);
        assert!(life.comes_back());
        assert_eq!(life.step(Input::Exited), [Effect::Clean]);
        assert_eq!(life.step(Input::Cleaned), [Effect::Launch]);
    }

    #[test]
    fn a_later_stop_takes_the_restart_back() {
        let mut life = Lifecycle::running(false);
        life.step(restart(1));
        life.step(Input::Stuck);
        life.step(stop(2));
        life.step(Input::Stuck);
        life.step(Input::Exited);
        assert_eq!(life.step(Input::Cleaned), []);
        assert_eq!(life.phase(), Phase::Idle);
        assert_eq!(life.step(Input::Stuck), [], "that is over");
    }
}
