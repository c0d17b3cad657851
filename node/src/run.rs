//! A node's lifecycle: starts the store, actors, listeners and jobs, and shuts them down
//! gracefully.
//!
//! A graceful shutdown is called a *drain*: the node stops accepting work, and finishes its current
//! work or hands it over. For example, a draining node moves its tasks' output streams and its
//! hosted agents to another node, because each of them lives on only one node at a time.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_actors::metric_definitions::Metrics;
use muster_actors::node::Actors;
use muster_actors::node::parts::{NodeParts, ReportParts};
use muster_actors::ports::cluster::{Cluster, SingleNode};
use muster_cluster::links::metric_definitions::ClusterMetrics;
use muster_cluster::links::nodes::ClusterNodes;
use muster_http::tcp::LazyTcpListener;
use muster_platform::environment::Environment;
use muster_platform::error::RunError;
use muster_platform::load::system_load;
use muster_platform::net::bind;
use muster_platform::system_clock;
use muster_protocol::agents::account::Secret;
use muster_protocol::base::node_key::NodeKey;
use muster_protocol::base::time::Timestamp;
use muster_protocol::signing::ServerKey;
use muster_protocol::wire::websocket::CloseCode;
use muster_store::types::{AnalyticsStore, PageRequest};
use muster_store::{Store, StoreResult};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::app::App;
use crate::auth::OperatorToken;
use crate::config::{Config, cluster_secrets};
use crate::console::session::ConsoleSession;
use crate::event_loops::EventLoops;
use crate::jobs::RunningJobs;
use crate::membership::Renewals;
use crate::metric_definitions::{HttpMetrics, registry};
use crate::outbound::bucket::S3Bucket;
use crate::outbound::webhook::WebhookClient;
use crate::server::router::HttpRouter;
use crate::server::startup_listener::StartupListener;
use crate::server::{listener, tls};
use crate::traces::OtlpExporter;
use crate::{clock_sync, jobs, longpoll};

pub struct Node {
    pub address: SocketAddr,
    /// The node's base URL.
    pub url: String,
    /// The operator's token, if it was generated during this start. It is shown only once.
    pub new_operator_token: Option<Secret>,
    actors: Arc<Actors>,
    app: Arc<App>,
    stop: CancellationToken,
    connections: TaskTracker,
    running_jobs: RunningJobs,
    traces: Option<Arc<OtlpExporter>>,
    renewals: Option<Renewals>,
}

const TRACE_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a draining node spends on recording when its agents were last seen.
const LAST_SEEN_TIMEOUT: Duration = Duration::from_secs(1);

fn report_parts(
    config: &Config,
    analytics_store: Arc<dyn AnalyticsStore>,
) -> Result<ReportParts, RunError> {
    Ok(ReportParts {
        analytics_store,
        alerts: config.alerts.clone(),
        load: Arc::new(system_load),
        analytics_settings: config.analytics.clone(),
        webhooks: config.webhooks.clone(),
        caller: Arc::new(WebhookClient::new(&config.webhooks)?),
    })
}

