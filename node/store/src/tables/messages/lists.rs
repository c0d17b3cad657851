//! Lists the messages of an agent or user, and measures the backlog of a recipient. The *party* of
//! a filter is the agent or user whose messages are listed.
//!
//! A message is `open` while it still has to be delivered or acknowledged. The indexed column
//! `lost` repeats the status of a message that failed, was rejected or expired.

use muster_protocol::base::ids::AgentId;
use muster_protocol::messages::message::{AgentMessage, MessageStatus};

use super::{COLUMNS, lost_column_value, read_mail};
use crate::sql::pages::{
    build_page, capped_count_query, page_rows, seq_to_cursor, seq_upper_bound,
};
use crate::sql::{Row, Sql, SqlFailure, Value, values};
use crate::types::{
    MailboxSender, MailboxSize, MessageFilter, MessageParty, PageRequest, ResultPage,
};

/// Returns whether the filter can match messages that the party has sent, and whether it can match
/// messages that the party has received.
fn matching_directions(filter: &MessageFilter) -> (bool, bool) {
    let MessageParty::Agent(agent) = filter.party else {
        return (true, true);
    };

    match (filter.from, filter.to) {
        (None, None) => (true, true),
        (Some(from), _) if from == agent => (true, false),
        (_, Some(to)) if to == agent => (false, true),
        (Some(_), None) => (false, true),
        (None, Some(_)) => (true, false),
        (Some(_), Some(_)) => (false, false),
    }
}

/// Returns the query for the total, the query for a page, and their parameters. For the page, the
/// caller appends the cursor and the limit to the parameters.
///
/// The queries contain only the requested filters. They select sent and received messages
/// separately, so that each subquery uses its own index. A combined condition would scan the table.
pub fn statements(filter: &MessageFilter) -> (String, String, Vec<Value<'static>>) {
    let (party, is_party) = match filter.party {
        MessageParty::Agent(agent) => (agent.into(), "= ?1"),
        MessageParty::User(user) => (user.into(), "IN (SELECT id FROM agents WHERE owner = ?1)"),
    };
    let mut values = vec![party];
    let mut conditions = String::new();
    let mut add_filter = |column: &str, value: Option<Value<'static>>| {
        if let Some(value) = value {
            values.push(value);
            conditions += &format!(" AND {column} = ?{}", values.len());
        }
    };

    add_filter("from_agent", filter.from.map(Into::into));
    add_filter("to_agent", filter.to.map(Into::into));
    add_filter("kind", filter.kind.clone().map(Into::into));
    add_filter("status", filter.status.map(|status| status.as_str().into()));
    add_filter(
        "lost",
        filter.status.and_then(lost_column_value).map(Into::into),
    );
    let is_queued = filter.status == Some(MessageStatus::Queued);
    if is_queued {
        conditions += " AND open = true";
    }

    // Name the index of open messages explicitly. SQLite would otherwise pick an index of all
    // messages, because that index has fewer columns. With the index of open messages, a query for
    // one sender has to scan everyone's open messages. That is usually still far less than all the
    // messages that the sender has ever sent.
    let table = if is_queued {
        "messages INDEXED BY messages_open"
    } else {
        "messages"
    };

    let not_sent = format!(" AND NOT (from_agent {is_party})");
    let sources = match matching_directions(filter) {
        (true, true) => {
            vec![
                format!("{table} WHERE from_agent {is_party}"),
                format!("{table} WHERE to_agent {is_party}{not_sent}"),
            ]
        }
        (true, false) => vec![format!("{table} WHERE from_agent {is_party}")],
        _ => vec![format!("{table} WHERE to_agent {is_party}")],
    };

    let count_union = sources
        .iter()
        .map(|source| format!("SELECT seq FROM {source}{conditions}"))
        .collect::<Vec<_>>()
        .join(" UNION ALL ");
    let cursor_parameter = values.len() + 1;
    let limit_parameter = values.len() + 2;

    // The same user or agent can be both the sender and the recipient of a message. Such a message
    // must be listed only once, so the count query leaves it out of the received messages. In the
    // page query, skipping such messages could be slow, so `UNION` removes the duplicates instead.
    let select_newest = |source: &String| {
        let source = source.replace(&not_sent, "");
        format!(
            "SELECT * FROM (SELECT seq FROM {source}{conditions} AND seq < ?{cursor_parameter} ORDER BY seq DESC LIMIT ?{limit_parameter}) AS side"
        )
    };

    let page_query = format!(
        "SELECT {COLUMNS} FROM messages WHERE seq = ANY(ARRAY(SELECT seq FROM ({}) AS sides ORDER BY seq DESC LIMIT ?{limit_parameter}))
         ORDER BY seq DESC", sources.iter().map(select_newest).collect::<Vec<_>>().join(" UNION "));
    (
        capped_count_query(&format!("({count_union}) AS sides")),
        page_query,
        values,
    )
}

/// Returns a page of the messages that match a filter, newest first.
pub async fn list(
    sql: &Sql<'_>,
    filter: &MessageFilter,
    request: &PageRequest,
) -> Result<ResultPage<AgentMessage>, SqlFailure> {
    if matching_directions(filter) == (false, false) {
        return Ok(ResultPage {
            items: Vec::new(),
            total: 0,
            next: None,
        });
    }

    let (count_query, page_query, mut values) = statements(filter);
    let total = sql.count(&count_query, &values).await?;

    values.extend(values![seq_upper_bound(request), page_rows(request)]);
    let items = sql.many(&page_query, &values, read_mail).await?;

    let page = build_page(items, request.limit, total, |mail| seq_to_cursor(mail.seq));
    let items = page.items.into_iter().map(|mail| mail.message).collect();
    Ok(ResultPage {
        items,
        total: page.total,
        next: page.next,
    })
}

