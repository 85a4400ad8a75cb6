//! Reads the quantity fields of API objects as numbers.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// Thousandths, rounded up; None when it is no quantity.
pub(crate) fn milli(quantity: &Quantity) -> Option<i128> {
    cairn_quantity::milli(&quantity.0)
}

/// Whole units, rounded up: bytes.
pub(crate) fn units(quantity: &Quantity) -> Option<i64> {
    cairn_quantity::units(&quantity.0)
}
