//! Builds the console's usage page. The page has a daily chart for each meter, and a table of
//! totals.
//!
//! The totals are grouped by a tag, which is a label on a task. For example, `per=org` shows one
//! total for the tasks with `org=acme`, and one for each other `org` value. By default, the totals
//! are grouped by capability. Amounts are in millionths (`micros`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use http::Uri;
use muster_protocol::base::amount::Amount;
use muster_protocol::tasks::record::amounts::MeterAmounts;
use muster_protocol::tasks::record::tags::CAPABILITY;
use muster_protocol::usage::view::{UsageInterval, UsageSum, UsageTotals};
use serde_json::{Value, json};

use crate::app::App;
use crate::http::api_response::ApiRejection;
use crate::rest::admin::administrator::Administrator;
use crate::rest::common::extract::read_query;
use crate::rest::usage::{UsageParams, usage_totals};

const DAYS: i64 = 30;
const ROWS_MAX: usize = 200;

fn chart(meter: &str, sums: &[UsageSum], today: i64) -> Value {
    let mut days = [0_i64; DAYS as usize];
    for sum in sums {
        let age = today - sum.at.unwrap_or_default().unix_ms() / UsageInterval::Day.ms();
        if let Some(day) = usize::try_from(DAYS - 1 - age)
            .ok()
            .and_then(|index| days.get_mut(index))
        {
            *day = day.saturating_add(sum.amounts.get(meter).unwrap_or(0));
        }
    }

    let highest = days.into_iter().max().unwrap_or(0).max(1);
    let bar = |micros: i64| json!({ "height": (100.0 * micros as f64 / highest as f64).ceil(), "label": Amount::from_micros(micros) });
    json!({ "meter": meter, "highest": Amount::from_micros(highest), "bars": days.map(bar) })
}

pub async fn page(
    app: &App,
    administrator: &Administrator,
    uri: &Uri,
) -> Result<Value, ApiRejection> {
    let UsageParams { per, tags, .. } = read_query(uri)?;
    let per = per
        .map(|per| per.trim().to_owned())
        .filter(|per| !per.is_empty())
        .unwrap_or(CAPABILITY.into());
    let params = UsageParams {
        per: Some(per),
        tags,
        every: Some(UsageInterval::Day),
        ..UsageParams::default()
    };

    let UsageTotals {
        sums,
        is_incomplete,
    } = usage_totals(app, administrator.caller(), &params).await?;
    let totals: MeterAmounts = sums.iter().flat_map(|sum| sum.amounts.iter()).collect();
    let today = app.core.environment.now().unix_ms() / UsageInterval::Day.ms();
    let charts: Vec<Value> = totals
        .iter()
        .map(|(meter, _)| chart(meter, &sums, today))
        .collect();

    let mut by_value: BTreeMap<_, MeterAmounts> = BTreeMap::new();
    for sum in &sums {
        let amounts = by_value.entry(&sum.value).or_default();
        for (meter, micros) in sum.amounts.iter() {
            amounts.add(meter.into(), micros);
        }
    }

    let mut rows: Vec<_> = by_value.into_iter().collect();
    let first_meter = totals
        .iter()
        .next()
        .map(|(meter, _)| meter)
        .unwrap_or_default();
    rows.sort_by_key(|(_, amounts)| Reverse(amounts.get(first_meter)));

    let omitted_rows = rows.drain(rows.len().min(ROWS_MAX)..).count();
    Ok(json!({
        "view": "usage", "title": "Usage", "per": params.per, "tags": params.tags,
        "totals": totals, "charts": charts, "rows": rows, "others": omitted_rows,
        "incomplete": is_incomplete,
    }))
}
