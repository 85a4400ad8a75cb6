//! The address pool that the administrator reserves for LoadBalancer Services.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

/// Maximum number of addresses in a range. A larger range is probably a typo.
const MAX_ADDRESSES: u32 = 1 << 16;

/// IPv4 addresses that Services may have: `192.168.1.240-192.168.1.250,10.0.9.16/28`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pool(Vec<Range>);

/// An inclusive address range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range(Ipv4Addr, Ipv4Addr);

impl Pool {
    /// Whether the pool contains `address`.
    pub(crate) fn has(&self, address: Ipv4Addr) -> bool {
        self.0.iter().any(|range| (range.0..=range.1).contains(&address))
    }

    /// All addresses, in order.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.0.iter().flat_map(|range| (u32::from(range.0)..=u32::from(range.1)).map(Ipv4Addr::from))
    }
}

impl FromStr for Pool {
    type Err = String;

    fn from_str(text: &str) -> Result<Pool, String> {
        text.split(',').map(|part| part.trim().parse()).collect::<Result<_, _>>().map(Pool)
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts: Vec<String> = self.0.iter().map(|range| format!("{}-{}", range.0, range.1)).collect();
        f.write_str(&parts.join(","))
    }
}

impl FromStr for Range {
    type Err = String;

    fn from_str(text: &str) -> Result<Range, String> {
        let wrong = || format!("`{text}` is not an IPv4 address range; use FIRST-LAST or ADDRESS/BITS");
        let address = |text: &str| text.trim().parse::<Ipv4Addr>().map_err(|_| wrong());
        let range = if let Some((first, last)) = text.split_once('-') {
            Range(address(first)?, address(last)?)
        } else if let Some((first, bits)) = text.split_once('/') {
            let free = bits.parse::<u32>().ok().and_then(|bits| 32u32.checked_sub(bits)).ok_or_else(wrong)?;
            let (first, rest) = (address(first)?, u32::MAX.checked_shr(32 - free).unwrap_or(0));
            if u32::from(first) & rest != 0 {
                return Err(format!("{first} is not the first address of `{text}`"));
            }
            Range(first, Ipv4Addr::from(u32::from(first) | rest))
        } else {
            Range(address(text)?, address(text)?)
        };
        if range.0 > range.1 {
            return Err(format!("`{text}` ends before it begins"));
        }
        if u32::from(range.1) - u32::from(range.0) >= MAX_ADDRESSES {
            return Err(format!("`{text}` has more than {MAX_ADDRESSES} addresses"));
        }
        Ok(range)
    }
}

#[cfg(test)]
mod tests {
    use super::Pool;

    #[test]
    fn pools_are_read_and_others_refused() {
        let pool: Pool = "192.0.2.8/30, 192.0.2.250-192.0.2.251,198.51.100.7".parse().unwrap();
        assert_eq!(pool.to_string(), "192.0.2.8-192.0.2.11,192.0.2.250-192.0.2.251,198.51.100.7-198.51.100.7");
        assert_eq!(pool.to_string().parse(), Ok(pool.clone()));
        assert_eq!(pool.addresses().count(), 7);
        assert!(pool.has([192, 0, 2, 11].into()) && !pool.has([192, 0, 2, 12].into()));
        assert_eq!("192.0.2.1/32".parse::<Pool>().unwrap().addresses().count(), 1);
        for (text, why) in [
            ("", "is not an IPv4 address range"),
            ("fd00::/64", "is not an IPv4 address range"),
            ("192.0.2.0/33", "is not an IPv4 address range"),
            ("192.0.2.9/30", "192.0.2.9 is not the first address"),
            ("192.0.2.9-192.0.2.8", "ends before it begins"),
            ("10.0.0.0/8", "more than 65536 addresses"),
            ("0.0.0.0/0", "more than 65536 addresses"),
        ] {
            let refusal = text.parse::<Pool>().unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
        }
    }
}