/// Starts a node. If `operator_token` is `None`, the token that was generated at the first start
/// stays valid.
///
/// # Errors
/// Fails if the configuration is invalid, the store cannot be opened, or the address cannot be
/// bound.
pub async fn start(config: Config, operator_token: Option<String>) -> Result<Node, RunError> {
    let tls = tls::acceptor(&config.http)?;
    check_config(&config)?;
    let environment = system_clock::environment();
    let listen = &config.http.listen;
    let socket = bind(listen).map_err(|error| {
        format!("cannot listen on {listen}: {error}; choose another address with --listen")
    })?;
    let address = socket.local_addr()?;
    let stop = CancellationToken::new();
    let connections = TaskTracker::new();

    // A migration may take a long time, so health probes are served meanwhile. Otherwise a
    // supervisor would kill the process.
    let startup_listener = StartupListener::new(
        LazyTcpListener::new(socket)?,
        tls.clone(),
        &config.limits,
        &environment,
        stop.clone(),
        connections.clone(),
    );

    let (store, analytics_store) = open_store(&config).await?;
    let (operator, new_operator_token) =
        resolve_operator_token(store.as_ref(), operator_token, environment.random()).await?;
    if let Err(error) = log_staff_with_tokens(store.as_ref(), environment.now()).await {
        tracing::warn!(%error, "cannot list the staff tokens");
    }
    let server_key = ServerKey::from_seed(store.server_seed(environment.random()).await?);
    let mut registry = registry();
    if config.cluster.is_clustered() {
        // Correct the clock before this node writes any timestamp.
        let me = muster_cluster::identity(&config.cluster, &environment)?;
        clock_sync::correct(
            store
                .compare_clocks(&me.name, system_clock::uncorrected_time)
                .await,
        );
    }

    let (cluster, nodes) = join_cluster(&config, &environment, &mut registry).await?;
    let renewals = match &nodes {
        Some(nodes) => Some(Renewals::start(nodes.clone(), store.clone()).await?),
        None => None,
    };

    let bucket = S3Bucket::new(&config.files, muster_platform::tls::system_roots)?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let parts = NodeParts {
        environment,
        limits: config.limits.clone(),
        streams: config.stream.clone(),
        ledger: config.ledger.clone(),
        tasks: config.tasks.clone(),
        conversations: config.conversations.clone(),
        queue: config.queue.clone(),
        store,
        bucket: bucket.map(|bucket| Arc::new(bucket) as _),
        cluster,
        metrics: Metrics::register(&mut registry),
        reports: report_parts(&config, analytics_store)?,
        shards: cores,
        negotiation: config.negotiation.clone(),
        server_key,
        allows_crash_drills: config.drills.enabled,
    };

    // Boxed, because this future is large and needed only once.
    let actors = Box::pin(Actors::start(parts)).await?;
    let traces = start_trace_export(&actors);
    let http_metrics = HttpMetrics::register(&mut registry);
    let scheme = if tls.is_some() { "https" } else { "http" };
    let metrics_listen = config.http.metrics_listen.clone();
    if config.http.io_uring {
        enable_io_uring();
    }

    let websockets = EventLoops::start(cores, &actors.core.metrics.wakeups)?;
    let app = App::new(
        &actors,
        config,
        operator,
        nodes,
        http_metrics,
        registry,
        websockets,
    )?;

    let http_router = HttpRouter::new(app.clone()).map_err(std::io::Error::other)?;
    if let Some(listen) = metrics_listen {
        let socket = bind(&listen).map_err(|error| {
            format!(
                "cannot listen on {listen}: {error}. Set `http.metrics_listen` to another address"
            )
        })?;
        muster_platform::spawn(serve_metrics(app.clone(), socket, stop.clone()));
    }

    if app.nodes.is_some() {
        longpoll::forwarding::listen(&app.longpolls);
        muster_platform::spawn(send_clients_away_while_broken(app.clone()));
    }

    let running_jobs = jobs::start(&app, &stop);
    // Do this last. From here on, the health probes report the node as started.
    let socket = startup_listener.finish(http_router.clone()).await?;
    muster_platform::spawn(listener::serve(
        http_router,
        socket,
        tls,
        stop.clone(),
        connections.clone(),
    ));

    let url = format!("{scheme}://{address}");
    Ok(Node {
        address,
        url,
        new_operator_token,
        actors,
        app,
        stop,
        connections,
        running_jobs,
        traces,
        renewals,
    })
}

fn start_trace_export(actors: &Actors) -> Option<Arc<OtlpExporter>> {
    OtlpExporter::from_environment()
        .inspect(|otlp| _ = actors.core.tasks.traces.exporter.set(otlp.clone()))
}

fn enable_io_uring() {
    match muster_uring::probe() {
        Ok(()) => muster_actors::egress::batch::install_sender(muster_uring::send_all),
        // This is common in containers, and `muster doctor` reports it.
        Err(error) => {
            tracing::debug!(%error, "io_uring is not available; each write is a system call")
        }
    }
}

/// Opens the main store and the analytics store. They use PostgreSQL if a URL is configured, and
/// the embedded database otherwise.
async fn open_store(config: &Config) -> Result<(Arc<Store>, Arc<dyn AnalyticsStore>), RunError> {
    let store = &config.store;
    let limits = &config.limits;
    let opened = match store.postgres() {
        Some(settings) => Store::postgres_with(&settings, limits).await?,
        None => {
            if !store.migrate {
                muster_store::sqlite::inspect::require_migrated(&store.data_dir)?;
            }
            Store::embedded_with(&store.data_dir, limits, store.allow_readable_files)?
        }
    };

    let has_embedded = store
        .data_dir
        .join(muster_store::sqlite::folder::STORE_FILE)
        .metadata()
        .is_ok_and(|file| file.len() > 0);
    if !store.is_embedded() && has_embedded && opened.is_empty().await? {
        let folder = store.data_dir.display();
        tracing::warn!(
            "this node is using an empty PostgreSQL database. Your earlier data is still in {folder}. To \
             copy that data to PostgreSQL, stop this node and run this command (type `store.url` \
             literally): muster store copy --from {folder} --to store.url"
        );
    }

    let analytics_store = opened.open_analytics(limits)?;
    Ok((Arc::new(opened), Arc::new(analytics_store)))
}

