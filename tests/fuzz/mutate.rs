//! Shared fuzzing support: a seeded random generator, the corpus, and an input mutator.
//!
//! Fuzz targets are ordinary tests in their own crates and include this file with `#[path]`.
//! `BERTH_FUZZ_ROUNDS` sets the number of mutations and `BERTH_FUZZ_SEED` the seed.
#![allow(dead_code, reason = "no target needs all of it")]
#![allow(
    clippy::disallowed_methods,
    reason = "tests read files and environment variables, even in crates that forbid it"
)]
#![allow(clippy::print_stderr, reason = "prints the input that caused a panic")]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::path::Path;

/// Default number of mutated inputs per fuzz target.
pub(crate) const ROUNDS: u64 = 50_000;

/// Maximum number of mutations applied to one input.
const MAX_MUTATIONS: usize = 4;

fn number_from_env(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// The number of fuzz rounds: `BERTH_FUZZ_ROUNDS` if set, else the given default.
pub(crate) fn rounds(default: u64) -> u64 {
    number_from_env("BERTH_FUZZ_ROUNDS").unwrap_or(default)
}

/// A deterministic pseudo-random number generator.
pub(crate) struct FuzzRng(fastrand::Rng);

impl FuzzRng {
    pub(crate) fn new(target: &str) -> FuzzRng {
        let base_seed = number_from_env("BERTH_FUZZ_SEED").unwrap_or(0);
        let seed = target.bytes().fold(base_seed, |sum, byte| {
            sum.wrapping_mul(0x100_0000_01b3) ^ u64::from(byte)
        });
        FuzzRng(fastrand::Rng::with_seed(seed))
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// A random number below the given upper limit, which must not be 0.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.usize(..bound)
    }

    /// Returns true with probability `1 / times`.
    pub(crate) fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    pub(crate) fn byte(&mut self) -> u8 {
        self.0.u8(..)
    }

    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }

    /// A boundary value: small, around a power of two, or near `u64::MAX`.
    pub(crate) fn boundary_value(&mut self) -> u64 {
        let near = 1_u64.checked_shl(u32::from(self.byte() % 65)).unwrap_or(0);
        match self.below(4) {
            0 => self.next() % 16,
            1 => near,
            2 => near.wrapping_sub(1),
            _ => u64::MAX - self.next() % 3,
        }
    }
}

/// Loads a fuzz target's corpus as (file name, bytes), sorted by name.
pub(crate) fn corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let corpora = folders
        .map(|dir| dir.join("tests/fuzz/corpus"))
        .find(|dir| dir.exists());
    let directory = corpora.unwrap().join(target);
    let mut files: Vec<(String, Vec<u8>)> = std::fs::read_dir(&directory)
        .unwrap_or_else(|error| panic!("{}: {error}", directory.display()))
        .map(|entry| {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            (name, std::fs::read(entry.path()).unwrap())
        })
        .collect();
    files.sort();
    assert!(!files.is_empty(), "no corpus files in {}", directory.display());
    files
}

/// Generates fuzz inputs by mutating seed inputs.
pub(crate) struct Mutator<'a> {
    pub(crate) rng: FuzzRng,
    seeds: Vec<Vec<u8>>,
    dictionary: &'a [&'a [u8]],
    max_len: usize,
}

impl<'a> Mutator<'a> {
    /// Creates a mutator from the fuzz target's corpus, extra seed inputs, a dictionary of the input format's
    /// tokens and a maximum input length.
    pub(crate) fn new(
        target: &str,
        extra_seeds: Vec<Vec<u8>>,
        dictionary: &'a [&'a [u8]],
        max_len: usize,
    ) -> Mutator<'a> {
        let mut seeds: Vec<Vec<u8>> = corpus(target).into_iter().map(|(_, bytes)| bytes).collect();
        seeds.extend(extra_seeds);
        Mutator {
            rng: FuzzRng::new(target),
            seeds,
            dictionary,
            max_len,
        }
    }

    /// Generates the next mutated input.
    pub(crate) fn next(&mut self) -> Vec<u8> {
        let Mutator {
            rng, seeds, dictionary, ..
        } = self;
        let mut input = rng.pick(seeds).clone();
        for _ in 0..=rng.below(MAX_MUTATIONS) {
            mutate_once(rng, &mut input, seeds, dictionary);
        }
        input.truncate(self.max_len);
        input
    }
}

fn mutate_once(rng: &mut FuzzRng, input: &mut Vec<u8>, seeds: &[Vec<u8>], dictionary: &[&[u8]]) {
    let at = rng.below(input.len() + 1);
    let left = input.len() - at;
    let len = rng.below(left.min(32) + 1);
    match rng.below(10) {
        0 | 1 if left > 0 => input[at] ^= 1 << rng.below(8),
        2 if left > 0 => input[at] = *rng.pick(&[0, 1, 0x7f, 0x80, 0xff, b'%', b'/', b'&', b'=', b'.']),
        3 => drop(input.drain(at..at + len)),
        4 => {
            let copy = input[at..at + len].to_vec();
            let to = rng.below(input.len() + 1);
            input.splice(to..to, copy);
        }
        5 | 6 if !dictionary.is_empty() => {
            let word = *rng.pick(dictionary);
            let replaced = if rng.one_in(2) { word.len().min(left) } else { 0 };
            input.splice(at..at + replaced, word.iter().copied());
        }
        7 => {
            let other = rng.pick(seeds);
            let from = rng.below(other.len() + 1);
            input.truncate(at);
            input.extend_from_slice(&other[from..]);
        }
        8 => {
            let number = rng.boundary_value().to_le_bytes();
            let replaced = left.min(number.len());
            input[at..at + replaced].copy_from_slice(&number[..replaced]);
        }
        _ => {
            let count = rng.below(9);
            let fresh: Vec<u8> = (0..count).map(|_| rng.byte()).collect();
            input.splice(at..at, fresh);
        }
    }
}

/// A guard that prints the current input if the fuzz target panics.
pub(crate) struct PrintInputOnPanic<'a> {
    pub(crate) round: u64,
    pub(crate) input: &'a [u8],
}

impl Drop for PrintInputOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("round {}: b\"{}\"", self.round, self.input.escape_ascii());
        }
    }
}

/// The longest input that [`replay`] makes, which is also libFuzzer's default.
const MAX_REPLAYED_BYTES: usize = 4 << 10;

/// Gives a target of `cargo fuzz` its saved inputs, and then mutations of them.
pub(crate) fn replay(target: &str, default_rounds: u64, check: fn(&[u8])) {
    let saved = corpus(target).into_iter().map(|(_, input)| input);
    let mut mutator = Mutator::new(target, Vec::new(), &[], MAX_REPLAYED_BYTES);
    let mutated = (0..rounds(default_rounds)).map(|_| mutator.next());

    for (round, input) in (0..).zip(saved.chain(mutated)) {
        let _guard = PrintInputOnPanic { round, input: &input };
        check(&input);
    }
}
