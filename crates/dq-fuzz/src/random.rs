//! Reproducible random inputs.

use dq_raft::testing::rng::Rng;

/// Returns either a fresh random input or a lightly mutated one from the corpus.
pub fn input(seed: u64, corpus: &[Vec<u8>]) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    if corpus.is_empty() || rng.below(4) == 0 {
        let size = 16 << rng.below(8);
        return (0..rng.below(size)).map(|_| rng.word() as u8).collect();
    }
    let mut bytes = corpus[rng.below(corpus.len())].clone();
    for _ in 0..=rng.below(8) {
        let at = rng.below(bytes.len());
        match rng.below(4) {
            0 if !bytes.is_empty() => bytes[at] = rng.word() as u8,
            1 if !bytes.is_empty() => {
                bytes.remove(at);
            }
            2 => bytes.insert(at, rng.word() as u8),
            _ => {
                let other = &corpus[rng.below(corpus.len())];
                let from = rng.below(other.len());
                bytes.truncate(at);
                bytes.extend(&other[from..]);
            }
        }
    }
    bytes
}
