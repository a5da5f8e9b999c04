//! Transactions of nftables messages, and reading tables back.

use std::io;

use super::expression::routing::{NFTA_VERDICT_CHAIN, append_goto};
use super::expression::{Expression, NFTA_DATA_VERDICT};
use super::sets::{Set, concatenated_type};
use super::userdata;
use crate::netlink::{Family, Message, NetworkError, Socket, find_attribute, read_string};

const NFT_MESSAGE_TYPE_BASE: u16 = 10 << 8;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;

const NEW_TABLE: u16 = NFT_MESSAGE_TYPE_BASE;
const GET_TABLE: u16 = NFT_MESSAGE_TYPE_BASE | 1;
const DELETE_TABLE: u16 = NFT_MESSAGE_TYPE_BASE | 2;
const NEW_CHAIN: u16 = NFT_MESSAGE_TYPE_BASE | 3;
const GET_CHAINS: u16 = NFT_MESSAGE_TYPE_BASE | 4;
const DELETE_CHAIN: u16 = NFT_MESSAGE_TYPE_BASE | 5;
const NEW_RULE: u16 = NFT_MESSAGE_TYPE_BASE | 6;
const GET_RULES: u16 = NFT_MESSAGE_TYPE_BASE | 7;
const DELETE_RULE: u16 = NFT_MESSAGE_TYPE_BASE | 8;
const NEW_SET: u16 = NFT_MESSAGE_TYPE_BASE | 9;
const GET_SETS: u16 = NFT_MESSAGE_TYPE_BASE | 10;
const DELETE_SET: u16 = NFT_MESSAGE_TYPE_BASE | 11;
const NEW_ELEMENTS: u16 = NFT_MESSAGE_TYPE_BASE | 12;
const GET_ELEMENTS: u16 = NFT_MESSAGE_TYPE_BASE | 13;
const DELETE_ELEMENTS: u16 = NFT_MESSAGE_TYPE_BASE | 14;
const GET_GENERATION: u16 = NFT_MESSAGE_TYPE_BASE | 16;

const NLM_F_CREATE: u16 = 0x400;
const NLM_F_APPEND: u16 = 0x800;

/// The `inet` table family, which covers IPv4 and IPv6.
const INET: u8 = 1;

const TABLE_NAME: u16 = 1;
const TABLE_USERDATA: u16 = 6;

const NFT_SET_MAP_FLAG: u32 = 8;
/// Rules may add elements.
const NFT_SET_EVAL_FLAG: u32 = 0x20;

const NFTA_LIST_ELEM: u16 = 1;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_DATA_VALUE: u16 = 1;

/// The comment that marks a table as Berth's, encoded as type 0, length, text.
const OWNER_MARKER: &[u8] = b"\x00\x06berth\x00";

/// A base chain's type, netfilter hook and priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Hook {
    /// `filter` or `nat`.
    pub(super) kind: &'static str,
    pub(super) number: u32,
    pub(super) priority: i32,
}

/// An nftables map definition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Map {
    pub(super) name: &'static str,
    /// Identifies the map within a transaction.
    pub(super) id: u32,
    /// Type IDs of the key's fields, six bits each, used by `nft list`.
    pub(super) key_type: u32,
    pub(super) key_bytes: u32,
    /// Type IDs of the value's fields.
    pub(super) data_type: u32,
    pub(super) data_bytes: u32,
}

/// An element of an nftables map or set. In a set, `data` is empty; in a verdict map, it names a chain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Element {
    pub(super) key: Vec<u8>,
    pub(super) data: Vec<u8>,
}

/// An atomic batch of nftables messages.
#[derive(Debug)]
pub(super) struct Transaction {
    table: String,
    messages: Vec<Message>,
}

impl Transaction {
    pub(super) fn new(table: &str) -> Self {
        Self {
            table: table.to_owned(),
            messages: Vec::new(),
        }
    }

