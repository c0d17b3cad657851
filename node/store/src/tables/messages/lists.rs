//! Message lists and recipients' backlogs.

use muster_actors::ports::store::{MessageFilter, Page, PageRequest, Party, Waiting};
use muster_protocol::base::ids::AgentId;
use muster_protocol::messages::message::{Message, MessageStatus};

use super::{COLUMNS, lost, read_mail};
use crate::sql::pages::{counting, page, page_rows, place_after, place_bytes};
use crate::sql::{Failure, Row, Sql, Value, values};

/// Whether the filter can match the party's (sent, received) messages.
fn sides(filter: &MessageFilter) -> (bool, bool) {
    let Party::Agent(own) = filter.party else {
        return (true, true);
    };

    match (filter.from, filter.to) {
        (None, None) => (true, true),
        (Some(from), _) if from == own => (true, false),
        (_, Some(to)) if to == own => (false, true),
        (Some(_), None) => (false, true),
        (None, Some(_)) => (true, false),
        (Some(_), Some(_)) => (false, false),
    }
}

/// The count and list queries with their parameters; the caller appends the list's cursor and
/// limit. They contain only the requested filters and query each side separately, so that each uses
/// its index; a combined query would scan the table.
pub fn statements(filter: &MessageFilter) -> (String, String, Vec<Value<'static>>) {
    let (party, own) = match filter.party {
        Party::Agent(agent) => (agent.into(), "= ?1"),
        Party::User(user) => (user.into(), "IN (SELECT id FROM agents WHERE owner = ?1)"),
    };
    let mut values = vec![party];
    let mut conditions = String::new();
    let mut add = |column: &str, value: Option<Value<'static>>| {
        if let Some(value) = value {
            values.push(value);
            conditions += &format!(" AND {column} = ?{}", values.len());
        }
    };

    add("from_agent", filter.from.map(Into::into));
    add("to_agent", filter.to.map(Into::into));
    add("kind", filter.kind.clone().map(Into::into));
    add("status", filter.status.map(|status| status.as_str().into()));
    add("lost", filter.status.and_then(lost).map(Into::into));
    let is_queued = filter.status == Some(MessageStatus::Queued);
    if is_queued {
        conditions += " AND open = true";
    }

    // SQLite would otherwise pick the narrower index of all messages. For a sender it reads the
    // whole index of open messages, which is usually far shorter than that sender's history.
    let table = if is_queued {
        "messages INDEXED BY messages_open"
    } else {
        "messages"
    };

    let not_sent = format!(" AND NOT (from_agent {own})");
    let sides = match sides(filter) {
        (true, true) => {
            vec![
                format!("{table} WHERE from_agent {own}"),
                format!("{table} WHERE to_agent {own}{not_sent}"),
            ]
        }
        (true, false) => vec![format!("{table} WHERE from_agent {own}")],
        _ => vec![format!("{table} WHERE to_agent {own}")],
    };

    let counted = sides
        .iter()
        .map(|side| format!("SELECT seq FROM {side}{conditions}"))
        .collect::<Vec<_>>()
        .join(" UNION ALL ");
    let after = values.len() + 1;
    let rows = values.len() + 2;

    // A page does not exclude the first side's messages from the second, where it would pass over
    // all of them.
    let newest = |side: &String| {
        let side = side.replace(&not_sent, "");
        format!(
            "SELECT * FROM (SELECT seq FROM {side}{conditions} AND seq < ?{after} ORDER BY seq DESC LIMIT ?{rows}) AS side"
        )
    };

    let listing = format!(
        "SELECT {COLUMNS} FROM messages WHERE seq = ANY(ARRAY(SELECT seq FROM ({}) AS sides ORDER BY seq DESC LIMIT ?{rows}))
         ORDER BY seq DESC", sides.iter().map(newest).collect::<Vec<_>>().join(" UNION "));
    (counting(&format!("({counted}) AS sides")), listing, values)
}

/// Messages, newest first.
pub async fn list(
    sql: &Sql<'_>,
    filter: &MessageFilter,
    request: &PageRequest,
) -> Result<Page<Message>, Failure> {
    if sides(filter) == (false, false) {
        return Ok(Page {
            items: Vec::new(),
            total: 0,
            next: None,
        });
    }

    let (counting, listing, mut values) = statements(filter);
    let total = sql.count(&counting, &values).await?;
    values.extend(values![place_after(request), page_rows(request)]);
    let items = sql.many(&listing, &values, read_mail).await?;
    let page = page(items, request.limit, total, |mail| place_bytes(mail.seq));
    let items = page.items.into_iter().map(|mail| mail.message).collect();
    Ok(Page {
        items,
        total: page.total,
        next: page.next,
    })
}

/// Reads only the index of open messages, not the table.
pub const WAITING: &str = "SELECT from_agent, count(*), sum(bytes)::bigint FROM
        (SELECT * FROM (SELECT from_agent, bytes FROM messages INDEXED BY messages_open WHERE to_agent = ?1 AND open = true
            ORDER BY seq LIMIT ?2) AS oldest
         UNION ALL SELECT from_agent, bytes FROM handled_messages WHERE to_agent = ?1) AS waiting
    GROUP BY from_agent";

/// A recipient's backlog, by sender.
pub async fn waiting(
    sql: &Sql<'_>,
    to: AgentId,
    most: usize,
    heavy: (usize, usize),
) -> Result<Waiting, Failure> {
    let read = |row: &mut Row<'_>| Ok((row.take::<AgentId>()?, (row.take()?, row.take()?)));
    let senders = sql.many(WAITING, &values![to, most], read).await?;
    Ok(Waiting::of(senders.into_iter(), heavy))
}

#[cfg(test)]
mod tests {
    use super::super::{OLDEST, PUSHED};
    use super::*;
    use crate::sqlite::tests::plan;

    /// Dead letters are found among many others, and a list looks only where there can be
    /// something.
    #[test]
    fn lists_go_by_the_index_of_what_is_asked_for() {
        let own = AgentId::from_bytes([1; 16]);
        let other = AgentId::from_bytes([2; 16]);
        let all = MessageFilter {
            party: Party::Agent(own),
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

        let fetching = plan(OLDEST, 4);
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

        let pushed = plan(&format!("SELECT seq FROM messages {PUSHED}"), 2);
        assert!(
            pushed
                .iter()
                .any(|step| step.starts_with("SEARCH messages")),
            "{pushed:#?}"
        );

        let waiting = plan(WAITING, 2);
        assert!(
            waiting
                .iter()
                .any(|step| step.contains("COVERING INDEX messages_open")),
            "{waiting:#?}"
        );
    }
}
