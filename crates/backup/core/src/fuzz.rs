//! Fuzz targets of the decoders. Pages and roots are authenticated first, but anyone with the key can write them.

use bytes::Bytes;
use cairn_cipher::DataKey;
use cairn_fuzz::{Target, rejected};
use cairn_proto::backup::FamilyState;
use cairn_proto::meta::KeyEnvelope;

use crate::blob::{BlobRef, Keys, PackId, compress, decompress};
use crate::state::{self, Sealed};
use crate::tree::{Page, Root};

fn page() -> Page {
    let blob = |slot: u32| (slot, BlobRef { pack: PackId([slot as u8; 16]), offset: slot, len: 99, hash: [7; 16] });
    Page([1, 2, 9].map(blob).into())
}

#[test]
fn backup_state() {
    let keys = Keys::new(DataKey::from_bytes(&[1; 64]).unwrap());
    let valid = FamilyState { chunk_bytes: 4096, page_chunks: 4, ..FamilyState::default() };
    let envelope = KeyEnvelope { key_id: 1, provider: "secret".into(), ..KeyEnvelope::default() };
    let seed = state::encode("a", &keys, &envelope, [2; 16], &valid);
    assert!(Sealed::parse("b", &seed).unwrap().open(&keys).is_err(), "a renamed state is refused");
    Target::new("backup_state", [seed]).run(|input| {
        assert_eq!(Sealed::parse("a", input).and_then(|sealed| sealed.open(&keys)).map_err(rejected)?, valid);
        Ok(())
    });
}

#[test]
fn backup_page() {
    Target::new("backup_page", [compress(&page().encode()), compress(&page().encode().repeat(9))]).run(|input| {
        let page = decompress(input.to_vec(), 64 << 10).and_then(|content| Page::decode(&content)).ok_or("invalid")?;
        assert_eq!(Page::decode(&page.encode()).unwrap().usage(), page.usage());
        Ok(())
    });
}

#[test]
fn backup_root() {
    let mut root = Root::default();
    [0, 5].into_iter().for_each(|index| root.set(index, page().0[&1], page().usage()));
    Target::new("backup_root", [root.encode()]).run(|input| {
        let root = Root::decode(Bytes::copy_from_slice(input)).ok_or("invalid")?;
        assert_eq!(Root::decode(root.encode().into()).unwrap().chunk_usage(), root.chunk_usage());
        Ok(())
    });
}
