//! Reads the client's identity from its certificate: CN is the user, and each O is a group.
//!
//! The certificate has been verified by then; this only reads names out of it.

use x509_parser::certificate::X509CertificateParser;
use x509_parser::nom::Parser as _;
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// A verified client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct User {
    /// Common name.
    pub(crate) name: String,
    /// Tells accounts of one name apart; certificates have none.
    pub(crate) uid: String,
    /// Organizations.
    pub(crate) groups: Vec<String>,
}

/// The subject of a DER certificate; `None` if it has no common name.
pub(crate) fn subject(certificate: &[u8]) -> Option<User> {
    let (_, certificate) = X509CertificateParser::new().with_deep_parse_extensions(false).parse(certificate).ok()?;
    user(certificate.subject())
}

/// Of several common names the last one counts.
fn user(subject: &X509Name<'_>) -> Option<User> {
    let text = |attribute: &AttributeTypeAndValue<'_>| String::from_utf8_lossy(attribute.as_slice()).into_owned();
    let name = subject.iter_common_name().last().map(text).filter(|name| !name.is_empty())?;
    Some(User { name, groups: subject.iter_organization().map(text).collect(), ..User::default() })
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::{FromDer as _, X509Name};

    use super::{User, subject, user};

    #[test]
    fn every_organization_of_a_multi_valued_name_is_a_group() {
        // O=a+O=b, CN=u
        let groups = b"\x31\x14\x30\x08\x06\x03\x55\x04\x0a\x13\x01a\x30\x08\x06\x03\x55\x04\x0a\x13\x01b";
        let common_name = b"\x31\x0a\x30\x08\x06\x03\x55\x04\x03\x13\x01u";
        let read = |parts: &[&[u8]]| user(&X509Name::from_der(&parts.concat()).expect("a name").1);
        let expect = User { name: "u".into(), groups: vec!["a".into(), "b".into()], ..User::default() };
        assert_eq!(read(&[b"\x30\x22", groups, common_name]), Some(expect));
        assert_eq!(read(&[b"\x30\x16", groups]), None, "no common name");
    }

    #[test]
    fn names_are_read() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "admin");
        params.distinguished_name.push(rcgen::DnType::OrganizationName, "system:masters");
        let key = rcgen::KeyPair::generate().expect("a key");
        let certificate = params.self_signed(&key).expect("a certificate");
        let expect = User { name: "admin".into(), groups: vec!["system:masters".into()], ..User::default() };
        assert_eq!(subject(certificate.der()), Some(expect));
        for cut in 0..certificate.der().len() {
            let _ = subject(&certificate.der()[..cut]);
        }
    }
}
