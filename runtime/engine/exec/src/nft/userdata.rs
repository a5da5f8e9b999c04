//! The user data of sets. The kernel ignores it, but without it `nft` prints a ruleset that it cannot load
//! again. The format is libnftnl's: nested records of a type byte, a length byte and a value.

use super::expression::Field;
use super::sets::Set;

const KEY_BYTE_ORDER: u8 = 0;
const DATA_BYTE_ORDER: u8 = 1;
const KEY_TYPEOF: u8 = 3;
const DATA_TYPEOF: u8 = 4;
const HOST_ENDIAN: u32 = 1;
const BIG_ENDIAN: u32 = 2;

const EXPR_PAYLOAD: u32 = 7;
const EXPR_META: u32 = 9;
const EXPR_CT: u32 = 12;
const EXPR_CONCAT: u32 = 13;
const EXPR_NUMGEN: u32 = 23;

/// An expression in a `typeof` declaration: its kind and parameters, as `nft` numbers them.
type TypeOf = (u32, &'static [u32]);

const IP_DADDR: TypeOf = (EXPR_PAYLOAD, &[12, 12]);
const TH_DPORT: TypeOf = (EXPR_PAYLOAD, &[11, 2]);
const ETHER_SADDR: TypeOf = (EXPR_PAYLOAD, &[17, 2]);
const META_L4PROTO: TypeOf = (EXPR_META, &[16]);
const CT_ZONE: TypeOf = (EXPR_CT, &[17, u32::MAX]);
const NUMGEN_RANDOM: TypeOf = (EXPR_NUMGEN, &[1, 1, 0]);

/// The set's user data; empty if it needs none. Plain integers have no type name, so they need `typeof`.
pub(super) fn for_set(set: Set) -> Vec<u8> {
    let order = |kind, order: u32| record(kind, &order.to_ne_bytes());
    let peer_orders = || [order(KEY_BYTE_ORDER, BIG_ENDIAN), order(DATA_BYTE_ORDER, HOST_ENDIAN)].concat();
    if set == Set::Endpoints {
        [
            order(DATA_BYTE_ORDER, BIG_ENDIAN),
            declaration(&[IP_DADDR, NUMGEN_RANDOM], &[IP_DADDR]),
        ]
        .concat()
    } else if set == Set::MeshEndpoints {
        declaration(&[META_L4PROTO, TH_DPORT, NUMGEN_RANDOM], &[IP_DADDR, TH_DPORT])
    } else if set == Set::PeerZones {
        [peer_orders(), declaration(&[ETHER_SADDR], &[CT_ZONE])].concat()
    } else if set == Set::PeerMarks {
        peer_orders()
    } else if set.key_fields() == [Field::In] {
        order(KEY_BYTE_ORDER, HOST_ENDIAN)
    } else {
        Vec::new()
    }
}

fn declaration(key: &[TypeOf], data: &[TypeOf]) -> Vec<u8> {
    [
        record(KEY_TYPEOF, &expression(key)),
        record(DATA_TYPEOF, &expression(data)),
    ]
    .concat()
}

fn expression(parts: &[TypeOf]) -> Vec<u8> {
    let (kind, parameters) = match parts {
        [(kind, numbers)] => (*kind, numbered(numbers.iter().map(|number| number.to_ne_bytes()))),
        _ => (EXPR_CONCAT, numbered(parts.chunks(1).map(expression))),
    };
    numbered([kind.to_ne_bytes().to_vec(), parameters])
}

/// Records whose types count from 0.
fn numbered(values: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    (0..)
        .zip(values)
        .flat_map(|(kind, value)| record(kind, value.as_ref()))
        .collect()
}

fn record(kind: u8, value: &[u8]) -> Vec<u8> {
    [&[kind, u8::try_from(value.len()).unwrap_or_default()], value].concat()
}
