//! Waiting after a start: whoever has asked for it looks for the container next, and is to find it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::Actions;
use crate::model::container::RunState;
use crate::model::inputs::Reply;
use crate::model::lifecycle::Outcome;
use crate::model::registration::{Confirmed, Registration};

/// Longest wait for the announcer. A store that hangs costs one start so much, and those after it nothing.
const LONGEST_WAIT: Duration = Duration::from_millis(500);

/// Whether others find a container as it is now, or nobody can say when they will.
fn is_settled(told: &Confirmed, container: &Registration) -> bool {
    let is_it = |found: &Registration| found.is_found() && found.endpoints == container.endpoints;
    told.as_ref().is_none_or(|told| {
        let is_vain = told.is_away || told.was_waited_upon.load(Ordering::Relaxed);
        let all = &told.registrations;
        let place = all.binary_search_by_key(&&container.container_id, |found| &found.container_id);
        is_vain || place.is_ok_and(|place| is_it(&all[place]))
    })
}

impl Actions {
    /// Answers when others find a container, when it has ended, or when that takes too long.
    pub(crate) fn answer_when_found(
        &self,
        container: Registration,
        mut run: watch::Receiver<RunState>,
        mut confirmed: watch::Receiver<Confirmed>,
        reply: Reply<Outcome>,
    ) {
        if is_settled(&confirmed.borrow(), &container) {
            return drop(reply.send(Ok(Outcome::Done)));
        }
        self.shared.runtime.spawn(async move {
            let found = async {
                tokio::select! {
                    _ = confirmed.wait_for(|told| is_settled(told, &container)) => {}
                    _ = run.wait_for(|run| !run.running) => {}
                }
            };
            if timeout(LONGEST_WAIT, found).await.is_err()
                && let Some(told) = &*confirmed.borrow()
            {
                told.was_waited_upon.store(true, Ordering::Relaxed);
            }
            drop(reply.send(Ok(Outcome::Done)));
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::model::registration::DealtWith;

    #[test]
    fn nobody_waits_in_vain_twice() {
        let container = |name: &str| Registration {
            container_id: name.to_owned(),
            ..Registration::default()
        };
        let told = |names: &[&str], is_away| {
            Some(DealtWith {
                registrations: Arc::new(names.iter().map(|name| Arc::new(container(name))).collect()),
                is_away,
                ..DealtWith::default()
            })
        };
        let web = container("web");
        assert!(is_settled(&None, &web) && is_settled(&told(&["a", "web"], false), &web));
        assert!(is_settled(&told(&[], true), &web), "the store is away");
        let before = told(&["a"], false);
        assert!(!is_settled(&before, &web));
        before
            .iter()
            .for_each(|told| told.was_waited_upon.store(true, Ordering::Relaxed));
        assert!(is_settled(&before, &web));
    }
}
