//! Converts between Kubernetes storage quantities ("10Gi", "1.5G", "1e9") and bytes.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Whole bytes, rounded up. `None` when the text is no quantity, negative, or beyond 64 bits.
pub(crate) fn bytes(quantity: &Quantity) -> Option<u64> {
    cairn_quantity::bytes(&quantity.0)
}

/// With the largest binary unit that divides it.
pub(crate) fn quantity(bytes: u64) -> Quantity {
    const UNITS: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
    let power = if bytes == 0 { 0 } else { (bytes.trailing_zeros() / 10).min(6) };
    Quantity(format!("{}{}", bytes >> (10 * power), UNITS[power as usize]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_back() {
        for bytes_ in [0, 1, 4096, 1 << 30, 3 << 29, (1 << 30) + 4096, u64::MAX] {
            assert_eq!(bytes(&quantity(bytes_)), Some(bytes_));
        }
        assert_eq!(quantity(1 << 30).0, "1Gi");
        assert_eq!(quantity(3 << 29).0, "1536Mi");
    }
}
