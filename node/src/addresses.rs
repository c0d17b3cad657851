//! Parses networks in CIDR form, and finds the real IP address of a client that connects through a
//! proxy.
//!
//! Only `127.0.0.1` and `::1` count as this machine, and only they are exempt from per-address
//! limits by default (`limits.ip_limit_exempt`). Other loopback addresses may stand for anybody.
//! For example, Istio's sidecar proxy forwards all connections from `127.0.0.6`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use http::HeaderMap;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// The length of `::ffff:`, the prefix of an IPv4 address that is written as an IPv6 address.
const IPV4_MAPPED_PREFIX_BITS: u8 = 96;

#[derive(Clone, Debug, Default)]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// Reads `10.0.0.0/8`, `::1/128`, or a bare address.
    pub fn parse(texts: &[String]) -> Result<Self, String> {
        let parse_network = |text: &String| {
            text.parse()
                .ok()
                .or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
                .map(canonical_network)
        };
        let networks = texts.iter().map(|text| {
            parse_network(text)
                .ok_or_else(|| format!("{text:?} is not a network address such as 10.0.0.0/8"))
        });
        networks.collect::<Result<_, _>>().map(Self)
    }

    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }
}

/// Converts a network such as `::ffff:10.0.0.0/104` to IPv4, because addresses are compared in that
/// form.
fn canonical_network(network: IpNet) -> IpNet {
    if network.addr().is_ipv6()
        && let IpAddr::V4(address) = network.addr().to_canonical()
        && let Some(prefix_bits) = network.prefix_len().checked_sub(IPV4_MAPPED_PREFIX_BITS)
    {
        return Ipv4Net::new_assert(address, prefix_bits).into();
    }
    network
}

fn is_this_machine(address: IpAddr) -> bool {
    let address = address.to_canonical();
    address == Ipv4Addr::LOCALHOST || address == Ipv6Addr::LOCALHOST
}

/// Returns the key under which an address is rate-limited. For IPv4, the key is the address itself.
/// For IPv6, the key is the /64 network, because one customer usually gets a whole /64.
#[must_use]
pub fn limit_key(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        v4 @ IpAddr::V4(_) => v4,
        IpAddr::V6(v6) => Ipv6Net::new_assert(v6, 64).network().into(),
    }
}

/// Returns the client's address. This is normally `peer`, the address at the other end of the
/// connection. If `peer` is a trusted proxy, the result is the last address in `X-Forwarded-For`
/// that is not a trusted proxy.
#[must_use]
pub fn client_address(peer: IpAddr, headers: &HeaderMap, trusted: &Networks) -> IpAddr {
    let peer = peer.to_canonical();
    if !trusted.contains(peer) {
        return peer;
    }

    let forwarded = headers
        .get_all("x-forwarded-for")
        .iter()
        .map(|value| value.to_str().unwrap_or_default());
    let hops: Vec<&str> = forwarded.flat_map(|value| value.split(',')).collect();
    let mut client = peer;

    // Each proxy appends one address (a hop) to the header, so the hops are checked from right to
    // left. The search stops at the first untrusted or malformed hop, because the client may have
    // forged everything to its left.
    for hop in hops.into_iter().rev() {
        let Some(address) = hop_address(hop.trim()) else {
            break;
        };

        // A proxy that reports a loopback address means its own machine. Such a client must not get
        // the exemptions of this machine, so it keeps the proxy's address.
        if !address.is_loopback() || is_this_machine(client) {
            client = address;
        }
        if !trusted.contains(address) {
            break;
        }
    }

    client
}

/// Parses an address from `X-Forwarded-For`, with or without a port.
fn hop_address(hop: &str) -> Option<IpAddr> {
    let without_brackets = hop
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(hop);
    let address = without_brackets
        .parse()
        .ok()
        .or_else(|| hop.parse::<SocketAddr>().ok().map(|socket| socket.ip()))?;
    Some(address.to_canonical())
}

/// Prefixes of the header names that proxies, tunnels and CDNs add.
const PROXY_HEADERS: [&str; 16] = [
    "forwarded",
    "x-forwarded",
    "x-real-",
    "x-original-",
    "x-client-ip",
    "x-cluster-client-ip",
    "true-client-ip",
    "via",
    "cdn-loop",
    "cf-",
    "fly-",
    "fastly-",
    "x-envoy-",
    "x-amzn-",
    "tailscale-",
    "ngrok-",
];

fn has_proxy_headers(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| {
        PROXY_HEADERS
            .iter()
            .any(|prefix| name.as_str().starts_with(prefix))
    })
}

/// Whether a request has come through a proxy, but [`client_address`] cannot find the client behind
/// that proxy.
#[must_use]
pub fn proxy_hides_client(peer: IpAddr, headers: &HeaderMap, trusted: &Networks) -> bool {
    let names_client = trusted.contains(peer) && headers.contains_key("x-forwarded-for");
    !names_client && has_proxy_headers(headers)
}

