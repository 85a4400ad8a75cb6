//! Fuzz targets of what users write.

use cairn_fuzz::{Target, text};

use crate::Credentials;
use crate::selector::Selector;
use crate::settings::{Location, parse_retention};

#[test]
fn backup_settings() {
    let seeds = [
        "s3://b/x",
        "file:///a",
        "a=b,!c,d!=e",
        "last=1,daily=7",
        "[default]\naws_access_key_id=a\naws_secret_access_key=b",
    ];
    Target::new("backup_settings", seeds).run(|input| {
        let text = text(input)?;
        if let Ok(location) = Location::parse(text) {
            assert_eq!(Location::parse(&location.to_string()), Ok(location));
        }
        Selector::parse(text).map(drop).or(parse_retention(text).map(drop)).or(Credentials::parse(text).map(drop))
    });
}
