//! A frame's checksum, and its update when the frame gets other deltas in a merged batch.
//!
//! The checksum is XXH3-64 of the frame from byte 8 on, which this module calls the input. The
//! deltas are the input's third word. XXH3 adds up terms and finishes with an invertible mix, so an
//! update undoes that mix, exchanges the terms that read the word, and mixes again. The result is
//! valid exactly if the stored checksum was, so damage stays visible to the destination.
//!
//! | input | XXH3 | an update reads |
//! |---|---|---|
//! | to 128 bytes | one sum | two terms |
//! | to 240 bytes | a sum of 128 bytes, mixed, plus a sum of the rest | one term and the rest |
//! | longer | eight lanes, scrambled after each block | two lanes of each block: its [`Lanes`] |
//!
//! A lane is one of XXH3's 64-bit accumulators. [`compute`] passes those two lanes to its caller,
//! who saves them, so [`update`] does not read the payload of a verified long frame again.

use std::array::from_fn;

use twox_hash::XxHash3_64;
use twox_hash::xxhash3_64::{DEFAULT_SECRET_LENGTH, SecretBuffer};

/// The contribution of one 1 KiB block to the two accumulators that depend on the frame's deltas.
pub(super) type Lanes = [u64; 2];

/// The position of the deltas in the hashed bytes. The next constant is the first of the two
/// accumulators that they affect.
const DELTAS: usize = 16;
const LANE: usize = DELTAS / 8;
/// The longest inputs of XXH3's short and middle forms.
const SHORT: usize = 128;
const MIDDLE: usize = 240;
const STRIPE: usize = 64;
const BLOCK: usize = 16 * STRIPE;

// The constants of the XXH3 specification.
const PRIME_32: u64 = 0x9E37_79B1;
const PRIME_64: u64 = 0x9E37_79B1_85EB_CA87;
const MIX: u64 = 0x1656_6791_9E37_79F9;
const START: [u64; 8] = [
    0xC2B2_AE3D,
    PRIME_64,
    0xC2B2_AE3D_27D4_EB4F,
    0x1656_67B1_9E37_79F9,
    0x85EB_CA77_C2B2_AE63,
    0x85EB_CA77,
    0x27D4_EB2F_1656_67C5,
    PRIME_32,
];
// Where the keys of each step begin in the secret.
const KEY_MIDDLE_REST: usize = 3;
const KEY_MIDDLE_END: usize = 119;
const KEY_LAST_STRIPE: usize = 121;
const KEY_SCRAMBLE: usize = 128;
const KEY_MERGE: usize = 11;

const UNMIX: u64 = 0x08DA_8EE4_1D6D_F849;
const _: () = const { assert!(MIX.wrapping_mul(UNMIX) == 1) };

/// Computes the checksum of `input`. `keep` receives the [`Lanes`] of each of its [`blocks`], for a
/// later [`update`].
#[inline(always)]
pub(super) fn compute(input: &[u8], keep: impl FnMut(Lanes)) -> u64 {
    if input.len() <= MIDDLE {
        return XxHash3_64::oneshot(input);
    }
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") {
        // SAFETY: the CPU has AVX2, which is all that the function requires.
        return unsafe { long_with_avx2(input, keep) };
    }
    long_portable(input, keep)
}

/// How many [`Lanes`] an input of this length has.
pub(super) fn blocks(len: usize) -> usize {
    if len > MIDDLE { len.div_ceil(BLOCK) } else { 0 }
}

/// Writes `deltas` into `input`, which has at least 40 bytes, and returns the new value of its
/// checksum `stored`. `kept` holds the lanes that [`compute`] reported for the input. If there are
/// none, they are computed here.
#[inline(always)]
pub(super) fn update(input: &mut [u8], stored: u64, deltas: u64, kept: Option<&[Lanes]>) -> u64 {
    let sum = unmix(stored);
    let old = word(input, DELTAS);
    let next = word(input, DELTAS + 8);
    let change = |key_at| fold([deltas, next], key_at).wrapping_sub(fold([old, next], key_at));
    let sum = if input.len() <= SHORT {
        // The innermost of the terms that are counted from the end can overlap the deltas.
        let nth = (input.len() - 1) / 32;
        let inner = |input: &[u8]| term(input, input.len() - 16 * (nth + 1), 32 * nth + 16);
        let others = sum.wrapping_add(change(2 * DELTAS)).wrapping_sub(inner(input));
        write_deltas(input, deltas);
        others.wrapping_add(inner(input))
    } else if input.len() <= MIDDLE {
        let mut rest = term(input, input.len() - 16, KEY_MIDDLE_END);
        for nth in 0..(input.len() - SHORT) / 16 {
            rest = rest.wrapping_add(term(input, SHORT + 16 * nth, KEY_MIDDLE_REST + 16 * nth));
        }
        mix(unmix(sum.wrapping_sub(rest)).wrapping_add(change(DELTAS))).wrapping_add(rest)
    } else {
        sum.wrapping_add(long_change(input, [old, deltas], kept))
    };
    write_deltas(input, deltas);
    mix(sum)
}

