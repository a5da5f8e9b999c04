//! Collects B-trees with little generic code (`docs/adr/0039-less-generic-code.md`).

use std::collections::BTreeMap;

/// Collects pairs into a [`BTreeMap`].
pub trait CollectMap<K: Ord, V>: Iterator<Item = (K, V)> + Sized {
    /// Like `collect`, which compiles a whole sort for each place that calls it. The last value of a key wins.
    fn collect_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        for (key, value) in self {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Ord, V, I: Iterator<Item = (K, V)>> CollectMap<K, V> for I {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gives_the_same_map_as_collect() {
        let pairs = [(2, "a"), (1, "b"), (2, "c")];
        assert_eq!(pairs.into_iter().collect_map(), BTreeMap::from(pairs));
    }
}
