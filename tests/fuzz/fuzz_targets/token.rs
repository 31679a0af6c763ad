//! Any text as a token, as a token's id, and as the rights in a certificate: a value or a message, never a panic. What
//! is read is written back so that it reads the same.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pstorage_tools::JoinToken;
use wire::rights::Rights;
use wire::token::{Token, TokenId};

fuzz_target!(|text: &str| {
    if let Ok(token) = Token::parse(text) {
        assert_eq!(TokenId::parse(text), Ok(token.id));
        assert_eq!(Token::parse(&token.to_text()), Ok(token));
    }
    if let Ok(token) = JoinToken::parse(text) {
        assert_eq!(JoinToken::parse(&token.to_text()), Ok(token));
    }
    if let Ok(id) = TokenId::parse(text) {
        assert_eq!(TokenId::parse(&id.to_string()), Ok(id));
    }
    if let Some(rights) = Rights::from_text(text) {
        assert_eq!((rights.to_text().as_str(), rights.check()), (text, Ok(())));
    }
});
