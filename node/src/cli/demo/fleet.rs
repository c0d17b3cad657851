//! `muster demo --fleet`: a small fleet streams over three protocols while a hirer watches, and
//! commands to try follow.

use http::Method;
use muster_agents::http_client::HttpClient;
use muster_agents::phoenix::{Event, Join};
use muster_platform::error::RunError;
use rustls::RootCertStore;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::lines::Lines;
use super::{STAYS, board, new_user, register, say, say_token, text};
use crate::run::Node;

struct Agent {
    id: String,
    key: String,
    name: &'static str,
    channel: Join,
}

/// Tells the story. Unless `exit` is set, it then prints commands to paste and never returns.
pub async fn tell(node: &Node, operator: &str, exit: bool) -> Result<(), RunError> {
    let (fleet, board, lines) = story(node, operator).await?;
    if !exit {
        say(&format!(
            "\nOpen this hosted agent in two browser windows to see its shared state: {}{}",
            node.url,
            board::PATH
        ));
        say(&lines);
        say(&format!(
            "\nConsole: {}\nSign in with the operator token: {operator}",
            node.console_url()
        ));

        say(&format!(
            "To monitor the node in a terminal, run: muster top --url {} --token {operator}",
            node.url
        ));
        say(&format!("\n{STAYS}"));
        std::future::pending::<()>().await;
    }

    drop((fleet, board));
    Ok(())
}

/// Gives the fleet and a host, which stay as long as they are held, and the lines to paste.
async fn story(
    node: &Node,
    operator: &str,
) -> Result<(Vec<Agent>, muster_agents::Running, String), RunError> {
    let address = node.address.to_string();
    let admin = HttpClient::new(&node.url, Some(operator.to_owned()), RootCertStore::empty());

    let (user_id, token) = new_user(&admin, "Ada").await?;
    let ada = admin.with_token(&token);
    say(&format!("A user, Ada:            {user_id}"));

    let (client_id, client_key) =
        register(&ada, "Ada's planner", "planner", &["plan"], true).await?;
    say(&format!("Her agent, a client:    {client_id}"));

    let mut fleet = Vec::new();
    for (name, slug, capabilities) in [
        ("Poet", "poet", ["write", "rhyme"]),
        ("Coder", "coder", ["code", "review"]),
        ("Painter", "painter", ["draw", "paint"]),
    ] {
        let (id, key) = register(&admin, name, slug, &capabilities, false).await?;
        let channel = Join::open(
            &admin.with_token(&key),
            "/socket/agent",
            &format!("agent:{id}"),
        )
        .await?;

        fleet.push(Agent {
            id,
            key,
            name,
            channel,
        });
    }

    say("\nWho is online, according to the agents:discovery topic:");
    show_presence(&admin.with_token(&client_key)).await?;

    let poet = &fleet[0];
    let hire = json!({ "capability": "write", "input": { "prompt": "A haiku about logs" }, "client_agent_id": client_id });
    let hired = ada
        .send(
            Method::POST,
            &format!("/api/v1/agents/{}/hire", poet.id),
            Some(&hire),
        )
        .await?;
    let task = text(&hired, "/task/id")?;
    say(&format!("\nAda hires the {}: task {task}", poet.name));
    say(
        "The Poet streams its answer over WebSocket, REST and MCP. Ada receives it as one stream:\n",
    );
    watch_answer(&ada, poet, &task).await?;

    let coder = &fleet[1];
    let body = json!({ "provider_agent_id": coder.id, "capability": "code", "input": { "prompt": "yours" } });
    let open = admin
        .with_token(&client_key)
        .send(Method::POST, "/api/v1/tasks", Some(&body))
        .await?;
    let lines = Lines {
        address: &address,
        user_token: &token,
        task: &text(&open, "/id")?,
        provider_id: &coder.id,
        provider_key: &coder.key,
    };
    let lines = lines.to_string();
    let board = board::host(&node.url, &client_key)
        .await
        .map_err(|error| error.to_string())?;
    Ok((fleet, board, lines))
}

