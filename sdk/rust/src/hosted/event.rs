//! Handles one event that Muster sends to a hosted agent, such as a client's message. This module
//! calls the matching method (hook) of the `Agent` trait, and reports the result to Muster in a
//! `done` frame.
//!
//! In a frame, `t` is the type of the event, and `c` is the number of the client connection.

use std::future::poll_fn;
use std::mem::take;
use std::pin::pin;
use std::sync::Once;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::{Value, json};

use super::agent::{Agent, Context, EventCause};
use super::call::{Args, Stream};
use super::connection::{Admission, Closed, Connection, Upgrade};
use super::duplicate_timers::handle_duplicate_timers;
use super::frame::{IncomingFrame, ListedConnection, OutgoingFrame};
use super::http::Request;
use super::state::READONLY;
use super::task::{Task, TaskStream};
use super::timer::Timer;
use crate::client::files::transfers::HANDLER_TASK_ID;
use crate::error::{Error, GENERIC_FAILURE_MESSAGE, Result, catch_panic};

/// How long a hook may run before the log reports that it holds up other work.
const SLOW_HOOK: Duration = Duration::from_secs(15 * 60);

pub async fn start<A: Agent>(agent: &A, context: &Context<A>) {
    let hook = catch_panic(async { agent.on_start(context).await });
    match watch_hook(
        context,
        "on_start",
        "The instance's clients and timers",
        hook,
    )
    .await
    {
        Ok(()) => {
            handle_duplicate_timers(context).await;
            // Event 0 stands for the start of the instance.
            context.sender().notify(OutgoingFrame::done(0));
        }
        Err(error) => {
            report(agent, context, &error).await;
            context
                .sender()
                .end(OutgoingFrame::done(0).with("error", GENERIC_FAILURE_MESSAGE));
        }
    }
}

pub async fn job<A: Agent>(agent: &A, context: &Context<A>, job: BoxFuture<'static, Result>) {
    let _awake = context.keep_alive();
    if let Err(error) = catch_panic(job).await {
        report(agent, context, &error).await;
    }
}

/// Returns the connection that an event belongs to. A `connect` event adds the connection to the
/// instance, and a `closed` event removes it.
pub fn connection_of<A: Agent>(context: &Context<A>, frame: &IncomingFrame) -> Option<Connection> {
    let number = frame.c?;
    if frame.t == "closed" {
        return context.remove_connection(number);
    }

    if frame.t == "connect" {
        let id = frame.id.clone();
        let url = frame.url.clone();
        let caller = frame.caller.clone();
        context.add_connections(vec![ListedConnection {
            c: number,
            id,
            url,
            caller,
            ..ListedConnection::default()
        }]);
    }

    // Return `None` if the agent has closed the connection, so that the client's remaining events
    // are not delivered.
    context
        .shared
        .connections
        .lock()
        .get(&number)
        .filter(|connection| connection.is_open())
        .cloned()
}

pub async fn handle<A: Agent>(
    agent: &A,
    context: &Context<A>,
    event: u64,
    mut frame: Box<IncomingFrame>,
) {
    let sender = context.sender();
    let done = catch_panic(run_hook(agent, context, event, &mut frame)).await;
    let Err(error) = done.and_then(|done| sender.send_control(done)) else {
        return;
    };

    // Choose the error message for the caller, and decide whether to call the `on_error` hook. For
    // a timer, `on_error` is called only after the last try.
    let full_message = error.full_message();
    let (public_message, is_reported) = match frame.t.as_str() {
        "task" if !error.is_panic() => (full_message.as_str(), false),
        "call" | "task" => (error.public_text(), false),
        "write" if context.connection().is_some_and(Connection::is_readonly) => (READONLY, false),
        "write" => ("State update rejected", false),
        "timer" => (GENERIC_FAILURE_MESSAGE, frame.last),
        _ => (GENERIC_FAILURE_MESSAGE, !context.is_cancelled()),
    };
    if is_reported || error.is_panic() {
        report(agent, context, &error).await;
    }
    // The event has failed. If it was a `connect` or `closed` event, free the connection's id. A
    // failed `connect` may find that a `closed` event has already removed the connection. In that
    // case, the `closed` event frees the id, after `on_close` has finished.
    if let ("connect", Some(number)) = (frame.t.as_str(), frame.c)
        && let Some(connection) = context.remove_connection(number)
    {
        context.shared.connection_ids.release(&connection);
    }
    if let ("closed", Some(connection)) = (frame.t.as_str(), context.connection()) {
        context.shared.connection_ids.release(connection);
    }
    // The details say which text of the error a client of another owner may read.
    if frame.t == "task" && !error.is_panic() {
        let details = json!({ "details": error.to_failure_report(None)["details"] });
        sender.notify(OutgoingFrame::part(event).with("value", details));
    }
    sender.fail(event, public_message);
}

