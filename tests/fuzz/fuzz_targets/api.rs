//! Any bytes as a request to the HTTP API: values or errors, never a panic, and no path that leads upwards.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pstorage_http::api::input::{self, ClusterPath, Query};
use std::collections::BTreeMap;

fuzz_target!(|bytes: &[u8]| {
    let Ok((mut request, head_bytes)) = web::Request::parse_any(bytes, [127, 0, 0, 1].into()) else { return };
    assert!(request.body_length(100).unwrap_or(0) <= 100);
    request.body = bytes[head_bytes..].to_vec();
    let _ = input::bearer_token(&request);
    let in_body = input::body::<BTreeMap<String, ClusterPath>>(&request).unwrap_or_default().into_values();
    let in_query = Query::parse(&request.query, &["path", "limit"]).and_then(|query| {
        query.number("limit", 1..=1000)?;
        query.path_or_root()
    });
    for path in in_body.chain(in_query) {
        assert!(path.starts_with('/') && path.split('/').all(|name| name != ".."));
    }
});
