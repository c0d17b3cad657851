//! A node under test, with the agents and tasks that a scenario needs.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use http::Method;
use muster_agents::http_client::HttpClient;
use rustls::RootCertStore;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::process::{Process, free_address};

/// The operator's token of every node.
const OPERATOR: &str = "op_benchmark_operator";
/// Requests under way at once while a scenario is set up.
const POSTS_AT_ONCE: usize = 32;
/// No rate stands in the way of a measurement.
const UNBOUNDED: &str = "{tokens=100000000,period_ms=1000,burst=100000000}";

/// The build that lies beside this program.
pub fn own_binary() -> PathBuf {
    std::env::current_exe().unwrap().with_file_name("muster")
}

/// A node, and who works with it.
pub struct Node {
    pub process: Process,
    runtime: Runtime,
    operator: HttpClient,
    made: usize,
    _folder: TempDir,
}

pub struct Agent {
    pub id: String,
    pub key: String,
}

impl Node {
    /// Starts one with settings.
    pub fn start(settings: &[&str]) -> Self {
        Self::start_build(&own_binary(), settings)
    }

    /// The same, for any build of Muster.
    pub fn start_build(binary: &Path, settings: &[&str]) -> Self {
        Self::launch_build(binary, settings, &[]).wait_until_ready()
    }

    /// Starts one with settings and variables of the environment; it may not be ready yet.
    pub fn launch(settings: &[&str], variables: &[(&str, &str)]) -> Self {
        Self::launch_build(&own_binary(), settings, variables)
    }

    /// The same, for any build of Muster.
    fn launch_build(binary: &Path, settings: &[&str], variables: &[(&str, &str)]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let address = free_address();
        let mut command = Command::new(binary);
        command
            .args(["serve", "--listen", &address.to_string(), "--data-dir"])
            .arg(folder.path());

        for rate in [
            "chunks_per_stream",
            "chunks_per_agent",
            "messages_per_socket",
            "messages_per_agent",
            "joins_per_agent",
            "requests_per_credential",
        ] {
            command.args(["--set", &format!("limits.{rate}={UNBOUNDED}")]);
        }

        // The generator's agents have no owner, and pay each other nothing.
        command.args(["--set", "accounts.open_registration=true"]);
        command.args(["--set", "accounts.new_agents=everybody"]);
        command.args(["--set", "ledger.required=false"]);

        // The generator connects from many loopback addresses.
        command.args(["--set", "limits.ip_limit_exempt=[\"127.0.0.0/8\"]"]);

        // The generator sends no heartbeats.
        command.args(["--set", "limits.socket_idle_timeout_ms=3600000"]);
        for setting in settings {
            command.args(["--set", setting]);
        }

        command.args(["--set", "log.level=\"warn\""]);
        command
            .env("MUSTER_ADMIN_TOKEN", OPERATOR)
            .envs(variables.iter().copied())
            .stdout(Stdio::null());
        let process = Process::spawn(&mut command, address);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();

        // The node can be any build that this one is compared with.
        let operator = HttpClient::new(
            &format!("http://{address}"),
            Some(OPERATOR.into()),
            RootCertStore::empty(),
        )
        .without_version_check();
        Self {
            process,
            runtime,
            operator,
            made: 0,
            _folder: folder,
        }
    }

    /// Waits until it serves.
    pub fn wait_until_ready(self) -> Self {
        self.wait_until_ready_or_ended()
            .expect("the node did not start")
    }

    /// Waits until it serves; `None` when it has ended instead, as one does that cannot do what its
    /// settings ask for.
    pub fn wait_until_ready_or_ended(mut self) -> Option<Self> {
        let end = Instant::now() + Duration::from_secs(20);
        while self.get("/ready").is_none() {
            if self.process.has_ended() {
                return None;
            }
            assert!(Instant::now() < end, "the node did not start");
            std::thread::sleep(Duration::from_millis(10));
        }
        Some(self)
    }

    /// What the operator gets there, if it is there.
    pub fn get(&self, path: &str) -> Option<Value> {
        self.runtime
            .block_on(self.operator.send(Method::GET, path, None))
            .ok()
    }

    pub fn address(&self) -> SocketAddr {
        self.process.address
    }

    /// One value of `/metrics`: a gauge, or a counter without labels.
    pub fn metric(&self, name: &str) -> u64 {
        let (_, text) = self
            .runtime
            .block_on(self.operator.send_with(Method::GET, "/metrics", &[], None))
            .unwrap();
        let text = String::from_utf8(text.to_vec()).unwrap();
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no {name} in the metrics"))
            .parse()
            .unwrap()
    }

