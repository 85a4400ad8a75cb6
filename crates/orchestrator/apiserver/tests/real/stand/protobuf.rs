//! Bodies in Kubernetes' protobuf encoding, made field by field as the Go clients write them.

fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

/// A message or bytes as a field.
pub(crate) fn chunk(field: u32, body: &[u8]) -> Vec<u8> {
    [varint(u64::from(field << 3 | 2)), varint(body.len() as u64), body.to_vec()].concat()
}

/// Text as a field.
pub(crate) fn text(field: u32, text: &str) -> Vec<u8> {
    chunk(field, text.as_bytes())
}

/// A number as a field.
pub(crate) fn number(field: u32, value: u64) -> Vec<u8> {
    [varint(u64::from(field << 3)), varint(value)].concat()
}

/// A message as a field, from its own fields.
pub(crate) fn message(field: u32, parts: &[Vec<u8>]) -> Vec<u8> {
    chunk(field, &parts.concat())
}

/// One entry of a map of text.
pub(crate) fn entry(field: u32, key: &str, value: &str) -> Vec<u8> {
    message(field, &[text(1, key), text(2, value)])
}

/// One entry of a map of quantities.
pub(crate) fn amount(field: u32, key: &str, value: &str) -> Vec<u8> {
    message(field, &[text(1, key), message(2, &[text(1, value)])])
}

/// A whole body.
pub(crate) fn envelope(api_version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let meta = message(1, &[text(1, api_version), text(2, kind)]);
    [b"k8s\0".to_vec(), meta, chunk(2, raw), text(3, ""), text(4, "")].concat()
}
