//! An agent of the marketplace.

use muster_agents::client::File;
use muster_agents::{Agent, Chunk, Client, Context, Error, Result, Task, TaskStream, Value, json};

pub struct Worker;

impl Agent for Worker {
    type State = ();

    async fn on_task(
        &self,
        context: &Context<Self>,
        task: &Task,
        out: &TaskStream,
    ) -> Result<Value> {
        out.send("working").await?;
        match task.input["do"].as_str() {
            Some("fail") => return Err(Error::new("it cannot be done")),
            Some("refuse") => return Err(Error::for_user("we are closed")),
            Some("panic") => panic!("secret of on_task"),
            Some("read") => {
                let text = |name: &str| task.input[name].as_str().unwrap_or_default();
                let client = Client::new(text("server"), text("key"))?;
                let file = File::of(&format!("muster:file:{}", text("id")));
                let error = client.read(&file).await.err();
                return Ok(json!(error.as_ref().and_then(Error::code)));
            }
            Some("wait") => {
                context.cancelled().await;
                let late = out.send("late").await;
                println!("withdrawn {}: {late:?}", task.id);
            }
            _ => {}
        }

        out.send(Chunk {
            kind: Some("artifact".into()),
            metadata: Some(json!({ "page": 1 })),
            .."report".into()
        })
        .await?;
        Ok(json!({ "by": context.name(), "for": task.client_agent_id, "input": task.input }))
    }

    async fn on_notice(&self, _: &Context<Self>, event: &str, payload: Value) -> Result {
        println!("notice {event} {payload}");
        Ok(())
    }
}