    /// Creates the table if it does not exist, with a comment that marks it as Berth's.
    pub(super) fn ensure_table(&mut self) {
        let message = Message::new(NEW_TABLE, NLM_F_CREATE)
            .fixed_header(&[INET, 0, 0, 0])
            .string_attribute(TABLE_NAME, &self.table)
            .attribute(2, &0_u32.to_be_bytes())
            .attribute(TABLE_USERDATA, OWNER_MARKER);
        self.messages.push(message);
    }

    /// Creates a table without the comment that marks it as Berth's, to simulate another program's table.
    #[cfg(test)]
    pub(super) fn create_foreign_table(&mut self) {
        let message = self.message(NEW_TABLE, NLM_F_CREATE);
        self.messages.push(message);
    }

    /// Deletes the table and its contents.
    pub(super) fn delete_table(&mut self) {
        let message = self.message(DELETE_TABLE, 0);
        self.messages.push(message);
    }

    /// Creates the map if it does not exist.
    pub(super) fn ensure_map(&mut self, map: &Map) {
        let numbers = [
            (3, NFT_SET_MAP_FLAG),
            (4, map.key_type),
            (5, map.key_bytes),
            (6, map.data_type),
            (7, map.data_bytes),
            (10, map.id),
        ];
        let mut message = self.message(NEW_SET, NLM_F_CREATE).string_attribute(2, map.name);
        for (kind, value) in numbers {
            message = message.attribute(kind, &value.to_be_bytes());
        }
        self.messages.push(message);
    }

    /// Creates the set, or flushes it if it exists.
    pub(super) fn create_or_flush_set(&mut self, set: Set) {
        /// The lowest transaction-local ID for nftables sets, chosen not to collide with the maps' IDs.
        const FIRST_SET_ID: u32 = 100;
        let (name, (key_type, key_bytes)) = (set.name(), concatenated_type(&set.key_fields()));
        let id = FIRST_SET_ID + u32::try_from(self.messages.len()).unwrap_or_default();
        let mut numbers = vec![(4, key_type), (5, key_bytes), (10, id)];
        if let Some((data_type, data_bytes)) = set.data_type() {
            numbers.extend([(3, NFT_SET_MAP_FLAG), (6, data_type), (7, data_bytes)]);
        } else if set == Set::UdpUsers {
            numbers.push((3, NFT_SET_EVAL_FLAG));
        }
        let mut message = self.message(NEW_SET, NLM_F_CREATE).string_attribute(2, &name);
        for (kind, value) in numbers {
            message = message.attribute(kind, &value.to_be_bytes());
        }
        let userdata = userdata::for_set(set);
        if !userdata.is_empty() {
            message = message.attribute(13, &userdata);
        }
        self.messages.push(message);
        self.flush_set(set);
    }

    pub(super) fn flush_set(&mut self, set: Set) {
        self.messages
            .push(self.message(DELETE_ELEMENTS, 0).string_attribute(2, &set.name()));
    }

