//! Fuzz target for CSI handles.

use cairn_fuzz::Target;

use crate::handle::Handle;

#[test]
fn csi_handle() {
    let seeds = ["7", "18446744073709551615", "0f8fad5b-d9cb-469f-a165-70867728950e-42"];
    Target::new("csi_handle", seeds).words(&["-", "0", "+", "A", "{", "urn:uuid:"]).run(|input| {
        let handle = Handle::parse(cairn_fuzz::text(input)?).ok_or("no handle")?;
        assert_eq!(handle.to_string().as_bytes(), input, "one object has two handles");
        assert!(input.len() <= 57 && input.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f' | b'-')));
        Ok(())
    });
}
