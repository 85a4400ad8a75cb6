//! Mutations of a byte string.

use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

/// Applies one mutation. `donor` is another input of the same format.
pub(crate) fn mutate(input: &mut Vec<u8>, donor: &[u8], words: &[&str], rng: &mut SmallRng) {
    // Headers come first and are followed by padding or payload, so early positions are preferred.
    let span = if rng.random() { input.len() } else { input.len().min(16 << rng.random_range(0..6)) };
    let at = rng.random_range(0..=span);
    let end = input.len().min(at + length(rng));
    match rng.random_range(0..16) {
        0..=2 if at < end => input[at] ^= 1 << rng.random_range(0..8),
        3 if at < end => input[at] = rng.random(),
        4..=7 => integer(&mut input[at..], rng),
        8 => drop(input.drain(at..end)),
        9 => {
            let repeated = input[at..end].repeat(length(rng));
            input.splice(at..at, repeated);
        }
        10 => input.truncate(at),
        11 => drop(input.splice(at..end, excerpt(donor, rng).iter().copied())),
        12 => drop(input.splice(at.., donor.get(at..).unwrap_or(donor).iter().copied())),
        13 => drop(input.splice(at..at, boundary(rng).to_string().into_bytes())),
        _ => {
            let insert = words.choose(rng).map_or_else(|| excerpt(donor, rng), |word| word.as_bytes());
            input.splice(at..if rng.random() { at } else { end }, insert.iter().copied());
        }
    }
}

/// From 1 to 256, mostly small.
fn length(rng: &mut SmallRng) -> usize {
    let most = 1 << rng.random_range(0..=8);
    rng.random_range(1..=most)
}

fn excerpt<'a>(donor: &'a [u8], rng: &mut SmallRng) -> &'a [u8] {
    let start = rng.random_range(0..=donor.len());
    &donor[start..donor.len().min(start + length(rng))]
}

/// A power of two or one of its neighbours, or the same distance below 2^64.
pub(crate) fn boundary(rng: &mut SmallRng) -> u64 {
    let near = (1u64 << rng.random_range(0..64)).wrapping_add_signed(rng.random_range(-1..=1));
    if rng.random_ratio(1, 4) { !near } else { near }
}

/// Changes the integer of 1, 2, 4 or 8 bytes, in either byte order, at the start of `bytes`.
fn integer(bytes: &mut [u8], rng: &mut SmallRng) {
    let Some(field) = bytes.get_mut(..1usize << rng.random_range(0..4)) else { return };
    let big_endian = rng.random();
    if big_endian {
        field.reverse();
    }
    let mut old = [0; 8];
    old[..field.len()].copy_from_slice(field);
    let new = match rng.random_range(0..5) {
        0 => u64::MAX,
        1 => rng.random_range(0..8),
        2 => u64::from_le_bytes(old).wrapping_add_signed(rng.random_range(-16..=16)),
        _ => boundary(rng),
    };
    field.copy_from_slice(&new.to_le_bytes()[..field.len()]);
    if big_endian {
        field.reverse();
    }
}