    /// Adds elements, ignoring those already present.
    pub(super) fn add_elements<'a>(
        &mut self,
        set: Set,
        elements: impl IntoIterator<Item = (&'a Vec<u8>, &'a Vec<u8>)>,
    ) {
        let (elements, is_verdict_map) = (Vec::from_iter(elements), set.is_verdict_map());
        self.push_element_messages(
            NEW_ELEMENTS,
            NLM_F_CREATE,
            &set.name(),
            &elements,
            |one, (key, data)| {
                let one = one.nested(NFTA_SET_ELEM_KEY, |part| part.attribute(NFTA_DATA_VALUE, key));
                if data.is_empty() {
                    one
                } else if is_verdict_map {
                    one.nested(NFTA_SET_ELEM_DATA, |part| {
                        append_goto(part, &String::from_utf8_lossy(data))
                    })
                } else {
                    one.nested(NFTA_SET_ELEM_DATA, |part| part.attribute(NFTA_DATA_VALUE, data))
                }
            },
        );
    }

    /// Removes elements, which must exist.
    pub(super) fn remove_keys<'a>(&mut self, set: Set, keys: impl IntoIterator<Item = &'a Vec<u8>>) {
        self.push_element_messages(DELETE_ELEMENTS, 0, &set.name(), &Vec::from_iter(keys), |one, key| {
            one.nested(NFTA_SET_ELEM_KEY, |part| part.attribute(NFTA_DATA_VALUE, key))
        });
    }

    /// Deletes chains and sets, which must exist. They are flushed first, since they may refer to each other.
    pub(super) fn delete_chains_and_sets(&mut self, chains: &[String], sets: &[String]) {
        for (kind, attribute, names) in [
            (DELETE_RULE, 2, chains),
            (DELETE_ELEMENTS, 2, sets),
            (DELETE_SET, 2, sets),
            (DELETE_CHAIN, 3, chains),
        ] {
            for name in names {
                self.messages
                    .push(self.message(kind, 0).string_attribute(attribute, name));
            }
        }
    }

    /// Creates the base chain if needed and replaces its rules.
    pub(super) fn replace_chain(&mut self, name: &str, hook: Hook, rules: &[Vec<Expression>]) {
        self.create_or_flush_chain(name, Some(hook));
        rules.iter().for_each(|rule| self.append_rule(name, rule));
    }

    /// Creates the chain, or flushes it if it exists.
    pub(super) fn create_or_flush_chain(&mut self, name: &str, hook: Option<Hook>) {
        let mut chain = self.message(NEW_CHAIN, NLM_F_CREATE).string_attribute(3, name);
        if let Some(hook) = hook {
            chain = chain
                .string_attribute(7, hook.kind)
                .attribute(5, &1_u32.to_be_bytes())
                .nested(4, |attributes| {
                    attributes
                        .attribute(1, &hook.number.to_be_bytes())
                        .attribute(2, &hook.priority.to_be_bytes())
                });
        }
        self.messages.push(chain);
        self.messages
            .push(self.message(DELETE_RULE, 0).string_attribute(2, name));
    }

    pub(super) fn append_rule(&mut self, chain: &str, rule: &[Expression]) {
        let message = self
            .message(NEW_RULE, NLM_F_CREATE | NLM_F_APPEND)
            .string_attribute(2, chain)
            .nested(4, |list| {
                rule.iter().fold(list, |list, expression| expression.encode(list))
            });
        self.messages.push(message);
    }

    /// Adds map elements. Fails if a key exists with a different value.
    pub(super) fn add_map_elements(&mut self, map: &Map, elements: &[Element]) {
        self.push_element_messages(NEW_ELEMENTS, NLM_F_CREATE, map.name, elements, |one, element| {
            one.nested(NFTA_SET_ELEM_KEY, |key| key.attribute(NFTA_DATA_VALUE, &element.key))
                .nested(NFTA_SET_ELEM_DATA, |data| {
                    data.attribute(NFTA_DATA_VALUE, &element.data)
                })
        });
    }

    /// Removes map elements, which must exist.
    pub(super) fn remove_map_elements(&mut self, map: &Map, elements: &[Element]) {
        self.push_element_messages(DELETE_ELEMENTS, 0, map.name, elements, |one, element| {
            one.nested(NFTA_SET_ELEM_KEY, |key| key.attribute(NFTA_DATA_VALUE, &element.key))
        });
    }

    fn push_element_messages<E>(
        &mut self,
        kind: u16,
        flags: u16,
        set: &str,
        elements: &[E],
        put: impl Fn(Message, &E) -> Message,
    ) {
        /// An element list must fit in a 64 KiB attribute; each element takes about 60 bytes.
        const MAX_ELEMENTS_PER_MESSAGE: usize = 256;
        for batch in elements.chunks(MAX_ELEMENTS_PER_MESSAGE) {
            let message =
                self.message(kind, flags)
                    .string_attribute(2, set)
                    .nested(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
                        batch.iter().fold(list, |list, element| {
                            list.nested(NFTA_LIST_ELEM, |one| put(one, element))
                        })
                    });
            self.messages.push(message);
        }
    }

    fn message(&self, kind: u16, flags: u16) -> Message {
        new_table_message(kind, flags, &self.table)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Sends the batch to the kernel.
    pub(super) fn commit(self, socket: &mut Socket) -> io::Result<()> {
        if self.messages.is_empty() {
            return Ok(());
        }
        let frame = |kind| Message::new(kind, 0).fixed_header(&[0, 0, 0, 10]);
        socket.send_nftables_batch(frame(BATCH_BEGIN), self.messages, frame(BATCH_END))
    }
}

