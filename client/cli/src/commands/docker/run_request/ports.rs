//! Parses `--publish` and `--expose`.

use berth_wire::ports::Ports;

use super::{FlagError, flag_error};

pub(super) fn parse(publish: &[String], expose: &[String]) -> Result<Ports, FlagError> {
    let mut ports = Ports::default();
    for text in publish {
        ports
            .publish(text)
            .map_err(|reason| flag_error("--publish", text, reason))?;
    }
    for text in expose {
        ports
            .expose(text)
            .map_err(|reason| flag_error("--expose", text, reason))?;
    }
    Ok(ports)
}
