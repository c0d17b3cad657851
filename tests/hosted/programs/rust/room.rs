//! An echo with methods for connections, limits, sleep and other agents.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use muster_agents::{
    Admission, Agent, Args, Closed, Connection, Context, Error, KeepAlive, Message, Request,
    Response, Result, Stream, Upgrade, Value, json,
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::sleep;

static STARTS: AtomicU64 = AtomicU64::new(0);
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

pub struct Room {
    start: String,
    gate: Notify,
    awake: Mutex<Option<KeepAlive>>,
}

impl Room {
    pub fn new(name: &str) -> Self {
        let start = format!(
            "{name}-{}-{}",
            std::process::id(),
            STARTS.fetch_add(1, Ordering::Relaxed)
        );
        Self {
            start,
            gate: Notify::new(),
            awake: Mutex::default(),
        }
    }

    fn about(&self, context: &Context<Self>) -> Result<Value> {
        let describe = |one: &Connection| {
            Ok(json!([
                one.tags(),
                one.state::<Value>()?,
                one.is_readonly(),
                one.is_protocol_enabled()
            ]))
        };

        Ok(json!({
            "start": self.start,
            "pid": std::process::id(),
            "state": *context.state(),
            "props": context.props::<Value>()?,
            "caller": context.caller(),
            "from": context.calling_agent(),
            "connections": context.connections().iter().map(describe).collect::<Result<Vec<_>>>()?,
        }))
    }
}

impl Drop for Room {
    fn drop(&mut self) {
        println!("dropped {}.", self.start);
    }
}

impl Agent for Room {
    type State = Value;

    async fn on_start(&self, context: &Context<Self>) -> Result {
        assert!(
            context.name() != "fragile" || HAS_FAILED.swap(true, Ordering::Relaxed),
            "secret of on_start"
        );
        if context.name() == "kept" {
            *self.awake.lock() = Some(context.keep_alive());
        }
        Ok(())
    }

    async fn admit(&self, context: &Context<Self>, upgrade: &Upgrade) -> Result<Admission> {
        if let Some(connection) = context.connection() {
            connection.set_state(upgrade.query("note"))?;
            if upgrade.query("banned").is_some() {
                connection.close(4003, &"ü".repeat(100));
            }
        }

        Ok(Admission {
            tags: upgrade.query("tag").into_iter().collect(),
            readonly: upgrade.query("readonly").is_some(),
            protocol: upgrade.query("quiet").is_none(),
        })
    }

    async fn on_connect(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        upgrade: &Upgrade,
    ) -> Result {
        assert!(upgrade.query("panic").is_none(), "secret of on_connect");
        if upgrade.query("late").is_some() {
            connection.close(4001, "Unauthorized");
        }
        if context.name() == "register" {
            context.broadcast(format!("open {}", connection.id()))?;
        }
        Ok(())
    }

    async fn on_close(&self, context: &Context<Self>, connection: &Connection, closed: &Closed) {
        if context.name() == "register" {
            sleep(50).await;
            let _ = context.broadcast(format!("close {} {}", connection.id(), closed.code));
        }
    }

    async fn on_message(
        &self,
        context: &Context<Self>,
        connection: &Connection,
        message: Message,
    ) -> Result {
        match message.as_text() {
            Some("wait") if !context.is_again() => {
                connection.send("waiting");
                self.gate.notified().await;
            }
            Some("open") => self.gate.notify_one(),
            Some("panic") => panic!("secret of on_message"),
            Some("huge") => connection.send(vec![0; 1024 * 1024 + 1]),
            Some("others") => return context.broadcast_except(message, [connection]),
            Some("all") => return context.broadcast(message),
            Some("red") => {
                return context
                    .tagged("red")
                    .iter()
                    .try_for_each(|one| one.try_send("red"));
            }
            Some("farewell") => {
                let own = context.clone();
                let connection = connection.clone();
                context.spawn(async move {
                    own.stopping().await;
                    sleep(100).await;
                    connection.try_send("goodbye")
                });
            }
            _ => {}
        }

        connection.try_send(message)
    }

    async fn on_error(
        &self,
        context: &Context<Self>,
        connection: Option<&Connection>,
        error: &Error,
    ) {
        println!(
            "on_error {} {}: {error}",
            context.name(),
            connection.map_or("-", Connection::id)
        );
    }

    async fn on_request(&self, context: &Context<Self>, _: &Request) -> Result<Response> {
        Response::json(200, self.about(context)?)
    }

    async fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        args: Args,
        out: &Stream,
    ) -> Result<Value> {
        let connection = context
            .connection()
            .ok_or_else(|| Error::new("only for clients"));
        match method {
            "about" => return self.about(context),
            "set" => context.set_state(args.read::<(Value,)>()?.0)?,
            "note" => connection?.set_state(args.read::<(Value,)>()?.0)?,
            "readonly" => connection?.set_readonly(args.read::<(bool,)>()?.0),
            "release" => *self.awake.lock() = None,
            "destroy" => context.destroy().await?,
            "panic" => context.update(|_| panic!("secret of call"))?,
            "count" => {
                for number in 0..args.read::<(u64,)>()?.0 {
                    out.send(number)?;
                    if number % 100 == 0 {
                        sleep(20).await;
                    }
                }
            }
            "large" => {
                let (what, letter, count): (String, String, usize) = args.read()?;
                let text = letter.repeat(count);
                match what.as_str() {
                    "message" => connection?.try_send(text)?,
                    "note" => connection?.set_state(text)?,
                    "state" => context.set_state(text.into())?,
                    "chunk" => out.send(text)?,
                    "args" => context.agent("Room", "other").call("set", (text,)).await?,
                    "error" => return Err(Error::new(text)),
                    _ => return Ok(text.into()),
                }
            }
            "relay" => {
                let (name, method, args): (String, String, Value) = args.read()?;
                return context.agent("Room", &name).call(&method, args).await;
            }
            "wake" => {
                let (name, props): (String, Value) = args.read()?;
                context.agent("Room", &name).props(props).wake().await?;
            }
            "fetch" => {
                let request = Request::new("PUT", "http://agent/", vec![0, 255]);
                let response = context.agent("Echo", "fetched").fetch(&request).await?;
                let head = json!([response.status, response.header("X-Method")]);
                let body = response.bytes().await?;
                return Ok(json!([head, *body]));
            }
            _ => return Err(Error::no_such_method(method)),
        }

        Ok(Value::Null)
    }
}
