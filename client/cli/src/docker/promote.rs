//! `berth volume promote`: makes the old copy of a moved volume current again.

use serde::Deserialize;
use serde_json::json;

use crate::args::{GlobalFlags, Output};
use crate::docker::containers::engine_client;
use crate::exit::{Failure, Outcome};
use crate::terminal::{eprint_line, print_line};

/// The response of `POST /berth/copies/{name}/promote`.
#[derive(Debug, Deserialize)]
struct Promoted {
    volume: String,
    host: String,
    notes: Vec<String>,
}

pub(super) async fn promote(global: &GlobalFlags, name: &str, replace: bool, force: bool) -> Outcome {
    if name.is_empty()
        || !name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte))
    {
        return Err(Failure::usage(format!("volume {name:?}: expected NAME.moved-ID")));
    }
    let (path, body) = (
        format!("/berth/copies/{name}/promote"),
        json!({ "replace": replace, "force": force }),
    );
    let response = engine_client(global)?.post_value(&path, &body).await?;
    if global.output == Output::Json {
        print_line(&response.to_string())?;
        return Ok(0);
    }
    let Promoted { volume, host, notes } = serde_json::from_value(response)?;
    print_line(&format!("{name} is volume {volume} again, on {host}"))?;
    for note in &notes {
        eprint_line(note);
    }
    Ok(0)
}