fn write_deltas(input: &mut [u8], deltas: u64) {
    input[DELTAS..DELTAS + 8].copy_from_slice(&deltas.to_le_bytes());
}

/// By how much the sum of a long input changes when `new` replaces its deltas `old`.
#[inline(always)]
fn long_change(input: &[u8], [old, new]: [u64; 2], kept: Option<&[Lanes]>) -> u64 {
    let difference =
        [product(new, DELTAS).wrapping_sub(product(old, DELTAS)), new.wrapping_sub(old)];
    let mut before = [START[LANE], START[LANE + 1]];
    let mut after = add(before, difference);
    let mut add_block = |sums: Lanes, is_last: bool| {
        (before, after) = (close(before, sums, LANE, is_last), close(after, sums, LANE, is_last));
    };
    match kept {
        Some(kept) => (1..).zip(kept).for_each(|(nth, sums)| add_block(*sums, nth == kept.len())),
        None => sum_blocks(input, [0; 2], add_stripe::<LANE, 2>, add_block),
    }
    fold(after, KEY_MERGE + DELTAS).wrapping_sub(fold(before, KEY_MERGE + DELTAS))
}

fn long_portable(input: &[u8], keep: impl FnMut(Lanes)) -> u64 {
    long(input, [0; 8], add_stripe::<0, 8>, |sums| sums, keep)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn long_with_avx2(input: &[u8], keep: impl FnMut(Lanes)) -> u64 {
    use std::arch::x86_64::{
        __m256i, _mm256_add_epi64, _mm256_mul_epu32, _mm256_shuffle_epi32, _mm256_srli_epi64,
        _mm256_xor_si256,
    };

    use wide::bytemuck::{cast, pod_read_unaligned};

    let add_half = |sums, words, key_at: usize| {
        let keyed = _mm256_xor_si256(words, pod_read_unaligned(&secret()[key_at..key_at + 32]));
        let products = _mm256_mul_epu32(keyed, _mm256_srli_epi64::<32>(keyed));
        let neighbours = _mm256_shuffle_epi32::<0b01_00_11_10>(words);
        _mm256_add_epi64(sums, _mm256_add_epi64(products, neighbours))
    };
    let add_stripe = |[low, high]: [__m256i; 2], stripe: &[u8; STRIPE], key_at| {
        let words: [__m256i; 2] = cast(*stripe);
        [add_half(low, words[0], key_at), add_half(high, words[1], key_at + 32)]
    };
    long(input, cast([0_u64; 8]), add_stripe, cast, keep)
}

/// The checksum of a long input. `S` holds eight sums, in the form that `add_stripe` works on.
#[inline(always)]
fn long<S: Copy>(
    input: &[u8],
    zero: S,
    add_stripe: impl Fn(S, &[u8; STRIPE], usize) -> S,
    words: impl Fn(S) -> [u64; 8],
    mut keep: impl FnMut(Lanes),
) -> u64 {
    let mut lanes = START;
    sum_blocks(input, zero, add_stripe, |sums, is_last| {
        let sums = words(sums);
        keep([sums[LANE], sums[LANE + 1]]);
        lanes = close(lanes, sums, 0, is_last);
    });
    let pairs = (0..4).map(|nth| fold([lanes[2 * nth], lanes[2 * nth + 1]], KEY_MERGE + 16 * nth));
    let len = u64::try_from(input.len()).unwrap_or(u64::MAX);
    mix(pairs.fold(len.wrapping_mul(PRIME_64), u64::wrapping_add))
}

/// XXH3 reads a long input in 1 KiB blocks of 64-byte stripes. Calls `each` for every block, with
/// the block's accumulated stripes and whether it is the last block.
#[inline(always)]
fn sum_blocks<S: Copy>(
    input: &[u8],
    zero: S,
    add_stripe: impl Fn(S, &[u8; STRIPE], usize) -> S,
    mut each: impl FnMut(S, bool),
) {
    // The last stripe has a key of its own, and may overlap the one before it.
    let Some(last) = input.last_chunk() else { return };
    let mut rest = Some(&input[..input.len() - 1]);
    while let Some(bytes) = rest {
        let mut sums = zero;
        for (nth, stripe) in (0..BLOCK / STRIPE).zip(bytes.as_chunks().0) {
            sums = add_stripe(sums, stripe, 8 * nth);
        }
        rest = bytes.get(BLOCK..);
        if rest.is_none() {
            sums = add_stripe(sums, last, KEY_LAST_STRIPE);
        }
        each(sums, rest.is_none());
    }
}

/// Adds a stripe to `N` lanes from `FIRST` on: to each its word's product and its neighbour's word.
#[inline(always)]
fn add_stripe<const FIRST: usize, const N: usize>(
    sums: [u64; N],
    stripe: &[u8; STRIPE],
    key_at: usize,
) -> [u64; N] {
    let at = |lane: usize| 8 * (FIRST + lane);
    let products = from_fn(|lane| product(word(stripe, at(lane)), key_at + at(lane)));
    add(sums, add(products, from_fn(|lane| word(stripe, at(lane ^ 1)))))
}

/// Adds a block's sums to the lanes from `first` on.
#[inline(always)]
fn close<const N: usize>(lanes: [u64; N], sums: [u64; N], first: usize, is_last: bool) -> [u64; N] {
    let lanes = add(lanes, sums);
    let scrambled = |nth: usize| {
        let lane: u64 = lanes[nth];
        (lane ^ lane >> 47 ^ key(KEY_SCRAMBLE + 8 * (first + nth))).wrapping_mul(PRIME_32)
    };
    if is_last { lanes } else { from_fn(scrambled) }
}

#[inline(always)]
fn add<const N: usize>(a: [u64; N], b: [u64; N]) -> [u64; N] {
    from_fn(|lane| a[lane].wrapping_add(b[lane]))
}

#[inline(always)]
fn product(word: u64, key_at: usize) -> u64 {
    let keyed = word ^ key(key_at);
    (keyed & 0xFFFF_FFFF).wrapping_mul(keyed >> 32)
}

#[inline(always)]
fn term(input: &[u8], at: usize, key_at: usize) -> u64 {
    fold([word(input, at), word(input, at + 8)], key_at)
}

#[inline(always)]
fn fold([a, b]: [u64; 2], key_at: usize) -> u64 {
    let (low, high) = (a ^ key(key_at)).carrying_mul(b ^ key(key_at + 8), 0);
    low ^ high
}

#[inline(always)]
fn mix(sum: u64) -> u64 {
    let mixed = (sum ^ sum >> 37).wrapping_mul(MIX);
    mixed ^ mixed >> 32
}

#[inline(always)]
fn unmix(checksum: u64) -> u64 {
    let sum = (checksum ^ checksum >> 32).wrapping_mul(UNMIX);
    sum ^ sum >> 37
}

#[inline(always)]
fn key(at: usize) -> u64 {
    word(secret(), at)
}

#[inline(always)]
fn secret() -> &'static [u8; DEFAULT_SECRET_LENGTH] {
    SecretBuffer::default().into_secret()
}

