//! Compares what hosts compute from changes with the full computation.

use std::mem::discriminant;

use berth_cluster_model::services::agent::{LocalTasks, plan_steps};
use berth_cluster_model::services::restore::{SavedServices, services_to_save, write_back};
use berth_cluster_model::{Agent, Changes, Scheduler, State};
use berth_wire::transaction::Transaction;

/// Runs a round, and panics if a full one has another result.
pub(crate) fn decide(scheduler: &mut Scheduler, state: &State, now: u64) -> Vec<Transaction> {
    let mut full = scheduler.with_full_round();
    let transactions = scheduler.decide(state, now);
    assert_eq!(transactions, full.decide(state, now), "a full round differs at {now}");
    assert_eq!(
        scheduler.next_wakeup(),
        full.next_wakeup(),
        "the timers differ at {now}"
    );
    transactions
}

/// Panics if a task agent would skip a change that gives it something else to do.
pub(crate) fn check_task_agent(old: &State, new: &State, agent: Agent<'_>, local: &LocalTasks, saved: &SavedServices) {
    if Changes::between(old, new).concern_tasks_on(agent.host, local) {
        return;
    }
    // Until its write-back is done, an agent repeats its pass anyway.
    if write_back(old, agent, local, saved).is_some() {
        return;
    }
    assert_eq!(write_back(new, agent, local, saved), None);
    let [before, after] = [old, new].map(|state| {
        let steps = plan_steps(state, agent, local, 0).into_iter();
        let steps: Vec<_> = steps.map(|(id, step)| (id, discriminant(&step))).collect();
        (steps, services_to_save(state, agent.host, local, saved))
    });
    assert_eq!(before, after, "{} skips a change up to index {}", agent.host, new.index);
}
