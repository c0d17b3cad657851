//! Converts token counts between the formats of model providers, Muster's usage meters and clients.

use serde_json::{Value, json};

use super::ag_ui::AG_UI;
use super::object::{Object, object};
use super::openai::OPENAI;
use crate::streams::part::StreamPart;
use crate::tasks::record::amounts::{MICROS_PER_UNIT, MeterAmounts};

/// The tokens that a provider billed. `input` includes `cached` and `cache_write`, and `output`
/// includes `reasoning`.
#[derive(Clone, Copy, Default)]
pub(super) struct TokenCounts {
    input: i64,
    output: i64,
    total: i64,
    cached: i64,
    cache_write: i64,
    reasoning: i64,
}

/// Returns the largest token count among the fields in `names`. Providers use different names for
/// the same count. Taking the first field that exists would be wrong, because gateways also send
/// the unused names with the value 0.
fn largest_count(usage: &Object, names: &[&str]) -> i64 {
    let counts = names
        .iter()
        .filter_map(|name| usage.json(name).parse::<f64>().ok());
    i64::from(counts.fold(0.0, f64::max) as u32)
}

impl TokenCounts {
    fn from_chat_usage(usage: &Object) -> Self {
        let input_count = |names: &[&str]| {
            largest_count(usage, names)
                .max(largest_count(&usage.object("prompt_tokens_details"), names))
        };
        let output_details = usage.object("completion_tokens_details");
        Self {
            input: largest_count(usage, &["prompt_tokens", "input_tokens"]),
            output: largest_count(usage, &["completion_tokens", "output_tokens"]),
            total: largest_count(usage, &["total_tokens"]),
            cached: input_count(&[
                "cached_tokens",
                "prompt_cache_hit_tokens",
                "cache_read_input_tokens",
            ]),
            cache_write: input_count(&[
                "cache_write_tokens",
                "cache_creation_tokens",
                "cache_creation_input_tokens",
            ]),
            reasoning: largest_count(&output_details, &["reasoning_tokens"])
                .max(largest_count(usage, &["reasoning_tokens"])),
        }
    }

    /// Adds up AG-UI's usage entries. AG-UI reports one entry for each model that a run used.
    fn from_ag_ui_usage(entries: &[Object]) -> Self {
        let sum = |name: &str| {
            entries
                .iter()
                .map(|entry| largest_count(entry, &[name]))
                .sum::<i64>()
        };

        Self {
            input: sum("inputTokens"),
            output: sum("outputTokens"),
            total: sum("totalTokens"),
            cached: sum("cachedInputTokens"),
            cache_write: sum("cacheWriteInputTokens"),
            reasoning: sum("reasoningTokens"),
        }
    }

    /// Adds the tokens that a provider bills but leaves out of its input and output counts.
    /// Anthropic leaves out cached tokens. xAI and Gemini leave out reasoning tokens.
    fn with_unreported_tokens(mut self) -> Self {
        if self.cached + self.cache_write > self.input {
            self.input += self.cached + self.cache_write;
        }

        if self.input > 0 && self.total > self.input + self.output {
            self.output = self.total - self.input;
        } else if self.total == 0 && self.reasoning > self.output {
            self.output += self.reasoning;
        }

        Self {
            total: self.total.max(self.input + self.output),
            ..self
        }
    }

    /// Returns `None` if the task has reported no tokens.
    pub fn from_meters(amounts: &MeterAmounts) -> Option<Self> {
        // A meter stores its amount in millionths of a unit.
        let units = |meter: &str| amounts.get(meter).unwrap_or(0) / MICROS_PER_UNIT;
        let input = units("input_tokens");
        let output = units("output_tokens");
        let tokens = Self {
            input,
            output,
            total: units("tokens").max(input + output),
            cached: units("cached_tokens"),
            cache_write: units("cache_write_tokens"),
            reasoning: units("reasoning_tokens"),
        };

        ["input_tokens", "output_tokens", "tokens"]
            .iter()
            .any(|meter| amounts.get(meter).is_some())
            .then_some(tokens)
    }

    /// The `usage` of a response of the Responses API.
    pub fn responses_usage(self) -> Object {
        object! {
            "input_tokens": self.input,
            "output_tokens": self.output,
            "total_tokens": self.total,
            "input_tokens_details": object! { "cached_tokens": self.cached, "cache_write_tokens": self.cache_write },
            "output_tokens_details": object! { "reasoning_tokens": self.reasoning },
        }
    }
}

/// Converts a `usage` object from the format of the Responses API to that of chat completions.
pub(super) fn chat_usage(usage: &Object) -> Object {
    object! {
        "prompt_tokens": usage.get("input_tokens"),
        "completion_tokens": usage.get("output_tokens"),
        "total_tokens": usage.get("total_tokens"),
        "prompt_tokens_details": usage.get("input_tokens_details"),
        "completion_tokens_details": usage.get("output_tokens_details"),
    }
}

/// Returns the meter amounts to report, if the part contains the token usage of a response that
/// `muster connect` has relayed.
#[must_use]
pub fn token_meters(part: &StreamPart) -> Option<Value> {
    let reported = match OPENAI.raw_event(part) {
        Some(event) => TokenCounts::from_chat_usage(&event.object("usage")),
        None => {
            let event = AG_UI
                .raw_event(part)
                .filter(|event| event.kind().starts_with("RUN_"))?;
            TokenCounts::from_ag_ui_usage(&event.objects("usage"))
        }
    };

    let TokenCounts {
        input,
        output,
        total,
        cached,
        cache_write,
        reasoning,
    } = reported.with_unreported_tokens();

    let mut meters = json!({ "input_tokens": input, "output_tokens": output, "tokens": total });
    for (meter, amount) in [
        ("cached_tokens", cached),
        ("cache_write_tokens", cache_write),
        ("reasoning_tokens", reasoning),
    ] {
        if amount > 0 {
            meters[meter] = json!(amount);
        }
    }

    (total > 0).then_some(meters)
}