fn new_table_message(kind: u16, flags: u16, table: &str) -> Message {
    Message::new(kind, flags)
        .fixed_header(&[INET, 0, 0, 0])
        .string_attribute(1, table)
}

/// Opens a socket for nftables.
pub(super) fn open_netfilter_socket() -> Result<Socket, NetworkError> {
    Socket::open(Family::Netfilter).map_err(NetworkError::kernel("talking to nftables"))
}

/// The owner of an nftables table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TableOwner {
    /// There is no such table.
    Missing,
    /// Berth created the nftables table, as shown by its comment.
    Ours,
    /// The nftables table belongs to another program: it lacks the comment that marks it as Berth's.
    Foreign,
}

/// Looks up whether an nftables table exists and whether Berth created it.
pub(super) fn table_owner(socket: &mut Socket, table: &str) -> io::Result<TableOwner> {
    let replies = match socket.get(new_table_message(GET_TABLE, 0, table)) {
        Ok(replies) => replies,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(TableOwner::Missing),
        Err(error) => return Err(error),
    };
    let ours = replies
        .iter()
        .any(|reply| berth_table_name(&reply.payload).is_some_and(|name| name == table));
    Ok(if ours { TableOwner::Ours } else { TableOwner::Foreign })
}

/// Lists the nftables tables whose comment marks them as Berth's.
pub(super) fn our_tables(socket: &mut Socket) -> io::Result<Vec<String>> {
    let replies = socket.dump(|| Message::new(GET_TABLE, 0).fixed_header(&[INET, 0, 0, 0]))?;
    Ok(replies
        .iter()
        .filter_map(|reply| berth_table_name(&reply.payload))
        .collect())
}

/// Whether the iptables `filter` table exists for this address family.
pub(super) fn has_iptables_filter_table(socket: &mut Socket, family: u8) -> io::Result<bool> {
    let table = Message::new(GET_TABLE, 0)
        .fixed_header(&[family, 0, 0, 0])
        .string_attribute(1, "filter");
    match socket.get(table) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// The raw netlink rules of any table, or `None` if it does not exist.
pub(super) fn dump_table_rules(socket: &mut Socket, table: &str) -> io::Result<Option<Vec<Vec<u8>>>> {
    match socket.get(new_table_message(GET_TABLE, 0, table)) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    }
    let rules = socket.dump(|| new_table_message(GET_RULES, 0, table))?;
    Ok(Some(rules.into_iter().map(|rule| rule.payload).collect()))
}

/// The table of an IPv4 forward chain that drops every packet, because it has that policy and no rules.
pub(super) fn table_dropping_forwarded(socket: &mut Socket) -> io::Result<Option<String>> {
    const IPV4: u8 = 2;
    for family in [INET, IPV4] {
        let request = |kind| Message::new(kind, 0).fixed_header(&[family, 0, 0, 0]);
        for reply in socket.dump(|| request(GET_CHAINS))? {
            if let Some((table, chain)) = dropping_forward_chain(&reply.payload)
                && socket
                    .dump(|| {
                        request(GET_RULES)
                            .string_attribute(1, &table)
                            .string_attribute(2, &chain)
                    })?
                    .is_empty()
            {
                return Ok(Some(table));
            }
        }
    }
    Ok(None)
}

/// The table and name of a chain, if it has the forward hook and the policy `drop`.
fn dropping_forward_chain(payload: &[u8]) -> Option<(String, String)> {
    let [table, name, hook, policy] = [1, 3, 4, 5].map(|kind| find_attribute(payload.get(4..)?, kind));
    let drops =
        find_attribute(hook?, 1)? == libc::NF_INET_FORWARD.to_be_bytes() && policy? == libc::NF_DROP.to_be_bytes();
    drops.then_some((read_string(table?), read_string(name?)))
}

