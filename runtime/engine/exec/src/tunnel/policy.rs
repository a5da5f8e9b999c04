//! The policy rules that return a marked reply through the host where its connection entered the routing mesh.

use std::collections::BTreeSet;
use std::io;

use berth_linux::netlink::message::read_u32;
use berth_wire::network::{HostNetwork, MARK_BASE, MAX_HOST_NUMBER};
use libc::{RTM_DELRULE, RTM_GETRULE, RTM_NEWRULE, RTPROT_KERNEL};

use super::links::ignore;
use super::{AF_INET, CREATE_NEW, send_all};
use crate::netlink::{Message, Socket, find_attribute};

const FRA_GOTO: u16 = 4;
const FRA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const FRA_TABLE: u16 = 15;
const FRA_FWMASK: u16 = 16;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_GOTO: u8 = 2;
const FR_ACT_NOP: u8 = 3;
const FIB_RULE_INVERT: u32 = 2;

/// The three priorities are adjacent and unusual, because the jump also skips foreign rules between them.
const SKIP_PRIORITY: u32 = 977;
const PEER_PRIORITY: u32 = 978;
const END_PRIORITY: u32 = 979;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    /// The target of `Skip`.
    End,
    /// Lets unmarked packets jump over the rules of all peers.
    Skip,
    /// Routes packets with this mark by the table of the same number.
    Peer(u32),
}

/// Makes the rules match the peers. Returns whether anything differed.
pub(super) fn reconcile(socket: &mut Socket, network: &HostNetwork) -> io::Result<bool> {
    let peers = network
        .peers
        .keys()
        .map(|number| Rule::Peer(MARK_BASE + u32::from(*number)));
    set(socket, &peers.chain([Rule::End, Rule::Skip]).collect())
}

pub(super) fn remove(socket: &mut Socket) -> io::Result<()> {
    // A kernel without policy routing has nothing to remove.
    ignore(
        libc::EOPNOTSUPP,
        ignore(libc::EAFNOSUPPORT, set(socket, &BTreeSet::new())),
    )
    .map(drop)
}

fn set(socket: &mut Socket, wanted: &BTreeSet<Rule>) -> io::Result<bool> {
    let replies = socket.dump(|| Message::new(RTM_GETRULE, 0).fixed_header(&header(0, 0)))?;
    let found: BTreeSet<_> = replies.iter().filter_map(|reply| Rule::read(&reply.payload)).collect();
    let removals = found.difference(wanted).map(|rule| rule.request(RTM_DELRULE, 0));
    let additions = wanted
        .difference(&found)
        .map(|rule| rule.request(RTM_NEWRULE, CREATE_NEW));
    send_all(socket, removals.chain(additions))
}

/// Encodes `fib_rule_hdr`.
fn header(action: u8, flags: u32) -> Vec<u8> {
    [[AF_INET, 0, 0, 0], [0, 0, 0, action], flags.to_ne_bytes()].concat()
}

fn mark_mask() -> u32 {
    !u32::from(MAX_HOST_NUMBER)
}

impl Rule {
    /// `None` for a foreign rule.
    fn read(payload: &[u8]) -> Option<Self> {
        let (header, parts) = payload.split_at_checked(12)?;
        let number = |kind| read_u32(find_attribute(parts, kind)?, 0);
        if find_attribute(parts, FRA_PROTOCOL)? != [RTPROT_KERNEL] {
            return None;
        }
        match (number(FRA_PRIORITY)?, header[7], number(FRA_FWMARK)) {
            (END_PRIORITY, FR_ACT_NOP, None) => Some(Self::End),
            (SKIP_PRIORITY, FR_ACT_GOTO, Some(MARK_BASE)) => Some(Self::Skip),
            (PEER_PRIORITY, FR_ACT_TO_TBL, Some(mark)) if mark & mark_mask() == MARK_BASE => Some(Self::Peer(mark)),
            _ => None,
        }
    }

    fn request(self, kind: u16, flags: u16) -> Message {
        // systemd-networkd deletes foreign rules unless they claim to come from the kernel.
        let start = |priority: u32, action, rule_flags| {
            Message::new(kind, flags)
                .fixed_header(&header(action, rule_flags))
                .attribute(FRA_PRIORITY, &priority.to_ne_bytes())
                .attribute(FRA_PROTOCOL, &[RTPROT_KERNEL])
        };
        match self {
            Self::End => start(END_PRIORITY, FR_ACT_NOP, 0),
            Self::Skip => start(SKIP_PRIORITY, FR_ACT_GOTO, FIB_RULE_INVERT)
                .attribute(FRA_FWMARK, &MARK_BASE.to_ne_bytes())
                .attribute(FRA_FWMASK, &mark_mask().to_ne_bytes())
                .attribute(FRA_GOTO, &END_PRIORITY.to_ne_bytes()),
            Self::Peer(mark) => start(PEER_PRIORITY, FR_ACT_TO_TBL, 0)
                .attribute(FRA_FWMARK, &mark.to_ne_bytes())
                .attribute(FRA_TABLE, &mark.to_ne_bytes()),
        }
    }
}
