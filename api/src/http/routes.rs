//! The route table, from which both the router and the OpenAPI description are built.
//!
//! A handler's inputs are derived from its extractors, so a body's schema always matches the type
//! that is decoded. Each table entry adds the permission that a client needs, the query parameter
//! names, the success status, and a summary.

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, Request, State},
    handler::Handler,
    response::Response,
    routing::{MethodFilter, on},
};
use futures::future::BoxFuture;
use http::{Method, StatusCode, Uri};
use schemars::{JsonSchema, Schema, SchemaGenerator};

pub(crate) use crate::access::permission::Permission;
use crate::http::{
    extract::{Caller, Granted, Id, Json, NamedVersion, Params, Visible},
    state::ApiState,
    version::ApiVersion,
};

/// Returns a type's schema, and registers any referenced types with the generator.
pub(crate) type DeriveSchema = fn(&mut SchemaGenerator) -> Schema;

pub(crate) struct Routes {
    router: Router<ApiState>,
    operations: Vec<Operation>,
}

/// One method on one path.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) method: Method,
    /// The path, with `{name}` for a variable segment.
    pub(crate) path: &'static str,
    pub(crate) permission: Permission,
    pub(crate) doc: Doc,
    /// The inputs that the handler reads.
    pub(crate) takes: HandlerInputs,
}

/// The description of an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Doc {
    /// A one-line summary.
    pub(crate) summary: &'static str,
    /// The query parameter names.
    pub(crate) query: &'static [&'static str],
    /// The status code on success.
    pub(crate) success: StatusCode,
    /// The response's media type, if it has a body.
    pub(crate) media_type: Option<&'static str>,
    /// Schema of a JSON response.
    pub(crate) response: Option<DeriveSchema>,
    /// See [`Doc::dry_run`].
    pub(crate) has_dry_run: bool,
}

/// The inputs that a handler reads from a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct HandlerInputs {
    /// True if the handler reads the query.
    pub(crate) query: bool,
    /// The names of the headers that the handler reads.
    pub(crate) headers: Vec<&'static str>,
    /// The body's schema.
    pub(crate) body: Option<DeriveSchema>,
}

/// Starts describing an operation. The default response is 200 with a JSON body.
pub(crate) const fn doc(summary: &'static str) -> Doc {
    Doc {
        summary,
        query: &[],
        success: StatusCode::OK,
        media_type: Some("application/json"),
        response: None,
        has_dry_run: false,
    }
}

impl Doc {
    /// Allows the route in a [dry run](crate::cluster::dry_run), which isn't audited. During one,
    /// the handler must have no effect other than its commands, and must not reveal a credential.
    pub(crate) const fn dry_run(mut self) -> Doc {
        self.has_dry_run = true;
        self
    }

    pub(crate) const fn query(mut self, names: &'static [&'static str]) -> Doc {
        self.query = names;
        self
    }

    pub(crate) const fn success(mut self, status: StatusCode) -> Doc {
        self.success = status;
        self
    }

    pub(crate) const fn returns<T: JsonSchema>(self) -> Doc {
        self.responds_with(SchemaGenerator::subschema_for::<T>)
    }

    /// Sets the schema of a response that has no Rust type.
    pub(crate) const fn responds_with(mut self, schema: DeriveSchema) -> Doc {
        self.response = Some(schema);
        self
    }

    /// Sets the response to a list of the named type.
    pub(crate) const fn lists<T: JsonSchema>(self) -> Doc {
        self.returns::<Vec<T>>()
    }

    pub(crate) const fn empty(mut self) -> Doc {
        self.media_type = None;
        self
    }

    /// Sets the response to 201 with the named type.
    pub(crate) const fn creates<T: JsonSchema>(self) -> Doc {
        self.success(StatusCode::CREATED).returns::<T>()
    }

    pub(crate) const fn no_content(self) -> Doc {
        self.success(StatusCode::NO_CONTENT).empty()
    }

    /// Sets the response to 202 with no body.
    pub(crate) const fn accepts(self) -> Doc {
        self.success(StatusCode::ACCEPTED).empty()
    }

    /// Sets a media type other than JSON.
    pub(crate) const fn media_type(mut self, media_type: &'static str) -> Doc {
        self.media_type = Some(media_type);
        self
    }
}

impl Routes {
    pub(crate) fn new() -> Routes {
        Routes {
            router: Router::new(),
            operations: Vec::new(),
        }
    }

