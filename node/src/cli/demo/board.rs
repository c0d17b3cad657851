//! Implements the demo's board, a page whose visitors share a note and a counter.
//!
//! The board is a hosted agent, whose state the server sends to every connected browser. This
//! module also starts its host.

use std::time::Duration;

use muster_agents::{
    Agent, Args, Context, Error, Host, Request, Response, Result, Running, Stream, Value,
};
use serde::{Deserialize, Serialize};

/// The URL path of the board instance that the demo links to.
pub const PATH: &str = "/agents/board/demo";

#[derive(Clone, Default, Serialize, Deserialize)]
struct BoardState {
    note: String,
    count: u64,
}

struct Board;

impl Agent for Board {
    type State = BoardState;

    async fn on_request(&self, _: &Context<Self>, _: &Request) -> Result<Response> {
        Ok(Response::new(200, include_str!("board.html"))
            .with_header("content-type", "text/html; charset=utf-8"))
    }

    async fn call(
        &self,
        context: &Context<Self>,
        method: &str,
        _: Args,
        out: &Stream,
    ) -> Result<Value> {
        match method {
            "add" => context.update(|state| state.count = state.count.saturating_add(1))?,
            "read" => {
                let BoardState { note, count } = &*context.state();
                for word in
                    format!("The count is {count}, and the note says: {note}").split_inclusive(' ')
                {
                    out.send(word)?;
                    tokio::time::sleep(Duration::from_millis(80)).await;
                }
            }
            _ => return Err(Error::no_such_method(method)),
        }

        Ok(Value::Null)
    }
}

/// Starts a host, which runs the code of the `Board` class. The host runs inside the demo's
/// process, but connects to the node over a socket like any other host.
pub async fn start_host(url: &str, key: &str) -> Result<Running> {
    Host::new(url, key)?
        .class("Board", |_name| Board)
        .public()
        .start()
        .await
}
