//! The instructions for schedules, for instructions and for children that nobody waits for.

use muster_agents::client::Scheduling;
use muster_agents::worker::Task;
use muster_agents::{Client, Result, Value, json};

use crate::{ms, text};

fn with_terms(scheduling: Scheduling, terms: &Value) -> Scheduling {
    terms
        .as_object()
        .unwrap()
        .iter()
        .fold(scheduling, |scheduling, (name, value)| {
            match name.as_str() {
                "cron" => scheduling.cron(text(value)),
                "everyMs" => scheduling.every(ms(value)),
                "at" => scheduling.at(text(value)),
                "afterMs" => scheduling.after(ms(value)),
                "latestMs" => scheduling.latest(ms(value)),
                "timeZone" => scheduling.time_zone(text(value)),
                "ifBusy" => scheduling.if_busy(text(value)),
                "lateMs" => scheduling.late(ms(value)),
                "spreadMs" => scheduling.spread(ms(value)),
                "user" => scheduling.user(text(value)),
                "conversation" if value.is_null() => scheduling.without_conversation(),
                "conversation" => scheduling.conversation(text(value)),
                _ => scheduling.field(name, value.clone()),
            }
        })
}

pub async fn execute(task: &Task, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match name {
        "cause" => {
            let by = task.scheduled_by();
            let has_time = by.is_some_and(|by| !by.due_at.is_empty());
            json!([
                task.is_instruction(),
                task.text(),
                by.map(|by| by.name),
                has_time
            ])
        }
        "start" => task.start("script", json!({ "options": a })).await?.into(),
        "buy" => {
            task.call(text(a), json!({}))
                .field("price", b.clone())
                .await?
        }
        "order" => task
            .start(text(a), json!({}))
            .field("price", b.clone())
            .await
            .map(drop)?
            .into(),
        "post" => task.post(a).field("options", b.clone()).await?.into(),
        "setTitle" => task.set_title(text(a)).await?.into(),
        "schedule" => with_terms(task.schedule(text(a), "script", b), c).await?,
        "schedules" => task
            .schedules()
            .await?
            .iter()
            .map(|schedule| schedule["name"].clone())
            .collect(),
        "deleteSchedule" => task.delete_schedule(text(a)).await?.into(),
        other => panic!("{other}"),
    })
}

pub async fn request(muster: &Client, name: &str, [a, b, c]: [&Value; 3]) -> Result<Value> {
    Ok(match (name, text(a)) {
        ("schedule", name) => with_terms(muster.schedule(name, "script", b), c).await?,
        ("schedules", user) => muster.schedules(Some(user)).await?.into(),
        ("onSchedule", "get") => muster.get_schedule(text(b), c.as_str()).await?,
        ("onSchedule", "pause") => muster.pause_schedule(text(b), c.as_str()).await?,
        ("onSchedule", "resume") => muster.resume_schedule(text(b), c.as_str()).await?,
        ("onSchedule", "run") => muster.run_schedule(text(b), c.as_str()).await?,
        ("onSchedule", "delete") => muster.delete_schedule(text(b), c.as_str()).await?.into(),
        other => panic!("{other:?}"),
    })
}