/// The query for the number and size of a recipient's waiting messages, by sender. It includes the
/// messages that have become tasks for a handler. It reads only the index of open messages, not the
/// table `messages`. The last two columns are the owners of the sender and of the recipient.
pub const BACKLOG_BY_SENDER: &str = "SELECT from_agent, count(*), sum(bytes)::bigint,
        (SELECT owner FROM agents WHERE id = from_agent), (SELECT owner FROM agents WHERE id = ?1) FROM
        (SELECT * FROM (SELECT from_agent, bytes FROM messages INDEXED BY messages_open WHERE to_agent = ?1 AND open = true
            ORDER BY seq LIMIT ?2) AS oldest
         UNION ALL SELECT from_agent, bytes FROM handled_messages WHERE to_agent = ?1) AS waiting
    GROUP BY from_agent";

/// Measures a recipient's backlog, counting at most `limit` open messages. The result lists a
/// sender individually only if the sender's messages reach `heavy_threshold`, which consists of a
/// number of messages and a number of bytes.
pub async fn measure_backlog(
    sql: &Sql<'_>,
    recipient: AgentId,
    limit: usize,
    heavy_threshold: (usize, usize),
) -> Result<MailboxSize, SqlFailure> {
    let read = |row: &mut Row<'_>| {
        let sender = row.take()?;
        let size = (row.take()?, row.take()?);
        Ok((MailboxSender::new(sender, row.take()?, row.take()?), size))
    };
    let senders = sql
        .many(BACKLOG_BY_SENDER, &values![recipient, limit], read)
        .await?;
    Ok(MailboxSize::from_senders(
        senders.into_iter(),
        heavy_threshold,
    ))
}

#[cfg(test)]
mod tests {
    use super::super::{SELECT_OLDEST_OPEN, WHERE_UNACKNOWLEDGED};
    use super::*;
    use crate::sqlite::tests::plan;

    /// Dead letters are found among many others, and a list looks only where there can be
    /// something.
    #[test]
    fn lists_go_by_the_index_of_what_is_asked_for() {
        let own = AgentId::from_bytes([1; 16]);
        let other = AgentId::from_bytes([2; 16]);
        let all = MessageFilter {
            party: MessageParty::Agent(own),
            from: None,
            to: None,
            kind: None,
            status: None,
        };

        let status = |status| MessageFilter {
            status: Some(status),
            ..all.clone()
        };
        let failed = &[
            "messages_lost_by_sender (from_agent=? AND lost=?",
            "messages_lost_by_recipient (to_agent=? AND lost=?",
        ][..];
        let cases = [
            (
                all.clone(),
                &[
                    "messages_by_sender (from_agent=?",
                    "messages_by_recipient (to_agent=?",
                ][..],
            ),
            (status(MessageStatus::Failed), failed),
            (status(MessageStatus::Rejected), failed),
            (
                status(MessageStatus::Queued),
                &[
                    "messages_open (to_agent=?",
                    "SCAN messages USING INDEX messages_open",
                ][..],
            ),
            (
                MessageFilter {
                    to: Some(own),
                    ..all.clone()
                },
                &["messages_by_recipient (to_agent=?"][..],
            ),
            (
                MessageFilter {
                    from: Some(other),
                    ..status(MessageStatus::Failed)
                },
                &["(to_agent=? AND lost=?"][..],
            ),
        ];

        for (filter, expected) in cases {
            let (counting, listing, values) = statements(&filter);
            for (sql, parameters) in [(counting, values.len()), (listing, values.len() + 2)] {
                let plan = plan(&sql, parameters);
                for index in expected {
                    assert!(
                        plan.iter().any(|step| step.contains(index)),
                        "{filter:?}: {index} in {plan:#?}"
                    );
                }

                let mut scans = plan.iter().filter(|step| step.starts_with("SCAN messages"));
                assert!(
                    scans.all(|step| expected.iter().any(|allowed| step.starts_with(allowed))),
                    "{plan:#?}"
                );
            }
        }

        let one_side = statements(&MessageFilter {
            to: Some(own),
            ..all
        })
        .1;
        assert!(!one_side.contains("UNION"), "{one_side}");

        let fetching = plan(SELECT_OLDEST_OPEN, 4);
        let by_place = "messages_open (to_agent=?";
        assert!(
            fetching.iter().any(|step| step.contains(by_place)),
            "{fetching:#?}"
        );

        assert!(
            !fetching
                .iter()
                .any(|step| step.contains("TEMP B-TREE FOR ORDER BY")),
            "{fetching:#?}"
        );

        let pushed = plan(
            &format!("SELECT seq FROM messages {WHERE_UNACKNOWLEDGED}"),
            2,
        );
        assert!(
            pushed
                .iter()
                .any(|step| step.starts_with("SEARCH messages")),
            "{pushed:#?}"
        );

        let waiting = plan(BACKLOG_BY_SENDER, 2);
        assert!(
            waiting
                .iter()
                .any(|step| step.contains("COVERING INDEX messages_open")),
            "{waiting:#?}"
        );
    }
}
