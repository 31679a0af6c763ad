//! The token of `join`: one of `make-token`, with the cluster's name and the addresses of its metadata servers.
//!
//! The text is `pstj1-`, that token without its prefix, `-`, and in hexadecimal digits: the length of the name, the name,
//! each address (the length of its IP, the IP, the port), and a CRC-32 of these and the token's id.

use shards::text::{hex, unhex};
use std::net::{IpAddr, SocketAddr};
use wire::token::Token;

const PREFIX: &str = "pstj1-";
const PLAIN_PREFIX: &str = "pst1-";
const MAX_ADDRESSES: usize = 9;
const MAX_TEXT_BYTES: usize = 4096;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinToken {
    pub token: Token,
    pub cluster: String,
    /// At least one.
    pub mds: Vec<SocketAddr>,
}

/// No message repeats the text, which may be most of a secret.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum TokenError {
    #[error("this is not a token: those of init and 'make-token --join' begin with 'pstj1-'")]
    NotAToken,
    #[error(
        "this token has no addresses: give it to 'auth-node --token', or create one with 'make-token --join'"
    )]
    Plain,
    #[error("the token is incomplete or mistyped: copy all of it")]
    Mistyped,
}

fn crc(token: &Token, body: &[u8]) -> [u8; 4] {
    wire::crc_of(&[&token.id.0.to_be_bytes(), body]).to_be_bytes()
}

impl JoinToken {
    pub fn to_text(&self) -> String {
        let mut body = [&[self.cluster.len() as u8], self.cluster.as_bytes()].concat();
        for addr in self.mds.iter().take(MAX_ADDRESSES) {
            let ip = match addr.ip() {
                IpAddr::V4(ip) => ip.octets().to_vec(),
                IpAddr::V6(ip) => ip.octets().to_vec(),
            };
            body.extend([&[ip.len() as u8][..], &ip, &addr.port().to_be_bytes()].concat());
        }
        let plain = self.token.to_text();
        format!("{PREFIX}{}-{}{}", &plain[PLAIN_PREFIX.len()..], hex(&body), hex(&crc(&self.token, &body)))
    }

    /// Takes any case, and ignores quotes and the white space that a terminal or a mail program may add.
    pub fn parse(text: &str) -> Result<JoinToken, TokenError> {
        if text.len() > MAX_TEXT_BYTES {
            return Err(TokenError::NotAToken);
        }
        let text: String = shards::input::keyword(text).split_whitespace().collect();
        match text.strip_prefix(PREFIX) {
            Some(rest) => decode(rest).ok_or(TokenError::Mistyped),
            None if text.starts_with(PLAIN_PREFIX) => Err(TokenError::Plain),
            None => Err(TokenError::NotAToken),
        }
    }
}

fn decode(text: &str) -> Option<JoinToken> {
    let (plain, digits) = text.rsplit_once('-')?;
    let (token, bytes) = (Token::parse(&format!("{PLAIN_PREFIX}{plain}")).ok()?, unhex::<Vec<u8>>(digits)?);
    let (mut rest, _) = bytes.split_last_chunk().filter(|(body, sum)| crc(&token, body) == **sum)?;
    let cluster = String::from_utf8(take_field(&mut rest)?.to_vec()).ok()?;
    // It becomes the name of a directory.
    wire::check_cluster_name(&cluster).ok()?;
    let mut mds = Vec::new();
    while !rest.is_empty() {
        let ip = take_field(&mut rest)?;
        let ip =
            <[u8; 4]>::try_from(ip).map(IpAddr::from).or(<[u8; 16]>::try_from(ip).map(IpAddr::from)).ok()?;
        let (port, more) = rest.split_first_chunk()?;
        mds.push(SocketAddr::new(ip, u16::from_be_bytes(*port)));
        rest = more;
    }
    (1..=MAX_ADDRESSES).contains(&mds.len()).then_some(JoinToken { token, cluster, mds })
}

fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = *bytes.split_off_first()?;
    bytes.split_off(..usize::from(length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    fn sample() -> JoinToken {
        let mds = ["10.30.100.101:2510", "[fd00::102]:2520"].map(|addr| addr.parse().unwrap()).into();
        JoinToken { token: Token::new([0x0a, 0x1b, 0x2c, 0x3d], [7; 16]), cluster: "Pcs1".into(), mds }
    }

    #[test]
    fn the_text_is_pinned() {
        assert_eq!(
            sample().to_text(),
            "pstj1-0a1b2c3d-0707070707070707070707070707070707247516-0450637331040a1e646509ce\
             10fd00000000000000000000000000010209d82e372043"
        );
        assert_eq!(JoinToken::parse(&sample().token.to_text()), Err(TokenError::Plain));
        let path = JoinToken { cluster: "../x".into(), ..sample() };
        assert_eq!(JoinToken::parse(&path.to_text()), Err(TokenError::Mistyped));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_token_is_read_as_people_pass_it_on(at in 0..125usize) {
            let text = sample().to_text();
            let wrapped = format!(" {}\r\n  {}\n", &text[..at], &text[at..]);
            for passed in [text.to_uppercase(), format!("'{text}'"), wrapped] {
                prop_assert_eq!(JoinToken::parse(&passed), Ok(sample()));
            }
        }

        #[test]
        fn a_typo_or_a_missing_end_is_found(at in 0..125usize, typed in "[0-9a-zé-]{0,2}") {
            let text = sample().to_text();
            let mistyped = format!("{}{typed}{}", &text[..at], &text[at + 1..]);
            prop_assert!(mistyped == text || JoinToken::parse(&mistyped).is_err());
            prop_assert!(JoinToken::parse(&text[..at]).is_err());
        }

        #[test]
        fn any_body_is_a_token_or_an_error(rest in proptest::collection::vec(0..17u8, 0..24)) {
            let (token, body) = (sample().token, [b"\x01c", &rest[..]].concat());
            let text = format!("{PREFIX}{}-{}{}", &token.to_text()[5..], hex(&body), hex(&crc(&token, &body)));
            prop_assert!(JoinToken::parse(&text).ok().is_none_or(|read| read.to_text() == text));
        }
    }
}
