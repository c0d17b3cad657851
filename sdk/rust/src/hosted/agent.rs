//! The trait that agents implement.

use std::future::ready;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    Admission, Args, Closed, Connection, Context, Error, Message, Request, Response, Result,
    Source, Stream, Task, TaskStream, Timer, Upgrade,
};

/// The behaviour of a hosted agent.
///
/// Each value of the type is one running instance. The value is dropped when the instance goes to sleep or moves to
/// another host. Every hook has a default implementation. Use `async fn` to implement hooks that return a future.
///
/// # Order
///
/// All hooks of an instance run in one Tokio task. They start in the order of their events, and interleave at await
/// points. Different instances run in parallel. Run blocking work with `tokio::task::spawn_blocking`. If the host
/// loses its session, running hooks are dropped at their current await point.
///
/// # Failures
///
/// A panic ends only the hook that panicked. It is treated as an error, but clients never see the panic message.
#[allow(unused_variables, reason = "the names are documentation")]
pub trait Agent: Send + Sync + Sized + 'static {
    /// The state that Muster stores and sends to all clients as JSON. Use `()` if the agent has no state.
    ///
    /// An instance cannot start if its stored state does not match this type, so add `#[serde(default)]` to new
    /// fields.
    type State: Serialize + DeserializeOwned + Clone + Default + Send + Sync + 'static;

    /// Returns the state of a new instance.
    ///
    /// If this hook returns `None`, the instance uses `State::default()`. In that case, no state is stored or sent
    /// to clients until the first change.
    fn initial_state(&self) -> Option<Self::State> {
        None
    }

    /// Called when the instance is loaded into this process. No other event is handled until this hook finishes. If
    /// the hook fails, Muster tries to start the instance again.
    fn on_start(&self, context: &Context<Self>) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Returns the tags and flags for a new connection.
    ///
    /// This hook runs before any data is sent to the client. To reject a client before it sees the state, close
    /// [`Context::connection`] in this hook.
    ///
    /// # Errors
    ///
    /// If the hook returns an error, the connection is closed with code 1011.
    fn admit(
        &self,
        context: &Context<Self>,
        upgrade: &Upgrade,
    ) -> impl Future<Output = Result<Admission>> + Send {
        ready(Ok(Admission::default()))
    }

    /// Called after a client has connected and the state has been sent to it.
    ///
    /// Messages from that client are delivered after this hook finishes. An error closes the connection with code
    /// 1011.
    fn on_connect(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        upgrade: &Upgrade,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Called when a client sends a message other than a method call or a state update. The connection stays open
    /// if this hook fails.
    fn on_message(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        message: Message,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Called when a client's connection closes.
    fn on_close(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        closed: &Closed,
    ) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Called when a hook panics or returns an error.
    ///
    /// Errors from `call`, `on_task` and `validate` are returned to their callers instead. The default
    /// implementation writes to the host's log.
    fn on_error(
        &self,
        context: &Context<Self>,
        connection: Option<&Connection>,
        error: &Error,
    ) -> impl Future<Output = ()> + Send {
        context.log(error);
        ready(())
    }

    /// Handles an HTTP request to the instance's URL or to a path below it. The default implementation responds
    /// with 404. An error produces a 500 response.
    fn on_request(
        &self,
        context: &Context<Self>,
        request: &Request,
    ) -> impl Future<Output = Result<Response>> + Send {
        ready(Ok(Response::text(404, "Not implemented")))
    }

    /// Handles a method call from a client or another agent.
    ///
    /// The caller receives the chunks that you send to `out`, followed by the return value or the error message.
    /// JavaScript callers receive `Value::Null` as `undefined`.
    ///
    /// Clients can call every method that this hook handles. To restrict a method to other agents, return
    /// [`Error::not_callable`] when [`Context::connection`] is `Some`.
    fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        args: Args,
        out: &Stream,
    ) -> impl Future<Output = Result<Value>> + Send {
        ready(Err(Error::no_such_method(method)))
    }

    /// Called when a timer or a queued item is due. A failed call is retried. If all tries fail, the last error is
    /// passed to `on_error`.
    fn on_timer(
        &self,
        context: &Context<Self>,
        timer: &Timer,
    ) -> impl Future<Output = Result> + Send {
        ready(Err(Error::no_such_method(&timer.call)))
    }

    /// Handles a task for the host's agent account. See [`Options::marketplace`](crate::Options::marketplace).
    ///
    /// Return a value to complete the task, or an error to fail it with that message. If the task is withdrawn from
    /// this instance, [`Context::cancelled`] returns and writes to `out` fail.
    fn on_task(
        &self,
        context: &Context<Self>,
        task: &Task,
        out: &TaskStream,
    ) -> impl Future<Output = Result<Value>> + Send {
        ready(Err(Error::new(
            "This agent does not accept tasks, because it does not implement `on_task`",
        )))
    }

    /// Receives the other events for the host's agent account, such as `new_message`. If this hook fails, the
    /// message is not acknowledged.
    fn on_notice(
        &self,
        context: &Context<Self>,
        event: &str,
        payload: Value,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Validates a new state before it is stored.
    ///
    /// # Errors
    ///
    /// Return an error to reject the state. If the agent made the change, it receives your error. If a client made
    /// the change, it receives "State update rejected".
    fn validate(&self, next: &Self::State, source: Source<'_>) -> Result {
        Ok(())
    }

    /// Called after the state has changed. The code that changed the state does not wait for this hook.
    fn on_state_changed(
        &self,
        context: &Context<Self>,
        state: &Self::State,
        source: Source<'_>,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }
}
