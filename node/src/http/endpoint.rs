//! A handler together with its part of the OpenAPI document.
//!
//! Handlers are passed to axum as a type-erased [`BoxedHandler`], to save compile time. If axum
//! sees a handler's concrete type, it instantiates several generic types for that handler. For each
//! of those types, the compiler checks again that the handler's future is `Send`. These checks can
//! take half of this crate's compile time.

use std::sync::{Arc, LazyLock};

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::{IntoResponse, Response};
use axum::routing::MethodFilter;
use futures_util::future::BoxFuture;
use utoipa::__dev::SchemaReferences;
use utoipa::openapi::path::Operation;
use utoipa::openapi::{HttpMethod, RefOr, Schema};

use super::api_response::ApiRejection;
use super::request_fields::DocumentedInput;
use crate::app::App;

type BoxedHandlerFuture = BoxFuture<'static, Response>;

#[derive(Clone)]
pub struct BoxedHandler(Arc<dyn Fn(Request, Arc<App>) -> BoxedHandlerFuture + Send + Sync>);

/// Hides a handler's type from axum.
pub fn boxed<T, H: Handler<T, Arc<App>, Future = BoxedHandlerFuture>>(handler: H) -> BoxedHandler {
    BoxedHandler(Arc::new(move |request, app| {
        handler.clone().call(request, app)
    }))
}

impl Handler<(), Arc<App>> for BoxedHandler {
    type Future = BoxedHandlerFuture;

    fn call(self, request: Request, app: Arc<App>) -> BoxedHandlerFuture {
        (self.0)(request, app)
    }
}

pub struct DocumentedHandler {
    pub handler: BoxedHandler,
    pub path: String,
    pub methods: Vec<HttpMethod>,
    /// `operation` and `add_schemas` are functions, so that the OpenAPI document is built only when
    /// it is requested.
    pub operation: fn() -> Operation,
    pub add_schemas: fn(&mut Vec<(String, RefOr<Schema>)>),
}

impl DocumentedHandler {
    /// `P` is the type that `#[utoipa::path]` generates beside a handler.
    #[must_use]
    pub fn new<P: utoipa::Path + SchemaReferences>(handler: BoxedHandler) -> Self {
        Self {
            handler,
            path: P::path(),
            methods: P::methods(),
            operation: P::operation,
            add_schemas: P::schemas,
        }
    }

    /// Returns the handler, preceded by a check that rejects a query or a body that it never reads.
    #[must_use]
    pub fn handler_with_input_check(&self) -> BoxedHandler {
        let operation = self.operation;
        let input = Arc::new(LazyLock::new(move || DocumentedInput::of(&operation())));
        let handler = self.handler.clone();

        BoxedHandler(Arc::new(move |request, app| -> BoxedHandlerFuture {
            let input = input.clone();
            let handler = handler.clone();
            Box::pin(async move {
                let input: DocumentedInput = **input;
                match input.check(request).await {
                    Ok(request) => (handler.0)(request, app).await,
                    Err(refusal) => ApiRejection(refusal).into_response(),
                }
            })
        }))
    }

    pub fn method_filters(&self) -> impl Iterator<Item = MethodFilter> {
        self.methods.iter().map(|method| match method {
            HttpMethod::Get => MethodFilter::GET,
            HttpMethod::Post => MethodFilter::POST,
            HttpMethod::Put => MethodFilter::PUT,
            HttpMethod::Delete => MethodFilter::DELETE,
            HttpMethod::Options => MethodFilter::OPTIONS,
            HttpMethod::Head => MethodFilter::HEAD,
            HttpMethod::Patch => MethodFilter::PATCH,
            HttpMethod::Trace => MethodFilter::TRACE,
        })
    }
}

/// Builds a list of [`DocumentedHandler`]s. Each argument is written as `module::handler`, and
/// names a function that has `#[utoipa::path]`.
macro_rules! endpoints {
    ($($module:ident::$handler:ident),+ $(,)?) => {
        vec![$($crate::http::endpoint::DocumentedHandler::new::<pastey::paste!($module::[<__path_ $handler>])>(
            $crate::http::endpoint::boxed($module::$handler),
        )),+]
    };
}

pub(crate) use endpoints;