/// Checks the combinations of settings that a node refuses to start with.
pub(crate) fn check_config(config: &Config) -> Result<(), RunError> {
    check_plaintext(
        config,
        config.http.tls_certificate.is_some() && config.http.tls_key.is_some(),
    )?;
    check_cluster(config)
}

/// Plain HTTP beyond loopback exposes credentials to eavesdroppers, so it must be allowed
/// explicitly.
fn check_plaintext(config: &Config, has_tls: bool) -> Result<(), RunError> {
    let address: SocketAddr = config.http.listen.parse().map_err(|_| {
        format!(
            "http.listen: {:?} is not ADDR:PORT. Use an IP address and a port, such as 127.0.0.1:4000",
            config.http.listen
        )
    })?;
    if has_tls || config.http.allow_plaintext || address.ip().is_loopback() {
        return Ok(());
    }

    Err("TLS is required, because `http.listen` is not a loopback address. Set `http.tls_certificate` and \
        `http.tls_key`. If a proxy terminates TLS, set `http.allow_plaintext = true` instead"
        .into())
}

/// Rejects a cluster that is configured with the embedded store, because several nodes cannot share
/// that store.
fn check_cluster(config: &Config) -> Result<(), RunError> {
    if config.cluster.is_clustered() && config.store.is_embedded() {
        return Err("the nodes of a cluster cannot share the embedded store. Set `store.url` or \
            MUSTER_STORE_URL to a PostgreSQL database. To run a single node instead, remove the settings \
            `cluster.listen` and `cluster.transport`"
            .into());
    }
    Ok(())
}

/// Joins the cluster if one is configured. Otherwise, returns a cluster that consists of this node
/// alone.
async fn join_cluster(
    config: &Config,
    environment: &Environment,
    registry: &mut Registry,
) -> Result<(Arc<dyn Cluster>, Option<Arc<ClusterNodes>>), RunError> {
    if !config.cluster.is_clustered() {
        // A standalone node does not need a configured name, because no other node ever sees its
        // name.
        let me =
            muster_cluster::identity(&config.cluster, environment).unwrap_or_else(|_| NodeKey {
                name: "alone".into(),
                incarnation: 1,
            });
        return Ok((Arc::new(SingleNode::new(me)), None));
    }

    let metrics = ClusterMetrics::register(registry);
    let nodes = muster_cluster::open(
        &config.cluster,
        cluster_secrets(),
        &config.limits,
        environment,
        metrics,
    )
    .await?;
    Ok((nodes.clone(), Some(nodes)))
}

/// Returns the hash of the operator's token. Also returns the token itself if it was just
/// generated.
async fn resolve_operator_token(
    store: &Store,
    given: Option<String>,
    entropy: [u8; 32],
) -> Result<(OperatorToken, Option<Secret>), RunError> {
    // A value that contains only whitespace counts as unset.
    if let Some(given) = given.filter(|given| !given.trim().is_empty()) {
        let secret = Secret::parse(&given).ok_or("the operator token is empty or too long")?;
        let is_guessable = secret.is_guessable();
        if is_guessable {
            tracing::warn!(
                "the operator token has fewer than 20 characters and could be guessed. Choose a longer \
                 token. Until you do, too many failed logins will temporarily disable the token for your IP \
                 address, and a request that carries the token to a hosted agent reveals it to that \
                 agent's code"
            );
        }

        return Ok((
            OperatorToken {
                hash: secret.hash(),
                is_guessable,
            },
            None,
        ));
    }

    let generated = Secret::generate_operator(entropy);
    let stored_hash = store.operator_hash(generated.hash()).await?;
    let is_new = stored_hash == generated.hash();
    Ok((
        OperatorToken {
            hash: stored_hash,
            is_guessable: false,
        },
        is_new.then_some(generated),
    ))
}

