//! Reads the token, the query and the body of a request. Whatever is unknown, repeated or ambiguous is refused.

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use shards::input::excerpt;
use web::Request;
use wire::token::Token;

pub const MAX_PATH_CHARS: usize = 1024;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InputError {
    #[error("send a token of 'pstorage make-token --api' as 'Authorization: Bearer TOKEN'")]
    NoToken,
    #[error("{0}")]
    Token(String),
    #[error("send the body with 'Content-Type: application/json'")]
    NotJson,
    #[error("the body is not valid: {0}")]
    Body(String),
    #[error("the body is not valid: '{}': {why}", excerpt(.key))]
    Value { key: String, why: String },
    #[error("the parameter '{name}' is not valid: {why}")]
    Parameter { name: String, why: String },
    #[error("the body is not valid: expected a JSON object")]
    NotObject,
    #[error("the body is not valid: '{}' is unknown", excerpt(.key))]
    UnknownKey { key: String },
    #[error("the body is not valid: '{key}' is a whole number, or null")]
    NotNumber { key: &'static str },
    #[error("the query is not percent-encoded UTF-8")]
    Encoding,
    #[error("the parameter '{0}' is unknown or repeated")]
    Unknown(String),
    #[error("the parameter '{0}' is missing")]
    Missing(&'static str),
    #[error(
        "a path begins with '/', has at most {MAX_PATH_CHARS} characters, and no name in it is empty, '.' or '..'"
    )]
    Path,
    #[error("{0}")]
    SnapshotName(String),
    #[error("{name} is a number from {min} to {max}")]
    OutOfRange { name: &'static str, min: u32, max: u32 },
    #[error("the parameters 'from' and 'to' are not valid: {0}")]
    Period(admin::operations::usage::PeriodError),
    #[error("after is the value of next on the page before")]
    Position,
    #[error("format is json or csv")]
    Format,
    #[error("CSV has no pages: leave after and limit out")]
    PagedCsv,
}

impl InputError {
    pub fn parameter(name: &str, why: impl ToString) -> InputError {
        InputError::Parameter { name: name.into(), why: why.to_string() }
    }
}

type Result<T> = std::result::Result<T, InputError>;

pub fn bearer_token(request: &Request) -> Result<Token> {
    match request.header("authorization").and_then(|value| value.split_once(' ')) {
        Some((scheme, text)) if scheme.eq_ignore_ascii_case("bearer") => {
            Token::parse(text).map_err(InputError::Token)
        }
        _ => Err(InputError::NoToken),
    }
}

pub fn body<T: DeserializeOwned>(request: &Request) -> Result<T> {
    let kind = request.header("content-type").and_then(|value| value.split(';').next());
    if !request.body.is_empty()
        && !kind.is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
    {
        return Err(InputError::NotJson);
    }
    // Serde would also read a struct from an array.
    if !request.body.trim_ascii_start().starts_with(b"{") {
        return Err(InputError::NotObject);
    }
    let mut json = serde_json::Deserializer::from_slice(&request.body);
    let value = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let why = error.inner().to_string();
        match error.path().iter().next() {
            Some(serde_path_to_error::Segment::Map { key }) => InputError::Value { key: key.clone(), why },
            _ => InputError::Body(why),
        }
    })?;
    json.end().map_err(|error| InputError::Body(error.to_string()))?;
    Ok(value)
}

/// A path from the root of the token's subtree. A name has at most 255 bytes. Symbolic links are not followed.
#[derive(Clone, PartialEq, Eq, Debug, serde::Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(rename = "Path", example = "/vms/web1.raw", extend("maxLength" = MAX_PATH_CHARS))]
#[schemars(extend("pattern" = r"^(?:/|(?:/(?:[^/.\x00][^/\x00]*|\.[^/.\x00][^/\x00]*|\.\.[^/\x00]+))+)$"))]
pub struct ClusterPath(String);

impl TryFrom<String> for ClusterPath {
    type Error = InputError;

    fn try_from(text: String) -> Result<ClusterPath> {
        // The master judges the length of a name: NAME@SNAPSHOT may be longer.
        let is_name = |name: &str| {
            !matches!(name, "" | "." | "..") && (!name.contains('\0') || wire::name::is_escaped(name))
        };
        let names = text.strip_prefix('/').filter(|_| text.chars().count() <= MAX_PATH_CHARS);
        match names {
            Some(names) if names.is_empty() || names.split('/').all(is_name) => Ok(ClusterPath(text)),
            _ => Err(InputError::Path),
        }
    }
}