/// Runs the hook for an event, and returns the `done` frame if the hook succeeds.
async fn run_hook<A: Agent>(
    agent: &A,
    context: &Context<A>,
    event: u64,
    frame: &mut IncomingFrame,
) -> Result<OutgoingFrame> {
    let done = OutgoingFrame::done(event);
    let unless_null = |value: Value| (!value.is_null()).then_some(value);
    match (
        frame.t.as_str(),
        context.connection(),
        &context.cause.reply_stream,
    ) {
        ("connect" | "message" | "closed", None, _) => {}
        // The calling client has disconnected. Reject its call, because a hook that sees no
        // connection would assume that another agent is calling.
        ("call" | "write", None, _) if frame.c.is_some() => {
            return Err(Error::new("Connection is closed"));
        }
        ("connect", Some(connection), _) => {
            let upgrade = Upgrade {
                url: take(&mut frame.url),
                headers: take(&mut frame.headers),
            };
            let admission = agent.admit(context, &upgrade).await?;
            open_connection(agent, context, event, connection, admission, &upgrade).await?;
        }
        ("message", Some(connection), _) => {
            agent
                .on_message(context, connection, frame.take_message()?)
                .await?
        }
        ("write", Some(connection), _) => context.accept_write(connection, &frame.value)?,
        ("closed", Some(connection), _) => {
            if let Some(error) = &frame.error {
                report(agent, context, &Error::new(error)).await;
            }
            let closed = Closed {
                code: frame.code,
                reason: take(&mut frame.reason),
                clean: frame.clean,
            };
            close_connection(agent, context, connection, &closed).await;
        }
        ("call", _, Some(reply_stream)) => {
            let args = Args(take(&mut frame.args));
            let out = Stream::new(reply_stream.clone());
            let value = agent.call(context, &frame.method, args, &out).await?;
            if frame.c.is_none() && value.is_null() && out.has_chunks() {
                warn_of_lost_chunks(context, &frame.method);
            }
            return Ok(done.maybe("value", unless_null(value)));
        }
        ("request", _, Some(reply_stream)) => {
            let method = take(&mut frame.method);
            let url = take(&mut frame.url);
            let headers = take(&mut frame.headers);
            let request = Request {
                method,
                url,
                headers,
                body: frame.take_body()?,
            };
            return agent
                .on_request(context, &request)
                .await?
                .send(reply_stream)
                .await;
        }
        ("task", _, Some(reply_stream)) => {
            let task: Task = frame.task.read()?;
            let stream = TaskStream::new(reply_stream.clone());
            let hook = async { agent.on_task(context, &task, &stream).await };
            let output = HANDLER_TASK_ID.scope(task.id.clone(), hook).await?;
            return Ok(done.maybe("value", unless_null(output)));
        }
        ("timer", ..) => {
            let timer = Timer {
                attempt: frame.attempt,
                ..frame.entry.read()?
            };
            let hook = agent.on_timer(context, &timer);
            watch_hook(context, "on_timer", "The instance's other timers", hook).await?;
        }
        ("notice", ..) => run_notice(agent, context, &frame.event, frame.payload.read()?).await?,
        _ => {
            return Ok(done.with(
                "error",
                "this host does not support the event that Muster sent: upgrade the `muster-agents` crate",
            ));
        }
    }

    Ok(done)
}