/// Whether a request comes from this machine. A loopback address is not enough, because a local
/// proxy makes remote clients appear to come from loopback. So a request does not count as local if
/// it has proxy headers, or if its `Host` is not a local name.
#[must_use]
pub fn is_local(client_ip: IpAddr, headers: &HeaderMap) -> bool {
    let authority = headers
        .get(http::header::HOST)
        .and_then(|host| http::uri::Authority::try_from(host.as_bytes()).ok());
    let is_local_name = authority.is_some_and(|authority| {
        let host = authority
            .host()
            .trim_matches(['[', ']'])
            .trim_end_matches('.')
            .to_ascii_lowercase();
        let is_local_address =
            |address: IpAddr| address.to_canonical().is_loopback() || address.is_unspecified();
        host == "localhost"
            || host.ends_with(".localhost")
            || host.parse().is_ok_and(is_local_address)
    });
    is_this_machine(client_ip) && is_local_name && !has_proxy_headers(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn networks_contain_their_addresses() {
        let networks =
            Networks::parse(&["10.0.0.0/8".into(), "::1/128".into(), "192.0.2.7".into()]).unwrap();
        for (address, inside) in [
            ("10.255.0.1", true),
            ("11.0.0.1", false),
            ("::1", true),
            ("::2", false),
            ("192.0.2.7", true),
        ] {
            assert_eq!(networks.contains(ip(address)), inside, "{address}");
        }

        assert!(
            Networks::parse(&["0.0.0.0/0".into()])
                .unwrap()
                .contains(ip("8.8.8.8"))
        );

        for bad in ["", "10.0.0.0/33", "x/8", "::/129", "1.2.3"] {
            assert!(Networks::parse(&[bad.into()]).is_err(), "{bad}");
        }
    }

    #[test]
    fn only_trusted_proxies_are_believed() {
        let trusted = Networks::parse(&["10.0.0.0/8".into()]).unwrap();
        let mut headers = HeaderMap::new();
        headers.insert(
            "x-forwarded-for",
            "6.6.6.6, 203.0.113.9, 10.0.0.2".parse().unwrap(),
        );

        assert_eq!(
            client_address(ip("10.0.0.1"), &headers, &trusted),
            ip("203.0.113.9")
        );
        assert_eq!(
            client_address(ip("198.51.100.1"), &headers, &trusted),
            ip("198.51.100.1")
        );

        assert_eq!(
            client_address(ip("10.0.0.1"), &HeaderMap::new(), &trusted),
            ip("10.0.0.1")
        );
        assert_eq!(
            client_address(ip("::ffff:10.0.0.1"), &headers, &trusted),
            ip("203.0.113.9")
        );

        for (forwarded, client) in [
            ("6.6.6.6, 203.0.113.9:5555", "203.0.113.9"),
            ("6.6.6.6, [2001:db8::1]:5555, 10.0.0.2", "2001:db8::1"),
            ("6.6.6.6, [2001:db8::1]", "2001:db8::1"),
            ("6.6.6.6, unknown", "10.0.0.1"),
            ("6.6.6.6, unknown, 10.0.0.2", "10.0.0.2"),
            ("", "10.0.0.1"),
        ] {
            headers.insert("x-forwarded-for", forwarded.parse().unwrap());
            assert_eq!(
                client_address(ip("10.0.0.1"), &headers, &trusted),
                ip(client),
                "{forwarded}"
            );
        }
    }

    #[test]
    fn an_ipv4_address_matches_in_both_of_its_forms() {
        for network in ["10.0.0.0/8", "::ffff:10.0.0.0/104", "::ffff:10.1.2.3"] {
            let networks = Networks::parse(&[network.into()]).unwrap();
            assert!(networks.contains(ip("10.1.2.3")), "{network}");
            assert!(networks.contains(ip("::ffff:10.1.2.3")), "{network}");
            assert!(!networks.contains(ip("11.1.2.3")), "{network}");
        }
    }

    #[test]
    fn the_loopback_of_another_machine_is_not_this_machine() {
        let trusted = ["10.0.0.0/8", "127.0.0.6", "::1"].map(String::from);
        let trusted = Networks::parse(&trusted).unwrap();
        for (peer, forwarded, client) in [
            ("10.0.0.1", "203.0.113.9, 127.0.0.1", "10.0.0.1"),
            ("10.0.0.1", "203.0.113.9, ::1", "203.0.113.9"),
            ("10.0.0.1", "::1", "10.0.0.1"),
            ("127.0.0.6", "127.0.0.1", "127.0.0.6"),
            ("::1", "127.0.0.1", "127.0.0.1"),
            ("::1", "127.0.0.1, 10.0.0.1", "10.0.0.1"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-forwarded-for", forwarded.parse().unwrap());
            assert_eq!(
                client_address(ip(peer), &headers, &trusted),
                ip(client),
                "{forwarded} from {peer}"
            );
        }
    }

    #[test]
    fn a_client_behind_a_sidecar_is_not_local() {
        let mut headers = HeaderMap::new();
        headers.insert("host", "localhost:4000".parse().unwrap());
        for (peer, expected) in [
            ("127.0.0.1", true),
            ("::ffff:127.0.0.1", true),
            ("::1", true),
            ("127.0.0.6", false),
            ("::6", false),
        ] {
            assert_eq!(is_local(ip(peer), &headers), expected, "{peer}");
        }
    }

    #[test]
    fn one_ipv6_subscriber_is_one_key() {
        assert_eq!(
            limit_key(ip("2001:db8::1")),
            limit_key(ip("2001:db8::ffff"))
        );
        assert_ne!(
            limit_key(ip("2001:db8::1")),
            limit_key(ip("2001:db8:0:1::1"))
        );
        assert_eq!(limit_key(ip("::ffff:192.0.2.1")), ip("192.0.2.1"));
    }
}
