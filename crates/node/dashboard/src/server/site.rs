//! The dashboard's own address: its URL, the `Host` headers that it accepts, and its cookie.
//!
//! The `Host` check stops DNS rebinding, in which a foreign page has its own name resolve to the dashboard's address.

use std::net::{IpAddr, SocketAddr};

use axum::http::uri::Authority;

use crate::Error;

pub(super) struct Site {
    /// Lower case, and IPv6 addresses in brackets. The first is used in links.
    names: Vec<String>,
    is_tls: bool,
    pub(super) port: u16,
}

fn literal(address: IpAddr) -> String {
    if address.is_ipv6() { format!("[{address}]") } else { address.to_string() }
}

fn normalized(name: &str) -> Result<String, Error> {
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    match name.trim_start_matches('[').trim_end_matches(']').parse() {
        Ok(address) => Ok(literal(address)),
        Err(_) if name.len() <= 253 && name.split('.').all(is_label) => Ok(name.to_ascii_lowercase()),
        Err(_) => Err(Error::BadHostname(name.to_owned())),
    }
}

impl Site {
    pub(super) fn new(listen: SocketAddr, hostnames: &[String], is_tls: bool) -> Result<Self, Error> {
        if !listen.ip().is_loopback() && !is_tls {
            return Err(Error::Exposed(listen));
        }
        let mut names = hostnames.iter().map(|name| normalized(name)).collect::<Result<Vec<_>, _>>()?;
        names.extend((!listen.ip().is_unspecified()).then(|| literal(listen.ip())));
        if names.is_empty() {
            return Err(Error::NoHostname(listen));
        }
        names.extend(["localhost", "127.0.0.1", "[::1]"].map(str::to_owned));
        Ok(Self { names, is_tls, port: listen.port() })
    }

    pub(super) fn url(&self) -> String {
        format!("{}://{}:{}", if self.is_tls { "https" } else { "http" }, self.names[0], self.port)
    }

    /// Any port is accepted, because a tunnel may change it.
    pub(super) fn accepts(&self, host: &str) -> bool {
        let authority = host.parse::<Authority>().ok().filter(|_| !host.contains('@'));
        authority.is_some_and(|authority| self.names.iter().any(|name| name.eq_ignore_ascii_case(authority.host())))
    }

    /// Browsers share cookies between the ports of a host, so the name keeps two dashboards apart.
    fn cookie_name(&self) -> String {
        format!("{}cairn-session-{}", if self.is_tls { "__Host-" } else { "" }, self.port)
    }

    /// The value of a `Set-Cookie` header.
    pub(super) fn cookie(&self, token: &str, max_age_s: u64) -> String {
        let secure = if self.is_tls { "; Secure" } else { "" };
        format!("{}={token}; Path=/; Max-Age={max_age_s}; HttpOnly; SameSite=Strict{secure}", self.cookie_name())
    }

    /// The session's token in a `Cookie` header. Other cookies in it need not be UTF-8.
    pub(super) fn token(&self, cookies: &[u8]) -> Option<String> {
        let (cookies, prefix) = (String::from_utf8_lossy(cookies), format!("{}=", self.cookie_name()));
        cookies.split(';').find_map(|cookie| cookie.trim().strip_prefix(&prefix)).map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(listen: &str, hostnames: &[&str], is_tls: bool) -> Result<Site, Error> {
        Site::new(listen.parse().unwrap(), &hostnames.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(), is_tls)
    }

    #[test]
    fn only_its_own_names_are_accepted() {
        let local = site("[::1]:80", &[], false).unwrap();
        assert_eq!(local.url(), "http://[::1]:80");
        assert!(["localhost", "LOCALHOST:9", "127.0.0.1:80", "[::1]:80"].iter().all(|host| local.accepts(host)));
        for host in
            ["", "other.test", "localhost.other.test", "other.test@localhost", "localhost/x", "127.0.0.1.other.test"]
        {
            assert!(!local.accepts(host), "{host}");
        }
        let named = site("0.0.0.0:443", &["Cairn.test", "fd00::1"], true).unwrap();
        assert_eq!(named.url(), "https://cairn.test:443");
        assert!(named.accepts("[fd00::1]") && !named.accepts("0.0.0.0"));
    }

    #[test]
    fn an_address_beyond_loopback_needs_tls_and_a_name() {
        assert!(matches!(site("192.0.2.1:80", &[], false), Err(Error::Exposed(_))));
        assert!(matches!(site("[::]:80", &["a"], false), Err(Error::Exposed(_))));
        assert!(matches!(site("0.0.0.0:80", &[], true), Err(Error::NoHostname(_))));
        for name in ["", "a:80", "https://a", "a b", "a..b"] {
            assert!(matches!(site("0.0.0.0:80", &[name], true), Err(Error::BadHostname(_))), "{name}");
        }
    }

    #[test]
    fn the_cookie_is_found_among_others() {
        let site = site("127.0.0.1:80", &[], true).unwrap();
        assert_eq!(
            site.cookie("t", 5),
            "__Host-cairn-session-80=t; Path=/; Max-Age=5; HttpOnly; SameSite=Strict; Secure"
        );
        assert_eq!(site.token(b"a=\xff; __Host-cairn-session-8=x; __Host-cairn-session-80=t").as_deref(), Some("t"));
        assert_eq!(site.token(b"cairn-session-80=t"), None);
    }
}