/// Calls `on_connect` for a new connection. If the new connection replaces an older one with the
/// same id, `on_close` is called for the older connection first.
async fn open_connection<A: Agent>(
    agent: &A,
    context: &Context<A>,
    event: u64,
    connection: &Connection,
    admission: Admission,
    upgrade: &Upgrade,
) -> Result {
    // A client that the `admit` hook has rejected must not replace another client.
    if !connection.is_open() {
        return connection.admit(admission);
    }

    let claim = context.shared.connection_ids.claim(connection, event);
    if let Some(replaced) = &claim.replaced {
        context.remove_connection(replaced.number());
        replaced.close_as_replaced();
        if replaced == connection {
            return Ok(());
        }
    }

    let mut announced = claim.announced.lock().await;
    if let Some(old_connection) = announced.take() {
        let old_context = context.caused_by(EventCause {
            connection: Some(old_connection.clone()),
            ..EventCause::default()
        });
        // A panic in the old connection's hook must not fail the new connection.
        let hook = catch_panic(async {
            let closed = Closed::replaced();
            run_on_close(agent, &old_context, &old_connection, &closed).await;
            Ok(())
        });
        if let Err(error) = hook.await {
            report(agent, &old_context, &error).await;
        }
    }

    connection.admit(admission)?;
    if !connection.is_open() {
        return Ok(());
    }

    // Start `on_connect` while holding the lock, so that this connection's `on_close` cannot start
    // first. Release the lock as soon as `on_connect` has to wait. The hook may be waiting for the
    // connection to close, and `on_close` needs the lock.
    *announced = Some(connection.clone());
    let mut hook = pin!(agent.on_connect(context, connection, upgrade));
    let first_poll = poll_fn(|task_context| Poll::Ready(hook.as_mut().poll(task_context))).await;
    drop(announced);
    let result = match first_poll {
        Poll::Ready(result) => result,
        Poll::Pending => hook.await,
    };

    if result.is_err() || connection.is_rejected() {
        warn_of_sent_state(context, connection);
    }
    result
}

async fn run_notice<A: Agent>(
    agent: &A,
    context: &Context<A>,
    event: &str,
    payload: Value,
) -> Result {
    let hook = agent.on_notice(context, event, payload);
    watch_hook(
        context,
        "on_notice",
        "The agent's later messages and events",
        hook,
    )
    .await
}

async fn run_on_close<A: Agent>(
    agent: &A,
    context: &Context<A>,
    connection: &Connection,
    closed: &Closed,
) {
    let hook = agent.on_close(context, connection, closed);
    watch_hook(
        context,
        "on_close",
        "New connections with the same id",
        hook,
    )
    .await;
}

/// Runs a hook, and logs a line if it does not end. `waiting` names the work that it holds up.
async fn watch_hook<A: Agent, T>(
    context: &Context<A>,
    name: &str,
    waiting: &str,
    hook: impl Future<Output = T>,
) -> T {
    let mut hook = pin!(hook);
    if let Ok(result) = tokio::time::timeout(SLOW_HOOK, hook.as_mut()).await {
        return result;
    }

    context.log(format_args!(
        "{name} has been running for 15 minutes. {waiting} wait until it ends, so give its work a timeout."
    ));
    hook.await
}

/// Warns, once in the process, that a method's only output went to a caller that receives no chunks.
fn warn_of_lost_chunks<A: Agent>(context: &Context<A>, method: &str) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        context.log(format_args!(
            "{method:?} has sent chunks and returned no value. Only clients receive chunks, so the \
             calling agent got nothing. Return the result from the method."
        ));
    });
}

/// Warns that `on_connect` is too late to keep the state from a client.
fn warn_of_sent_state<A: Agent>(context: &Context<A>, connection: &Connection) {
    let has_state = size_of::<A::State>() > 0;
    let may_warn = &context.shared.may_warn_of_sent_state;
    if has_state && connection.is_protocol_enabled() && may_warn.swap(false, Ordering::Relaxed) {
        context.log(
            "on_connect has closed a connection or failed, but the client had already been sent the \
             state. If that hook checks access, move the check to `admit`.",
        );
    }
}

/// Calls `on_close`, unless a newer connection with the same id has replaced this connection. In
/// that case, `open_connection` calls the hook.
async fn close_connection<A: Agent>(
    agent: &A,
    context: &Context<A>,
    connection: &Connection,
    closed: &Closed,
) {
    let ids = &context.shared.connection_ids;
    let Some(announced) = ids.announced(connection) else {
        return agent.on_close(context, connection, closed).await;
    };

    let mut announced = announced.lock().await;
    if announced.take_if(|held| *held == *connection).is_some() {
        run_on_close(agent, context, connection, closed).await;
    }
    ids.release(connection);
}

async fn report<A: Agent>(agent: &A, context: &Context<A>, error: &Error) {
    let reported = catch_panic(async {
        agent.on_error(context, context.connection(), error).await;
        Ok(())
    });
    if let Err(panic) = reported.await {
        context.log(format_args!(
            "{error}. While handling that error, the `on_error` method {panic}"
        ));
    }
}
