//! HPACK's static and dynamic tables.

use std::collections::VecDeque;

/// The default dynamic table size, which is also this decoder's maximum.
pub(crate) const DYNAMIC_TABLE_BYTES: usize = 4_096;

/// The static table (RFC 7541, appendix A).
const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

/// A field's size, as counted in a table or header list (RFC 7541, 4.1).
pub(crate) fn field_size(name: &[u8], value: &[u8]) -> usize {
    name.len() + value.len() + 32
}

#[derive(Debug)]
pub(super) struct Table {
    /// Dynamic table entries, newest first.
    dynamic: VecDeque<(Vec<u8>, Vec<u8>)>,
    used: usize,
    capacity: usize,
}

impl Default for Table {
    fn default() -> Table {
        Table {
            dynamic: VecDeque::new(),
            used: 0,
            capacity: DYNAMIC_TABLE_BYTES,
        }
    }
}

impl Table {
    /// Looks up a name and value by 1-based index.
    pub(super) fn get(&self, index: usize) -> Option<(&[u8], &[u8])> {
        let offset = index.checked_sub(1)?;
        match STATIC_TABLE.get(offset) {
            Some((name, value)) => Some((name.as_bytes(), value.as_bytes())),
            None => {
                let (name, value) = self.dynamic.get(offset - STATIC_TABLE.len())?;
                Some((name, value))
            }
        }
    }

    /// Inserts a field. A field larger than the table empties it.
    pub(super) fn add(&mut self, name: Vec<u8>, value: Vec<u8>) {
        self.used += field_size(&name, &value);
        self.dynamic.push_front((name, value));
        self.evict();
    }

    /// Applies a dynamic table size update. `None` if it exceeds the advertised maximum.
    pub(super) fn resize(&mut self, capacity: usize) -> Option<()> {
        self.capacity = (capacity <= DYNAMIC_TABLE_BYTES).then_some(capacity)?;
        self.evict();
        Some(())
    }

    fn evict(&mut self) {
        while self.used > self.capacity
            && let Some((name, value)) = self.dynamic.pop_back()
        {
            self.used -= field_size(&name, &value);
        }
    }
}
