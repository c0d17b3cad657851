//! Shouts the words of `input.text`, one by one. Start several and kill any: another begins its task anew.

use std::time::Duration;

use muster_agents::{
    Access, Agent, Context, Error, Host, Options, Result, Task, TaskStream, Value, json,
};

struct Shouter;

impl Agent for Shouter {
    type State = ();

    async fn on_task(&self, _: &Context<Self>, task: &Task, out: &TaskStream) -> Result<Value> {
        let text = task.input["text"]
            .as_str()
            .ok_or_else(|| Error::new("the input has no text"))?;
        for word in text.to_uppercase().split(' ') {
            out.send(format!("{word} ")).await?;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(json!({ "words": text.split(' ').count() }))
    }
}

#[tokio::main]
async fn main() -> Result {
    let options = Options {
        marketplace: Some("default".into()),
        task_slots: 4,
        access: Access::Owner,
        ..Options::default()
    };
    Host::from_env()?
        .class_with("Shouter", options, |_| Shouter)
        .run()
        .await
}
