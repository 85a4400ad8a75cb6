//! CIDR blocks for network fences.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::fmt;
use std::str::FromStr;

use crate::refusal::Refusal;

/// A CIDR block (RFC 4632, RFC 4291). Bits beyond the prefix are zero, so that equal blocks are equal values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Network {
    address: IpAddr,
    prefix: u32,
}

impl Network {
    pub(crate) fn contains(self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        address.is_ipv4() == self.address.is_ipv4() && masked(address, self.prefix) == self.address
    }
}

fn masked(address: IpAddr, prefix: u32) -> IpAddr {
    match address {
        IpAddr::V4(address) => {
            let mask = u32::MAX.checked_shl(32 - prefix).unwrap_or(0);
            Ipv4Addr::from_bits(address.to_bits() & mask).into()
        }
        IpAddr::V6(address) => {
            let mask = u128::MAX.checked_shl(128 - prefix).unwrap_or(0);
            Ipv6Addr::from_bits(address.to_bits() & mask).into()
        }
    }
}

impl FromStr for Network {
    type Err = Refusal;

    /// A block, or a single address.
    fn from_str(text: &str) -> Result<Self, Refusal> {
        let parsed = || {
            let (address, prefix) =
                text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
            let address: IpAddr = address.parse().ok()?;
            let longest = if address.is_ipv4() { 32 } else { 128 };
            let prefix: u32 = prefix.map_or(Some(longest), |prefix| prefix.parse().ok())?;
            if prefix > longest {
                return None;
            }
            // An IPv4-mapped IPv6 address (::ffff:10.0.0.7) is treated as IPv4, as node addresses are. A block that extends
            // beyond the mapped range would span both families.
            let prefix = if address.to_canonical() == address { prefix } else { prefix.checked_sub(96)? };
            Some(Self { address: masked(address.to_canonical(), prefix), prefix })
        };
        parsed().ok_or_else(|| {
            Refusal::invalid(format!("`{}` is no network", text.escape_debug()))
                .remedy("write a CIDR block or an address: 10.0.0.0/24, 10.0.0.7, fd00::/64")
        })
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn network(text: &str) -> Network {
        text.parse().unwrap()
    }

    #[test]
    fn a_block_is_one_value_however_it_is_written() {
        for (text, shown) in [
            ("10.0.0.7/24", "10.0.0.0/24"),
            ("10.0.0.7", "10.0.0.7/32"),
            ("0.0.0.0/0", "0.0.0.0/0"),
            ("FD00:0::7/64", "fd00::/64"),
            ("::1/0", "::/0"),
            ("fd00::7", "fd00::7/128"),
            ("::ffff:10.0.0.7", "10.0.0.7/32"),
            ("::ffff:10.0.0.7/120", "10.0.0.0/24"),
            ("::ffff:10.0.0.7/96", "0.0.0.0/0"),
        ] {
            assert_eq!(network(text).to_string(), shown);
        }
        let addresses = ["", "10.0.0/24", "node-1", "10.0.0.1:80"];
        let prefixes = ["10.0.0.0/33", "fd00::/129", "10.0.0.0/", "10.0.0.0/-1", "::ffff:10.0.0.7/95"];
        for wrong in addresses.into_iter().chain(prefixes) {
            let refused = wrong.parse::<Network>().unwrap_err();
            assert!(refused.message.contains("is no network"), "{wrong}");
        }
    }

    #[test]
    fn an_address_is_in_its_own_family_alone() {
        let contains = |block: &str, address: &str| network(block).contains(address.parse().unwrap());
        assert!(contains("10.0.0.0/24", "10.0.0.255") && !contains("10.0.0.0/24", "10.0.1.0"));
        assert!(contains("10.0.0.0/24", "::ffff:10.0.0.1"));
        assert!(contains("fd00::/64", "fd00::1") && !contains("fd00::/64", "fd00:0:0:1::1"));
        assert!(contains("0.0.0.0/0", "192.0.2.1") && !contains("0.0.0.0/0", "fd00::1"));
    }
}
