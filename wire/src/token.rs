//! Tokens: secrets that admit a host as the password does ([`crate::join`]), or open the HTTP API, with the rights that an
//! administrator chose.
//!
//! The text is `pst1-`, 8 hexadecimal digits of the id, `-`, and 40 digits: 16 random bytes and the CRC-32 of id and
//! secret, so that a mistyped token is told from a revoked one. The id is public. The metadata servers store only the
//! [`TokenDigest`].

use crate::auth::{PasswordDigest, PasswordSalt};
use host::text::{hex, unhex};
use rkyv::{Archive, Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fmt;

const PREFIX: &str = "pst1-";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Archive, Serialize, Deserialize)]
pub struct TokenId(pub u32);

impl TokenId {
    /// Reads an id, or takes it from the text of a whole token.
    pub fn parse(text: &str) -> Result<TokenId, String> {
        match unhex(&host::input::keyword(text)) {
            Some(bytes) => Ok(TokenId(u32::from_be_bytes(bytes))),
            None => Token::parse(text)
                .map(|token| token.id)
                .map_err(|_| "a token's id has 8 hexadecimal digits: list-tokens shows it".into()),
        }
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

/// The hash of a token. Whoever has it can join, as with the token itself.
#[derive(Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct TokenDigest(pub [u8; 32]);

impl TokenDigest {
    /// For the exchange that proves it. A random secret needs neither salt nor a slow hash.
    pub fn as_password(&self) -> PasswordDigest {
        PasswordDigest::from_parts(PasswordSalt::with_salt([0; 16]), self.0)
    }

    /// Shows that the token is known, and unlike the digest admits no host. So it may be sent without TLS.
    pub fn proof(&self) -> [u8; 32] {
        Sha256::new().chain_update("pstorage token proof 1").chain_update(self.0).finalize().into()
    }
}

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenDigest(secret)")
    }
}

#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    pub id: TokenId,
    secret: [u8; 16],
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({}, secret)", self.id)
    }
}

impl Token {
    /// From random bytes.
    pub fn new(id: [u8; 4], secret: [u8; 16]) -> Token {
        Token { id: TokenId(u32::from_be_bytes(id)), secret }
    }

    pub fn digest(&self) -> TokenDigest {
        let hash = Sha256::new().chain_update("pstorage token 1").chain_update(self.id.0.to_be_bytes());
        TokenDigest(hash.chain_update(self.secret).finalize().into())
    }

    fn crc(&self) -> [u8; 4] {
        crate::crc_of(&[&self.id.0.to_be_bytes(), &self.secret]).to_be_bytes()
    }

    pub fn to_text(&self) -> String {
        format!("{PREFIX}{}-{}{}", self.id, hex(&self.secret), hex(&self.crc()))
    }

    /// Takes any case, and ignores quotes and the white space that a mail program may add. Errors never repeat the
    /// text, which may be most of a secret.
    pub fn parse(text: &str) -> Result<Token, String> {
        let text: String = host::input::keyword(text).split_whitespace().collect();
        let rest =
            text.strip_prefix(PREFIX).ok_or("this is not a token: those of make-token begin with 'pst1-'")?;
        let parts = rest.split_once('-').and_then(|(id, rest)| Some((unhex(id)?, unhex::<[u8; 20]>(rest)?)));
        let (id, rest) = parts.ok_or("the token is incomplete or mistyped: copy all its 54 characters")?;
        let (secret, crc) = rest.split_first_chunk().expect("20 bytes");
        let token = Token::new(id, *secret);
        if token.crc() != crc {
            return Err("the token is mistyped: its checksum is wrong".into());
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn the_text_and_the_digest_of_a_token_are_pinned() {
        let token = Token::new([0x0a, 0x1b, 0x2c, 0x3d], [7; 16]);
        assert_eq!(token.to_text(), "pst1-0a1b2c3d-0707070707070707070707070707070707247516");
        assert_eq!(
            hex(&token.digest().0),
            "df5fb9e79e3cd4e0e6800e96148d1bf17a338180a19a659a817e5c4f27f762e2"
        );
        assert_eq!(format!("{token:?} {:?}", token.digest()), "Token(0a1b2c3d, secret) TokenDigest(secret)");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_token_is_read_as_people_pass_it_on(id: [u8; 4], secret: [u8; 16], wrap in 0..54usize) {
            let (token, text) = (Token::new(id, secret), Token::new(id, secret).to_text());
            let wrapped = format!(" {}\r\n  {}\n", &text[..wrap], &text[wrap..]);
            for passed in [text.clone(), text.to_uppercase(), format!("'{text}'"), wrapped] {
                prop_assert_eq!(Token::parse(&passed), Ok(token.clone()));
                prop_assert_eq!(TokenId::parse(&passed), Ok(token.id));
            }
            prop_assert_eq!(TokenId::parse(&token.id.to_string()), Ok(token.id));
        }

        #[test]
        fn a_typo_is_found_and_not_repeated(id: [u8; 4], secret: [u8; 16], at in 0..54usize, typed in "[0-9a-zé-]{0,2}") {
            let text = Token::new(id, secret).to_text();
            let mistyped = format!("{}{typed}{}", &text[..at], &text[at + 1..]);
            prop_assume!(mistyped != text);
            let why = Token::parse(&mistyped).expect_err("it is another text");
            prop_assert!(!why.contains(&text[20..28]), "{}", why);
        }

        #[test]
        fn any_text_is_a_token_or_an_error(text in "(pst1-)?([0-9a-f]{8}-)?\\PC{0,48}") {
            if let Ok(token) = Token::parse(&text) {
                prop_assert_eq!(Token::parse(&token.to_text()), Ok(token));
            }
        }
    }
}
