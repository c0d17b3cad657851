//! The upgrade gate, on a database in which older nodes have left their rows.

use muster_actors::context::upgrade_gate::UpgradeGate;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::cluster::feature::Feature;

use super::*;
use crate::sql::postgres::tickets::first_writer_id_of_format;

const FEATURES: [Feature; 3] = [Feature::Waits, Feature::StepRecords, Feature::Files];
const OLDER_NODE: &str =
    "INSERT INTO clocks (node, ahead_ms, at, format) VALUES ('older', 0, now(), 34)";

async fn allowed_by(gate: &UpgradeGate) -> Vec<bool> {
    join_all(FEATURES.map(|feature| gate.allows(feature)))
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

#[tokio::test]
async fn each_feature_is_allowed_from_its_own_format_on() {
    let server = Server::start_without_fsync();
    let gate = UpgradeGate::new(Arc::new(open(&server.database("formats")).await), false);
    let _inserted = server.query("formats", OLDER_NODE);
    for (format, expected) in [
        (34, [false, false, false]),
        (35, [true, false, false]),
        (42, [true, false, false]),
        (43, [true, true, false]),
        (46, [true, true, false]),
        (47, [true, true, true]),
    ] {
        let _updated = server.query(
            "formats",
            &format!("UPDATE clocks SET at = now(), format = {format}"),
        );
        assert_eq!(allowed_by(&gate).await, expected, "format {format}");
        assert_eq!(
            FEATURES.map(|feature| gate.has_allowed(feature)),
            expected,
            "format {format}"
        );
    }

    let _updated = server.query("formats", "UPDATE clocks SET format = 34");
    assert_eq!(
        allowed_by(&gate).await,
        [true; 3],
        "the gate does not ask again"
    );
}

#[tokio::test]
async fn a_node_that_records_no_clock_counts_for_a_minute_after_its_last_write() {
    let server = Server::start_without_fsync();
    let store = Arc::new(open(&server.database("writers")).await);
    let gate = UpgradeGate::new(store.clone(), false);
    let write = format!(
        "INSERT INTO writes (writer, number) VALUES ({}, 1)",
        first_writer_id_of_format(42)
    );
    let _inserted = server.query("writers", &write);
    assert_eq!(allowed_by(&gate).await, [true, false, false]);
    assert_eq!(
        gate.require(Feature::Files).await,
        Err(ErrorCode::UpgradePending.into())
    );

    assert_eq!(
        allowed_by(&UpgradeGate::new(store, true)).await,
        [true; 3],
        "a single node does not wait"
    );
    let _aged = server.query(
        "writers",
        "UPDATE writes SET at = at - interval '61 seconds'",
    );
    assert_eq!(gate.require(Feature::Files).await, Ok(()));
}
