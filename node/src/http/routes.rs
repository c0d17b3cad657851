//! The route table. Each API adds its paths together with their handlers and their
//! [`RouteOptions`]. Routes are grouped into named areas, which become the tags of the OpenAPI
//! document.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::routing::{MethodRouter, on};
use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use utoipa::openapi::OpenApi;

use super::connection_info::ConnectionInfo;
use super::endpoint::DocumentedHandler;
use super::route_options::RouteOptions;
use crate::app::App;

type RawHandler = dyn Fn(Arc<App>, Request<Incoming>, ConnectionInfo) -> BoxFuture<'static, Response<Body>>
    + Send
    + Sync;

pub struct RouteEntry {
    /// The route's name in metrics and logs.
    pub name: Cow<'static, str>,
    pub options: RouteOptions,
    /// Without a raw handler, the request goes to axum's router.
    pub raw_handler: Option<Box<RawHandler>>,
}

#[must_use]
pub struct Routes {
    pub router: Router<Arc<App>>,
    /// All methods of a path share the same options.
    pub by_path: BTreeMap<String, RouteEntry>,
    /// The endpoints for the OpenAPI document, each with the name of its area.
    documented: Vec<(&'static str, DocumentedHandler)>,
    current_area: &'static str,
    current_options: RouteOptions,
}

impl Default for Routes {
    fn default() -> Self {
        Self {
            router: Router::new(),
            by_path: BTreeMap::new(),
            documented: Vec::new(),
            current_area: "none",
            current_options: RouteOptions::PLAIN,
        }
    }
}

impl Routes {
    /// Sets the area and the options of the routes that are added next.
    pub fn current_area(self, area: &'static str, options: RouteOptions) -> Self {
        Self {
            current_area: area,
            current_options: options,
            ..self
        }
    }

    /// Adds handlers that the OpenAPI document lists under their area.
    pub fn endpoint(self, endpoints: Vec<DocumentedHandler>) -> Self {
        let options = self.current_options;
        self.endpoint_with(endpoints, options)
    }

    pub fn endpoint_with(
        mut self,
        endpoints: Vec<DocumentedHandler>,
        options: RouteOptions,
    ) -> Self {
        for endpoint in endpoints {
            let path = &endpoint.path;
            let handler = endpoint.handler_with_input_check();
            for method in endpoint.method_filters() {
                self.router = self.router.route(path, on(method, handler.clone()));
            }

            self.by_path.insert(
                path.clone(),
                RouteEntry {
                    name: path.clone().into(),
                    options,
                    raw_handler: None,
                },
            );
            self.documented.push((self.current_area, endpoint));
        }

        self
    }

    /// Builds the paths and schemas of the OpenAPI document.
    #[must_use]
    pub fn document(&self) -> OpenApi {
        let mut document = OpenApi::default();
        let mut schemas = Vec::new();
        for (area, endpoint) in &self.documented {
            let mut operation = (endpoint.operation)();
            operation.tags = Some(vec![(*area).to_owned()]);
            operation.operation_id = operation.operation_id.map(|id| format!("{area}_{id}"));
            document
                .paths
                .add_path_operation(&endpoint.path, endpoint.methods.clone(), operation);
            (endpoint.add_schemas)(&mut schemas);
        }

        document
            .components
            .get_or_insert_default()
            .schemas
            .extend(schemas);
        document
    }

    /// Adds a handler that the OpenAPI document leaves out. Metrics name it after its area.
    pub fn route(self, path: &str, handler: MethodRouter<Arc<App>>) -> Self {
        Self {
            router: self.router.route(path, handler),
            ..self
        }
        .insert(path, None)
    }

    /// Like [`Self::route`], but the handler receives the request with its body unread, for example
    /// to upgrade it. Such a handler must apply its own limits.
    pub fn raw<F: Future<Output = Response<Body>> + Send + 'static>(
        self,
        path: &str,
        handler: impl Fn(Arc<App>, Request<Incoming>, ConnectionInfo) -> F + Send + Sync + 'static,
    ) -> Self {
        self.insert(
            path,
            Some(Box::new(move |app, request, peer| {
                Box::pin(handler(app, request, peer))
            })),
        )
    }

    /// Applies the current options to unknown paths below a prefix, so that their 404 uses the
    /// error format of this area.
    pub fn fallback_below(self, prefix: &str) -> Self {
        Self {
            current_area: "none",
            ..self
        }
        .insert(&format!("{prefix}/{{*rest}}"), None)
    }

    fn insert(mut self, path: &str, raw: Option<Box<RawHandler>>) -> Self {
        self.by_path.insert(
            path.to_owned(),
            RouteEntry {
                name: self.current_area.into(),
                options: self.current_options,
                raw_handler: raw,
            },
        );
        self
    }
}
