//! The rows about watches and the loss of a leader.

use anyhow::Context;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::cluster::{measure_downtime, wait_until_stable};
use crate::fanout::measure_watch_fanout;
use crate::keys::stores::{Leader, Stores};
use crate::row::{self, MILLISECONDS, PER_SECOND};
use crate::v3::measure_watch_events;

/// Milliseconds without an acknowledged write after the leader gets `signal`. Then restarts that member.
fn lose_leader(stores: &mut Stores, side: usize, signal: Signal) -> anyhow::Result<f64> {
    let (Leader { index, process, .. }, clients) = (stores.leader(side), stores.clients(side));
    let process = Pid::from_raw(process.try_into()?).context("the leader has no process")?;
    let send = || {
        kill_process(process, signal).expect("the leader runs");
        // Until its last thread has stopped, the leader could still acknowledge the next write.
        if signal == Signal::STOP {
            waitid(WaitId::Pid(process), WaitIdOptions::STOPPED).expect("the leader is a child");
        }
    };
    let downtime = measure_downtime(&clients, index, send)?;
    stores.restart(side, index);
    wait_until_stable(&clients, index)?;
    Ok(downtime.as_secs_f64() * 1e3)
}

pub(super) fn report_watches() -> anyhow::Result<()> {
    let stores = Stores::start(1)?;
    row::compare("v3 events to 1,000 watchers", stores.peer(), PER_SECOND, |side| {
        measure_watch_events(stores.leader(side).address)
    })?;
    row::compare("v2 events to 1,000 watchers", stores.peer(), PER_SECOND, |side| {
        let leader = stores.leader(side);
        Ok(measure_watch_fanout(leader.address, leader.process, 1_000, 16)?.per_second)
    })
}

pub(super) fn report_leader_loss() -> anyhow::Result<()> {
    let mut stores = Stores::start(3)?;
    for (event, signal) in [("is killed", Signal::KILL), ("freezes", Signal::STOP)] {
        let work = format!("write downtime after the leader {event}");
        row::compare(&work, stores.peer(), MILLISECONDS, |side| {
            lose_leader(&mut stores, side, signal)
        })?;
    }
    Ok(())
}
