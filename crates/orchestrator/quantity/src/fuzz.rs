//! Fuzz target for quantities.

use cairn_fuzz::Target;

use crate::Quantity;

#[test]
fn quantity() {
    let seeds = ["500m", "1.5Gi", "2e3", "-0.000000001", "+8Ei", "9223372036854775807", "12E-9"];
    Target::new("quantity", seeds).words(&["Ki", "Ei", "E", "n", "e-", ".", "0", "99999999999"]).run(|input| {
        let text = cairn_fuzz::text(input)?;
        let (bytes, units) = (crate::bytes(text), crate::units(text));
        let quantity = Quantity::parse(text).ok_or("no quantity")?;
        let canonical = quantity.to_string();
        assert_eq!(Quantity::parse(&canonical), Some(quantity), "{canonical}");
        assert_eq!(crate::milli(&canonical), crate::milli(text));
        if let Some(bytes) = bytes.and_then(|bytes| i64::try_from(bytes).ok()) {
            assert_eq!(units, Some(bytes));
        }
        Ok(())
    });
}
