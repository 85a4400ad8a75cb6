//! The balancer: exceptions to hashed placement. With few PGs, hashing spreads them unevenly (by 10% or more at 64 PGs per
//! OSD), and the fullest OSD limits the usable capacity of the cluster.
//!
//! An exception replaces one OSD with another in one PG. It never puts two copies in one failure domain and never uses an OSD
//! that the pool may not use: [`Placer::amend`] skips such an exception, so one that a map change has made invalid has no
//! effect. [`Placer::balance`] moves one PG at a time from the OSD furthest above its share to the one furthest below it. The
//! order depends only on the map, and the number of steps is bounded.

use std::collections::BTreeMap;

use cairn_types::OsdId;

use crate::Placer;

/// Replaces one OSD with another in one PG.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exception {
    /// The OSD that the hash chose.
    pub from: OsdId,
    /// The OSD that stores the copy instead.
    pub to: OsdId,
}

/// The exceptions of one pool, by PG.
pub type Exceptions = BTreeMap<u32, Vec<Exception>>;

/// One PG copy in the fixed-point unit of shares.
const COPY: i64 = 1 << 16;
/// An OSD may deviate from its share by 1/`TOLERANCE`, or by one copy.
const TOLERANCE: i64 = 20;
/// Maximum number of OSD pairs considered in one step.
const PAIRS: usize = 256;

/// How far OSDs are from their share of PG copies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spread {
    /// The largest deviation, in thousandths of the OSD's share.
    pub permille: u32,
    /// Some OSD is off by more than a twentieth of its share and by more than one copy.
    pub uneven: bool,
}

impl Placer {
    /// Applies a PG's exceptions to its hashed placement. Returns those that had an effect.
    pub fn amend(&self, placed: &mut [OsdId], exceptions: &[Exception]) -> Vec<Exception> {
        let mut applied = Vec::new();
        for exception in exceptions {
            let Some(spot) = placed.iter().position(|osd| *osd == exception.from) else { continue };
            if self.fits(placed, spot, exception.to) {
                placed[spot] = exception.to;
                applied.push(*exception);
            }
        }
        applied
    }

    /// Whether an OSD may take the place of a PG's member without two copies coming into one domain.
    fn fits(&self, placed: &[OsdId], spot: usize, to: OsdId) -> bool {
        let Some(domain) = self.domain_of.get(&to) else { return false };
        let mut others = placed.iter().enumerate().filter(|(at, _)| *at != spot);
        placed[spot] != to && others.all(|(_, osd)| self.domain_of.get(osd) != Some(domain))
    }

    /// Copies that each OSD should carry, in 1/65536.
    fn shares(&self, pg_count: u32) -> BTreeMap<OsdId, i64> {
        let weights: Vec<u64> = self.domains.iter().map(|(domain, _)| domain.weight()).collect();
        let mut shares = BTreeMap::new();
        for ((domain, _), part) in self.domains.iter().zip(crate::fixed::shares(&weights, self.size)) {
            let mut osds = Vec::new();
            domain.osds(&mut osds);
            for (osd, weight) in osds {
                let share = u128::from(part) * u128::from(pg_count) * u128::from(weight);
                shares.insert(osd, ((share / u128::from(domain.weight().max(1))) >> 16) as i64);
            }
        }
        shares
    }

    /// The OSDs of every PG, with exceptions applied.
    fn all_placed(&self, pg_count: u32, exceptions: &Exceptions) -> Vec<Vec<OsdId>> {
        let one = |index| {
            let mut placed = self.place_what_fits(index);
            self.amend(&mut placed, exceptions.get(&index).map_or(&[], Vec::as_slice));
            placed
        };
        (0..pg_count).map(one).collect()
    }

    /// Measures how evenly the PGs are distributed.
    #[must_use]
    pub fn spread(&self, pg_count: u32, exceptions: &Exceptions) -> Spread {
        self.spread_of(pg_count, &self.all_placed(pg_count, exceptions))
    }

