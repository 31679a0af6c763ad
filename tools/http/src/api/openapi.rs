//! Generates the OpenAPI document from the routes and their types. docs/openapi.json is a copy, which
//! `UPDATE_OPENAPI=1 cargo test -p pstorage-http openapi` writes.

use super::PREFIX;
use super::problem::ErrorReply;
use super::route::Route;
use super::routes::ROUTES;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Value, json};
use std::sync::LazyLock;

pub static DOCUMENT: LazyLock<String> = LazyLock::new(|| format!("{:#}\n", document()));

/// The status, name and description of each kind of failure.
const FAILURES: [(&str, &str, &str); 6] = [
    ("400", "Invalid", "The request is malformed, or too large."),
    ("401", "Unauthorized", "The token is missing or not valid."),
    ("403", "Forbidden", "The token may not do this."),
    ("404", "NotFound", "The path or the snapshot does not exist in the token's subtree."),
    ("409", "Conflict", "The present state does not allow it; the code says why."),
    (
        "503",
        "Unavailable",
        "The cluster has not answered, and a change may have been made. Repeat the request.",
    ),
];

fn document() -> Value {
    let settings = SchemaSettings::openapi3().with_transform(RecursiveTransform(use_int64));
    // An `Option` may be left out of a request, but a reply always has its key.
    let mut requests = settings.clone().for_deserialize().into_generator();
    let mut replies = settings.for_serialize().into_generator();
    let mut paths = json!({});
    for route in ROUTES.iter() {
        paths[route.path][route.method.to_lowercase()] = operation(route, &mut requests, &mut replies);
    }
    let error = replies.subschema_for::<ErrorReply>();
    let mut failures: Value =
        FAILURES.iter().map(|(_, name, description)| (*name, response(description, &error))).collect();
    // The HTTP server refuses some requests before they reach the API.
    failures["Invalid"]["content"]["text/plain"] = json!({ "schema": { "type": "string" } });
    let mut schemas = requests.take_definitions(true);
    for (name, schema) in replies.take_definitions(true) {
        assert!(!schemas.contains_key(&name), "{name} names both a request and a reply");
        schemas.insert(name, schema);
    }
    json!({
        "openapi": "3.0.3",
        "info": {
            "title": "pstorage",
            "version": "1",
            "description": "Volumes, clones, snapshots, limits and quotas of a pstorage cluster. Later releases may \
                            add routes, keys and values.",
        },
        "servers": [{ "url": PREFIX }],
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer", "description": "A token of 'pstorage make-token --api'." },
            },
            "responses": failures,
            "schemas": schemas,
        },
    })
}

/// OpenAPI has no unsigned formats, and generators of clients would fall back to 32 bits.
fn use_int64(schema: &mut Schema) {
    if schema.get("type").is_some_and(|kind| kind == "integer") {
        schema.insert("format".into(), "int64".into());
    }
}

fn operation(route: &Route, requests: &mut SchemaGenerator, replies: &mut SchemaGenerator) -> Value {
    let text = &route.text;
    let mut operation = json!({ "operationId": text.id, "tags": [text.tag], "summary": text.summary });
    if let Some(note) = text.note {
        operation["description"] = note.into();
    }
    if !route.parameters.is_empty() {
        operation["parameters"] = parameters(route, requests);
    }
    let body = (route.body_schema)(requests);
    if let Some(schema) = &body {
        operation["requestBody"] = json!({ "required": true, "content": content(schema) });
    }

    let reply = (route.reply_schema)(replies);
    let responses = &mut operation["responses"];
    let success = if route.method == "GET" { "OK." } else { "Done." };
    responses["200"] = response(text.if_found.unwrap_or(success), &reply);
    if text.offers_csv {
        responses["200"]["content"]["text/csv"] = json!({ "schema": { "type": "string" } });
    }
    if text.if_found.is_some() {
        responses["201"] = response("Created.", &reply);
    }
    let names_a_file = body.is_some() || !route.parameters.is_empty();
    for (status, name, _) in FAILURES {
        if names_a_file || !matches!(status, "404" | "409") {
            responses[status] = json!({ "$ref": format!("#/components/responses/{name}") });
        }
    }
    responses["4XX"] = responses["400"].clone();
    operation
}

fn parameters(route: &Route, generator: &mut SchemaGenerator) -> Value {
    let query = (route.query_schema)(generator).to_value();
    let fields = query["properties"].as_object().expect("a query is a struct");
    assert_eq!(fields.len(), route.parameters.len(), "the parameters of {}", route.text.id);
    let parameter = |name: &&str| {
        let is_required = query["required"].as_array().is_some_and(|all| all.contains(&json!(name)));
        let mut parameter = json!({ "name": name, "in": "query", "required": is_required });
        let mut schema = fields[*name].as_object().expect("a field has a type").clone();
        if let Some(description) = schema.remove("description") {
            parameter["description"] = description;
        }
        // OpenAPI 3.0 allows nothing beside a reference, and the numbers of a query are too small to need a format.
        let is_reference = schema.contains_key("$ref");
        schema.retain(|key, _| if is_reference { key == "$ref" } else { key != "format" });
        parameter["schema"] = schema.into();
        parameter
    };
    route.parameters.iter().map(parameter).collect()
}

fn response(description: &str, schema: &Schema) -> Value {
    json!({ "description": description, "content": content(schema) })
}

fn content(schema: &Schema) -> Value {
    json!({ "application/json": { "schema": schema } })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_in_the_docs_is_current() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/openapi.json");
        if std::env::var_os("UPDATE_OPENAPI").is_some() {
            std::fs::write(path, &*DOCUMENT).unwrap();
        }
        assert!(
            std::fs::read_to_string(path).unwrap() == *DOCUMENT,
            "docs/openapi.json is out of date: run 'UPDATE_OPENAPI=1 cargo test -p pstorage-http openapi'"
        );
    }
}
