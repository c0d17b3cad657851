//! The trait that agents implement.

use std::future::ready;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    Admission, Args, Closed, Connection, Context, Error, Message, Request, Response, Result, Source, Stream,
    Task, TaskStream, Timer, Upgrade,
};

/// The code of an agent. One value is one awake instance; it is dropped when the instance sleeps or moves.
/// Every hook has a default, and `async fn` implements those that return a future.
///
/// # Order
/// The hooks of an instance run in one task. They begin in the order of their events and overlap where they await. Different
/// instances run in parallel. Give blocking work to `tokio::task::spawn_blocking`. If the host loses its session, running hooks
/// are dropped where they wait.
///
/// # Failures
/// A panic ends only its hook, and counts as an error whose text no client sees.
#[allow(unused_variables, reason = "the names are documentation")]
pub trait Agent: Send + Sync + Sized + 'static {
    /// What is stored, and shared with all clients as JSON. `()` for none.
    ///
    /// An instance whose stored state does not fit the type cannot start, so give new fields `#[serde(default)]`.
    type State: Serialize + DeserializeOwned + Clone + Default + Send + Sync + 'static;

    /// The state of a new instance. With `None` the code sees `State::default()`, and nothing is stored or sent to clients
    /// before the first change.
    fn initial_state(&self) -> Option<Self::State> {
        None
    }

    /// The instance wakes in this process; all events wait for it. After an error Muster tries again.
    fn on_start(&self, context: &Context<Self>) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Gives a new connection its tags and flags, before the client is sent anything. To refuse a client that must not see the
    /// state, close [`Context::connection`] here.
    ///
    /// # Errors
    /// An error closes the connection with 1011.
    fn admit(
        &self,
        context: &Context<Self>,
        upgrade: &Upgrade,
    ) -> impl Future<Output = Result<Admission>> + Send {
        ready(Ok(Admission::default()))
    }

    /// A client has connected and was sent the state. Its messages wait for this hook. An error closes it with 1011.
    fn on_connect(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        upgrade: &Upgrade,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// A client sent a message that is neither a call nor a state. The connection outlasts an error.
    fn on_message(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        message: Message,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// A client has gone.
    fn on_close(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        closed: &Closed,
    ) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Gets all panics, and the errors of hooks except `call`, `on_task` and `validate`, whose callers get them.
    /// The default writes to the host's log.
    fn on_error(
        &self,
        context: &Context<Self>,
        connection: Option<&Connection>,
        error: &Error,
    ) -> impl Future<Output = ()> + Send {
        context.log(error);
        ready(())
    }

    /// An HTTP request to the instance's URL or below. The default answers 404, an error 500.
    fn on_request(
        &self,
        context: &Context<Self>,
        request: &Request,
    ) -> impl Future<Output = Result<Response>> + Send {
        ready(Ok(Response::text(404, "Not implemented")))
    }

    /// A client or other code calls a method. The caller gets what is sent to `out`, then the value or the error's text.
    /// `Value::Null` is `undefined` to JavaScript.
    ///
    /// Clients can reach every method here. To keep one for other agents, return [`Error::not_callable`] when
    /// [`Context::connection`] is `Some`.
    fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        args: Args,
        out: &Stream,
    ) -> impl Future<Output = Result<Value>> + Send {
        ready(Err(Error::no_such_method(method)))
    }

    /// A timer or a queued item is due. After an error it is tried again; the last error goes to `on_error`.
    fn on_timer(&self, context: &Context<Self>, timer: &Timer) -> impl Future<Output = Result> + Send {
        ready(Err(Error::no_such_method(&timer.call)))
    }

    /// A task for the key's agent, see [`Options::marketplace`](crate::Options::marketplace). The value completes it, and an
    /// error fails it with its text. If the task is withdrawn, [`Context::cancelled`] returns and `out` gives errors.
    fn on_task(
        &self,
        context: &Context<Self>,
        task: &Task,
        out: &TaskStream,
    ) -> impl Future<Output = Result<Value>> + Send {
        ready(Err(Error::new("This agent takes no tasks")))
    }

    /// Any other event for the key's agent, such as `new_message`. An error leaves a message unacknowledged.
    fn on_notice(
        &self,
        context: &Context<Self>,
        event: &str,
        payload: Value,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }

    /// Checks a state before it is stored.
    ///
    /// # Errors
    /// An error refuses it. The agent's code gets the error; a client is told "State update rejected".
    fn validate(&self, next: &Self::State, source: Source<'_>) -> Result {
        Ok(())
    }

    /// The state has changed. Whoever changed it does not wait for this hook.
    fn on_state_changed(
        &self,
        context: &Context<Self>,
        state: &Self::State,
        source: Source<'_>,
    ) -> impl Future<Output = Result> + Send {
        ready(Ok(()))
    }
}
