//! A host inside another program, which calls its agent and then ends. Run it with `MUSTER_URL` and `MUSTER_KEY` set.
#![allow(clippy::print_stdout, reason = "an example shows what happens")]

use muster_agents::{Access, Agent, Args, Context, Error, Host, Options, Result, Stream, Value};

struct Tally;

impl Agent for Tally {
    type State = u64;

    async fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        _: Args,
        _: &Stream,
    ) -> Result<Value> {
        match method {
            "increment" => context.update(|count| {
                *count += 1;
                Value::from(*count)
            }),
            _ => Err(Error::no_such_method(method)),
        }
    }
}

#[tokio::main]
async fn main() -> Result {
    let options = Options {
        access: Access::Owner,
        ..Options::default()
    };
    let host = Host::from_env()?
        .class_with("Tally", options, |_name| Tally)
        .start()
        .await?;
    let runs: u64 = host
        .agents()
        .get("Tally", "runs")
        .call("increment", ())
        .await?;
    println!("run {runs}");
    host.drain().await
}
