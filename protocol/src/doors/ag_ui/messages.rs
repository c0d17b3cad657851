//! History as AG-UI's messages. An answer is built from its events, so joining gives a client the
//! same messages as following.

use std::collections::{HashMap, HashSet};

use super::writer::{Writer, call_ids};
use super::{AG_UI, content};
use crate::doors::history::Message;
use crate::doors::object::{Object, object};
use crate::streams::part::PartKind;

/// The roles of the messages that instruct a model.
pub(super) const INSTRUCTIONS: [&str; 2] = ["system", "developer"];

struct Entry {
    message: Object,
    /// What events have added to the message's `content`.
    text: String,
    calls: Vec<Object>,
    /// The places of the results that directly follow the message.
    results: Vec<usize>,
    is_result: bool,
    /// The `ACTIVITY_DELTA`s since the message's last `ACTIVITY_SNAPSHOT`. The client applies them.
    patches: Vec<Object>,
}

#[derive(Default)]
pub(super) struct Messages {
    entries: Vec<Entry>,
    places: HashMap<String, usize>,
    /// For each call: the place of its message, and the call's place in that message.
    calls: HashMap<String, (usize, usize)>,
}

impl Messages {
    pub fn of(history: &[Message]) -> Self {
        let mut messages = Self::default();
        let mut earlier_calls = HashSet::new();
        for message in history {
            match message.role.as_str() {
                "assistant" => messages.add_answer(message, &mut earlier_calls),
                "tool" => {}
                role => {
                    let said = match message.is_system() {
                        true => object! { "role": role, "content": content::text(&message.parts) },
                        false => {
                            object! { "role": "user", "content": content::write(&message.parts) }
                        }
                    };
                    // Some models number their calls anew in each answer.
                    messages.calls.clear();
                    messages.push(said.with("id", &message.id).or(message.extra(AG_UI)));
                }
            }
        }

        messages
    }

    fn add_answer(&mut self, answer: &Message, earlier_calls: &mut HashSet<String>) {
        let mut writer = Writer::new(answer.id(), std::mem::take(earlier_calls));
        let events = match &answer.parts[..] {
            // An end user's context keeps only a message's text, so the text gets the message's id
            // back.
            [only]
                if answer.task.is_none()
                    && only.kind == PartKind::Text
                    && only.get("extra").is_none() =>
            {
                writer.all(&[AG_UI.with_extra(only.clone(), object! { "messageId": answer.id })])
            }
            parts => writer.all(parts),
        };
        self.apply_all(&events);
        *earlier_calls = writer.earlier_calls;
        earlier_calls.extend(call_ids(&answer.parts));
    }

    pub fn apply_all(&mut self, events: &[Object]) {
        // Each snapshot has the whole history, so only the last one counts.
        let last_snapshot = events
            .iter()
            .rposition(|event| event.kind() == "MESSAGES_SNAPSHOT");

        for (place, event) in events.iter().enumerate() {
            if Some(place) == last_snapshot {
                self.replace(event.objects("messages"));
            } else {
                self.apply(event);
            }
        }
    }

    /// Applies an event as it is streamed, when a call's arguments may come in pieces.
    pub fn append(&mut self, event: &Object) {
        let kind = event.kind();
        match self.call(&event.text("toolCallId")) {
            Some(call) if kind == "TOOL_CALL_START" || kind == "TOOL_CALL_ARGS" => {
                let function = call.object("function");
                let earlier = if kind == "TOOL_CALL_ARGS" {
                    function.text("arguments")
                } else {
                    "".into()
                };
                let arguments = format!("{earlier}{}", event.text("delta"));
                call.set("function", &function.with("arguments", &arguments));
            }
            _ => self.apply_all(std::slice::from_ref(event)),
        }
    }

    pub fn contains(&self, id: &str) -> bool {
        self.places.contains_key(id)
    }

    fn push(&mut self, message: Object) -> usize {
        let place = self.entries.len();
        let calls = message.objects("toolCalls");
        self.calls.extend(
            calls
                .iter()
                .enumerate()
                .map(|(own, call)| (call.text("id").into(), (place, own))),
        );

        self.places.insert(message.text("id").into(), place);
        let (text, results, patches) = Default::default();
        self.entries.push(Entry {
            message,
            calls,
            text,
            results,
            patches,
            is_result: false,
        });
        place
    }

    fn message(&mut self, id: &str) -> Option<&mut Entry> {
        self.entries.get_mut(*self.places.get(id)?)
    }

    fn call(&mut self, id: &str) -> Option<&mut Object> {
        let (message, own) = *self.calls.get(id)?;
        self.entries[message].calls.get_mut(own)
    }

