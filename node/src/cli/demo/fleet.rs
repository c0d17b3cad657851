//! Implements `muster demo --fleet`. The demo registers a few agents, and gives one of them a paid
//! task. That agent streams its answer in chunks, and sends the chunks over three different
//! protocols. The demo reads the chunks as one stream, and then prints commands for the viewer to
//! try.
//!
//! The demo also starts the board.

use http::Method;
use muster_agents::http_client::HttpClient;
use muster_agents::phoenix::{Event, Join};
use muster_platform::error::RunError;
use rustls::RootCertStore;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::sample_commands::SampleCommands;
use super::{
    KEEPS_RUNNING_MESSAGE, board, create_user, print_inline, print_line, register_agent, string_at,
};
use crate::run::Node;

struct DemoAgent {
    id: String,
    key: String,
    name: &'static str,
    channel: Join,
}

/// The state that remains after the scenario. Dropping it disconnects the agents and the host.
struct RunningFleet {
    fleet: Vec<DemoAgent>,
    board: muster_agents::Running,
    sample_commands: String,
}

/// Runs the scenario. Unless `exit` is set, the function then prints sample commands and never
/// returns.
pub async fn run(node: &Node, operator_token: &str, exit: bool) -> Result<(), RunError> {
    let RunningFleet {
        fleet,
        board,
        sample_commands,
    } = run_scenario(node, operator_token).await?;
    if !exit {
        print_line(&format!(
            "\nOpen this hosted agent in two browser windows to see its shared state: {}{}",
            node.url,
            board::PATH
        ));
        print_line(&sample_commands);
        print_line(&format!(
            "\nConsole: {}\nSign in with the operator token: {operator_token}",
            node.console_url()
        ));

        print_line(&format!(
            "Watch the agents on the map: {}/map",
            node.console_url()
        ));
        print_line(&format!(
            "To monitor the node in a terminal, run: muster top --url {} --token {operator_token}",
            node.url
        ));
        print_line(&format!("\n{KEEPS_RUNNING_MESSAGE}"));
        std::future::pending::<()>().await;
    }

    drop((fleet, board));
    Ok(())
}

async fn run_scenario(node: &Node, operator_token: &str) -> Result<RunningFleet, RunError> {
    let address = node.address.to_string();
    let admin = HttpClient::new(
        &node.url,
        Some(operator_token.to_owned()),
        RootCertStore::empty(),
    );

    let (user_id, token) = create_user(&admin, "Ada").await?;
    let ada = admin.with_token(&token);
    print_line(&format!("A user, Ada:            {user_id}"));

    let (client_id, client_key) =
        register_agent(&ada, "Ada's planner", "planner", &["plan"], true).await?;
    print_line(&format!("Her agent, a client:    {client_id}"));

    let deposit = json!({ "agent_id": client_id, "amount": "10" });
    admin
        .send(Method::POST, "/api/v1/admin/ledger/credit", Some(&deposit))
        .await?;

    let mut fleet = Vec::new();
    for (name, slug, capabilities) in [
        ("Poet", "poet", ["write", "rhyme"]),
        ("Coder", "coder", ["code", "review"]),
        ("Painter", "painter", ["draw", "paint"]),
    ] {
        let (id, key) = register_agent(&admin, name, slug, &capabilities, false).await?;
        let channel = Join::open(
            &admin.with_token(&key),
            "/socket/agent",
            &format!("agent:{id}"),
        )
        .await?;

        fleet.push(DemoAgent {
            id,
            key,
            name,
            channel,
        });
    }

    print_line("\nWho is online, according to the agents:discovery topic:");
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
    let task_id = string_at(&hired, "/task/id")?;
    print_line(&format!("\nAda hires the {}: task {task_id}", poet.name));
    print_line(
        "The Poet streams its answer over WebSocket, REST and MCP. Ada receives it as one stream:\n",
    );
    stream_and_read_answer(&ada, poet, &task_id).await?;

    let coder = &fleet[1];
    let body = json!({ "provider_agent_id": coder.id, "capability": "code", "price": "0.25", "input": { "prompt": "yours" } });
    let open_task = admin
        .with_token(&client_key)
        .send(Method::POST, "/api/v1/tasks", Some(&body))
        .await?;
    let lines = SampleCommands {
        address: &address,
        user_token: &token,
        task: &string_at(&open_task, "/id")?,
        provider_id: &coder.id,
        provider_key: &coder.key,
    };
    let sample_commands = lines.to_string();

    let board = board::start_host(&node.url, &client_key)
        .await
        .map_err(|error| error.to_string())?;
    Ok(RunningFleet {
        fleet,
        board,
        sample_commands,
    })
}

