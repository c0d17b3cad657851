//! An echo that counts its messages, with two methods. Run it with `MUSTER_URL` and `MUSTER_KEY` set.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "an example shows what happens"
)]

use muster_agents::{
    Admission, Agent, Args, Closed, Connection, Context, Error, Host, Message, Result, Stream,
    Upgrade, Value,
};

struct ChatAgent;

impl Agent for ChatAgent {
    type State = u64; // any serde type; () for none

    // This hook runs before the client is sent the state.
    async fn admit(&self, context: &Context<Self>, upgrade: &Upgrade) -> Result<Admission> {
        if upgrade.header("authorization").is_none()
            && let Some(connection) = context.connection()
        {
            connection.close(4000, "Unauthorized");
        }
        Ok(Admission::default())
    }
    async fn on_message(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        message: Message,
    ) -> Result {
        context.update(|count| *count += 1)?; // stored, and sent to all clients
        connection.send(message);
        Ok(())
    }
    async fn on_error(&self, _: &Context<Self>, _: Option<&Connection>, error: &Error) {
        eprintln!("error: {error}");
    }
    async fn on_close(&self, _: &Context<Self>, _: &Connection, closed: &Closed) {
        println!(
            "closed: {} {} clean: {}",
            closed.code, closed.reason, closed.clean
        );
    }
    async fn call(
        &self,
        _: &Context<Self>,
        method: &str,
        args: Args,
        out: &Stream,
    ) -> Result<Value> {
        match method {
            "add" => args.read().map(|(a, b): (i64, i64)| Value::from(a + b)),
            "spell" => {
                for letter in args.read::<(String,)>()?.0.chars() {
                    out.send(letter)?;
                }
                Ok(Value::Null)
            }
            _ => Err(Error::no_such_method(method)),
        }
    }
}

#[tokio::main]
async fn main() -> Result {
    Host::from_env()?
        .class("ChatAgent", |_name| ChatAgent)
        .public() // `admit` checks the clients
        .run()
        .await
}