/// Counts a table's rules; 0 if it does not exist.
pub(super) fn count_rules(socket: &mut Socket, table: &str) -> io::Result<usize> {
    match socket.dump(|| new_table_message(GET_RULES, 0, table)) {
        Ok(rules) => Ok(rules.len()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

/// The ruleset generation ID, which changes with every nftables update by any program.
pub(super) fn read_ruleset_generation(socket: &mut Socket) -> io::Result<Option<u32>> {
    let replies = socket.get(Message::new(GET_GENERATION, 0).fixed_header(&[0; 4]))?;
    let number = replies
        .first()
        .and_then(|reply| find_attribute(reply.payload.get(4..)?, 1));
    Ok(number.and_then(|bytes| Some(u32::from_be_bytes(bytes.try_into().ok()?))))
}

/// Parses an nftables table message; returns the table's name if its comment marks it as Berth's.
fn berth_table_name(payload: &[u8]) -> Option<String> {
    let parts = payload.get(4..)?;
    (find_attribute(parts, TABLE_USERDATA)? == OWNER_MARKER).then_some(())?;
    find_attribute(parts, TABLE_NAME).map(read_string)
}

/// The element with this key, if the set or map exists and has it.
pub(super) fn find_element(socket: &mut Socket, table: &str, set: &str, key: &[u8]) -> io::Result<Option<Element>> {
    let request = new_table_message(GET_ELEMENTS, 0, table)
        .string_attribute(2, set)
        .nested(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
            list.nested(NFTA_LIST_ELEM, |one| {
                one.nested(NFTA_SET_ELEM_KEY, |part| part.attribute(NFTA_DATA_VALUE, key))
            })
        });
    match socket.get(request) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        replies => Ok(parse_elements(&replies?).pop()),
    }
}

/// The elements of a set or a map. While it changes or is resized, the kernel can silently skip or repeat others.
pub(super) fn list_elements(socket: &mut Socket, table: &str, set: &str) -> io::Result<Vec<Element>> {
    let replies = socket.dump(|| new_table_message(GET_ELEMENTS, 0, table).string_attribute(2, set))?;
    Ok(parse_elements(&replies))
}

fn parse_elements(replies: &[berth_linux::netlink::socket::Reply]) -> Vec<Element> {
    let mut found = Vec::new();
    for reply in replies {
        let list = reply
            .payload
            .get(4..)
            .and_then(|parts| find_attribute(parts, NFTA_SET_ELEM_LIST_ELEMENTS));
        for (kind, element) in crate::netlink::attributes(list.unwrap_or_default()) {
            let part = |wanted| find_attribute(element, wanted).and_then(|part| find_attribute(part, NFTA_DATA_VALUE));
            if let (NFTA_LIST_ELEM, Some(key)) = (kind, part(NFTA_SET_ELEM_KEY)) {
                found.push(Element {
                    key: key.to_vec(),
                    data: part(NFTA_SET_ELEM_DATA)
                        .or_else(|| target_chain(element))
                        .unwrap_or_default()
                        .to_vec(),
                });
            }
        }
    }
    found
}

/// The chain that an element of a verdict map leads to.
fn target_chain(element: &[u8]) -> Option<&[u8]> {
    let path = [NFTA_SET_ELEM_DATA, NFTA_DATA_VERDICT, NFTA_VERDICT_CHAIN];
    path.into_iter().try_fold(element, find_attribute)?.strip_suffix(b"\0")
}

/// The names of a table's chains and of its sets; none if it does not exist.
pub(super) fn list_chains_and_sets(socket: &mut Socket, table: &str) -> io::Result<(Vec<String>, Vec<String>)> {
    let mut list = |kind, attribute| -> io::Result<Vec<String>> {
        let replies = match socket.dump(|| new_table_message(kind, 0, table)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            replies => replies?,
        };
        // The kernel lists the chains of all tables.
        let names = replies.iter().filter_map(|reply| {
            let text = |kind| find_attribute(reply.payload.get(4..)?, kind).map(read_string);
            text(attribute).filter(|_| text(TABLE_NAME).as_deref() == Some(table))
        });
        Ok(names.collect())
    };
    Ok((list(GET_CHAINS, 3)?, list(GET_SETS, 2)?))
}
