//! Tests agent discovery on a large table.

use std::collections::HashSet;

use muster_protocol::agents::audience::Viewer;
use muster_protocol::agents::discovery::{DiscoveryQuery, SortBy};

use super::*;
use crate::tables::agents::search;

/// Inserts many agents, each with a different capability.
const MANY: &str = "
    INSERT INTO agents SELECT (jsonb_populate_record(a, jsonb_build_object('id', gen_random_uuid(), 'did', 'did:x:' || 9 + n))).*
    FROM agents a, generate_series(1, 5000) n WHERE a.status = 'active';
    INSERT INTO agent_capabilities (capability, agent, folded, price)
    SELECT 'C' || row_number() OVER (), id, 'c' || row_number() OVER (), base_price FROM agents;
    UPDATE agents SET capabilities = (SELECT json_agg(capability) FROM agent_capabilities WHERE agent = id);
    ANALYZE agents; ANALYZE agent_capabilities";

#[tokio::test]
async fn a_capability_is_looked_up_by_an_index() {
    let server = Server::start_without_fsync();
    let store = open(&server.database("many")).await;
    add_agent(&store, 1, None).await;
    let _none = server.query("many", MANY);
    let plans = pool(&store).read(|c| async move {
        let mut plans = Vec::new();
        for sort_by in [SortBy::Reputation, SortBy::Price, SortBy::Name] {
            let mut values = vec![Value::Null, Value::Null];
            values.extend(values!["C77", "c77", 0.0_f64, 0_i64, i64::MAX]);
            values.extend([Value::Ids(Vec::new()), Value::Int(9)]);
            plans.push(plan(&c, &search::best_sellers_query(sort_by), &values).await);
        }
        Ok(plans)
    });

    for plan in plans.await.unwrap() {
        assert!(
            plan.contains("capabilities_by_folded") && !plan.contains("Seq Scan"),
            "{plan}"
        );
    }

    let query = DiscoveryQuery {
        capability: Some("c77".into()),
        ..DiscoveryQuery::default()
    };
    let found = store
        .find_agents(&query, &Viewer::default(), &HashSet::new(), 9)
        .await
        .unwrap();
    assert_eq!(found.len(), 1);
    store.close().await;
}
