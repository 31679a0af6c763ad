//! Binds a handler to a method and a path. The handler's signature decides both how a request is read and what the
//! OpenAPI document says, so the two can't differ.

use super::call::Call;
use super::input::{self, InputError, Query};
use super::problem::Problem;
use admin::operations::Created;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use web::{Answer, Request};

/// The query of a route; `()` if it has none.
pub trait Parameters: JsonSchema + Sized + 'static {
    /// The fields, in the order in which generated clients take them.
    const NAMES: &[&str];

    fn read(query: &Query) -> Result<Self, InputError>;
}

impl Parameters for () {
    const NAMES: &[&str] = &[];

    fn read(_: &Query) -> Result<(), InputError> {
        Ok(())
    }
}

pub trait Body: Sized + 'static {
    fn read(request: &Request) -> Result<Self, InputError>;

    fn schema(generator: &mut SchemaGenerator) -> Option<Schema>;
}

impl<T: DeserializeOwned + JsonSchema + 'static> Body for T {
    fn read(request: &Request) -> Result<T, InputError> {
        input::body(request)
    }

    fn schema(generator: &mut SchemaGenerator) -> Option<Schema> {
        Some(generator.subschema_for::<T>())
    }
}

pub struct NoBody;

impl Body for NoBody {
    fn read(_: &Request) -> Result<NoBody, InputError> {
        Ok(NoBody)
    }

    fn schema(_: &mut SchemaGenerator) -> Option<Schema> {
        None
    }
}

/// The reply of a route that offers CSV too.
pub enum JsonOrCsv<R> {
    Json(R),
    Csv(String),
}

fn json_answer(status: u16, reply: impl Serialize) -> Answer {
    Answer::new(status, "application/json", json!(reply).to_string().into_bytes())
}

type Handler<Q, B, R> = fn(&mut Call, Q, B) -> Result<R, Problem>;

pub struct Route {
    pub method: &'static str,
    pub path: &'static str,
    pub text: Text,
    pub parameters: &'static [&'static str],
    pub query_schema: fn(&mut SchemaGenerator) -> Schema,
    pub body_schema: fn(&mut SchemaGenerator) -> Option<Schema>,
    pub reply_schema: fn(&mut SchemaGenerator) -> Schema,
    handle: Box<dyn Fn(&mut Call, &Request) -> Result<Answer, Problem> + Send + Sync>,
}

/// What the document says of a route in words.
#[derive(Default)]
pub struct Text {
    pub tag: &'static str,
    pub id: &'static str,
    pub summary: &'static str,
    pub note: Option<&'static str>,
    /// For a creation, the meaning of 200.
    pub if_found: Option<&'static str>,
    pub offers_csv: bool,
}

impl Route {
    /// It answers 200.
    pub fn new<Q: Parameters, B: Body, R: Serialize + JsonSchema + 'static>(
        method: &'static str,
        path: &'static str,
        handler: Handler<Q, B, R>,
    ) -> Route {
        Route::answering::<Q, B, R>(method, path, move |call, query, body| {
            Ok(json_answer(200, handler(call, query, body)?))
        })
    }

    /// A GET that answers in the format that its query names.
    pub fn table<Q: Parameters, R: Serialize + JsonSchema + 'static>(
        path: &'static str,
        handler: Handler<Q, NoBody, JsonOrCsv<R>>,
    ) -> Route {
        let mut route = Route::answering::<Q, NoBody, R>("GET", path, move |call, query, body| {
            Ok(match handler(call, query, body)? {
                JsonOrCsv::Json(reply) => json_answer(200, reply),
                JsonOrCsv::Csv(text) => Answer::new(200, "text/csv; charset=utf-8", text.into_bytes()),
            })
        });
        route.text.offers_csv = true;
        route
    }

    /// A POST that answers 201, or 200 if it finds its result.
    pub fn creation<B: Body, R: Serialize + JsonSchema + 'static>(
        path: &'static str,
        handler: Handler<(), B, Created<R>>,
        if_found: &'static str,
    ) -> Route {
        let mut route = Route::answering::<(), B, R>("POST", path, move |call, (), body| {
            let Created { value, is_new } = handler(call, (), body)?;
            Ok(json_answer(if is_new { 201 } else { 200 }, value))
        });
        route.text.if_found = Some(if_found);
        route
    }

    /// `R` is what the handler answers as JSON.
    fn answering<Q: Parameters, B: Body, R: JsonSchema>(
        method: &'static str,
        path: &'static str,
        handler: impl Fn(&mut Call, Q, B) -> Result<Answer, Problem> + Send + Sync + 'static,
    ) -> Route {
        let handle = move |call: &mut Call, request: &Request| {
            let query = Q::read(&Query::parse(&request.query, Q::NAMES)?)?;
            handler(call, query, B::read(request)?)
        };
        Route {
            method,
            path,
            text: Text::default(),
            parameters: Q::NAMES,
            query_schema: Q::json_schema,
            body_schema: B::schema,
            reply_schema: SchemaGenerator::subschema_for::<R>,
            handle: Box::new(handle),
        }
    }

    pub fn named(self, tag: &'static str, id: &'static str) -> Route {
        Route { text: Text { tag, id, ..self.text }, ..self }
    }

    pub fn summary(self, summary: &'static str) -> Route {
        Route { text: Text { summary, ..self.text }, ..self }
    }

    pub fn note(self, note: &'static str) -> Route {
        Route { text: Text { note: Some(note), ..self.text }, ..self }
    }

    pub fn run(&self, call: &mut Call, request: &Request) -> Result<Answer, Problem> {
        // The master would refuse it too, but not a repetition that finds its work done.
        if call.rights.read_only && self.method != "GET" {
            return Err(Problem::ReadOnlyToken);
        }
        (self.handle)(call, request)
    }
}
