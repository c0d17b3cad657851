//! Collects the figures with which an agent compares itself to its *rivals*, the other owners whose
//! public agents have the same capability. `muster_protocol::reports::benchmarks` explains how the
//! result hides each rival's figures.

use std::collections::HashMap;

use muster_protocol::agents::agent::Agent;
use muster_protocol::agents::capability::{has, is_same};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::reports::analytics::{AnalyticsInterval, AnalyticsPeriod, Figures};
use muster_protocol::reports::benchmarks::{BenchmarksView, SellerRecord, interval_for, medians};
use muster_store::StoreResult;
use muster_store::types::{AnalyticsQuery, Seller};

use super::Analytics;

/// The most sellers from which the sample is taken.
const SELLERS_MAX: usize = 200_000;
/// In a larger market, the medians come from a sample of this many rivals.
const RIVALS_MAX: usize = 500;
/// A rival with more agents is represented by a sample of this many.
const AGENTS_PER_RIVAL_MAX: usize = 20;
/// Short queries leave the analytics store free for the flush of new counts.
const AGENTS_PER_QUERY: usize = 250;

/// Returns the key by which ids are sampled. The end of an id is random, and does not change, so
/// repeated requests see the same sample.
fn sampling_key(id: &[u8; 16]) -> [u8; 16] {
    let mut key = *id;
    key.reverse();
    key
}

/// Groups the sellers by owner, and takes a sample. Agents without an owner are left out, because
/// one person may have registered any number of them.
fn sample_rivals(sellers: Vec<Seller>, own_owner: Option<UserId>) -> Vec<Vec<Seller>> {
    let mut by_owner: HashMap<UserId, Vec<Seller>> = HashMap::new();
    for seller in sellers {
        if let Some(owner) = seller.owner
            && seller.owner != own_owner
        {
            by_owner.entry(owner).or_default().push(seller);
        }
    }

    let mut owners: Vec<_> = by_owner.into_iter().collect();
    owners.sort_unstable_by_key(|(owner, _)| sampling_key(owner.as_bytes()));
    owners.truncate(RIVALS_MAX);

    let mut rivals = Vec::new();
    for (_, mut agents) in owners {
        agents.sort_unstable_by_key(|agent| sampling_key(agent.id.as_bytes()));
        agents.truncate(AGENTS_PER_RIVAL_MAX);
        rivals.push(agents);
    }
    rivals
}

/// Returns the capability to compare. An agent with only one capability need not name it.
fn chosen_capability(agent: &Agent, requested: Option<String>) -> Result<String, Refusal> {
    match (requested, agent.capabilities.as_slice()) {
        (Some(requested), capabilities) if has(capabilities, &requested) => Ok(requested),
        (None, [only]) => Ok(only.clone()),
        _ => Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "capability",
            "must be one of the agent's capabilities",
        )),
    }
}

impl Analytics {
    /// Compares an agent's success rate, speed and price with the medians of its rivals.
    ///
    /// # Errors
    /// Fails if the agent does not have the capability, or if a store cannot be read.
    pub async fn benchmarks(
        &self,
        agent: AgentId,
        capability: Option<String>,
        period: AnalyticsPeriod,
    ) -> Result<BenchmarksView, Refusal> {
        let agent = self.context.store.agent(agent).await?;
        let capability = chosen_capability(&agent, capability)?;
        let sellers = self
            .context
            .store
            .public_sellers(capability.clone(), SELLERS_MAX)
            .await?;
        let rivals = sample_rivals(sellers, agent.owner);

        let interval = interval_for(period);
        let from = period.start(interval, self.context.environment.now());
        let mut agent_ids = vec![agent.id];
        agent_ids.extend(rivals.iter().flatten().map(|seller| seller.id));
        let counters = self
            .counters_by_agent(&agent_ids, &capability, interval, from)
            .await?;
        let record_of = |id: AgentId, price| SellerRecord {
            counters: counters.get(&id).copied().unwrap_or_default(),
            price,
        };

        let mut rival_records = Vec::new();
        for sellers in &rivals {
            let mut record = SellerRecord::default();
            for seller in sellers {
                record.add(&record_of(seller.id, seller.price));
            }
            rival_records.push(record);
        }

        let own_record = record_of(agent.id, agent.price_of(&capability).amount);
        Ok(BenchmarksView {
            capability,
            period,
            from,
            agent: own_record.figures(),
            median: medians(&rival_records),
        })
    }

    async fn counters_by_agent(
        &self,
        agent_ids: &[AgentId],
        capability: &str,
        interval: AnalyticsInterval,
        from: Timestamp,
    ) -> StoreResult<HashMap<AgentId, Figures>> {
        self.flush().await?;

        let mut totals: HashMap<AgentId, Figures> = HashMap::new();
        for batch in agent_ids.chunks(AGENTS_PER_QUERY) {
            let query = AnalyticsQuery {
                agents: batch.to_vec(),
                interval,
                from,
            };
            // Counters are stored under the capability as each client spelled it.
            for (agent, spelling, counters) in
                self.store.analytics_by_agent_and_capability(query).await?
            {
                if is_same(&spelling, capability) {
                    totals.entry(agent).or_default().add(&counters);
                }
            }
        }
        Ok(totals)
    }
}
