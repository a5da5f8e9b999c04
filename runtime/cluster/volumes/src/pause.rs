//! Lets tests hold a move at a named point, to inject a fault exactly there.
//!
//! In the test's directory, a step creates `POINT.reached` and waits as long as `POINT` exists.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use crate::control::Control;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// If a test has set the point, reports that it is reached and returns its file.
fn reach(point: &str) -> Option<PathBuf> {
    let path = berth_test_hooks::HOOKS.pause_dir.as_ref()?.join(point);
    (path.exists() && File::create(path.with_extension("reached")).is_ok()).then_some(path)
}

/// Returns at once, unless a test holds `point`.
pub async fn wait_at(point: &str) {
    let Some(path) = reach(point) else { return };
    while path.exists() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The same for blocking code. A cancellation ends the wait.
pub fn block_at(point: &str, control: &Control) {
    let Some(path) = reach(point) else { return };
    while path.exists() && control.check().is_ok() {
        std::thread::sleep(POLL_INTERVAL);
    }
}
