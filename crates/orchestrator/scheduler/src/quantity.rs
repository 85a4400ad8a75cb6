//! Kubernetes quantities as numbers that can be added: milli-units, so that `100m` of a core is exact.

/// A quantity in thousandths. An invalid one counts as 0; the API server rejects those on admission.
pub(crate) fn milli(text: &str) -> i128 {
    cairn_quantity::milli(text).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_are_exact() {
        assert_eq!(milli("100m"), 100);
        assert_eq!(milli("2"), 2000);
        assert_eq!(milli("1.5"), 1500);
        assert_eq!(milli("1Gi"), (1 << 30) * 1000);
        assert_eq!(milli("1e3"), 1_000_000);
        assert_eq!(["500e-3", "500000u", "500000000n"].map(milli), [500; 3]);
        assert_eq!(milli("0.0001"), 1, "rounded up");
        assert_eq!(milli("nonsense"), 0);
    }
}
