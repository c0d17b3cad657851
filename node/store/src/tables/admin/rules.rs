//! The console's list of the rules of all owners.

use muster_actors::ports::store::AdminQuery;
use muster_protocol::admin::stored::StoredRow;

use super::Rows;
use super::select::{Select, page_of};
use crate::sql::Sql;
use crate::tables::rules::{read_owned_set, view};

pub async fn rules(sql: &Sql<'_>, query: &AdminQuery) -> Rows {
    let mut select = Select::from("rule_sets");
    select.with("owner = ?", query.filter.user);
    let list = format!("SELECT owner, document FROM {} ORDER BY owner", select.rows);
    let sets = sql.many(&list, &select.values, read_owned_set).await?;

    let mut matching_rules = Vec::new();
    for (owner, set) in sets {
        for (name, rule) in set {
            if query.filter.matches([name.as_str()]) {
                matching_rules.push((owner, (name, rule)));
            }
        }
    }

    let (page_rules, mut page) = page_of(matching_rules, &query.page);

    for (owner, rule) in page_rules {
        let rule_view = view(sql, owner, rule, None, query.now).await?;
        page.items.push(StoredRow::Rule(Box::new(rule_view)));
    }
    Ok(page)
}
