//! A worker's report or request of amounts, and the decision about it.

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::id_of;
use crate::base::ids::{AgentId, TaskId};
use crate::base::text::cut_middle;
use crate::base::time::Timestamp;
use crate::rules::allowance::{AllowanceState, Bound, Cap};
use crate::rules::line::Ticket;
use crate::rules::rulebook::Need;
use crate::tasks::record::Task;
use crate::tasks::record::amounts::Amounts;
use crate::tasks::record::budget::Asked;

const STEP_CHARS_MAX: usize = 200;
/// Just long enough for the libraries to park the task. A batch then holds it until the rule has room.
pub const UNTIL_HELD_MS: i64 = 2_500;
/// A worker asks again so soon, in case the rule has changed.
const WAIT_MS_MAX: i64 = 60_000;

/// Amounts that a task has used, or is about to use.
#[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct UsageReport {
    /// An id that is unique within the task. A report with a duplicate id is ignored.
    pub id: String,
    #[serde(default)]
    #[schema(required = false)]
    pub amounts: Amounts,
    /// The name of the step that uses them.
    pub step: Option<String>,
    /// Whether to record the amounts only if all rules and the budget allow them. Without amounts, this checks whether a
    /// step can start.
    pub acquire: Option<bool>,
    /// Identifies a waiting request, so that it keeps its queue position if a later attempt repeats it with a different
    /// `id`.
    pub ticket: Option<String>,
    /// The worker's user, or the worker if it has none, unless that is the client's too. The report then counts for this owner.
    #[serde(skip)]
    #[schema(ignore)]
    pub foreign_owner: Option<[u8; 16]>,
}

/// The response to a usage report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct UsageAnswer {
    /// If this is not 0, nothing was reserved. Retry after this delay, or when the task is next claimed.
    pub wait_ms: i64,
    /// Whether a budget is spent. If so, the worker must check the budget before its next step.
    pub is_spent: bool,
}

/// What the rules and the budget make of a report.
#[derive(Debug)]
pub enum Verdict {
    Counted {
        is_spent: bool,
    },
    Wait(i64),
    /// The budget of this root asks or waits.
    Stop(Box<Task>),
    /// The task asks for a rule's budget, and waits meanwhile.
    Ask(Asked),
    Refused(Refusal),
}

/// An allowance for one of a task's meters.
pub struct Metered<'a> {
    pub need: Need<'a>,
    pub state: AllowanceState,
}

impl Metered<'_> {
    fn cap(&self) -> Option<Cap> {
        if let Bound::Use(cap) = self.need.bound {
            Some(cap)
        } else {
            None
        }
    }
}

