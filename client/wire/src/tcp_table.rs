//! Parses the kernel's tables of TCP sockets: `/proc/PID/net/tcp` and `tcp6`.

use std::net::{IpAddr, SocketAddr};

/// The kernel prints an address as 32-bit words in native byte order, each with this many digits.
const WORD_DIGITS: usize = 8;

/// One line of a table. An IPv4 address on an IPv6 socket is given as IPv4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Socket {
    /// The address that it is bound to.
    pub local: SocketAddr,
    /// Unspecified for a listener.
    pub remote: SocketAddr,
    /// Its TCP state.
    pub state: State,
    /// The number in the links of `/proc/PID/fd`.
    pub inode: u64,
}

/// The states of TCP, as far as Berth tells them apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// LISTEN.
    Listen,
    /// ESTABLISHED.
    Established,
    /// SYN_RECV, FIN_WAIT1 or CLOSE_WAIT: only one side has opened or closed the connection.
    HalfOpen,
    /// Any other.
    Other,
}

impl State {
    /// Whether a response may be unsent.
    #[must_use]
    pub fn is_open(self) -> bool {
        matches!(self, Self::Established | Self::HalfOpen)
    }
}

/// The sockets in the text of one or more tables. Headings and broken lines are skipped.
pub fn parse(tables: &str) -> impl Iterator<Item = Socket> {
    tables.lines().filter_map(parse_line)
}

fn parse_line(line: &str) -> Option<Socket> {
    let mut columns = line.split_whitespace().skip(1);
    let local = parse_address(columns.next()?)?;
    let remote = parse_address(columns.next()?)?;
    let state = match columns.next()? {
        "0A" => State::Listen,
        "01" => State::Established,
        "03" | "04" | "08" => State::HalfOpen,
        _ => State::Other,
    };

    // The queues, the timer, the retransmissions, the user and the timeout lie in between.
    let inode = columns.nth(5)?.parse().ok()?;
    Some(Socket {
        local,
        remote,
        state,
        inode,
    })
}

fn parse_address(column: &str) -> Option<SocketAddr> {
    let (digits, port) = column.split_once(':')?;

    let mut bytes = Vec::new();
    for at in (0..digits.len()).step_by(WORD_DIGITS) {
        let word = u32::from_str_radix(digits.get(at..at + WORD_DIGITS)?, 16).ok()?;
        bytes.extend(word.to_ne_bytes());
    }

    let address = match bytes[..] {
        [a, b, c, d] => IpAddr::from([a, b, c, d]),
        _ => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    const TABLES: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:0050 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 71 1 0 100 0 0 10 0
   1: 010200C0:0016 0700380A:D431 08 00000000:00000000 00:00000000 00000000  1000        0 72 1 0 20 4 30 10 -1
   2: 010200C0:0016 0700380A:D432 06 00000000:00000000 03:00001770 00000000     0        0 0 3 0
  sl  local_address                         remote_address                        st tx_queue rx_queue tr
   0: 0000000000000000FFFF0000010200C0:0016 0000000000000000FFFF00000700380A:D433 01 0:0 00:0 0 0 0 73 1
   1: B80D0120000000000000000001000000:01BB 00000000000000000000000000000000:0000 0A 0:0 00:0 0 0 0 74 1
";

    #[test]
    fn reads_both_families() {
        let expected = [
            ("0.0.0.0:80", "0.0.0.0:0", State::Listen, 71),
            ("192.0.2.1:22", "10.56.0.7:54321", State::HalfOpen, 72),
            ("192.0.2.1:22", "10.56.0.7:54322", State::Other, 0),
            ("192.0.2.1:22", "10.56.0.7:54323", State::Established, 73),
            ("[2001:db8::1]:443", "[::]:0", State::Listen, 74),
        ];
        let expected = expected.map(|(local, remote, state, inode)| Socket {
            local: local.parse().unwrap(),
            remote: remote.parse().unwrap(),
            state,
            inode,
        });

        assert_eq!(Vec::from_iter(parse(TABLES)), expected);
    }

    #[test]
    fn skips_broken_lines() {
        for line in [
            "0: 0200000A:0050",
            "0: 0200000:0050 00000000:0000 0A 0:0 0:0 0 0 0 1",
            "0: é:0 :0 0A",
        ] {
            assert_eq!(parse(line).next(), None, "{line}");
        }
    }
}