    /// Like [`Self::spread`], for a caller that already has the placement of each PG.
    #[must_use]
    pub fn spread_of<'a>(&self, pg_count: u32, placed: impl IntoIterator<Item = &'a Vec<OsdId>>) -> Spread {
        let scale = Deviations::new(self.shares(pg_count), placed);
        let permille = scale.shares.iter().filter(|(_, share)| **share > 0);
        let permille = permille.map(|(osd, share)| (scale.off[osd].abs().saturating_mul(1000) / share) as u32);
        Spread { permille: permille.max().unwrap_or(0), uneven: scale.off.keys().any(|osd| scale.is_off(*osd)) }
    }

    /// Takes at most `most` balancing steps, each of which moves one copy of one PG. Returns the pool's complete set of
    /// exceptions.
    #[must_use]
    pub fn balance(&self, pg_count: u32, exceptions: &Exceptions, most: usize) -> Exceptions {
        let mut all = Exceptions::new();
        let mut placed = Vec::with_capacity(pg_count as usize);
        for index in 0..pg_count {
            let mut members = self.place_what_fits(index);
            let given = exceptions.get(&index).map_or(&[][..], Vec::as_slice);
            all.insert(index, self.amend(&mut members, given));
            placed.push(members);
        }
        let mut scale = Deviations::new(self.shares(pg_count), &placed);
        for _ in 0..most {
            let Some((index, spot, to)) = self.next_step(&placed, &scale) else { break };
            let from = std::mem::replace(&mut placed[index][spot], to);
            scale.shift(from, to);
            let of_pg = all.entry(index as u32).or_default();
            match of_pg.iter().position(|exception| exception.to == from) {
                // The copy returns to its hashed OSD or moves to a third one: each copy has at most one exception.
                Some(at) if of_pg[at].from == to => drop(of_pg.remove(at)),
                Some(at) => of_pg[at].to = to,
                None => of_pg.push(Exception { from, to }),
            }
        }
        all.retain(|_, of_pg| !of_pg.is_empty());
        all
    }

    /// Finds a copy to move from an overfull OSD to an underfull one. Returns the PG, the index in its list and the target.
    fn next_step(&self, placed: &[Vec<OsdId>], scale: &Deviations) -> Option<(usize, usize, OsdId)> {
        let mut rising: Vec<_> = scale.off.iter().map(|(osd, off)| (*off, *osd, scale.is_off(*osd))).collect();
        rising.sort_unstable();
        let pairs = rising.iter().rev().flat_map(|&(more, over, over_is_off)| {
            let below = rising.iter().take_while(move |(less, ..)| more - less > COPY);
            below.filter(move |(.., is_off)| over_is_off || *is_off).map(move |(_, under, _)| (over, *under))
        });
        for (over, under) in pairs.take(PAIRS) {
            let found = placed.iter().enumerate().find_map(|(index, members)| {
                let spot = members.iter().position(|osd| *osd == over)?;
                let free = !members.contains(&under) && self.fits(members, spot, under);
                free.then_some((index, spot, under))
            });
            if found.is_some() {
                return found;
            }
        }
        None
    }
}

/// Each OSD's deviation from its share.
struct Deviations {
    shares: BTreeMap<OsdId, i64>,
    off: BTreeMap<OsdId, i64>,
}

impl Deviations {
    fn new<'a>(shares: BTreeMap<OsdId, i64>, placed: impl IntoIterator<Item = &'a Vec<OsdId>>) -> Self {
        let mut off: BTreeMap<OsdId, i64> = shares.iter().map(|(osd, share)| (*osd, -share)).collect();
        for osd in placed.into_iter().flatten() {
            *off.entry(*osd).or_default() += COPY;
        }
        Self { shares, off }
    }

    fn is_off(&self, osd: OsdId) -> bool {
        let share = self.shares.get(&osd).copied().unwrap_or(0);
        self.off.get(&osd).is_some_and(|off| off.abs() > (share / TOLERANCE).max(COPY - 1))
    }

    fn shift(&mut self, from: OsdId, to: OsdId) {
        *self.off.entry(from).or_default() -= COPY;
        *self.off.entry(to).or_default() += COPY;
    }
}
