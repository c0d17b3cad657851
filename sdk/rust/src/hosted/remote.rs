//! The handles for calling a hosted agent, either from another hosted agent or from the surrounding
//! program.
//!
//! Every call is sent to Muster, which forwards it to the process that runs the target instance.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::frame::{IncomingFrame, LazyJson, OutgoingFrame};
use super::http::{Request, Response};
use super::link::Link;
use super::sender::InstanceSender;
use crate::error::{Error, Result};

/// A handle for calling agents from outside an instance, for example in a web handler. The handle
/// stays valid when the host reconnects.
#[derive(Clone)]
pub struct Agents(Arc<Mutex<Arc<Link>>>);

impl Agents {
    /// Returns a handle for an instance of any class in the same account. The instance can run on
    /// any host.
    pub fn get(&self, class: &str, name: &str) -> Remote {
        Remote::new(Route::Host(self.clone()), 1, class, name)
    }

    pub(crate) fn new() -> Self {
        Self(Arc::default())
    }

    pub(crate) fn link(&self) -> Arc<Link> {
        self.0.lock().clone()
    }

    /// Replaces the `Link`, which holds the state of the current session with Muster, with an empty
    /// one. This stops the session's instances and fails its pending requests. Later requests wait
    /// until the next session is connected.
    pub(crate) fn renew_link(&self) {
        std::mem::take(&mut *self.0.lock()).ended.cancel();
    }
}

#[derive(Clone)]
pub enum Route {
    Instance(Arc<InstanceSender>),
    Host(Agents),
}

/// A handle for another instance. A call through the handle wakes the instance. Calls can be nested
/// up to eight levels deep.
#[derive(Clone)]
#[must_use]
pub struct Remote {
    route: Route,
    level: u32,
    class: String,
    name: String,
    props: Result<LazyJson>,
}

impl Remote {
    pub(crate) fn new(route: Route, level: u32, class: &str, name: &str) -> Self {
        Self {
            route,
            level,
            class: class.to_owned(),
            name: name.to_owned(),
            props: Ok(LazyJson::default()),
        }
    }

    /// Sets the value that [`Context::props`](crate::Context::props) returns if this handle wakes
    /// the instance.
    pub fn props(mut self, props: impl Serialize) -> Self {
        self.props = LazyJson::from_value(&props);
        self
    }

    /// Wakes the instance and waits until it has started.
    ///
    /// # Errors
    ///
    /// Fails if the instance is unreachable or cannot start. See [`Error::is_retryable`].
    pub async fn wake(&self) -> Result {
        self.ask(OutgoingFrame::ask("wake")).await.map(drop)
    }

    /// Calls a method. `args` is a tuple or a list, such as `()`, `(1,)` or `("a", 2)`.
    ///
    /// # Errors
    ///
    /// Fails if the method fails or its result does not match the requested type. Also fails for
    /// the same reasons as [`Remote::wake`].
    pub async fn call<T: DeserializeOwned>(&self, method: &str, args: impl Serialize) -> Result<T> {
        let request = OutgoingFrame::ask("call").with("method", method);
        let args = LazyJson::from_value(&args)?;
        let request = match args.text() {
            "null" => request.with("args", [(); 0]),
            list if list.starts_with('[') => request.json("args", &args),
            _ => {
                return Err(Error::new(
                    "the arguments must be a tuple or a list, such as `(1,)`",
                ));
            }
        };
        self.ask(request).await?.read()
    }

    /// Sends a request to the instance's `on_request` hook.
    ///
    /// # Errors
    ///
    /// Fails if the request is too large or the response is larger than 2 MiB. Also fails for the
    /// same reasons as [`Remote::wake`].
    pub async fn fetch(&self, request: &Request) -> Result<Response> {
        let Request {
            method,
            url,
            headers,
            body,
        } = request;
        let request = OutgoingFrame::ask("request")
            .with("method", method)
            .with("url", url)
            .with("headers", headers);
        let mut reply: IncomingFrame = self.ask(request.bytes(body)).await?.read()?;
        let mut response = Response::new(reply.status, reply.take_body()?);
        response.headers = reply.headers;
        Ok(response)
    }

    async fn ask(&self, request: OutgoingFrame) -> Result<LazyJson> {
        let props = self.props.as_ref().map_err(Error::clone)?;
        let request = request
            .with("class", &self.class)
            .with("name", &self.name)
            .with("level", self.level)
            .json("props", props);

        match &self.route {
            Route::Instance(sender) => sender.ask(request).await,
            Route::Host(agents) => {
                let link = agents.link();
                link.ask(request, |frame| {
                    link.encode(frame).map(|frame| link.push([frame]))
                })
                .await
            }
        }
    }
}
