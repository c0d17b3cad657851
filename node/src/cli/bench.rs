//! `muster bench`: streams chunks from provider agents to readers over real sockets, and reports
//! throughput and latency.
//!
//! Each stream sends its next chunk only after the previous chunk has arrived, so no backlog builds
//! up on a slow node.
//!
//! To measure an existing node, pass `--url`. The command ignores `MUSTER_URL`, so that nobody puts
//! load on a real node by accident.
//!
//! A `Join` is a WebSocket that has joined one Phoenix topic.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use futures_util::future::join_all;
use http::Method;
use muster_agents::http_client::HttpClient;
use muster_agents::phoenix::Join;
use muster_platform::environment::Environment;
use muster_platform::system_clock;
use muster_protocol::agents::account::Secret;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::wire::topic::event::STREAM_CHUNK;
use rustls::RootCertStore;
use serde_json::{Value, json};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::common::output;
use super::common::output::CellFormat::Text;
use super::common::output::{TableColumn, format_value};
use super::{RunError, ServerArguments, print, wait_for_shutdown_signal};
use crate::config::Config;

/// The default number of chunks per second on each stream when `--url` is given. This is half of a
/// node's default rate limit.
const REMOTE_CHUNKS_PER_SECOND: u32 = 100;
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

const COLUMNS: &[TableColumn] = &[
    ("CHUNKS", "/measure", Text),
    ("COUNT", "/count", Text),
    ("PER SECOND", "/per_second", Text),
    ("P50 MS", "/p50_ms", Text),
    ("P99 MS", "/p99_ms", Text),
    ("MAX MS", "/max_ms", Text),
];

#[derive(Args)]
pub(super) struct BenchArguments {
    /// The number of concurrent streams. Each stream uses one socket for writing and one for reading.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u32).range(1..=200))]
    streams: u32,
    /// Stop after this many seconds.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..=300))]
    seconds: u64,
    /// Stop after this many chunks in total.
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    chunks: u32,
    /// The size of each chunk, in bytes.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u32).range(1..=1_024))]
    bytes: u32,
    /// Chunks per second on each stream. With --url, the default is 100. Otherwise each chunk is sent as soon as the
    /// previous chunk is acknowledged.
    #[arg(long, value_parser = value_parser!(u32).range(1..=1_000))]
    rate: Option<u32>,
    /// Measure the node at this URL instead of a temporary node. The benchmark leaves a user, inactive agents and
    /// finished tasks on that node.
    #[arg(long)]
    url: Option<String>,
    /// The operator token of the node at --url.
    #[arg(long, env = "MUSTER_ADMIN_TOKEN", hide_env_values = true)]
    token: Option<String>,
    /// A PEM file with the CA certificates to trust for --url.
    #[arg(long)]
    ca: Option<PathBuf>,
    /// Print the result as a JSON array.
    #[arg(long)]
    json: bool,
}

struct Benchmark {
    arguments: BenchArguments,
    environment: Environment,
    /// The unique name of this run, which is used for its folder, user and agents.
    name: String,
    stop: CancellationToken,
}

/// The stream of one task, with the sockets that write and read it.
struct BenchStream {
    task_id: String,
    provider: Join,
    reader: Join,
}

/// A PUT request that completes a task or deactivates an agent after the run.
struct CleanupRequest {
    client: HttpClient,
    path: String,
    body: Value,
}

/// The latencies of one chunk, measured from the time at which the chunk was sent.
struct ChunkLatency {
    acknowledged_us: u64,
    delivered_us: u64,
}

pub(super) async fn run(arguments: BenchArguments) -> Result<(), RunError> {
    let environment = system_clock::environment();
    let name = format!(
        "muster-bench-{:016x}",
        u64::from_le_bytes(environment.random())
    );
    let bench = Benchmark {
        arguments,
        environment,
        name,
        stop: CancellationToken::new(),
    };

    let stop = bench.stop.clone();
    tokio::spawn(async move {
        wait_for_shutdown_signal().await;
        stop.cancel();
    });

    let BenchArguments {
        url,
        token,
        ca,
        json,
        ..
    } = &bench.arguments;

    let rows = if let Some(url) = url {
        let server = ServerArguments {
            url: Some(url.clone()),
            token: token.clone(),
            ca: ca.clone(),
        };
        Box::pin(bench.run_on_node(&server.client()?)).await?
    } else {
        let folder = std::env::temp_dir().join(&bench.name);
        output::print_to_stderr(&format!(
            "Measuring a temporary node in {}. Set TMPDIR to measure another disk.",
            folder.display()
        ));
        let rows = Box::pin(bench.run_on_temporary_node(&folder)).await;
        if folder.exists() {
            std::fs::remove_dir_all(&folder)?;
        }
        rows?
    };

    print(&if *json {
        output::json_array(rows)
    } else {
        output::format_table(COLUMNS, &rows, bench.environment.now())
    });
    Ok(())
}

