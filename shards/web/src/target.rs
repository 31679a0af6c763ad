//! The target of a request, and the value of `Host` (RFC 9112, section 3.2).

use std::net::Ipv6Addr;

#[derive(PartialEq, Eq, Debug)]
pub struct Target<'a> {
    /// The host and port of a target in absolute form.
    pub authority: Option<&'a str>,
    pub path: &'a str,
    pub query: &'a str,
}

impl<'a> Target<'a> {
    /// `None` if the text has no form that the method allows.
    pub fn parse(method: &str, text: &'a str) -> Option<Target<'a>> {
        let (path, query) = text.split_once('?').unwrap_or((text, ""));
        // No site has these two methods, but each refuses them in its own way.
        let is_special = method == "OPTIONS" && text == "*" || method == "CONNECT" && is_authority(text);
        if path.starts_with('/') || is_special {
            return Some(Target { authority: None, path, query });
        }
        let (scheme, rest) = path.split_once("://")?;
        let (authority, path) = rest.find('/').map_or((rest, "/"), |slash| rest.split_at(slash));
        let is_http = scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
        let has_host = !authority.is_empty() && !authority.starts_with(':');
        (is_http && has_host && is_authority(authority)).then_some(Target {
            authority: Some(authority),
            path,
            query,
        })
    }
}

/// Whether the text is `host[:port]`. Both parts may be empty, and a user's name is not allowed.
pub fn is_authority(text: &str) -> bool {
    let (host, port) = text.rsplit_once(':').filter(|_| !text.ends_with(']')).unwrap_or((text, ""));
    let is_host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(literal) => {
            // Some clients send the zone of a link-local address.
            let (address, zone) = literal.split_once('%').unwrap_or((literal, ""));
            address.parse::<Ipv6Addr>().is_ok() && is_name(zone)
        }
        None => is_name(host),
    };
    is_host && port.bytes().all(|byte| byte.is_ascii_digit())
}

/// The `reg-name` of RFC 3986, which includes IPv4 addresses.
fn is_name(text: &str) -> bool {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~!$&'()*+,;=%".contains(&byte))
        && text.split('%').skip(1).all(is_escape)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn hosts_are_names_or_addresses_with_a_port() {
        for good in ["", "a", "node_1.example.:80", "a:", "127.0.0.1:1", "[::1]", "[fe80::1%25eth0]:1", "%41"]
        {
            assert!(is_authority(good), "{good}");
        }
        for bad in ["a b", "a, b", "a/b", "u@a", "a:b", "a:1:2", "::1", "[::1", "[::1]x", "[a]", "%4", "é"] {
            assert!(!is_authority(bad), "{bad}");
        }
    }

    #[test]
    fn other_forms_are_refused() {
        for bad in
            ["metrics", "*", "a:80", "?a", "ftp://a/", "http:/a", "http:///a", "http://:80/", "http://u@a/"]
        {
            assert_eq!(Target::parse("GET", bad), None, "{bad}");
        }
        assert!(Target::parse("OPTIONS", "*").is_some() && Target::parse("CONNECT", "a:80").is_some());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn both_forms_name_the_same(host in "[a-z.]{1,5}(:[0-9]{0,4})?", origin in "/(/|\\?|:|@|a|é|http://){0,8}") {
            let absolute = format!("http://{host}{origin}");
            let expected = Target { authority: Some(&host), ..Target::parse("GET", &origin).unwrap() };
            prop_assert_eq!(Target::parse("GET", &absolute), Some(expected));
        }
    }
}
