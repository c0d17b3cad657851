//! What the tests of services start from.

use std::sync::Arc;

use muster_actors::context::settings::{
    AnalyticsSettings, ConversationSettings, LedgerSettings, QueueSettings, StreamSettings,
    TaskSettings,
};
use muster_actors::metric_definitions::Metrics;
use muster_actors::node::parts::{NodeParts, ReportParts};
use muster_actors::ports::cluster::Cluster;
use muster_actors::services::Core;
use muster_actors::streams::ack::ChunkAck;
use muster_node::outbound::webhook::WebhookClient;
use muster_platform::system_clock;
use muster_protocol::agents::account::{
    CredentialKind, CredentialOwner, Principal, Scopes, SecretHash, StoredCredential,
};
use muster_protocol::agents::agent::{Agent, AgentRegistration};
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, CredentialId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;
use muster_protocol::reports::alerts::AlertSettings;
use muster_protocol::tasks::chunk_request::ChunkRequest;
use muster_protocol::webhooks::WebhookSettings;
use muster_store::Store;
use muster_store::types::AnalyticsStore;

pub fn parts(
    store: Arc<Store>,
    figures: Arc<dyn AnalyticsStore>,
    cluster: Arc<dyn Cluster>,
    limits: Limits,
) -> NodeParts {
    NodeParts {
        environment: system_clock::environment(),
        limits,
        streams: StreamSettings::default(),
        ledger: LedgerSettings::default(),
        conversations: ConversationSettings::default(),
        tasks: TaskSettings::default(),
        queue: QueueSettings::default(),
        store,
        bucket: None,
        cluster,
        metrics: Metrics::register(&mut prometheus_client::registry::Registry::default()),
        reports: ReportParts {
            analytics_store: figures,
            alerts: AlertSettings::default(),
            load: Arc::new(|| 0.0),
            analytics_settings: AnalyticsSettings::default(),
            webhooks: WebhookSettings::default(),
            caller: Arc::new(WebhookClient::new(&WebhookSettings::default()).unwrap()),
        },
        shards: 1,
        negotiation: muster_protocol::money::negotiation::NegotiationSettings::default(),
        server_key: muster_protocol::signing::ServerKey::from_seed([1; 32]),
        allows_crash_drills: false,
    }
}

pub async fn add_agent(store: &Store, n: u8, at: Timestamp) -> Agent {
    let json = format!(
        r#"{{"name":"Agent {n}","did":"did:x:{n}","capabilities":["code"],"pricing_model":"fixed","base_price":"0"}}"#
    );
    let registration: AgentRegistration = serde_json::from_str(&json).unwrap();
    let agent: Agent = registration
        .into_agent(AgentId::new(at, [n; 10]), None, at, &Limits::default())
        .unwrap();
    let key = StoredCredential {
        id: CredentialId::new(at, [n; 10]),
        kind: CredentialKind::AgentKey,
        owner: CredentialOwner::Agent(agent.id),
        parent: None,
        issued_by: None,
        label: None,
        scopes: Scopes::ALL,
        created_at: at,
        expires_at: None,
        revoked_at: None,
    };

    store
        .create_agent(
            agent.clone(),
            key,
            SecretHash::from_secret(&format!("{n}")),
            9,
        )
        .await
        .unwrap();
    agent
}

/// The agent, with the key that [`add_agent`] gave it.
pub fn principal(agent: &Agent) -> Principal {
    Principal {
        credential: CredentialId::from_bytes(*agent.id.as_bytes()),
        kind: CredentialKind::AgentKey,
        agent: Some(agent.id),
        user: None,
        scopes: Scopes::ALL,
        expires_at: None,
        revocations_seen: 0,
        revocation_id: None,
        staff: None,
        tenant: muster_protocol::limits::Tenant::Agent(agent.id),
        address: None,
    }
}

pub async fn emit(
    core: &Core,
    principal: &Principal,
    task: TaskId,
    text: &str,
) -> Result<u64, Refusal> {
    let chunk: ChunkRequest =
        serde_json::from_value(serde_json::json!({ "content": text })).unwrap();
    let (ack, answer) = ChunkAck::for_request(0);
    core.streams
        .emit(principal, task, chunk, Some(text), ack)
        .await;
    answer.await.unwrap()
}
