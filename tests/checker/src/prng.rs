//! A small seeded PRNG. It uses only integers, so a seed gives the same sequence on every machine.

/// The xoshiro256** generator (Blackman, Vigna: "Scrambled linear pseudorandom number generators", 2021).
#[derive(Clone, Debug)]
pub struct Prng {
    state: [u64; 4],
}

/// The denominator of probabilities: this value means 100 %.
pub const PROBABILITY_SCALE: u64 = 10_000;

impl Prng {
    /// Creates the generator for a named stream. Streams are independent, so extra draws from one do not
    /// affect the others.
    pub fn new(seed: u64, stream: &str) -> Prng {
        let mut expander = seed;
        for byte in stream.bytes() {
            expander = splitmix64(&mut expander) ^ u64::from(byte);
        }
        Prng {
            state: [0; 4].map(|_: u64| splitmix64(&mut expander)),
        }
    }

    /// Returns the next 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        let [a, b, c, d] = self.state;
        let result = b.wrapping_mul(5).rotate_left(7).wrapping_mul(9);
        let (c, d) = (c ^ a, d ^ b);
        self.state = [a ^ d, b ^ c, c ^ (b << 17), d.rotate_left(45)];
        result
    }

    /// A number below `bound`, or 0 if `bound` is 0. The slight modulo bias does not matter here.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }

    /// A number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// True with probability `chance` / [`PROBABILITY_SCALE`].
    pub fn chance(&mut self, chance: u64) -> bool {
        self.below(PROBABILITY_SCALE) < chance
    }

    /// A fair coin flip.
    pub fn flip_coin(&mut self) -> bool {
        self.next_u64() >> 63 == 1
    }

    /// A random element; `None` if the slice is empty.
    pub fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        let at = usize::try_from(self.below(from.len() as u64)).ok()?;
        from.get(at).copied()
    }

    /// A duration around `typical` with a long tail: occasionally many times larger.
    pub fn long_tailed_duration(&mut self, typical: u64) -> u64 {
        let mut scale = typical;
        while self.chance(PROBABILITY_SCALE / 5) && scale < typical.saturating_mul(64) {
            scale *= 2;
        }
        self.between(scale / 2, scale)
    }
}

/// One step of SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number generators", 2014).
fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mix64(*state)
}

/// The SplitMix64 finalizer, which maps nearby inputs to unrelated outputs.
pub fn mix64(word: u64) -> u64 {
    let z = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::{PROBABILITY_SCALE, Prng};

    #[test]
    fn same_seed_repeats_and_streams_differ() {
        let draw = |seed, stream| {
            let mut prng = Prng::new(seed, stream);
            [0; 8].map(|_: u64| prng.next_u64())
        };
        assert_eq!(draw(7, "disk"), draw(7, "disk"));
        assert_ne!(draw(7, "disk"), draw(7, "network"));
        assert_ne!(draw(7, "disk"), draw(8, "disk"));
    }

    #[test]
    fn respects_ranges_and_probabilities() {
        let mut prng = Prng::new(1, "test");
        assert!((0..1_000).all(|_| (3..=5).contains(&prng.between(3, 5))));
        assert!((0..1_000).all(|_| !prng.chance(0) && prng.chance(PROBABILITY_SCALE)));
        let heads = (0..1_000).filter(|_| prng.flip_coin()).count();
        assert!((400..600).contains(&heads), "{heads}");
        assert_eq!(prng.pick::<u64>(&[]), None);
    }
}
