//! Turns each event into a call of its hook, and the hook's result into one `done`.

use std::mem::take;

use futures_util::future::BoxFuture;
use serde_json::Value;

use super::agent::Agent;
use super::call::{Args, Stream};
use super::connection::{Closed, Connection, Upgrade};
use super::context::Context;
use super::frame::{Incoming, Listed, Outgoing};
use super::http::Request;
use super::state::READONLY;
use super::task::TaskStream;
use super::timer::Timer;
use crate::error::{Error, FAILED, Result, contain};

pub async fn start<A: Agent>(agent: &A, context: &Context<A>) {
    match contain(async { agent.on_start(context).await }).await {
        Ok(()) => context.outlet().notify(Outgoing::done(0)),
        Err(error) => {
            report(agent, context, &error).await;
            context
                .outlet()
                .end(Outgoing::done(0).with("error", FAILED));
        }
    }
}

pub async fn job<A: Agent>(agent: &A, context: &Context<A>, job: BoxFuture<'static, Result>) {
    let _awake = context.keep_alive();
    if let Err(error) = contain(job).await {
        report(agent, context, &error).await;
    }
}

/// The connection that an event is about. `connect` adds it to the instance, and `closed` takes it away.
pub fn connection_of<A: Agent>(context: &Context<A>, frame: &Incoming) -> Option<Connection> {
    let c = frame.c?;
    if frame.t == "closed" {
        return context.remove_connection(c);
    }

    if frame.t == "connect" {
        let id = frame.id.clone();
        let url = frame.url.clone();
        let caller = frame.caller.clone();
        context.add_connections(vec![Listed {
            c,
            id,
            url,
            caller,
            ..Listed::default()
        }]);
    }

    // What a client had sent before the code closed it is not for the code any more.
    context
        .shared
        .connections
        .lock()
        .get(&c)
        .filter(|connection| connection.is_open())
        .cloned()
}

pub async fn handle<A: Agent>(
    agent: &A,
    context: &Context<A>,
    event: u64,
    mut frame: Box<Incoming>,
) {
    let outlet = context.outlet();
    let done = contain(run_hook(agent, context, event, &mut frame)).await;
    let Err(error) = done.and_then(|done| outlet.send_control(done)) else {
        return;
    };

    let (told, is_reported) = match frame.t.as_str() {
        "call" | "task" => (error.public_text(), false),
        "write" if context.connection().is_some_and(Connection::is_readonly) => (READONLY, false),
        "write" => ("State update rejected", false),
        "timer" => (FAILED, frame.last),
        _ => (FAILED, !context.is_cancelled()),
    };
    if is_reported || error.is_panic() {
        report(agent, context, &error).await;
    }
    if let ("connect", Some(c)) = (frame.t.as_str(), frame.c) {
        context.remove_connection(c);
    }
    outlet.fail(event, told);
}

/// Gives the `done` of an event that went well.
async fn run_hook<A: Agent>(
    agent: &A,
    context: &Context<A>,
    event: u64,
    frame: &mut Incoming,
) -> Result<Outgoing> {
    let done = Outgoing::done(event);
    let unless_null = |value: Value| (!value.is_null()).then_some(value);
    match (frame.t.as_str(), context.connection(), &context.cause.flow) {
        ("connect" | "message" | "closed", None, _) => {}
        // Without its connection a client's call would pass for that of another agent.
        ("call" | "write", None, _) if frame.c.is_some() => {
            return Err(Error::new("Connection is closed"));
        }
        ("connect", Some(connection), _) => {
            let upgrade = Upgrade {
                url: take(&mut frame.url),
                headers: take(&mut frame.headers),
            };
            connection.admit(agent.admit(context, &upgrade).await?)?;
            if connection.is_open() {
                agent.on_connect(context, connection, &upgrade).await?;
            }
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
            agent.on_close(context, connection, &closed).await;
        }
        ("call", _, Some(flow)) => {
            let value = agent
                .call(
                    context,
                    &frame.method,
                    Args(take(&mut frame.args)),
                    &Stream(flow.clone()),
                )
                .await?;
            return Ok(done.maybe("value", unless_null(value)));
        }
        ("request", _, Some(flow)) => {
            let method = take(&mut frame.method);
            let url = take(&mut frame.url);
            let headers = take(&mut frame.headers);
            let request = Request {
                method,
                url,
                headers,
                body: frame.take_body()?,
            };
            return agent.on_request(context, &request).await?.send(flow).await;
        }
        ("task", _, Some(flow)) => {
            let output = agent
                .on_task(context, &frame.task.read()?, &TaskStream::new(flow.clone()))
                .await?;
            return Ok(done.maybe("value", unless_null(output)));
        }
        ("timer", ..) => {
            agent
                .on_timer(
                    context,
                    &Timer {
                        attempt: frame.attempt,
                        ..frame.entry.read()?
                    },
                )
                .await?
        }
        ("notice", ..) => {
            agent
                .on_notice(context, &frame.event, frame.payload.read()?)
                .await?
        }
        _ => {
            return Ok(done.with(
                "error",
                "this host does not support the event that Muster sent: upgrade the `muster-agents` crate",
            ));
        }
    }

    Ok(done)
}

async fn report<A: Agent>(agent: &A, context: &Context<A>, error: &Error) {
    let reported = contain(async {
        agent.on_error(context, context.connection(), error).await;
        Ok(())
    });
    if let Err(panic) = reported.await {
        context.log(format_args!(
            "{error}. While handling that error, the `on_error` method {panic}"
        ));
    }
}