async fn post(client: &HttpClient, path: &str, body: Value) -> Result<Value, RunError> {
    Ok(client
        .send(Method::POST, &format!("/api/v1{path}"), Some(&body))
        .await?)
}

impl Benchmark {
    async fn run_on_temporary_node(&self, folder: &Path) -> Result<Vec<Value>, RunError> {
        let mut config = Config::default();
        config.http.listen = "127.0.0.1:0".into();
        config.store.data_dir = folder.to_owned();
        let unlimited = Rate::per_second(1_000_000, 1_000_000);
        config.limits.chunks_per_stream = unlimited;
        config.limits.chunks_per_agent = unlimited;
        config.limits.messages_per_socket = unlimited;
        config.limits.derive_dependent_limits();

        let token = Secret::generate_operator(self.environment.random())
            .reveal()
            .to_owned();
        let node = Box::pin(crate::run::start(config, Some(token.clone()))).await?;
        let rows = Box::pin(self.run_on_node(&HttpClient::new(
            &node.url,
            Some(token),
            RootCertStore::empty(),
        )))
        .await;
        node.drain().await;
        rows
    }

    async fn run_on_node(&self, operator: &HttpClient) -> Result<Vec<Value>, RunError> {
        let user = post(operator, "/admin/users", json!({ "name": self.name })).await?;

        let tokens_path = format!("/admin/users/{}/tokens", format_value(&user["id"]));
        let issued = post(operator, &tokens_path, json!({})).await?;
        let owner = operator.with_token(&format_value(&issued["token"]));
        let mut cleanup = Vec::new();

        // Declare the streams outside the `match`, so that the provider agents stay connected until
        // their tasks have been completed below.
        let mut streams = Vec::new();
        let rows = match Box::pin(self.open_streams(operator, &owner, &mut cleanup)).await {
            Ok(opened) => {
                streams.extend(opened);
                self.measure(&mut streams).await
            }
            Err(error) => Err(error),
        };

        let clean_up = async {
            for request in cleanup.iter().rev() {
                request
                    .client
                    .send(Method::PUT, &request.path, Some(&request.body))
                    .await?;
            }
            let token_path = format!(
                "/api/v1{tokens_path}/{}?derived=true",
                format_value(&issued["credential"]["id"])
            );
            operator.send(Method::DELETE, &token_path, None).await
        };

        if let Err(error) = clean_up.await {
            output::print_to_stderr(&format!(
                "The benchmark could not clean up after itself ({error}). Run `muster agents {}` to \
                 list the agents that were left behind.",
                self.name
            ));
        }

        rows
    }

    /// Registers an agent and returns its id and a client with its key.
    async fn register_agent(
        &self,
        operator: &HttpClient,
        owner: &HttpClient,
        number: u32,
        cleanup: &mut Vec<CleanupRequest>,
    ) -> Result<(String, HttpClient), RunError> {
        let name = format!("{}-{number}", self.name);
        let agent = json!({
            "name": name,
            "did": format!("did:bench:{name}"),
            "capabilities": [self.name],
            "pricing_model": "fixed",
            "base_price": "0",
        });

        let registered = post(owner, "/agents", json!({ "agent": agent })).await?;
        let id = format_value(&registered["agent"]["id"]);
        cleanup.push(CleanupRequest {
            client: operator.clone(),
            path: format!("/api/v1/admin/agents/{id}/status"),
            body: json!({ "status": "inactive" }),
        });
        Ok((id, owner.with_token(&format_value(&registered["api_key"]))))
    }

    async fn open_streams(
        &self,
        operator: &HttpClient,
        owner: &HttpClient,
        cleanup: &mut Vec<CleanupRequest>,
    ) -> Result<Vec<BenchStream>, RunError> {
        let (_, client) = self.register_agent(operator, owner, 0, cleanup).await?;
        let mut streams = Vec::new();
        for number in 1..=self.arguments.streams {
            if self.stop.is_cancelled() {
                break;
            }

            let (id, agent) = self
                .register_agent(operator, owner, number, cleanup)
                .await?;
            let request = json!({ "provider_agent_id": id, "capability": self.name, "input": {} });
            let task = format_value(&post(&client, "/tasks", request).await?["id"]);
            cleanup.push(CleanupRequest {
                client: agent.clone(),
                path: format!("/api/v1/tasks/{task}/complete"),
                body: json!({ "output": "done" }),
            });

            let provider = Join::open(&agent, "/socket/agent", &format!("agent:{id}")).await?;
            // Each agent may join only so many topics per second. All streams share one client
            // agent, so readers that used the client's key would exceed that limit. Every stream
            // has its own provider, so the reader uses the provider's key instead.
            let reader =
                Join::open(&agent, "/socket/agent", &format!("task_stream:{task}")).await?;
            streams.push(BenchStream {
                task_id: task,
                provider,
                reader,
            });
        }

        Ok(streams)
    }