/// The question that a task has to ask for a rule. It asks one at a time.
fn ask(task: &Task, allowances: &mut [Metered<'_>], now: Timestamp) -> Option<Asked> {
    let is_own = |asked: &Asked| asked.task == task.id;
    let open = allowances
        .iter()
        .find_map(|metered| metered.state.asked(now).filter(is_own));
    open.or_else(|| {
        allowances
            .iter_mut()
            .find_map(|metered| metered.state.ask(task.id, now).filter(is_own))
    })
}

/// The root whose budget covers a task, and what its tree has used of each of that budget's meters.
pub struct Tree {
    pub root: Task,
    pub used: Amounts,
}

impl Tree {
    fn is_spent(&self) -> bool {
        self.root
            .budget()
            .is_some_and(|(budget, waits)| budget.is_spent(&self.used, waits))
    }

    fn verdict(&self) -> Option<Verdict> {
        let (budget, waits) = self.root.budget().filter(|_| self.is_spent())?;
        if self.root.waits_if_spent() {
            return Some(Verdict::Stop(Box::new(self.root.clone())));
        }
        let message = format!("the budget ({}) is spent", budget.total(waits));
        Some(Verdict::Refused(Refusal::saying(
            ErrorCode::BudgetSpent,
            message,
        )))
    }
}

impl UsageReport {
    pub fn checked(mut self) -> Result<Self, Refusal> {
        self.amounts.check("amounts")?;
        self.step = self
            .step
            .map(|name| cut_middle(&name, STEP_CHARS_MAX).replace('\0', "\u{fffd}"));
        Ok(self)
    }

    fn is_acquiring(&self) -> bool {
        self.acquire == Some(true)
    }

    /// A worker that has lost its claim may still report what it has paid for, but acquires nothing.
    pub fn check_worker(&self, task: &Task, agent: AgentId) -> Result<(), Refusal> {
        if task.provider == agent && !task.status.is_final() {
            return Ok(());
        }

        if task.provider != agent
            && !task
                .queue
                .as_ref()
                .is_some_and(|record| record.workers.contains(&agent))
        {
            return Err(if task.client == agent {
                ErrorCode::Forbidden
            } else {
                ErrorCode::NotFound
            }
            .into());
        }

        if self.is_acquiring() {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                task.status.as_str(),
            ));
        }

        Ok(())
    }

    /// The task whose budget the report counts against. Another owner's worker spends none after its claim has ended. Nor
    /// does it spend an inherited budget if it works for a price, which is then all that the task costs its buyer.
    #[must_use]
    pub fn budget_root(&self, task: &Task, agent: AgentId) -> Option<TaskId> {
        let root = task.budget_root()?;
        let holds_task = task.provider == agent && !task.status.is_final();
        let may_spend = holds_task && (root == task.id || !task.payment.is_priced());
        (self.foreign_owner.is_none() || may_spend).then_some(root)
    }

    /// Decides, and changes the allowances and the tree accordingly. `is_known`: the store has counted this id.
    pub fn decide(
        &self,
        task: &Task,
        is_known: bool,
        allowances: &mut [Metered<'_>],
        mut tree: Option<&mut Tree>,
        now: Timestamp,
    ) -> Verdict {
        if self.is_acquiring() && !is_known {
            let ticket = id_of(&[
                task.id.as_bytes(),
                self.ticket.as_ref().unwrap_or(&self.id).as_bytes(),
            ]);
            let party = allowances.first().and_then(|metered| metered.need.party);
            let ticket = Ticket {
                number: u128::from_be_bytes(ticket) as u32,
                task: task.id,
                party,
            };

            // The rules come first, so that nobody is asked for a yes that could not help.
            let stop = match self.wait_for_rules(ticket, allowances, now) {
                Some(wait @ Verdict::Wait(_)) => {
                    ask(task, allowances, now).map(Verdict::Ask).or(Some(wait))
                }
                other => other.or_else(|| tree.as_ref()?.verdict()),
            };
            if let Some(verdict) = stop {
                return verdict;
            }
        }

        for (meter, micros) in self.amounts.iter().filter(|_| !is_known) {
            for metered in allowances
                .iter_mut()
                .filter(|metered| metered.need.meter == meter)
            {
                let Some(cap) = metered.cap() else { continue };
                let at = now.plus_ms(if self.is_acquiring() {
                    cap.period.margin_ms()
                } else {
                    0
                });
                metered.state.window.add(micros, at, cap.period, now);
            }

            if let Some(tree) = tree.as_mut().filter(|tree| tree.used.get(meter).is_some()) {
                tree.used.add(meter.to_owned(), micros);
            }
        }

        let is_spent = allowances.iter().any(|metered| metered.state.is_spent(now));
        Verdict::Counted {
            is_spent: is_spent || tree.is_some_and(|tree| tree.is_spent()),
        }
    }

    /// A request keeps a place only where it waits longest. Elsewhere it would keep others from room that it cannot use.
    fn wait_for_rules(
        &self,
        ticket: Ticket,
        allowances: &mut [Metered<'_>],
        now: Timestamp,
    ) -> Option<Verdict> {
        let mut longest: Option<(i64, usize, i64)> = None;
        for (place, metered) in allowances.iter().enumerate() {
            let (Metered { need, state }, Some(cap)) = (metered, metered.cap()) else {
                continue;
            };

            // A budget that asks stops nothing before it is spent, since nobody would be asked.
            let wanted = self
                .amounts
                .get(need.meter)
                .filter(|_| !cap.asks)
                .unwrap_or(0);
            let opens_at = state.opens_for(ticket, wanted, cap, now);
            if cap.fails && (opens_at.is_some() || wanted > cap.max) {
                let message = format!(
                    "the rule '{}' has reached its limit for {}",
                    need.name, need.meter
                );
                return Some(Verdict::Refused(
                    Refusal::saying(ErrorCode::BudgetSpent, message).with("rule", need.name),
                ));
            }

            if wanted > cap.max && cap.max > 0 {
                let message = format!(
                    "the requested `{}` amount exceeds the total limit of the rule '{}'. Request less, or \
                     raise the rule's limit",
                    need.meter, need.name
                );
                return Some(Verdict::Refused(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "amounts",
                    message,
                )));
            }

            longest = longest.max(opens_at.map(|at| (at.ms_since(now).max(1), place, wanted)));
        }

        let mut verdict = None;
        for (place, Metered { state, .. }) in allowances.iter_mut().enumerate() {
            match longest.filter(|(_, blocking, _)| *blocking == place) {
                Some((ms, _, wanted)) => {
                    // A batch holds a task only for its client's rules.
                    let will_be_held = state.is_spent(now) && self.foreign_owner.is_none();
                    let ms = ms.min(if will_be_held {
                        UNTIL_HELD_MS
                    } else {
                        WAIT_MS_MAX
                    });
                    state.line.join(
                        &mut state.ticket_owners,
                        ticket,
                        wanted,
                        now.plus_ms(ms),
                        now,
                    );
                    verdict = Some(Verdict::Wait(ms));
                }
                None => state.line.leave(&mut state.ticket_owners, ticket, now),
            }
        }

        verdict
    }
}

#[cfg(test)]
mod tests;
