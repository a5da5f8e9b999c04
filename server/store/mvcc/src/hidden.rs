//! Keys that a reader's ranges and watches leave out.

use crate::span::Span;
use berth_etcd3::kv::prefix_end;

/// The keys with one of these prefixes. The default hides nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HiddenKeys(pub &'static [&'static [u8]]);

impl HiddenKeys {
    /// Whether nothing is hidden.
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// Whether `key` is hidden.
    pub fn contains(self, key: &[u8]) -> bool {
        self.0.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether `span` can have no other keys than hidden ones.
    pub fn covers(self, span: Span<'_>) -> bool {
        let ends_within = |prefix| span.end != [0] && *span.end <= *prefix_end(prefix);
        self.0
            .iter()
            .any(|prefix| span.key.starts_with(prefix) && ends_within(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Keyspace;
    use berth_etcd3::kv::{PutRequest, RangeRequest, SortOrder, TxnRequest};

    const HIDDEN: HiddenKeys = HiddenKeys(&[b"b/"]);

    #[test]
    fn only_a_span_inside_a_prefix_is_covered() {
        for (key, end, is_covered) in [
            ("b/1", "", true),
            ("b/", "b0", true),
            ("b/1", "b/2", true),
            ("b/", "b1", false),
            ("b/", "\0", false),
            ("b", "b0", false),
            ("a", "", false),
        ] {
            let span = Span::new(key.as_bytes(), end.as_bytes());
            assert_eq!(HIDDEN.covers(span), is_covered, "{key} {end}");
        }
    }

    /// Each directory has more keys than one batch of a range's cursor.
    fn keyspace_with(directories: &[&str]) -> Keyspace {
        let mut keyspace = Keyspace::default();
        for key in directories
            .iter()
            .flat_map(|directory| (0..300).map(move |name| format!("{directory}/{name}")))
        {
            let put = PutRequest {
                key: key.into(),
                ..PutRequest::default()
            };
            keyspace.txn(&TxnRequest::with_single_operation(put)).unwrap();
        }
        keyspace
    }

    #[test]
    fn range_is_that_of_a_keyspace_without_the_hidden_keys() {
        let (with_hidden, without_hidden) = (keyspace_with(&["a", "c", "b"]), keyspace_with(&["a", "c"]));
        let orders = [SortOrder::None, SortOrder::Descend];

        for (limit, order) in [0, 1, 301, 600]
            .into_iter()
            .flat_map(|limit| orders.map(|order| (limit, order)))
        {
            let request = RangeRequest {
                key: "\0".into(),
                range_end: "\0".into(),
                limit,
                sort_order: order as i32,
                ..RangeRequest::default()
            };
            let results = [
                with_hidden.range_without(&request, HIDDEN),
                without_hidden.range(&request),
            ];

            let [actual, expected] = results.map(|result| result.unwrap().response(Default::default()));
            assert_eq!(actual, expected, "{limit} {order:?}");
        }
    }
}
