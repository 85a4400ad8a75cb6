//! Sizes a Deployment's ReplicaSets so that new pods replace old ones within the rollout limits. No I/O.

use k8s_openapi::api::apps::v1::DeploymentSpec;

use crate::workloads::percent::resolve;

/// The replica counts of a ReplicaSet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Set {
    /// Desired pods.
    pub(super) size: i32,
    /// Available pods.
    pub(super) available: i32,
}

/// What a Deployment asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Limits {
    pub(super) replicas: i32,
    /// Pods beyond `replicas` while they are replaced.
    pub(super) surge: i32,
    /// Pods of `replicas` that may be missing meanwhile.
    pub(super) unavailable: i32,
    /// All old pods go before the first new one comes.
    pub(super) recreate: bool,
}

impl Limits {
    pub(super) fn of(spec: &DeploymentSpec) -> Self {
        let replicas = spec.replicas.unwrap_or(1);
        let strategy = spec.strategy.as_ref();
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("Recreate") {
            return Self { replicas, surge: 0, unavailable: 0, recreate: true };
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        let surge = resolve(rolling.and_then(|rolling| rolling.max_surge.as_ref()), replicas, true);
        let unavailable = resolve(rolling.and_then(|rolling| rolling.max_unavailable.as_ref()), replicas, false);
        // Both percentages may round to zero, and then nothing could ever be replaced.
        let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
        Self { replicas, surge, unavailable: unavailable.min(replicas), recreate: false }
    }
}

/// The next size of each set. `sets` is ordered by age; `new` is the index of the current template's set.
pub(super) fn roll(limits: Limits, sets: &[Set], new: usize) -> Vec<i32> {
    let mut sizes: Vec<i32> = sets.iter().map(|set| set.size).collect();
    let total: i32 = sizes.iter().sum();
    if sizes[new] > limits.replicas {
        sizes[new] = limits.replicas;
        return sizes;
    }
    let room = (limits.replicas + limits.surge - total).min(limits.replicas - sizes[new]);
    if room > 0 {
        sizes[new] += room;
        return sizes;
    }
    let least = limits.replicas - limits.unavailable;
    let serving = |set: &Set| set.available.min(set.size);
    let mut may_go = total - least - (sets[new].size - serving(&sets[new]));
    // Remove unavailable pods first, so that a broken version does not block its fix.
    let old = || (0..sets.len()).filter(move |at| *at != new);
    for at in old() {
        let gone = (sets[at].size - serving(&sets[at])).min(may_go).max(0);
        sizes[at] -= gone;
        may_go -= gone;
    }
    let mut spare = sets.iter().map(serving).sum::<i32>() - least;
    for at in old() {
        let gone = sizes[at].min(spare).min(may_go).max(0);
        sizes[at] -= gone;
        spare -= gone;
        may_go -= gone;
    }
    sizes
}

/// Recreate: the old ones end, and when no pod of theirs `runs` any more, the new ones begin.
pub(super) fn recreate(limits: Limits, sets: &[Set], new: usize, runs: bool) -> Vec<i32> {
    let wait = runs || sets.iter().enumerate().any(|(at, set)| at != new && set.size > 0);
    let size = if wait { sets[new].size.min(limits.replicas) } else { limits.replicas };
    (0..sets.len()).map(|at| if at == new { size } else { 0 }).collect()
}

/// Proportional scaling, for a Deployment that is scaled during a rollout or while paused. If no set has pods, all go to the
/// current template's set, or else to the youngest.
pub(super) fn share(limits: Limits, sets: &[Set], new: Option<usize>) -> Vec<i32> {
    let before: i32 = sets.iter().map(|set| set.size).sum();
    let several = sets.iter().filter(|set| set.size > 0).count() > 1;
    let after = match limits.replicas {
        0 => 0,
        replicas if several => replicas + limits.surge,
        replicas => replicas,
    };
    if before == 0 {
        let whole = new.or(sets.len().checked_sub(1));
        return (0..sets.len()).map(|at| if Some(at) == whole { after } else { 0 }).collect();
    }
    let part = |set: &Set| i64::from(set.size) * i64::from(after) / i64::from(before);
    let mut sizes: Vec<i32> = sets.iter().map(|set| i32::try_from(part(set)).unwrap_or(0)).collect();
    let left = after - sizes.iter().sum::<i32>();
    // What rounding left over goes to the largest; of equal ones to the youngest.
    if let Some(largest) = (0..sets.len()).max_by_key(|at| sets[*at].size) {
        sizes[largest] += left;
    }
    sizes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(replicas: i32, surge: i32, unavailable: i32) -> Limits {
        Limits { replicas, surge, unavailable, recreate: false }
    }

    fn set(size: i32, available: i32) -> Set {
        Set { size, available }
    }

    #[test]
    fn parts_of_few_pods() {
        let of = |replicas: i32, rolling: serde_json::Value| {
            let spec = serde_json::json!({"replicas": replicas, "selector": {}, "template": {}, "strategy": {
                "type": "RollingUpdate", "rollingUpdate": rolling}});
            Limits::of(&serde_json::from_value(spec).unwrap())
        };
        assert_eq!(of(3, serde_json::json!({"maxSurge": "25%", "maxUnavailable": "25%"})), limits(3, 1, 0));
        assert_eq!(of(10, serde_json::json!({"maxSurge": 0, "maxUnavailable": "5%"})), limits(10, 0, 1));
        assert_eq!(of(0, serde_json::json!({"maxSurge": 0, "maxUnavailable": 1})), limits(0, 0, 0));
    }

    /// Each line: the sizes of old and new while everything that is asked for comes to serve at once.
    #[test]
    fn the_new_replace_the_old_within_the_limits() {
        for (limits, expect) in [
            (limits(3, 1, 0), vec![(3, 0), (3, 1), (2, 1), (2, 2), (1, 2), (1, 3), (0, 3)]),
            (limits(3, 0, 1), vec![(3, 0), (2, 0), (2, 1), (1, 1), (1, 2), (0, 2), (0, 3)]),
            (limits(2, 2, 0), vec![(2, 0), (2, 2), (0, 2)]),
        ] {
            let mut seen = vec![(limits.replicas, 0)];
            loop {
                let (old, new) = seen[seen.len() - 1];
                let sizes = roll(limits, &[set(old, old), set(new, new)], 1);
                if (sizes[0], sizes[1]) == (old, new) {
                    break;
                }
                seen.push((sizes[0], sizes[1]));
            }
            assert_eq!(seen, expect, "{limits:?}");
        }
    }

    #[test]
    fn a_version_that_does_not_serve_takes_nothing_from_the_old_one() {
        assert_eq!(roll(limits(3, 1, 0), &[set(3, 3), set(1, 0)], 1), [3, 1]);
        // Its correction comes: the broken pods go first, and the old ones stay until the new ones serve.
        assert_eq!(roll(limits(3, 1, 0), &[set(3, 3), set(1, 0), set(0, 0)], 2), [3, 0, 0]);
        // A stale status must not cause a second scale-down.
        assert_eq!(roll(limits(3, 1, 0), &[set(2, 3), set(2, 1)], 1), [2, 2]);
    }

    #[test]
    fn recreate_lets_the_old_ones_end_first() {
        let limits = Limits { recreate: true, ..limits(2, 0, 0) };
        assert_eq!(recreate(limits, &[set(2, 2), set(0, 0)], 1, true), [0, 0]);
        assert_eq!(recreate(limits, &[set(0, 0), set(0, 0)], 1, true), [0, 0]);
        assert_eq!(recreate(limits, &[set(0, 0), set(0, 0)], 1, false), [0, 2]);
    }

    #[test]
    fn versions_keep_their_shares() {
        assert_eq!(share(limits(5, 0, 0), &[set(3, 3)], None), [5]);
        assert_eq!(share(limits(20, 2, 0), &[set(8, 8), set(3, 3)], Some(1)), [16, 6]);
        assert_eq!(share(limits(0, 2, 0), &[set(8, 8), set(3, 3)], Some(1)), [0, 0]);
        assert_eq!(share(limits(2, 1, 0), &[set(0, 0), set(0, 0)], Some(0)), [2, 0]);
    }
}
