//! `berth volume promote`: makes the old copy of a moved volume current again.

use berth_wire::operations::{PromoteOptions, Promoted};
use serde_json::json;

use crate::args::{GlobalFlags, Output};
use crate::commands::docker::containers::engine_client;
use crate::commands::documents;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{eprint_message, print_line};

pub(super) async fn promote(global: &GlobalFlags, name: &str, replace: bool, force: bool) -> Outcome {
    if name.is_empty()
        || !name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
    {
        return Err(Failure::usage(format!("volume {name:?}: expected NAME.moved-ID")));
    }
    let (client, path) = (engine_client(global)?, format!("/berth/copies/{name}/promote"));
    let promoted: Promoted = documents::post(&client, &path, &PromoteOptions { force, replace }).await?;
    if global.output == Output::Json {
        print_line(&json!(promoted).to_string())?;
        return Ok(0);
    }
    let Promoted {
        volume,
        host,
        notes,
        remedies,
    } = &promoted;
    print_line(&format!("{name} is volume {volume} again, on {host}"))?;
    for note in notes {
        eprint_message(remedies.message(note));
    }
    Ok(0)
}