    /// A folded call has its arguments in one event.
    fn apply(&mut self, event: &Object) -> Option<()> {
        let id = event.text("messageId");
        let is_new = !self.places.contains_key(&*id);
        let message = |fields: &[&str]| {
            event
                .only(fields)
                .or(event.only(&["subagentRunId", "metadata"]))
                .with("id", &id)
        };

        match &*event.kind() {
            "TEXT_MESSAGE_START" | "REASONING_MESSAGE_START" if is_new => {
                _ = self.push(message(&["role", "name"]).with("content", ""))
            }
            "TEXT_MESSAGE_CONTENT" | "REASONING_MESSAGE_CONTENT" => {
                self.message(&id)?.text.push_str(&event.text("delta"))
            }
            "TOOL_CALL_START" if self.call(&event.text("toolCallId")).is_none() => {
                self.add_call(event)
            }
            "TOOL_CALL_ARGS" => {
                let call = self.call(&event.text("toolCallId"))?;
                call.set(
                    "function",
                    &call
                        .object("function")
                        .with("arguments", &event.get("delta")),
                );
            }
            "TOOL_CALL_RESULT" => {
                self.add_result(message(&["role", "toolCallId", "content", "error"]))
            }
            "REASONING_ENCRYPTED_VALUE" => {
                let id = event.text("entityId");
                let entity = if event.text("subtype") == "tool-call" {
                    self.call(&id)?
                } else {
                    &mut self.message(&id)?.message
                };
                entity.update(event.only(&["encryptedValue"]));
            }
            "ACTIVITY_SNAPSHOT" if is_new => {
                _ = self.push(message(&["activityType", "content"]).with("role", "activity"))
            }
            "ACTIVITY_SNAPSHOT" if event.is("replace") || !event.has("replace") => {
                let entry = self
                    .message(&id)
                    .filter(|entry| entry.message.text("role") == "activity")?;
                entry.message.update(message(&["activityType", "content"]));
                entry.patches.clear();
            }
            "ACTIVITY_DELTA" => self.message(&id)?.patches.push(event.clone()),
            _ => {}
        }

        Some(())
    }

    fn add_call(&mut self, start: &Object) {
        let id = start.text("toolCallId");
        let parent = start
            .string("parentMessageId")
            .filter(|parent| !parent.is_empty());
        let place = match parent
            .as_ref()
            .and_then(|parent| self.places.get(parent))
            .copied()
        {
            Some(place) if self.entries[place].message.text("role") == "assistant" => place,
            taken => {
                let id = parent.as_deref().filter(|_| taken.is_none()).unwrap_or(&id);
                self.push(
                    object! { "id": id, "role": "assistant" }.or(start.only(&["subagentRunId"])),
                )
            }
        };

        let function = object! { "name": start.get("toolCallName"), "arguments": "" };
        let calls = &mut self.entries[place].calls;
        self.calls.insert(id.to_string(), (place, calls.len()));
        calls.push(
            object! { "id": id, "type": "function", "function": function }
                .or(start.only(&["metadata"])),
        );
    }

    fn add_result(&mut self, result: Object) {
        // An end user chooses a result's id, so a result replaces only a message about the same
        // call.
        if let Some(earlier) = self
            .message(&result.text("id"))
            .filter(|earlier| earlier.message.get("toolCallId") == result.get("toolCallId"))
        {
            earlier.message = result;
            return;
        }

        let caller = self
            .calls
            .get(&*result.text("toolCallId"))
            .map(|(message, _)| *message);
        let place = self.push(result);
        if let Some(caller) = caller {
            self.entries[place].is_result = true;
            self.entries[caller].results.push(place);
        }
    }

    /// A server's snapshot replaces all messages. Reasoning, activity and instructions stay if the
    /// snapshot has none of that role.
    fn replace(&mut self, snapshot: Vec<Object>) {
        let lacks = |role: &&str| snapshot.iter().all(|message| message.text("role") != *role);
        let preserved: Vec<&str> = ["reasoning", "activity"]
            .into_iter()
            .chain(INSTRUCTIONS)
            .filter(lacks)
            .collect();

        let mut by_id: HashMap<String, &Object> = snapshot
            .iter()
            .map(|message| (message.text("id").into(), message))
            .collect();
        let earlier = std::mem::take(self);
        for message in earlier.list() {
            match by_id.remove(&*message.text("id")) {
                Some(later) => _ = self.push(later.clone()),
                None if preserved.contains(&&*message.text("role")) => _ = self.push(message),
                None => {}
            }
        }

        for message in snapshot
            .iter()
            .filter(|message| by_id.contains_key(&*message.text("id")))
        {
            self.push(message.clone());
        }

        earlier
            .patches()
            .filter(|_| preserved.contains(&"activity"))
            .for_each(|patch| _ = self.apply(&patch));
    }

    pub fn list(&self) -> Vec<Object> {
        let results = |entry: &Entry| {
            entry
                .results
                .iter()
                .map(|place| self.entries[*place].whole())
                .collect::<Vec<_>>()
        };
        self.entries
            .iter()
            .filter(|entry| !entry.is_result)
            .flat_map(|entry| [entry.whole()].into_iter().chain(results(entry)))
            .collect()
    }

    pub fn patches(&self) -> impl Iterator<Item = Object> {
        self.entries
            .iter()
            .flat_map(|entry| &entry.patches)
            .cloned()
    }
}

impl Entry {
    fn whole(&self) -> Object {
        let content = (!self.text.is_empty())
            .then(|| format!("{}{}", self.message.text("content"), self.text));
        self.message.clone().with("content", &content).with(
            "toolCalls",
            &Some(&self.calls).filter(|calls| !calls.is_empty()),
        )
    }
}