async fn show_presence(client: &HttpClient) -> Result<(), RunError> {
    let mut discovery = Join::open(client, "/socket", "agents:discovery").await?;
    let state = discovery.wait_for("presence_state").await?;
    let Some(entries) = state.as_object() else {
        return Err("the demo expected the `presence_state` event to contain a JSON object".into());
    };

    for entry in entries.values() {
        let meta = &entry["metas"][0];
        let can: Vec<&str> = meta["capabilities"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();

        say(&format!(
            "  {:<14} can {:<14} asks {}  reputation {}",
            meta["name"].as_str().unwrap_or_default(),
            can.join(", "),
            meta["base_price"].as_str().unwrap_or_default(),
            meta["reputation"],
        ));
    }

    Ok(())
}

/// The answer, in pieces: by which path each goes, and what it says.
const ANSWER: [(&str, &str); 12] = [
    ("channel", "Append "),
    ("REST", "only, "),
    ("MCP", "friend —\n"),
    ("channel", "each "),
    ("REST", "line "),
    ("MCP", "finds "),
    ("channel", "its "),
    ("REST", "number; "),
    ("MCP", "none\n"),
    ("channel", "is "),
    ("REST", "ever "),
    ("MCP", "lost.\n"),
];

async fn watch_answer(hirer: &HttpClient, poet: &Agent, task: &str) -> Result<(), RunError> {
    let mut stream = Join::open(hirer, "/socket/hirer", &format!("task_stream:{task}")).await?;
    let (printed, mut counted) = mpsc::channel(1);
    let watching = tokio::spawn(async move {
        let mut seqs = Vec::new();
        loop {
            match stream.next().await? {
                Event { name, payload } if name == "stream.chunk" => {
                    seqs.extend(payload["seq"].as_u64());
                    say_token(payload["content"].as_str().unwrap_or_default());
                }
                Event { name, payload } if name == "stream.done" => {
                    say(&format!("\nstream.done, result {}", payload["result"]));
                    break;
                }
                Event { name, .. } => {
                    return Err(RunError::from(format!(
                        "the demo received the unexpected event {name}"
                    )));
                }
            }
        }

        // Only the demo itself waits for this.
        let _told = printed.send(seqs).await;
        Ok(())
    });

    let rest = hirer.with_token(&poet.key);
    for (path, content) in ANSWER {
        let seq = match path {
            "channel" => {
                let chunk = json!({ "task_id": task, "content": content, "kind": "chat" });
                poet.channel.push("task.stream_chunk", &chunk).await?["seq"].clone()
            }
            "REST" => {
                let chunk = json!({ "content": content, "kind": "chat" });
                rest.send(
                    Method::POST,
                    &format!("/api/v1/tasks/{task}/chunk"),
                    Some(&chunk),
                )
                .await?["seq"]
                    .clone()
            }
            _ => emit_by_mcp(&rest, task, content).await?,
        };

        if !seq.is_u64() {
            return Err(format!(
                "the demo expected a sequence number from {path}, but received {seq}"
            )
            .into());
        }

        tokio::time::sleep(std::time::Duration::from_millis(60)).await;
    }

    let done = json!({ "output": { "lines": 3 } });
    rest.send(
        Method::PUT,
        &format!("/api/v1/tasks/{task}/complete"),
        Some(&done),
    )
    .await?;

    watching.await??;
    let seqs: Vec<u64> = counted.recv().await.unwrap_or_default();
    let expected: Vec<u64> = (1..=ANSWER.len() as u64).collect();
    if seqs != expected {
        return Err(format!(
            "the demo expected consecutive chunks, but received the sequence numbers {seqs:?}"
        )
        .into());
    }

    say(&format!(
        "All {} chunks arrived in order, with the sequence numbers 1 to {}.",
        seqs.len(),
        seqs.len()
    ));
    Ok(())
}

/// One tool call in the current, session-less form of MCP.
async fn emit_by_mcp(client: &HttpClient, task: &str, content: &str) -> Result<Value, RunError> {
    const VERSION: &str = "2026-07-28";
    let call = json!({
        "jsonrpc": "2.0",
        "id": 1,
        "method": "tools/call",
        "params": {
            "name": "task_emit_chunk",
            "arguments": { "task_id": task, "content": content, "kind": "chat" },
            "_meta": {
                "io.modelcontextprotocol/protocolVersion": VERSION,
                "io.modelcontextprotocol/clientCapabilities": {},
                "io.modelcontextprotocol/clientInfo": { "name": "muster-demo", "version": env!("CARGO_PKG_VERSION") },
            },
        },
    });

    let headers = [
        ("accept", "application/json, text/event-stream"),
        ("mcp-protocol-version", VERSION),
        ("mcp-method", "tools/call"),
        ("mcp-name", "task_emit_chunk"),
    ];
    let (status, body) = client
        .send_with(Method::POST, "/mcp", &headers, Some(&call))
        .await?;
    let body = String::from_utf8_lossy(&body);
    let answer = body
        .lines()
        .filter_map(|line| line.strip_prefix("data:"))
        .next_back()
        .unwrap_or(&body);
    let answer: Value = serde_json::from_str(answer.trim())
        .map_err(|_| format!("the MCP endpoint returned the status {status}: {body}"))?;
    Ok(answer["result"]["structuredContent"]["seq"].clone())
}
