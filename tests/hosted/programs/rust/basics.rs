//! What the tests expect of the library of every language.

use muster_agents::{
    Agent, Args, Closed, Connection, Context, Error, Message, Result, Source, Stream, Upgrade,
    Value, json,
};
use serde::{Deserialize, Serialize};

use crate::sleep;

pub struct Dialogue;

impl Agent for Dialogue {
    type State = ();

    async fn on_connect(
        &self,
        _: &Context<Self>,
        connection: &Connection,
        upgrade: &Upgrade,
    ) -> Result {
        if upgrade.header("Authorization").is_none() {
            connection.close(4000, "Unauthorized");
        }
        Ok(())
    }

    async fn on_message(
        &self,
        _: &Context<Self>,
        connection: &Connection,
        message: Message,
    ) -> Result {
        connection.try_send(message)
    }

    async fn on_close(&self, _: &Context<Self>, _: &Connection, closed: &Closed) {
        println!("WS closed: {closed:?}");
    }
}

pub struct Slow;

impl Agent for Slow {
    type State = bool;

    fn initial_state(&self) -> Option<bool> {
        Some(true)
    }

    async fn on_connect(&self, _: &Context<Self>, connection: &Connection, _: &Upgrade) -> Result {
        sleep(6_000).await;
        connection.try_send("welcome")
    }

    async fn on_message(
        &self,
        _: &Context<Self>,
        connection: &Connection,
        message: Message,
    ) -> Result {
        connection.try_send(message)
    }
}

pub struct Counter;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Count {
    count: f64,
}

impl Agent for Counter {
    type State = Count;

    fn initial_state(&self) -> Option<Count> {
        Some(Count::default())
    }

    fn validate(&self, next: &Count, _: Source<'_>) -> Result {
        if next.count > 1e6 {
            Err(Error::new("too many"))
        } else {
            Ok(())
        }
    }

    async fn on_state_changed(
        &self,
        context: &Context<Self>,
        state: &Count,
        source: Source<'_>,
    ) -> Result {
        match source {
            _ if context.name() != "watched" => Ok(()),
            Source::Server => context.broadcast(format!("{} by the server", state.count)),
            Source::Client(writer) => {
                context.broadcast(format!("{} by {}", state.count, writer.id()))
            }
        }
    }

    async fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        args: Args,
        out: &Stream,
    ) -> Result<Value> {
        Ok(match method {
            "add" => {
                let (by,): (f64,) = args.read()?;
                context.update(|state| state.count += by)?;
                json!(context.state().count)
            }
            "nothing" => Value::Null,
            "fail" => return Err(Error::new("it cannot be done")),
            "slow" => {
                let (ms,) = args.read()?;
                sleep(ms).await;
                json!(format!("after {ms}"))
            }
            "spell" => {
                let (text,): (String,) = args.read()?;
                text.chars().try_for_each(|letter| out.send(letter))?;
                json!(text.len())
            }
            "nan" => json!(context.set_state(Count { count: f64::NAN })?),
            "nested" => json!(context.update(|_| context.update(|_| ()))??),
            _ => return Err(Error::no_such_method(method)),
        })
    }
}