    async fn measure(&self, streams: &mut [BenchStream]) -> Result<Vec<Value>, RunError> {
        let started_us = self.environment.monotonic_us();
        let end_us = started_us + self.arguments.seconds * 1_000_000;
        // The chunks may not divide evenly among the streams. Adding the index gives one extra
        // chunk to some streams, so that the total is exact.
        let chunks_for_stream =
            |index: u32| (self.arguments.chunks + index) / self.arguments.streams;
        let runs = streams
            .iter_mut()
            .zip(0..)
            .map(|(stream, index)| self.drive_stream(stream, chunks_for_stream(index), end_us));
        let samples = join_all(runs)
            .await
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| {
                format!("{error}\nLower --rate or --streams, and read the node's log.")
            })?;

        let elapsed_us = self.environment.monotonic_us() - started_us;
        let (acknowledged, delivered) = samples
            .into_iter()
            .flatten()
            .map(|latency| (latency.acknowledged_us, latency.delivered_us))
            .unzip();
        Ok(vec![
            summary_row("acknowledged", acknowledged, elapsed_us),
            summary_row("delivered", delivered, elapsed_us),
        ])
    }

    /// Sends up to `chunks` chunks, one at a time, and stops early once `end_us` has passed.
    /// Returns the latencies that were measured for each chunk.
    async fn drive_stream(
        &self,
        stream: &mut BenchStream,
        chunks: u32,
        end_us: u64,
    ) -> Result<Vec<ChunkLatency>, RunError> {
        let BenchStream {
            task_id: task,
            provider,
            reader,
        } = stream;
        let chunk =
            json!({ "task_id": task, "content": "x".repeat(self.arguments.bytes as usize) });

        let is_remote = self.arguments.url.is_some();
        let default_rate = is_remote.then_some(REMOTE_CHUNKS_PER_SECOND);
        let rate = self.arguments.rate.or(default_rate);
        let mut ticker = rate.map(|rate| tokio::time::interval(Duration::from_secs(1) / rate));
        let mut samples = Vec::new();

        for seq in 1..=chunks {
            if let Some(ticker) = &mut ticker {
                ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
                ticker.tick().await;
            }

            let sent_us = self.environment.monotonic_us();
            if sent_us >= end_us || self.stop.is_cancelled() {
                break;
            }

            let elapsed_us = || self.environment.monotonic_us() - sent_us;
            let acknowledged = async {
                provider
                    .push("task.stream_chunk", &chunk)
                    .await
                    .map(|_| elapsed_us())
            };

            let delivered = async {
                match tokio::time::timeout(DELIVERY_TIMEOUT, reader.wait_for(STREAM_CHUNK)).await {
                    Ok(Ok(received))
                        if received["seq"] == seq && received["content"] == chunk["content"] =>
                    {
                        Ok(elapsed_us())
                    }
                    _ => Err(RunError::from(format!(
                        "the benchmark wrote chunk {seq} to the stream of task {task}, but did not \
                         receive that chunk when reading the stream"
                    ))),
                }
            };

            let (acknowledged_us, delivered_us) = tokio::try_join!(acknowledged, delivered)?;
            samples.push(ChunkLatency {
                acknowledged_us,
                delivered_us,
            });
        }

        Ok(samples)
    }
}

fn summary_row(measure: &str, mut samples_us: Vec<u64>, elapsed_us: u64) -> Value {
    samples_us.sort_unstable();
    let count = samples_us.len();
    let percentile_ms = |percent: usize| {
        samples_us
            .get((count * percent).div_ceil(100).saturating_sub(1))
            .map(|us| *us as f64 / 1_000.0)
    };

    json!({
        "measure": measure,
        "count": count,
        "per_second": count as u64 * 1_000_000 / elapsed_us.max(1),
        "p50_ms": percentile_ms(50),
        "p99_ms": percentile_ms(99),
        "max_ms": percentile_ms(100),
    })
}
