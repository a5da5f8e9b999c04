//! `berth cluster repair`: lists, shows, replaces and deletes the cluster's unreadable documents.

use std::fs::File;
use std::path::Path;

use berth_sdk::{EngineClient, query_of};
use berth_wire::message::{Remedy, printable};
use berth_wire::{message, text};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::Output;
use crate::commands::documents;
use crate::plumbing::exit::{Failure, Outcome};
use crate::plumbing::terminal::{eprint_message, print_line};

/// The store takes no larger value.
const MAX_DOCUMENT_BYTES: u64 = 3 << 19;

#[derive(Serialize, Deserialize)]
struct Unreadable {
    key: String,
    error: String,
    /// A list leaves it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    text: Option<String>,
}

fn path_of(key: &str) -> String {
    format!("/berth/unreadable/document?{}", query_of(&[("key", key)]))
}

pub(super) async fn list(engine: &EngineClient, output: Output) -> Outcome {
    let all: Vec<Unreadable> = documents::get(engine, "/berth/unreadable").await?;
    if output == Output::Json {
        print_line(&json!(all).to_string())?;
        return Ok(0);
    }

    if all.is_empty() {
        eprint_message("all documents of the cluster are readable");
    }
    for document in all {
        print_line(&printable(&format!("{}: {}", document.key, document.error)))?;
    }
    Ok(0)
}

/// Only the text goes to standard output, so that it can be saved, edited and passed to `--from`.
pub(super) async fn show(engine: &EngineClient, key: &str, output: Output) -> Outcome {
    let document: Unreadable = documents::get(engine, &path_of(key)).await?;
    if output == Output::Json {
        print_line(&json!(document).to_string())?;
        return Ok(0);
    }

    print_line(&document.text.unwrap_or_default())?;
    let repair = || Remedy::new("berth cluster repair").arg(key);
    eprint_message(message!(
        "document {key}: {}. Save and edit its text, and put that back: {}. Or delete it: {}",
        document.error,
        repair().arg("--from").arg("FILE"),
        repair().arg("--delete")
    ));
    Ok(0)
}

pub(super) async fn replace(engine: &EngineClient, key: &str, path: &Path) -> Outcome {
    let text = File::open(path).and_then(|file| text::read(file, MAX_DOCUMENT_BYTES));
    let text = text.map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;

    documents::submit(engine, &path_of(key), &json!({ "text": text.trim_end() })).await?;
    print_line(key)?;
    Ok(0)
}

pub(super) async fn delete(engine: &EngineClient, key: &str) -> Outcome {
    engine.delete_value(&path_of(key)).await?;
    print_line(key)?;
    Ok(0)
}
