//! Words what is said about unreadable documents.

use berth_wire::message::Remedy;

causes! {
    /// Why a command fails because of an unreadable document. `name` is its key below the cluster's directory.
    DocumentCause {
        DependsOnUnreadable { name: String, error: String } => (
            "this depends on the cluster's document {name}, which is unreadable ({error}). Repair or delete that: {}",
            show_document(name)
        ),
        NoSuchUnreadable { name: String } => (
            "the cluster has no unreadable document {name:?}. List them: {}", list_documents()
        ),
        StillUnreadable { name: String, error: String } => ("document {name}: the new text is unreadable too: {error}"),
        OtherId { name: String } => ("document {name}: the new text has another id, so it belongs to another key"),
        RecordOfHost { host: String } => (
            "a host writes its record again while it runs. Start it, or remove it: {}",
            Remedy::new("berth hosts rm").arg(host)
        ),
    }
}

fn list_documents() -> Remedy {
    Remedy::new("berth cluster repair")
}

pub(super) fn show_document(name: &str) -> Remedy {
    list_documents().arg(name)
}
