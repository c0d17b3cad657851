//! The list of all owners' rules.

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
    let all = sets
        .into_iter()
        .flat_map(|(owner, set)| set.into_iter().map(move |rule| (owner, rule)));
    let all = all
        .filter(|(_, (name, _))| query.filter.matches([name.as_str()]))
        .collect();
    let (wanted, mut page) = page_of(all, &query.page);

    for (owner, rule) in wanted {
        page.items.push(StoredRow::Rule(Box::new(
            view(sql, owner, rule, None, query.now).await?,
        )));
    }
    Ok(page)
}
