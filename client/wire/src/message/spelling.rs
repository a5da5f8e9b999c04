//! Suggests the name that a misspelt one stands for.

/// The Jaro similarity, from 0 to 1, below which a suggestion would mislead.
const MIN_SIMILARITY: f64 = 0.75;

/// The one of the `known` names that `typed` resembles most; `None` if it resembles none.
pub fn closest_name<'a>(typed: &str, known: &mut dyn Iterator<Item = &'a str>) -> Option<&'a str> {
    let typed = typed.to_lowercase();
    let rated = known.map(|name| (strsim::jaro(&typed, name), name));
    let (similarity, name) = rated.max_by(|one, other| one.0.total_cmp(&other.0))?;
    (similarity >= MIN_SIMILARITY).then_some(name)
}