/// Names the people who have a valid staff token. Replacing the operator token takes a restart, so
/// whoever replaces a leaked one learns here who still has access.
async fn log_staff_with_tokens(store: &Store, now: Timestamp) -> StoreResult<()> {
    let mut names = BTreeSet::new();
    let mut after = None;
    loop {
        let request = PageRequest { limit: 100, after };
        let page = store.staff_tokens(request).await?;
        for token in page.items {
            if token.revoked_at.is_none() && now < token.expires_at {
                names.insert(token.name);
            }
        }

        after = page.next;
        if after.is_none() {
            break;
        }
    }

    if !names.is_empty() {
        // An operator needs this line at every log level, like the audit log.
        tracing::info!(
            target: "muster_node::audit",
            ?names,
            "these people have staff tokens, which stay valid if you replace the operator token"
        );
    }
    Ok(())
}

async fn serve_metrics(app: Arc<App>, socket: TcpListener, stop: CancellationToken) {
    let metrics = axum::routing::get(move || {
        let app = app.clone();
        async move { crate::rest::operations::metrics_text(&app).await }
    });
    let router = axum::Router::new()
        .route("/metrics", metrics.clone())
        .route("/metrics/", metrics);
    if let Err(error) = axum::serve(socket, router)
        .with_graceful_shutdown(stop.cancelled_owned())
        .await
    {
        tracing::error!(%error, "the metrics endpoint has stopped. Restart the node to serve metrics again");
    }
}

impl Node {
    /// The node's URL on this machine. Browsers reject a wildcard address such as `0.0.0.0`, so
    /// such an address is replaced with `localhost`.
    #[must_use]
    pub fn local_url(&self) -> String {
        self.url
            .replace("//0.0.0.0:", "//localhost:")
            .replace("//[::]:", "//localhost:")
    }

    #[must_use]
    pub fn console_url(&self) -> String {
        format!("{}/console", self.local_url())
    }

    /// A link that opens the console already signed in. It does not reveal the token.
    #[must_use]
    pub fn console_link(&self, token: Secret) -> String {
        format!(
            "{}?{}",
            self.console_url(),
            ConsoleSession::new(&self.app, token).link_query(&self.app)
        )
    }

    /// Like [`Self::console_link`], but opens the map of the fleet.
    #[must_use]
    pub fn map_link(&self, token: Secret) -> String {
        format!(
            "{}/map?{}",
            self.console_url(),
            ConsoleSession::new(&self.app, token).link_query(&self.app)
        )
    }

    /// Waits until the node has failed and cannot continue.
    pub async fn failed(&self) {
        match &self.app.nodes {
            None => self.actors.failed().await,
            Some(nodes) => tokio::select! {
                () = self.actors.failed() => {}
                () = nodes.failed() => {}
            },
        }
    }