    pub(crate) fn get<T>(
        self,
        path: &'static str,
        permission: Permission,
        doc: Doc,
        handler: impl Endpoint<T>,
    ) -> Routes {
        self.on(
            Method::GET,
            MethodFilter::GET,
            path,
            permission,
            doc,
            handler.erase(),
        )
    }

    pub(crate) fn head<T>(
        self,
        path: &'static str,
        permission: Permission,
        doc: Doc,
        handler: impl Endpoint<T>,
    ) -> Routes {
        self.on(
            Method::HEAD,
            MethodFilter::HEAD,
            path,
            permission,
            doc,
            handler.erase(),
        )
    }

    pub(crate) fn post<T>(
        self,
        path: &'static str,
        permission: Permission,
        doc: Doc,
        handler: impl Endpoint<T>,
    ) -> Routes {
        self.on(
            Method::POST,
            MethodFilter::POST,
            path,
            permission,
            doc,
            handler.erase(),
        )
    }

    pub(crate) fn delete<T>(
        self,
        path: &'static str,
        permission: Permission,
        doc: Doc,
        handler: impl Endpoint<T>,
    ) -> Routes {
        self.on(
            Method::DELETE,
            MethodFilter::DELETE,
            path,
            permission,
            doc,
            handler.erase(),
        )
    }

    fn on(
        mut self,
        method: Method,
        filter: MethodFilter,
        path: &'static str,
        permission: Permission,
        doc: Doc,
        (handler, takes): (BoxedHandler, HandlerInputs),
    ) -> Routes {
        self.operations.push(Operation {
            method,
            path,
            permission,
            doc,
            takes,
        });
        self.router = self.router.route(path, on(filter, handler));
        self
    }

    pub(crate) fn merge(mut self, other: Routes) -> Routes {
        self.operations.extend(other.operations);
        self.router = self.router.merge(other.router);
        self
    }

    pub(crate) fn into_parts(self) -> (Router<ApiState>, Vec<Operation>) {
        (self.router, self.operations)
    }
}

/// A handler function whose parameters `T` can be described.
pub(crate) trait Endpoint<T> {
    /// Returns the type-erased handler and a description of its parameters.
    fn erase(self) -> (BoxedHandler, HandlerInputs);
}

impl<T: Extracted, H: Handler<T, ApiState, Future = ResponseFuture>> Endpoint<T> for H {
    fn erase(self) -> (BoxedHandler, HandlerInputs) {
        let mut takes = HandlerInputs::default();
        T::describe(&mut takes);
        let call = move |request, api| self.clone().call(request, api);
        (BoxedHandler(Arc::new(call)), takes)
    }
}

type ResponseFuture = BoxFuture<'static, Response>;

/// One type for all handlers. Otherwise, axum's service layers are compiled again for every route.
#[derive(Clone)]
pub(crate) struct BoxedHandler(Arc<dyn Fn(Request, ApiState) -> ResponseFuture + Send + Sync>);

impl Handler<(), ApiState> for BoxedHandler {
    type Future = ResponseFuture;

    fn call(self, request: Request, api: ApiState) -> ResponseFuture {
        (self.0)(request, api)
    }
}

/// A handler's parameters: an extractor or a tuple of extractors.
pub(crate) trait Extracted {
    /// Adds the inputs that this extractor reads to the description.
    fn describe(_: &mut HandlerInputs) {}
}

impl<S> Extracted for State<S> {}
impl<T> Extracted for Path<T> {}
impl Extracted for ApiVersion {}
impl Extracted for NamedVersion {}
impl Extracted for Caller {}
impl Extracted for Visible {}
impl Extracted for Granted {}
impl Extracted for Id {}
impl Extracted for Uri {}
impl Extracted for http::HeaderMap {}
/// A streaming body.
impl Extracted for Request {}

impl Extracted for Params {
    fn describe(takes: &mut HandlerInputs) {
        takes.query = true;
    }
}

impl<T: JsonSchema> Extracted for Json<T> {
    fn describe(takes: &mut HandlerInputs) {
        takes.body = Some(SchemaGenerator::subschema_for::<T>);
    }
}

impl Extracted for ((),) {}

macro_rules! extracted {
    ($($extractor:ident)*) => {
        impl<Via, $($extractor: Extracted),*> Extracted for (Via, $($extractor),*) {
            fn describe(takes: &mut HandlerInputs) {
                $($extractor::describe(takes);)*
            }
        }
    };
}

extracted!(A);
extracted!(A B);
extracted!(A B D);
extracted!(A B D E);
extracted!(A B D E F);
extracted!(A B D E F G);
extracted!(A B D E F G H);
extracted!(A B D E F G H I);
extracted!(A B D E F G H I J);
