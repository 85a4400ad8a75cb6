//! Reads the problems of attached volumes from the health checks, to which each attach daemon reports its own.

use cairn_proto::meta::HealthCheck;

/// An attach daemon begins the detail with this when the device will never work again.
const PERMANENT: &str = "needs a new mount: ";

/// A problem of one volume on one node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Problem {
    /// The volume's name in Cairn.
    pub(super) volume: String,
    pub(super) node: String,
    pub(super) detail: String,
    /// Only a new mount helps.
    pub(super) dead: bool,
}

pub(super) fn problems(checks: &[HealthCheck]) -> Vec<Problem> {
    let of_volumes =
        checks.iter().filter(|check| matches!(check.code.as_str(), "VOLUME_DEVICE_FAILED" | "VOLUME_IO_STALLED"));
    of_volumes.flat_map(|check| &check.details).filter_map(|line| parse(line)).collect()
}

fn parse(line: &str) -> Option<Problem> {
    let (volume, rest) = line.strip_prefix("volume `")?.split_once("` on node `")?;
    let (node, detail) = rest.split_once("`: ")?;
    let permanent = detail.strip_prefix(PERMANENT);
    let (volume, node, detail) = (volume.to_owned(), node.to_owned(), permanent.unwrap_or(detail).to_owned());
    Some(Problem { volume, node, detail, dead: permanent.is_some() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_permanent_failure_on_a_named_node_is_a_dead_volume() {
        let check = |code: &str, details: &[&str]| HealthCheck {
            code: code.to_owned(),
            details: details.iter().map(|line| (*line).to_owned()).collect(),
            ..HealthCheck::default()
        };
        let failed = [
            "volume `a` on node `n1`: needs a new mount: /dev/loop3 is gone: it was detached",
            "volume `b` on node `n2`: a request to /dev/loop4 failed: checksum mismatch",
            "volume `c`: needs a new mount: no node is named",
            "and 3 more",
        ];
        let found = problems(&[
            check("VOLUME_DEVICE_FAILED", &failed),
            check("VOLUME_IO_STALLED", &["volume `d` on node `n1`: I/O has waited for more than 10 s"]),
            check("VOLUME_FLATTEN_FAILED", &["volume `e` on node `n1`: the pool is full"]),
        ]);
        let summary: Vec<_> = found.iter().map(|one| (one.volume.as_str(), one.node.as_str(), one.dead)).collect();
        assert_eq!(summary, [("a", "n1", true), ("b", "n2", false), ("d", "n1", false)]);
        assert_eq!(found[0].detail, "/dev/loop3 is gone: it was detached");
    }
}