impl std::ops::Deref for ClusterPath {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

#[derive(Clone, PartialEq, Eq, Debug, serde::Deserialize, JsonSchema)]
#[serde(try_from = "String")]
#[schemars(example = &"nightly", extend("maxLength" = 128))]
#[schemars(extend("pattern" = r"^(?:[A-Za-z0-9_:+-]|\.[A-Za-z0-9_:+-]|\.\.[A-Za-z0-9._:+-])[A-Za-z0-9._:+-]*$"))]
pub struct SnapshotName(pub String);

impl TryFrom<String> for SnapshotName {
    type Error = InputError;

    fn try_from(name: String) -> Result<SnapshotName> {
        wire::mds_api::check_snapshot_name(&name)
            .map(|()| SnapshotName(name))
            .map_err(InputError::SnapshotName)
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str, known: &[&str]) -> Result<Query> {
        let mut query = Query(Vec::new());
        for pair in text.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode(name)?;
            if !known.contains(&name.as_str()) || query.get(&name).is_some() {
                return Err(InputError::Unknown(excerpt(&name)));
            }
            let value = decode(value).map_err(|why| InputError::parameter(&name, why))?;
            query.0.push((name, value));
        }
        Ok(query)
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    pub fn required<T: TryFrom<String, Error = InputError>>(&self, name: &'static str) -> Result<T> {
        let text = self.get(name).ok_or(InputError::Missing(name))?;
        T::try_from(text.into()).map_err(|why| InputError::parameter(name, why))
    }

    pub fn path_or_root(&self) -> Result<ClusterPath> {
        self.get("path").map_or_else(|| Ok(ClusterPath("/".into())), |_| self.required("path"))
    }

    pub fn number(&self, name: &'static str, range: std::ops::RangeInclusive<u32>) -> Result<Option<u32>> {
        let wrong = || InputError::OutOfRange { name, min: *range.start(), max: *range.end() };
        let read = |text: &str| text.parse().ok().filter(|number| range.contains(number)).ok_or_else(wrong);
        self.get(name).map(read).transpose()
    }
}

/// As forms encode: `+` is a space.
fn decode(text: &str) -> Result<String> {
    let mut bytes = Vec::new();
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let mut digit =
            || rest.next().and_then(|digit| char::from(digit).to_digit(16)).ok_or(InputError::Encoding);
        bytes.push(match byte {
            b'%' => (digit()? * 16 + digit()?) as u8,
            b'+' => b' ',
            byte => byte,
        });
    }
    String::from_utf8(bytes).map_err(|_| InputError::Encoding)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    #[test]
    fn a_query_has_known_names_once() {
        let parse = |text| Query::parse(text, &["path", "name"]);
        assert_eq!(parse("path=%2Fa+b%2b&").unwrap().get("path"), Some("/a b+"));
        for bad in ["path=a&path=b", "path=a&p%61th=b", "other=1", "path=%", "path=%+1", "path=%ff"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_path_has_one_spelling() {
        let long = "/a".repeat(MAX_PATH_CHARS / 2 + 1);
        for bad in ["", "a", "//", "/a/", "/a//b", "/.", "/..", "/a/../b", "/a\0", "/a\x002f", &long] {
            assert_eq!(ClusterPath::try_from(bad.to_string()), Err(InputError::Path), "{bad:?}");
        }
        for good in ["/", "/a", "/.../.a/a@b", "/caf\0e9"] {
            assert!(ClusterPath::try_from(good.to_string()).is_ok(), "{good:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_value_survives_its_encoding(value: String) {
            let encoded: String = value.bytes().map(|byte| format!("%{byte:02x}")).collect();
            let query = Query::parse(&format!("path={encoded}"), &["path"]).unwrap();
            prop_assert_eq!(query.get("path"), Some(value.as_str()));
        }

        #[test]
        fn no_query_gives_a_path_that_leads_upwards(text in "path=(/|%2f|\\.|%2e|%00|%|a|é|&|=){0,12}") {
            if let Ok(path) = Query::parse(&text, &["path"]).and_then(|query| query.path_or_root()) {
                prop_assert!(path.starts_with('/') && path.split('/').all(|name| name != ".."));
            }
        }
    }
}
