//! SplitMix64 (Steele et al., OOPSLA '14): a pseudorandom number generator with 64 bits of state.
//!
//! It is predictable, so never use it for secrets.

const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

#[must_use]
#[inline]
pub fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_add(STEP);
    finish(*state)
}

/// The `n`th number of the sequence for `seed`, counting from 1.
#[must_use]
#[inline]
pub fn nth(seed: u64, n: u64) -> u64 {
    finish(seed.wrapping_add(n.wrapping_mul(STEP)))
}

fn finish(state: u64) -> u64 {
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_those_of_the_reference() {
        let reference =
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423];
        let mut state = 1_234_567;
        assert_eq!([(); 3].map(|()| next(&mut state)), reference);
        assert_eq!([1, 2, 3].map(|n| nth(1_234_567, n)), reference);
    }
}