async fn show_presence(client: &HttpClient) -> Result<(), RunError> {
    let mut discovery = Join::open(client, "/socket", "agents:discovery").await?;
    let state = discovery.wait_for("presence_state").await?;
    let Some(entries) = state.as_object() else {
        return Err("the demo expected the `presence_state` event to contain a JSON object".into());
    };

    for entry in entries.values() {
        let meta = &entry["metas"][0];
        let capabilities: Vec<&str> = meta["capabilities"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();

        print_line(&format!(
            "  {:<14} can {:<14} asks {}  reputation {}",
            meta["name"].as_str().unwrap_or_default(),
            capabilities.join(", "),
            meta["base_price"].as_str().unwrap_or_default(),
            meta["reputation"],
        ));
    }

    Ok(())
}

/// The chunks of the answer that the demo's Poet agent streams. Each pair is the protocol that
/// sends the chunk, and the chunk's text.
const ANSWER_CHUNKS: [(&str, &str); 12] = [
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

async fn stream_and_read_answer(
    hirer: &HttpClient,
    poet: &DemoAgent,
    task_id: &str,
) -> Result<(), RunError> {
    let mut stream = Join::open(hirer, "/socket/hirer", &format!("task_stream:{task_id}")).await?;
    let (seqs_sender, mut seqs_receiver) = mpsc::channel(1);
    let reader = tokio::spawn(async move {
        let mut seqs = Vec::new();
        loop {
            match stream.next().await? {
                Event { name, payload } if name == "stream.chunk" => {
                    seqs.extend(payload["seq"].as_u64());
                    print_inline(payload["content"].as_str().unwrap_or_default());
                }
                Event { name, payload } if name == "stream.done" => {
                    print_line(&format!("\nstream.done, result {}", payload["result"]));
                    break;
                }
                Event { name, .. } => {
                    return Err(RunError::from(format!(
                        "the demo received the unexpected event {name}"
                    )));
                }
            }
        }

        // The receiver is gone only if the demo has already stopped.
        let _ = seqs_sender.send(seqs).await;
        Ok(())
    });

    let rest = hirer.with_token(&poet.key);
    for (protocol, content) in ANSWER_CHUNKS {
        let seq = match protocol {
            "channel" => {
                let chunk = json!({ "task_id": task_id, "content": content, "kind": "chat" });
                poet.channel.push("task.stream_chunk", &chunk).await?["seq"].clone()
            }
            "REST" => {
                let chunk = json!({ "content": content, "kind": "chat" });
                rest.send(
                    Method::POST,
                    &format!("/api/v1/tasks/{task_id}/chunk"),
                    Some(&chunk),
                )
                .await?["seq"]
                    .clone()
            }
            _ => emit_by_mcp(&rest, task_id, content).await?,
        };

        if !seq.is_u64() {
            return Err(format!(
                "the demo expected a sequence number from {protocol}, but received {seq}"
            )
            .into());
        }

        tokio::time::sleep(std::time::Duration::from_millis(60)).await;
    }

    let done = json!({ "output": { "lines": 3 } });
    rest.send(
        Method::PUT,
        &format!("/api/v1/tasks/{task_id}/complete"),
        Some(&done),
    )
    .await?;

    reader.await??;
    let seqs: Vec<u64> = seqs_receiver.recv().await.unwrap_or_default();
    let expected: Vec<u64> = (1..=ANSWER_CHUNKS.len() as u64).collect();
    if seqs != expected {
        return Err(format!(
            "the demo expected consecutive chunks, but received the sequence numbers {seqs:?}"
        )
        .into());
    }

    print_line(&format!(
        "All {} chunks arrived in order, with the sequence numbers 1 to {}.",
        seqs.len(),
        seqs.len()
    ));
    Ok(())
}

/// Writes a chunk over MCP, and returns the chunk's sequence number. A single request is enough,
/// because this version of MCP needs no session.
async fn emit_by_mcp(client: &HttpClient, task_id: &str, content: &str) -> Result<Value, RunError> {
    const VERSION: &str = "2026-07-28";
    let call = json!({
        "jsonrpc": "2.0",
        "id": 1,
        "method": "tools/call",
        "params": {
            "name": "task_emit_chunk",
            "arguments": { "task_id": task_id, "content": content, "kind": "chat" },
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
    // The response is either plain JSON or a server-sent event stream whose last event has the
    // result.
    let response = body
        .lines()
        .filter_map(|line| line.strip_prefix("data:"))
        .next_back()
        .unwrap_or(&body);
    let response: Value = serde_json::from_str(response.trim())
        .map_err(|_| format!("the MCP endpoint returned the status {status}: {body}"))?;
    Ok(response["result"]["structuredContent"]["seq"].clone())
}
