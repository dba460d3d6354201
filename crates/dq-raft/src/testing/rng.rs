//! A seeded random number generator for reproducible tests.

/// The SplitMix64 generator. A seed produces the same sequence in every release, which no published crate guarantees
/// across versions.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Returns a generator for a seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns a random `u64`.
    pub fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a number below `end`, or 0 if `end` is 0.
    ///
    /// # Panics
    /// If `end` is negative.
    pub fn below<T: TryInto<u64> + TryFrom<u64>>(&mut self, end: T) -> T {
        let number = end.try_into().ok().map(|end| match end {
            0 => 0,
            end => self.word() % end,
        });
        let number = number.and_then(|number| T::try_from(number).ok());
        number.expect("the end is not negative")
    }

    /// Returns a number in `first..=last`.
    pub fn between(&mut self, first: u64, last: u64) -> u64 {
        first + self.below(last.saturating_sub(first) + 1)
    }

    /// Returns `count` random bytes.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.word() as u8).collect()
    }

    /// Returns true with a probability of `percent` in 100.
    pub fn percent(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    /// Returns true with a probability of `permille` in 1000.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// Derives a separate stream for each `number`, without advancing this generator.
    pub fn aside(&self, number: u64) -> Rng {
        Rng(mix(self.0 ^ mix(number)))
    }

    /// Returns an independent generator.
    pub fn fork(&mut self) -> Rng {
        Rng(self.word())
    }

    /// Picks a random element.
    ///
    /// # Panics
    /// If the slice is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.below(of.len())]
    }
}

/// The SplitMix64 finalizer: each input bit flips about half of the output bits.
pub fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
