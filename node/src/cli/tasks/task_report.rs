//! Formats the report that `muster task show` prints. The report has the task's state, timeline,
//! steps, payments, child tasks and output. It also shows what started the task (the *trigger*),
//! and its cleanups.
//!
//! A step is shown as *left behind* if an earlier attempt ran the step, but a later attempt did not
//! reach it.

use muster_protocol::base::time::Timestamp;
use serde_json::Value;

use crate::cli::admin::lists::{
    TASK_COLUMNS, agent_name, format_duration, format_tags, format_task_status,
};
use crate::cli::common::output;
use crate::cli::common::output::{escape_for_terminal, format_value};

fn as_slice(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Describes an open question, with the id that `muster task answer` needs.
fn question_line(question: &Value) -> String {
    let id = format_value(&question["id"]);
    let respondent = if question["to"] == "provider" {
        ", for the provider"
    } else {
        ""
    };
    format!("{} (id {id}{respondent})", format_prompt(question))
}

fn format_prompt(question: &Value) -> String {
    format_value(question.get("prompt").unwrap_or(&question["id"]))
}

fn format_schedule(schedule: &Value) -> String {
    if schedule.is_null() {
        return format_value(schedule);
    }
    format!(
        "{}, due at {}",
        format_value(&schedule["name"]),
        format_value(&schedule["due_at"])
    )
}

fn format_trigger(trigger: &Value) -> String {
    if trigger.is_null() {
        return format_value(trigger);
    }

    let id = trigger["message_id"]
        .as_str()
        .map(|id| format!(" {id}"))
        .unwrap_or_default();
    format!(
        "{}{id} from {}",
        format_value(&trigger["kind"]),
        agent_name(&trigger["from"])
    )
}

/// Describes a task's price, who pays whom, and how much has been paid, escrowed or refunded.
fn format_payment(task: &Value) -> String {
    let payment = &task["payment"];
    if payment.is_null() {
        return format_value(payment);
    }

    let price = payment["up_to"].as_str().map_or_else(
        || format_value(&payment["price"]),
        |max_price| format!("up to {max_price}"),
    );
    let payee = if task["provider"].is_null() {
        "any worker".to_owned()
    } else {
        agent_name(&task["provider"])
    };

    let agreement = payment["agreement_id"]
        .as_str()
        .map(|id| format!(" under agreement {id}"))
        .unwrap_or_default();
    let parts: Vec<String> = [
        ("paid", "paid"),
        ("held", "in escrow"),
        ("refunded", "refunded"),
    ]
    .into_iter()
    .filter(|(field, _)| payment[*field] != "0")
    .map(|(field, state)| format!("{} {state}", format_value(&payment[field])))
    .collect();

    let state = if payment["escrow"] == "none" {
        "settled outside Muster".to_owned()
    } else {
        parts.join(", ")
    };
    let dispute = task["dispute"]["status"]
        .as_str()
        .map(|status| {
            let reason = format_value(&task["dispute"]["reason"]);
            format!("; dispute {status}: {reason}")
        })
        .unwrap_or_default();
    format!(
        "{price} from {} to {payee}{agreement}: {state}{dispute}",
        agent_name(&task["client"])
    )
}

fn payment_line(child: &Value) -> String {
    format!(
        "{}  {}  {}",
        format_value(&child["id"]),
        format_value(&child["capability"]),
        format_payment(child)
    )
}

/// Formats one period of the task's timeline, such as an attempt or a wait.
fn period_line(period: &Value) -> String {
    let agent = period
        .get("worker")
        .filter(|agent| !agent.is_null())
        .map(|agent| agent_name(agent) + " ");
    let name = period["worker_name"]
        .as_str()
        .map(|name| format!("({name}) "));
    let worker: String = agent.into_iter().chain(name).collect();
    let [title, explanation] = ["title", "explanation"].map(|field| format_value(&period[field]));
    format!(
        "{title:<12}{:>11}  {worker}{explanation}",
        format_duration(&period["duration_ms"])
    )
    .trim_end()
    .into()
}

fn cleanup_line(cleanup: &Value) -> String {
    let condition = if !cleanup["undoes"].is_null() {
        format!(" (undoes {})", format_value(&cleanup["undoes"]))
    } else if cleanup["when"] == "unsuccessful" {
        " (only if unsuccessful)".to_owned()
    } else {
        String::new()
    };
    let task = cleanup["task_id"]
        .as_str()
        .map(|id| format!("  {id}"))
        .unwrap_or_default();

    let status = format_value(cleanup.get("task_status").unwrap_or(&cleanup["status"]));
    format!(
        "{status:<12}{}{condition}{task}",
        format_value(&cleanup["capability"])
    )
}

fn format_awaited_cleanup(cleanup: &Value) -> String {
    if cleanup.is_null() {
        return format_value(cleanup);
    }
    let [capability, task] = ["capability", "task_id"].map(|field| format_value(&cleanup[field]));
    format!("the cleanup {capability}  {task}")
}

fn step_line(step: &Value) -> String {
    let notes = [
        step["tries"]
            .as_u64()
            .filter(|tries| *tries > 1)
            .map(|tries| format!("{tries} tries")),
        step["attempt"]
            .is_null()
            .then(|| "from the earlier task".into()),
        (step["left_behind"] == true).then(|| "left behind by a replay".into()),
        step["error_reason"].as_str().map(Into::into),
    ];

    let [number, status, kind, name] =
        ["number", "status", "kind", "name"].map(|field| format_value(&step[field]));
    let notes: String = notes
        .into_iter()
        .flatten()
        .map(|note: String| format!("; {note}"))
        .collect();

    format!(
        "{number:>6}  {status:<10}{:>11}  {kind} {name}{notes}",
        format_duration(&step["duration_ms"])
    )
}

fn event_line(event: &Value) -> String {
    let [number, at, name] = ["number", "at", "name"].map(|field| format_value(&event[field]));
    let state = if event["taken"] == true {
        "taken"
    } else {
        "not taken"
    };

    let source = if event["callback"] == true {
        " (callback)"
    } else {
        ""
    };
    format!(
        "{number:>6}  {state:<10}{at}  {name}{source}  {}",
        format_value(&event["text"])
    )
}

pub(super) fn warning_line(warning: &Value) -> String {
    let [code, message, remedy] =
        ["code", "message", "remedy"].map(|field| format_value(&warning[field]));
    format!("{message} {remedy} [{code}]")
}

/// Formats the task's warnings, steps, payments, cleanups, events and log under their headings.
/// Empty lists are omitted.
fn list_sections(task: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    let mut add = |heading: String, list: &Value, line: fn(&Value) -> String| {
        if !as_slice(list).is_empty() {
            lines.extend([String::new(), heading]);
            lines.extend(as_slice(list).iter().map(line));
        }
    };
    add("Warnings:".into(), &task["warnings"], warning_line);
    add(
        format!("Steps ({}):", task["step_count"]),
        &task["steps"],
        step_line,
    );

    let priced_children = &task["priced_children"];
    let count = &task["priced_child_count"];
    let shown_count = as_slice(priced_children).len();
    let prefix = if *count == shown_count {
        String::new()
    } else {
        format!("the newest {shown_count} of ")
    };

    add(
        format!("Payments for children ({prefix}{count}):"),
        priced_children,
        payment_line,
    );
    add("Cleanups:".into(), &task["cleanups"], cleanup_line);
    add("Events:".into(), &task["events"], event_line);
    add("Log:".into(), &task["logs"], log_line);
    lines
}

fn log_line(line: &Value) -> String {
    let step = line["step"]
        .as_str()
        .map(|name| format!("[{name}] "))
        .unwrap_or_default();
    format!(
        "{} {:<7} {step}{}",
        format_value(&line["at"]),
        format_value(&line["level"]),
        format_value(&line["message"])
    )
}

pub(crate) fn render(task: &Value, now: Timestamp) -> String {
    // The usage of the task and its descendants is shown only if it differs from the task's own.
    let usage = &task["usage"];
    let tree_usage = if usage["tree"] == usage["own"] {
        &Value::Null
    } else {
        &usage["tree"]
    };

    let fields = [
        ("Task", format_value(&task["id"])),
        ("Status", format_task_status(task)),
        ("Held at", format_value(&task["hold"]["step"])),
        ("Cause", format_value(&task["hold"]["message"])),
        ("Waits for", format_value(&task["awaited_events"])),
        ("Capability", format_value(&task["capability"])),
        ("Client", agent_name(&task["client"])),
        ("End user", format_value(&task["external_client"])),
        ("Schedule", format_schedule(&task["schedule"])),
        ("Trigger", format_trigger(&task["trigger"])),
        ("Cleanup of", format_value(&task["cleanup_of"])),
        (
            "Waits for",
            format_awaited_cleanup(&task["waiting_for_cleanup"]),
        ),
        ("Payment", format_payment(task)),
        ("Tags", format_tags(&task["tags"])),
        ("Input", format_value(&task["preview"])),
        ("Took", format_duration(&task["duration_ms"])),
        ("Usage", format_tags(&usage["own"])),
        ("Whole tree", format_tags(tree_usage)),
        ("Budget", format_tags(&usage["budget"])),
        ("Error", format_value(&task["error_reason"])),
        ("Failed step", format_value(&task["failed_step"])),
    ];

    let questions = as_slice(&task["questions"])
        .iter()
        .map(|question| ("Question", question_line(question)));
    let fields = fields
        .into_iter()
        .chain(questions)
        .filter(|(_, value)| value != "-");
    let mut lines: Vec<String> = fields
        .map(|(name, value)| format!("{name:<12}{value}"))
        .collect();
    lines.push(String::new());
    lines.extend(as_slice(&task["periods"]).iter().map(period_line));
    lines.extend(list_sections(task));

    // Remove line breaks, so that text from a user cannot imitate another line of the report.
    for line in &mut lines {
        *line = line.replace('\n', " ");
    }

    if task["child_count"] != 0 {
        lines.push(format!(
            "\nChildren ({}):\n{}",
            task["child_count"],
            output::format_table(TASK_COLUMNS, as_slice(&task["children"]), now)
        ));
    }

    if task["parts"].is_null() {
        lines.push("\nThe answer is not shown here. Read it with `muster task watch`.".into());
    }

    let answer =
        as_slice(&task["parts"])
            .iter()
            .filter_map(|part| match part["type"].as_str()? {
                "text" => Some(format_value(&part["text"])),
                "tool_call" => Some(format!("\n[tool {}]\n", format_value(&part["name"]))),
                "wait" => Some(
                    as_slice(&part["questions"])
                        .iter()
                        .map(|question| format!("\n[asks: {}]\n", format_prompt(question)))
                        .collect(),
                ),
                "answer" => Some(format!(
                    "[answer: {}]\n",
                    format_value(part.get("value").unwrap_or(&part["error"]))
                )),
                "data" if part["name"] == "output" => Some(format!("{:#}", part["data"])),
                _ => None,
            });
    lines.push(format!("\n{}", answer.collect::<String>().trim()));
    escape_for_terminal(&lines.join("\n"))
}
