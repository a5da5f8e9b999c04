//! The commands that several messages of this client advise.

use berth_wire::message::Remedy;

pub(crate) fn why(name: &str) -> Remedy {
    Remedy::new("berth why").arg(name)
}

pub(crate) fn list_hosts() -> Remedy {
    Remedy::new("berth hosts")
}

pub(crate) fn force_remove_hosts(names: &[&str]) -> Remedy {
    Remedy::new("berth hosts rm --force").args(names)
}

pub(crate) fn init_cluster() -> Remedy {
    Remedy::new("berth cluster init")
}

pub(crate) fn show_join_command() -> Remedy {
    Remedy::new("berth cluster token")
}

pub(crate) fn join() -> Remedy {
    Remedy::new("berth join TOKEN")
}

pub(crate) fn leave() -> Remedy {
    Remedy::new("berth leave")
}

pub(crate) fn force_leave() -> Remedy {
    Remedy::new("berth leave --force")
}

pub(crate) fn grant() -> Remedy {
    Remedy::new("berth access grant NAME --role ROLE")
}

pub(crate) fn list_snapshots() -> Remedy {
    Remedy::new("berth volume snapshots")
}

pub(crate) fn restore_lost_volumes() -> Remedy {
    Remedy::new("berth volume restore --lost")
}
