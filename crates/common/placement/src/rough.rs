//! Fast path for draws: bounds each straw from the leading bits of its hash, and computes exact logarithms only for close
//! candidates.
//!
//! This is not part of the format, because the winners are exactly those of `fixed`. That relies on `neglog2` being
//! non-increasing, which holds because each of its steps keeps the order of two mantissas until their digits differ.

use crate::fixed::{self, Chance, neglog2};

const BITS: u32 = 10;
const STEPS: usize = 1 << BITS;

/// `neglog2` where each step begins; 0 after the last.
static LOGS: [i64; STEPS + 1] = {
    let (mut logs, mut step) = ([0; STEPS + 1], 0);
    while step < STEPS {
        logs[step] = neglog2(if step == 0 { 1 } else { (step as u64) << (64 - BITS) }) as i64;
        step += 1;
    }
    logs
};

/// The `wanted` entries with the shortest straws, unordered. Ties go to the smaller name.
pub(crate) fn shortest<T>(pg: u64, entries: &[T], wanted: usize, of: impl Fn(&T) -> (u64, Chance)) -> Vec<&T> {
    if wanted == 0 || wanted >= entries.len() {
        return entries.iter().take(wanted).collect();
    }
    // The smallest upper bounds so far, ascending. An entry whose lower bound exceeds the last one cannot win.
    let mut best = vec![i64::MAX; wanted];
    let mut close = Vec::with_capacity(8 * wanted);
    for entry in entries {
        let (name, chance) = of(entry);
        let (least, mut most) = bounds(fixed::hash(pg, name), chance);
        if least <= best[wanted - 1] {
            close.push((least, entry));
            for bound in &mut best {
                (*bound, most) = (most.min(*bound), most.max(*bound));
            }
        }
    }
    close.retain(|(least, _)| *least <= best[wanted - 1]);
    if close.len() > wanted {
        close.sort_by_cached_key(|(_, entry)| {
            let (name, chance) = of(entry);
            (fixed::straw(pg, name, chance), name)
        });
    }
    close[..wanted].iter().map(|(_, entry)| *entry).collect()
}

/// Lower and upper bound of a straw. Straws by weight are never compared with other kinds and omit their low 48 bits.
fn bounds(hash: u64, chance: Chance) -> (i64, i64) {
    let log = |value: u64| {
        let step = (value >> (64 - BITS)) as usize;
        (LOGS[step + 1], LOGS[step])
    };
    let (least, most) = log(hash);
    match chance {
        Chance::Always => (i64::MIN, i64::MIN),
        Chance::Weight(weight) => ((least << 16) / weight.max(1) as i64, (most << 16) / weight.max(1) as i64),
        Chance::Odds(odds) => {
            let other = log(hash.max(1).wrapping_neg());
            (other.0 - most - odds, other.1 - least - odds)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn the_logarithm_keeps_to_its_step_at_the_edges() {
        for step in 0..STEPS {
            let (first, last) = ((step as u64) << (64 - BITS), u64::MAX >> BITS);
            for value in [0, 1, 2, last - 1, last].map(|more| (first + more).max(1)) {
                assert!((LOGS[step + 1]..=LOGS[step]).contains(&(neglog2(value) as i64)), "{value}");
            }
        }
    }

    proptest! {
        #[test]
        fn the_winners_are_those_of_the_exact_straws(
            weights in proptest::collection::vec((1u64..1 << 36, 0u32..3), 1..200),
            scale in 0u32..36, wanted in 1usize..5, seed: u64,
        ) {
            let weights: Vec<u64> = weights.iter().map(|(weight, less)| (weight >> scale >> (4 * less)).max(1)).collect();
            let mut entries: Vec<(u64, Chance)> = (0..).zip(fixed::fair(&weights, wanted)).collect();
            for pg in (0..20).map(|index| fixed::hash(seed, index)) {
                let exact = |(name, chance): &(u64, Chance)| (fixed::straw(pg, *name, *chance), *name);
                let mut winners: Vec<_> = shortest(pg, &entries, wanted, |entry| *entry).into_iter().copied().collect();
                winners.sort_by_key(exact);
                entries.sort_by_cached_key(exact);
                prop_assert_eq!(&winners, &entries[..wanted.min(entries.len())]);
            }
        }
    }
}
