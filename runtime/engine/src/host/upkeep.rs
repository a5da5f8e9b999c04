//! A look now and then at what the engine has on its host: whatever somebody has taken away is made anew.

use std::io;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use berth_exec::LastLook;
use berth_wire::failure::chain;

use crate::host::actions::Shared;
use crate::host::claims::Claims;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(5);

/// Looks on a thread of its own, as long as the engine is there.
pub(crate) fn begin(shared: &Arc<Shared>, claims: &Arc<Claims>) -> io::Result<()> {
    let (shared, claims) = (Arc::downgrade(shared), Arc::downgrade(claims));
    thread::Builder::new()
        .name("upkeep".to_owned())
        .spawn(move || keep_up(&shared, &claims))
        .map(drop)
}

fn keep_up(shared: &Weak<Shared>, claims: &Weak<Claims>) {
    let mut last = LastLook::default();
    let mut told = String::new();
    while let Some(shared) = shared.upgrade() {
        shared.launcher.look_after(&mut last);
        drop(shared);
        if let Some(claims) = claims.upgrade() {
            renew(&claims, &mut told);
        }
        thread::park_timeout(LOOK);
    }
}

/// What cannot be done is told once.
fn renew(claims: &Claims, told: &mut String) {
    match claims.renew() {
        Ok(true) => tracing::warn!("directories of the engine were deleted and are made again"),
        Ok(false) => told.clear(),
        Err(error) => {
            let error = chain(&error);
            if *told != error {
                tracing::error!(error, "deleted directories of the engine cannot be made again");
                *told = error;
            }
        }
    }
}