#[inline(always)]
fn word(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |word| u64::from_le_bytes(*word))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Random inputs of every length up to past the third block, and a few long ones.
    fn inputs(rng: &mut fastrand::Rng) -> Vec<Vec<u8>> {
        let lengths = (40..3 * BLOCK + 2 * STRIPE).chain([16 * BLOCK, 16 * BLOCK + 1, 100_003]);
        let mut bytes = vec![0; 200_000];
        rng.fill(&mut bytes);
        lengths.map(|len| bytes[rng.usize(..90_000)..][..len].to_vec()).collect()
    }

    fn with_lanes(input: &[u8]) -> (u64, Vec<Lanes>) {
        let mut lanes = Vec::new();
        (compute(input, |block| lanes.push(block)), lanes)
    }

    #[test]
    fn both_implementations_give_xxh3_and_the_same_lanes() {
        for input in inputs(&mut fastrand::Rng::with_seed(1)) {
            let (checksum, lanes) = with_lanes(&input);
            assert_eq!(checksum, XxHash3_64::oneshot(&input), "{}", input.len());
            assert_eq!(lanes.len(), blocks(input.len()));
            if input.len() > MIDDLE {
                let mut portable = Vec::new();
                assert_eq!(long_portable(&input, |block| portable.push(block)), checksum);
                assert_eq!(portable, lanes);
            }
        }
    }

    #[test]
    fn an_update_equals_hashing_again_with_and_without_kept_lanes() {
        let mut rng = fastrand::Rng::with_seed(2);
        for input in inputs(&mut rng) {
            let (stored, lanes) = with_lanes(&input);
            let deltas = rng.u64(..);
            let mut expected = input.clone();
            expected[16..24].copy_from_slice(&deltas.to_le_bytes());
            for kept in [Some(lanes.as_slice()), None] {
                let mut input = input.clone();
                let updated = update(&mut input, stored, deltas, kept);
                assert_eq!(updated, XxHash3_64::oneshot(&expected), "{}", input.len());
                assert_eq!(input, expected);
            }
        }
    }

    #[test]
    fn an_update_keeps_damage_visible() {
        let mut rng = fastrand::Rng::with_seed(3);
        for mut input in inputs(&mut rng) {
            let stored = XxHash3_64::oneshot(&input);
            let at = rng.usize(..input.len());
            input[at] ^= 1 << rng.u8(..8);
            let updated = update(&mut input, stored, rng.u64(..), None);
            assert_ne!(updated, XxHash3_64::oneshot(&input), "byte {at} of {}", input.len());
        }
    }
}
