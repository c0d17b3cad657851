//! The table of routes. Each door adds its paths with their handlers and their [`Needs`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::routing::MethodRouter;
use futures_util::future::BoxFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use utoipa::openapi::PathItem;
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};

use super::needs::Needs;
use super::peer::Peer;
use crate::app::App;

type Endpoint = UtoipaMethodRouter<Arc<App>>;
type RawHandler =
    dyn Fn(Arc<App>, Request<Incoming>, Peer) -> BoxFuture<'static, Response<Body>> + Send + Sync;

pub struct Route {
    /// For metrics and logs.
    pub name: Cow<'static, str>,
    pub needs: Needs,
    /// Without a raw handler, the request goes to axum's router.
    pub raw: Option<Box<RawHandler>>,
}

#[must_use]
pub struct Routes {
    pub router: OpenApiRouter<Arc<App>>,
    /// All methods of a path have the same needs.
    pub by_path: BTreeMap<String, Route>,
    area: &'static str,
    needs: Needs,
}

impl Default for Routes {
    fn default() -> Self {
        Self { router: OpenApiRouter::new(), by_path: BTreeMap::new(), area: "none", needs: Needs::PLAIN }
    }
}

impl Routes {
    /// Sets the name and the needs of the routes that follow.
    pub fn area(self, area: &'static str, needs: Needs) -> Self {
        Self { area, needs, ..self }
    }

    /// Adds handlers with `#[utoipa::path]`, which the OpenAPI document lists under their area.
    pub fn endpoint(self, endpoint: Endpoint) -> Self {
        let needs = self.needs;
        self.endpoint_with(endpoint, needs)
    }

    pub fn endpoint_with(mut self, mut endpoint: Endpoint, needs: Needs) -> Self {
        for (path, PathItem { get, put, post, delete, patch, .. }) in &mut endpoint.1.paths {
            for operation in [get, put, post, delete, patch].into_iter().flatten() {
                operation.tags = Some(vec![self.area.to_owned()]);
                operation.operation_id =
                    operation.operation_id.take().map(|id| format!("{}_{id}", self.area));
            }
            self.by_path.insert(path.clone(), Route { name: path.clone().into(), needs, raw: None });
        }
        Self { router: self.router.routes(endpoint), ..self }
    }

    /// Adds a handler that the OpenAPI document leaves out. Metrics name it after its area.
    pub fn route(self, path: &str, handler: MethodRouter<Arc<App>>) -> Self {
        Self { router: self.router.route(path, handler), ..self }.insert(path, None)
    }

    /// Like [`Self::route`], for a handler that takes the request unread, for example to upgrade it. Such a handler
    /// does its own admission.
    pub fn raw<F: Future<Output = Response<Body>> + Send + 'static>(
        self,
        path: &str,
        handler: impl Fn(Arc<App>, Request<Incoming>, Peer) -> F + Send + Sync + 'static,
    ) -> Self {
        self.insert(path, Some(Box::new(move |app, request, peer| Box::pin(handler(app, request, peer)))))
    }

    /// Gives the unknown paths below a prefix the needs of this area, so that their 404 has its form.
    pub fn unknown_below(self, prefix: &str) -> Self {
        Self { area: "none", ..self }.insert(&format!("{prefix}/{{*rest}}"), None)
    }

    fn insert(mut self, path: &str, raw: Option<Box<RawHandler>>) -> Self {
        self.by_path.insert(path.to_owned(), Route { name: self.area.into(), needs: self.needs, raw });
        self
    }
}
