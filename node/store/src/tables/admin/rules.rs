//! The console's list of the rules of all owners. `rule_sets` has one JSON document with all rules
//! of each user.

use muster_protocol::admin::stored::StoredRow;

use super::AdminPageResult;
use super::select::{AdminSelect, paginate_in_memory};
use crate::sql::Sql;
use crate::tables::rules::{read_owner_and_rules, view};
use crate::types::AdminQuery;

pub async fn rules(sql: &Sql<'_>, query: &AdminQuery) -> AdminPageResult {
    let mut select = AdminSelect::from("rule_sets");
    select.and_if_some("owner = ?", query.filter.user);
    let list = format!(
        "SELECT owner, document FROM {} ORDER BY owner",
        select.from_clause
    );
    let sets = sql
        .many(&list, &select.values, read_owner_and_rules)
        .await?;

    let mut matching_rules = Vec::new();
    for (owner, set) in sets {
        for (name, rule) in set {
            if query.filter.matches([name.as_str()]) {
                matching_rules.push((owner, (name, rule)));
            }
        }
    }

    let (page_rules, mut page) = paginate_in_memory(matching_rules, &query.page);

    for (owner, rule) in page_rules {
        // Add the current usage of the rule's limits.
        let rule_view = view(sql, owner, rule, None, query.now).await?;
        page.items.push(StoredRow::Rule(Box::new(rule_view)));
    }
    Ok(page)
}
