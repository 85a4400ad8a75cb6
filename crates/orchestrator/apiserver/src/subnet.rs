//! The network from which Services get their addresses.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

/// An IPv4 network, such as `10.96.0.0/16`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subnet {
    first: Ipv4Addr,
    bits: u8,
}

impl Default for Subnet {
    /// The one that most Kubernetes clusters have.
    fn default() -> Subnet {
        Subnet { first: Ipv4Addr::new(10, 96, 0, 0), bits: 16 }
    }
}

impl FromStr for Subnet {
    type Err = String;

    fn from_str(text: &str) -> Result<Subnet, String> {
        let wrong = || format!("`{text}` is not an IPv4 network; use ADDRESS/BITS, for example 10.96.0.0/16");
        let (first, bits) = text.split_once('/').ok_or_else(wrong)?;
        let first: Ipv4Addr = first.parse().map_err(|_| wrong())?;
        let bits: u8 = bits.parse().map_err(|_| wrong())?;
        if !(8..=30).contains(&bits) {
            return Err(format!("`{text}` has prefix length {bits}; use 8 to 30"));
        }
        let subnet = Subnet { first, bits };
        if !u32::from(first).is_multiple_of(subnet.size()) {
            return Err(format!("{first} is not the first address of `{text}`"));
        }
        Ok(subnet)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.bits)
    }
}

impl Subnet {
    fn size(self) -> u32 {
        1 << (32 - u32::from(self.bits))
    }

    /// Whether this is a host address in the network: neither the network address nor the broadcast address.
    pub(crate) fn has(self, address: Ipv4Addr) -> bool {
        let at = u32::from(address).wrapping_sub(u32::from(self.first));
        at > 0 && at < self.size() - 1
    }

    /// Every address that a host may have, once, from a place that `seed` decides.
    pub(crate) fn hosts(self, seed: u64) -> impl Iterator<Item = Ipv4Addr> {
        let hosts = u64::from(self.size() - 2);
        let first = u32::from(self.first);
        let at = move |step: u64| Ipv4Addr::from(first + 1 + ((seed % hosts + step) % hosts) as u32);
        (0..hosts).map(at)
    }
}

#[cfg(test)]
mod tests {
    use super::Subnet;
    use std::net::Ipv4Addr;

    #[test]
    fn networks_are_read_and_others_refused() {
        let subnet: Subnet = "10.192.3.0/30".parse().expect("a network");
        assert_eq!(subnet.to_string(), "10.192.3.0/30");
        let hosts: Vec<Ipv4Addr> = subnet.hosts(1).collect();
        assert_eq!(hosts, [Ipv4Addr::new(10, 192, 3, 2), Ipv4Addr::new(10, 192, 3, 1)]);
        assert!(subnet.has(hosts[0]) && !subnet.has(Ipv4Addr::new(10, 192, 3, 0)));
        assert!(!subnet.has(Ipv4Addr::new(10, 192, 3, 3)) && !subnet.has(Ipv4Addr::new(10, 192, 2, 255)));
        for wrong in ["10.0.0.0", "10.0.0.0/33", "10.0.0.1/24", "fd00::/64", ""] {
            assert!(wrong.parse::<Subnet>().is_err(), "{wrong}");
        }
    }
}
