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
    INSERT INTO agent_capabilities (capability, agent, folded)
    SELECT 'C' || row_number() OVER (), id, 'c' || row_number() OVER () FROM agents;
    UPDATE agents SET capabilities = (SELECT json_agg(capability) FROM agent_capabilities WHERE agent = id);
    ANALYZE agents; ANALYZE agent_capabilities";

const SET_PRICE: &str = r#"UPDATE agents SET handlers = '{"c77": {"price": "0.5"}}'
    WHERE id IN (SELECT agent FROM agent_capabilities WHERE folded = 'c77')"#;

#[tokio::test]
async fn a_capability_is_looked_up_by_an_index() {
    let server = Server::start_without_fsync();
    let store = open(&server.database("many")).await;
    add_agent(&store, 1, None).await;
    let _none = server.query("many", MANY);
    let plans = pool(&store).read(|c| async move {
        let names = values!["C77", "c77"];
        let mut plans = vec![plan(&c, search::SELLERS_WITHOUT_STORED_PRICE, &names).await];
        for sort_by in [SortBy::Reputation, SortBy::Price, SortBy::Name] {
            let mut values = vec![Value::Null, Value::Null, Value::Null];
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

    // An older release sets a price without storing its copy.
    let _none = server.query("many", SET_PRICE);
    for (max_price, count) in [("0.5", 1), ("0.4", 0)] {
        let text = format!(r#"{{"capability":"c77","filters":{{"max_price":"{max_price}"}}}}"#);
        let query = DiscoveryQuery::parse(&text).unwrap();
        let found = store
            .find_agents(&query, &Viewer::default(), &HashSet::new(), 9)
            .await
            .unwrap();
        assert_eq!(found.len(), count, "{max_price}");
    }

    // The inserted rows have no stored price. Each call stores the prices of other agents.
    let first = store.store_missing_prices(None, 3).await.unwrap();
    let second = store.store_missing_prices(None, 3).await.unwrap();
    assert!(first.is_some() && second > first);
    store.close().await;
}