    /// Waits until a gauge has a value, at most so long; how long it took.
    pub fn until(&self, gauge: &str, wanted: u64, patience: Duration) -> Duration {
        let begun = Instant::now();
        loop {
            let value = self.metric(gauge);
            if value == wanted {
                return begun.elapsed();
            }
            assert!(
                begun.elapsed() < patience,
                "{gauge} is {value}, not {wanted}"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub fn agent(&mut self) -> Agent {
        self.agents(1).remove(0)
    }

    /// Registers many, several at once.
    pub fn agents(&mut self, count: usize) -> Vec<Agent> {
        let first = self.made + 1;
        self.made += count;
        let registrations = (first..first + count).map(|number| {
            let agent = json!({
                "name": format!("Agent {number}"),
                "did": format!("did:bench:{number}"),
                "capabilities": ["code"],
                "pricing_model": "fixed",
            });

            (
                self.operator.clone(),
                "/api/v1/agents/register",
                json!({ "agent": agent }),
            )
        });

        let registered = self.post_all(registrations);
        let text =
            |value: &Value, path: &str| value.pointer(path).unwrap().as_str().unwrap().to_owned();
        registered
            .iter()
            .map(|answer| Agent {
                id: text(answer, "/agent/id"),
                key: text(answer, "/api_key"),
            })
            .collect()
    }

    /// A task of one agent for another.
    pub fn task(&self, client: &Agent, provider: &Agent) -> String {
        self.tasks(client, [provider]).remove(0)
    }

    /// Tasks of one agent, one for each of these.
    pub fn tasks<'a>(
        &self,
        client: &Agent,
        providers: impl IntoIterator<Item = &'a Agent>,
    ) -> Vec<String> {
        let client = self.operator.with_token(&client.key);
        let tasks = self.post_all(providers.into_iter().map(|provider| {
            let body =
                json!({ "provider_agent_id": provider.id, "capability": "code", "input": null });
            (client.clone(), "/api/v1/tasks", body)
        }));
        tasks
            .iter()
            .map(|task| task["id"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Makes an app of the realtime channels whose connections send as much as they like; gives
    /// publishable keys with these actions.
    pub fn app_keys<const N: usize>(&self, actions: [&[&str]; N]) -> [String; N] {
        let post = |client: &HttpClient, path: &str, body: Value| {
            self.runtime
                .block_on(client.send(Method::POST, path, Some(&body)))
                .unwrap()
        };
        let id = |value: &Value| value["id"].as_str().unwrap().to_owned();
        let user = id(&post(
            &self.operator,
            "/api/v1/admin/users",
            json!({ "name": "Owner" }),
        ));

        let token = post(
            &self.operator,
            &format!("/api/v1/admin/users/{user}/tokens"),
            json!({}),
        );
        let owner = self.operator.with_token(token["token"].as_str().unwrap());
        let limits = json!({ "messages_per_second": 100_000_000 });
        let app = id(&post(
            &owner,
            "/api/v1/apps",
            json!({ "name": "Load", "limits": limits }),
        ));

        actions.map(|actions| {
            let key =
                json!({ "type": "publishable", "channel_patterns": ["**"], "actions": actions });
            id(&post(&owner, &format!("/api/v1/apps/{app}/keys"), key))
        })
    }

    /// Posts all of them, [`POSTS_AT_ONCE`] at a time; the answers in the same order.
    fn post_all(
        &self,
        posts: impl Iterator<Item = (HttpClient, &'static str, Value)>,
    ) -> Vec<Value> {
        let mut waiting = posts.enumerate();
        let mut answers: Vec<(usize, Value)> = Vec::new();
        self.runtime.block_on(async {
            let mut under_way = tokio::task::JoinSet::new();
            loop {
                while under_way.len() < POSTS_AT_ONCE
                    && let Some((at, (client, path, body))) = waiting.next()
                {
                    under_way.spawn(async move {
                        (
                            at,
                            client.send(Method::POST, path, Some(&body)).await.unwrap(),
                        )
                    });
                }

                let Some(answer) = under_way.join_next().await else {
                    break;
                };
                answers.push(answer.unwrap());
            }
        });
        answers.sort_by_key(|(at, _)| *at);
        answers.into_iter().map(|(_, answer)| answer).collect()
    }
}
