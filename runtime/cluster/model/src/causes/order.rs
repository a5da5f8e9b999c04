//! Words why a command that changes a stack has to yield to another.

use berth_wire::clock::render_zulu;
use berth_wire::order::Ticket;

causes! {
    /// Why a numbered command is refused.
    OrderCause {
        Overtaken { later: Ticket } => (
            "project {}: overtaken by a later {}, which {} started at {}{}",
            later.project, later.command.as_str(), later.who, start_time(later), commit_suffix(later)
        ),
        TooManyStamps { project: String, limit: usize } => (
            "project {project}: its deploys name more than {limit} services and images"
        ),
    }
}

fn start_time(ticket: &Ticket) -> String {
    let has_microseconds = false;
    render_zulu(ticket.time, has_microseconds)
}

fn commit_suffix(ticket: &Ticket) -> String {
    if ticket.commit.is_empty() {
        return String::new();
    }
    format!(" with commit {}", ticket.commit)
}
