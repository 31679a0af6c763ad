//! One page of a bucket's listing, in any XML namespace.

use crate::store::Listed;
use serde::Deserialize;

/// An enum checks the name of the root, so that a proxy's web page is not taken for an empty folder.
#[derive(Deserialize)]
enum Document {
    ListBucketResult(Body),
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Body {
    #[serde(default)]
    contents: Vec<Object>,
    encoding_type: Option<String>,
    is_truncated: Option<String>,
    next_continuation_token: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Object {
    key: String,
    size: Option<u64>,
    last_modified: Option<String>,
    storage_class: Option<String>,
}

pub struct Page {
    /// Without what lies in folders below.
    pub objects: Vec<Listed>,
    /// The parameter that asks for the next page.
    pub next: Option<(&'static str, String)>,
}

pub fn parse(xml: &[u8], prefix: &str) -> Option<Page> {
    let Document::ListBucketResult(body) = quick_xml::de::from_str(str::from_utf8(xml).ok()?).ok()?;
    let mut objects = Vec::new();
    let mut last_key = None;
    for Object { mut key, size, last_modified, storage_class } in body.contents {
        if body.encoding_type.as_deref() == Some("url") {
            key = url::form_urlencoded::parse(format!("={}", key.replace('&', "%26")).as_bytes())
                .next()?
                .1
                .into();
        }
        let name = key.strip_prefix(prefix)?;
        if !name.is_empty() && !name.contains('/') {
            let written_s = last_modified?.trim().parse::<jiff::Timestamp>().ok()?.as_second().max(0) as u64;
            let is_archived = matches!(storage_class.as_deref(), Some("GLACIER" | "DEEP_ARCHIVE"));
            objects.push(Listed { name: name.into(), bytes: size?, written_s, is_archived });
        }
        last_key = Some(key);
    }
    let next = match body.next_continuation_token.filter(|token| !token.is_empty()) {
        Some(token) => Some(("continuation-token", token)),
        // The server knows only the first version of the request.
        None if body.is_truncated.is_some_and(|text| text.trim().eq_ignore_ascii_case("true")) => {
            Some(("marker", last_key?))
        }
        None => None,
    };
    Some(Page { objects, next })
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn a_listing_is_read_in_any_namespace_and_nothing_else_is_one() {
        let row = |key| {
            format!(
                "<Contents><Key>{key}</Key><Size>3</Size><LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            )
        };
        let rows = ["a+b/", "a+b/%40eaDir/x", "a%20b%2Fone"].map(row).join("\n");
        for namespace in ["", " xmlns='http://doc.s3.amazonaws.com/2006-03-01'"] {
            let head =
                "<EncodingType>url</EncodingType><IsTruncated>true</IsTruncated><NextContinuationToken/>";
            let xml =
                format!("<?xml version='1.0'?><ListBucketResult{namespace}>{head}{rows}</ListBucketResult>");
            let page = parse(xml.as_bytes(), "a b/").unwrap();
            assert_eq!(page.objects.iter().map(|object| &object.name).collect::<Vec<_>>(), ["one"]);
            assert_eq!(page.next, Some(("marker", "a b/one".into())));
            assert!((0..xml.len()).all(|cut| parse(&xml.as_bytes()[..cut], "a b/").is_none()));
        }
        assert!(parse(b"<html><body>Log in</body></html>", "").is_none());
    }
}
