//! How long a stopping container may keep serving its open connections. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_wire::duration::nanoseconds;
use berth_wire::tcp_table;

use crate::model::error::InvalidRequest;

/// The label that sets the drain time.
const DRAIN_LABEL: &str = "berth.drain";

/// Maximum connection drain time. It is limited because a stop request blocks during the drain, and many
/// clients would time out.
const MAX_DRAIN_TIME: Duration = Duration::from_secs(600);

/// The drain time from a container's labels; zero if unset.
pub(crate) fn drain_time(labels: &BTreeMap<String, String>) -> Result<Duration, InvalidRequest> {
    let Some(text) = labels.get(DRAIN_LABEL) else {
        return Ok(Duration::ZERO);
    };
    let time = nanoseconds(text).and_then(|nanos| u64::try_from(nanos).ok());
    let time = time.map(Duration::from_nanos).filter(|time| *time <= MAX_DRAIN_TIME);
    time.ok_or_else(|| InvalidRequest::Setting {
        name: DRAIN_LABEL.to_owned(),
        value: text.clone(),
        reason: "expected a duration such as 5s, and at most 10m",
    })
}

/// Counts the open connections to these ports in the text of `/proc/PID/net/tcp`.
pub(crate) fn count_open_connections(table: &str, ports: &[u16]) -> usize {
    let open = tcp_table::parse(table).filter(|socket| socket.state.is_open() && ports.contains(&socket.local.port()));
    open.count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_drain_label() {
        let time = |text: &str| drain_time(&BTreeMap::from([(DRAIN_LABEL.to_owned(), text.to_owned())]));
        assert_eq!(time("1.5s").unwrap(), Duration::from_millis(1500));
        assert_eq!(time("10m").unwrap(), MAX_DRAIN_TIME);
        assert_eq!(time("0").unwrap(), Duration::ZERO);
        for invalid in ["", "5", "-1s", "10m1ms", "5 s", "9999999h"] {
            let error = time(invalid).unwrap_err().to_string();
            assert!(
                error.starts_with(&format!("invalid berth.drain: {invalid:?}: ")),
                "{error}"
            );
        }
        assert_eq!(super::drain_time(&BTreeMap::new()).unwrap(), Duration::ZERO);
    }

    #[test]
    fn counts_open_inbound_connections() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n\
               0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000 0 0 1\n\
               1: 0200000A:0050 0100000A:D5A2 01 00000000:00000000 00:00000000 00000000 0 0 1\n\
               2: 0200000A:0050 0100000A:D5A4 06 00000000:00000000 03:00001770 00000000 0 0 1\n\
               3: 0200000A:0050 0100000A:D5A6 08 00000000:00000000 00:00000000 00000000 0 0 1\n\
               4: 0200000A:D5A6 0300000A:0050 01 00000000:00000000 00:00000000 00000000 0 0 1\n";
        assert_eq!(
            count_open_connections(table, &[80]),
            2,
            "only inbound connections count"
        );
        assert_eq!(count_open_connections(table, &[81]), 0);
        for cut in 0..table.len() {
            count_open_connections(&table[cut..], &[80]);
        }
    }
}
