//! What a server's answer means, and which setting helps.

use jiff::Timestamp;
use std::fmt;
use std::time::Duration;
use ureq::http::HeaderMap;

pub const CHECK_ADDRESS: &str =
    "Check the bucket's name, AWS_ENDPOINT_URL and AWS_S3_ADDRESSING_STYLE (path or virtual)";

pub struct Answer {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Vec<u8>,
}

impl Answer {
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The text of the first such element.
    fn element(&self, name: &str) -> Option<&str> {
        Some(str::from_utf8(&self.body).ok()?.split_once(&format!("<{name}>"))?.1.split_once('<')?.0)
    }

    pub fn code(&self) -> &str {
        self.element("Code").unwrap_or_default()
    }

    pub fn time(&self, header: &str) -> Option<Timestamp> {
        jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(self.header(header)?).ok()
    }

    /// The bucket's region. It may become a part of a host name.
    pub fn region(&self) -> Option<&str> {
        let named = self.header("x-amz-bucket-region").or_else(|| self.element("Region"))?;
        (!named.is_empty() && named.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)))
            .then_some(named)
    }

    pub fn retry_after(&self) -> Option<Duration> {
        let until_date = || {
            let now = self.time("date").unwrap_or_else(Timestamp::now);
            (self.time("retry-after")?.as_second() - now.as_second()).try_into().ok()
        };
        self.header("retry-after")?.trim().parse().ok().or_else(until_date).map(Duration::from_secs)
    }

    pub fn is_passing(&self) -> bool {
        matches!(self.status, 408 | 409 | 429 | 500 | 502..=504 | 520..=524)
            || self.status == 400 && matches!(self.code(), "RequestTimeout" | "BadDigest" | "IncompleteBody")
    }

    pub fn refusal(&self) -> Refusal {
        let location = self.header("location").and_then(|url| url.split('?').next());
        Refusal {
            status: self.status,
            code: self.code().into(),
            message: self.element("Message").unwrap_or_default().trim_end_matches('.').into(),
            points_to: location.or_else(|| self.element("Endpoint")).map(String::from),
        }
    }
}

/// A server's answer to a request that it has not carried out. The texts may be empty.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct Refusal {
    pub status: u16,
    pub code: String,
    pub message: String,
    pub points_to: Option<String>,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Refusal { code, message, points_to, .. } = self;
        let advice = match (self.status, code.as_str()) {
            (300..=399, _) => "Check AWS_REGION, AWS_ENDPOINT_URL and AWS_S3_ADDRESSING_STYLE",
            (_, "AuthorizationQueryParametersError" | "AuthorizationHeaderMalformed" | "InvalidRegion") => {
                "Check AWS_REGION"
            }
            (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => {
                "Check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            }
            (_, "ExpiredToken" | "InvalidToken" | "InvalidTokenId") => "Renew AWS_SESSION_TOKEN",
            (_, "RequestTimeTooSkewed") => "Set this host's clock",
            _ if message.to_ascii_lowercase().contains("virtual") => "Set AWS_S3_ADDRESSING_STYLE=virtual",
            (_, "AccessDenied") => {
                "Check the rights of AWS_ACCESS_KEY_ID in this bucket, and this host's clock"
            }
            (407, _) => "Check the user and password in HTTP_PROXY",
            (413, _) => "Let the proxy before the server take bodies of 64 MiB",
            (
                _,
                "NoSuchBucket"
                | "InvalidBucketName"
                | "SecondLevelDomainForbidden"
                | "PathStyleDomainForbidden",
            )
            | (404 | 405, _)
            | (400..=403, "") => CHECK_ADDRESS,
            _ => "",
        };
        let place =
            points_to.as_ref().map(|place| format!(" (it points to {place:.200})")).unwrap_or_default();
        let said = format!("the server answers {} {code:.100}: {message:.300}", self.status);
        f.write_str(
            format!("{}{place}. {advice}", said.trim_end_matches([' ', ':'])).trim_end_matches([' ', '.']),
        )
    }
}