    /// Shuts down gracefully. The node reports that it is not ready, stops accepting connections,
    /// and gradually closes its sockets with the code 1012 (service restart). It then finishes its
    /// requests and closes the store.
    pub async fn drain(self) {
        // The actors must stay alive until the end, because they hand streams and hosted agents
        // over to other nodes.
        let Self {
            actors: _actors,
            app,
            stop,
            connections,
            running_jobs,
            traces,
            renewals,
            ..
        } = self;
        let drain = app.config.drain.clone();
        tracing::info!("draining");
        app.core.start_draining();
        tokio::time::sleep(Duration::from_millis(drain.unready_ms)).await;

        stop.cancel();
        app.closing.cancel();
        connections.close();

        let timeout = Duration::from_millis(drain.timeout_ms);
        let closing = async {
            close_sockets(&app, timeout / 2).await;
            connections.wait().await;
            app.handlers.close();
            app.handlers.wait().await;
            while !app.core.connections.is_empty() || app.hosted.is_handing_over() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        if tokio::time::timeout(timeout, closing).await.is_err() {
            tracing::warn!(
                left = app.core.connections.len(),
                "drain timed out; closing the remaining connections"
            );
        }

        let streams_handed_over = async {
            while app.core.streams.owned_count() > 0
                && app.core.cluster.members().borrow().nodes.len() > 1
            {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };

        if tokio::time::timeout(STREAM_HANDOVER_TIMEOUT, streams_handed_over)
            .await
            .is_err()
        {
            tracing::warn!(
                streams = app.core.streams.owned_count(),
                "timed out waiting for other nodes to take over this node's streams. The shutdown continues"
            );
        }

        if tokio::time::timeout(LAST_SEEN_TIMEOUT, jobs::record_offline_agents(&app.core, 0))
            .await
            .is_err()
        {
            tracing::warn!(
                "timed out while saving the agents' last-seen times. Some of these times may be out of date"
            );
        }

        if let Err(error) = app.core.task_notifications.flush().await {
            tracing::warn!(%error, "cannot save the progress of event delivery before shutdown, so some events will be \
                 delivered again");
        }

        if let Err(error) = app.core.analytics.flush().await {
            tracing::warn!(%error, "cannot store the latest analytics counters");
        }

        if let Err(error) = app.realtime.meters.flush().await {
            tracing::warn!(%error, "cannot save the usage counters of realtime channels before shutdown. \
                The reported usage may be too low");
        }

        if let Some(traces) = traces {
            let _ = tokio::time::timeout(TRACE_FLUSH_TIMEOUT, app.core.tasks.traces.export()).await;
            traces.close().await;
        }

        if let Some(renewals) = renewals {
            renewals.leave().await;
        }

        running_jobs.abort().await;
        app.core.analytics.store().close_analytics().await;
        app.core.maintenance.close_store().await;
        if let Some(nodes) = &app.nodes {
            nodes.close().await;
        }
        tracing::info!("drained");
    }
}

/// Closes the connections of a node that has been unable to work for some time. A load balancer
/// sends no new clients to such a node, but leaves the existing connections open. Workers and
/// readers would otherwise stay on a node that cannot serve them.
async fn send_clients_away_while_broken(app: Arc<App>) {
    let me = app.core.cluster.me();
    let mut members = app.core.cluster.members();
    // Leave the connections alone until the node has been ready once. Until then, its only clients
    // are those that chose this node on purpose, such as the console.
    if members.wait_for(|list| list.can_work(me)).await.is_err() {
        return;
    }

    while members.wait_for(|list| !list.can_work(me)).await.is_ok() {
        let recovery = async { members.wait_for(|list| list.can_work(me)).await.is_ok() };
        let has_recovered = tokio::time::timeout(BROKEN_GRACE, recovery).await.is_ok();
        if !has_recovered && !app.core.connections.is_empty() {
            tracing::warn!(
                "closing this node's connections, so that their clients move to a working node"
            );
            let duration = Duration::from_millis(app.config.drain.timeout_ms / 2);
            // A node that recovers keeps the sockets that are still open.
            let recovery = async { members.wait_for(|list| list.can_work(me)).await.is_ok() };
            tokio::select! {
                () = close_sockets(&app, duration) => {}
                _ = recovery => {}
            }
        }
    }
}

/// Closes the sockets in batches over the given time, so that their clients do not all reconnect at
/// once.
async fn close_sockets(app: &App, duration: Duration) {
    let sockets = app.core.connections.drain("node is going away");
    if sockets.is_empty() {
        return;
    }

    let batch_count = u32::try_from(duration.as_millis() / DRAIN_BATCH_PAUSE.as_millis())
        .unwrap_or(1)
        .max(1);
    let batch_size = sockets
        .len()
        .div_ceil(batch_count as usize)
        .max(DRAIN_BATCH_MIN);

    for sockets in sockets.chunks(batch_size) {
        for socket in sockets {
            socket.end(CloseCode::Restart, "");
        }
        // The pause varies by up to 50%, so that nodes that shut down together do not close their
        // batches at the same moments.
        let [random] = app.core.environment.random();
        tokio::time::sleep(DRAIN_BATCH_PAUSE / 2 + DRAIN_BATCH_PAUSE * u32::from(random) / 255)
            .await;
    }
}

/// The time limit for moving streams to other nodes. It starts when all clients have left this
/// node, or when the wait for them has timed out.
const STREAM_HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node that cannot work keeps its connections. Load balancers need some seconds to
/// notice that the node is not ready, and the fault may be brief.
const BROKEN_GRACE: Duration = Duration::from_secs(15);
/// Pause between two batches of closes, on average.
const DRAIN_BATCH_PAUSE: Duration = Duration::from_millis(20);
/// The minimum number of sockets in one batch.
const DRAIN_BATCH_MIN: usize = 10;
