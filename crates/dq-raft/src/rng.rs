//! Reproducible random choices.

/// A generator of random numbers (splitmix64). The same seed gives the same choices in each release, which
/// no published crate guarantees across its versions.
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Returns a generator for a seed.
    pub fn new(seed: u64) -> Rng {
        Rng(seed)
    }

    /// Returns any number.
    pub fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0)
    }

    /// Returns a number below `end`; 0 if that is 0.
    ///
    /// # Panics
    /// If it is negative.
    pub fn below<T: TryInto<u64> + TryFrom<u64>>(&mut self, end: T) -> T {
        let number = end.try_into().ok().map(|end| match end {
            0 => 0,
            end => self.word() % end,
        });
        let number = number.and_then(|number| T::try_from(number).ok());
        number.expect("the end is not negative")
    }

    /// Returns a number from `first` to `last`, both included.
    pub fn between(&mut self, first: u64, last: u64) -> u64 {
        first + self.below(last.saturating_sub(first) + 1)
    }

    /// Returns any bytes.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        (0..count).map(|_| self.word() as u8).collect()
    }

    /// Returns true in so many of a hundred cases.
    pub fn percent(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    /// Returns true in so many of a thousand cases.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.below(1000) < permille
    }

    /// Returns a generator that does not advance this one, another one for each number.
    pub fn aside(&self, number: u64) -> Rng {
        Rng(mix(self.0 ^ mix(number)))
    }

    /// Returns an independent generator.
    pub fn fork(&mut self) -> Rng {
        Rng(self.word())
    }

    /// Returns one of several.
    ///
    /// # Panics
    /// If there are none.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.below(of.len())]
    }
}

/// splitmix64's finalizer: every bit of the input changes about half of the output's.
pub fn mix(word: u64) -> u64 {
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}
