//! Decides how to respond to a worker's usage report. The worker either reports amounts that a task
//! has used, such as tokens, or tries to *acquire* (reserve) amounts before using them.
//!
//! The amounts count against the limit counters of the owner's rules. They also count against the
//! budget of the task's *tree*, which consists of the task that has the budget (the root) and its
//! descendants. Each amount belongs to a meter.

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, TaskId};
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;
use crate::rules::acquire_queue::AcquireTicket;
use crate::rules::limit_counter::{LimitBound, LimitCounterState, UsageCap};
use crate::rules::rulebook::AppliedLimit;
use crate::tasks::record::Task;
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::record::budget::{IfSpent, RuleIncreaseRequest};

const STEP_CHARS_MAX: usize = 200;
/// How long a worker is told to wait when a rule's limit is exhausted. The wait must be long enough
/// that the client libraries release the task, instead of sleeping inside the handler. The server
/// then keeps the task queued until the rule has capacity.
pub const RELEASE_WAIT_MS: i64 = 2_500;
/// The longest wait before a worker has to try again. Waits are capped because the rule may change.
const WAIT_MS_MAX: i64 = 60_000;

/// Amounts that a task has used, or is about to use.
#[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct UsageReport {
    /// An id that is unique within the task. A repeated report counts once, and is rejected if its amounts differ.
    pub id: String,
    #[serde(default)]
    #[schema(required = false)]
    pub amounts: MeterAmounts,
    /// The name of the step that uses them.
    pub step: Option<String>,
    /// Whether to record the amounts only if all rules and the budget allow them. Without amounts, this checks whether a
    /// step can start.
    pub acquire: Option<bool>,
    /// Identifies a waiting request, so that it keeps its queue position if a later attempt repeats it with a different
    /// `id`.
    pub ticket: Option<String>,
    /// Set if the worker has a different owner than the task's client. The value is the id of the
    /// worker's user, or of its agent if there is no user. The report then counts for that owner.
    #[serde(skip)]
    #[schema(ignore)]
    pub foreign_owner: Option<[u8; 16]>,
}

/// The response to a usage report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = UsageAnswer)]
pub struct UsageResponse {
    /// If this is not 0, nothing was reserved. Retry after this delay, or when the task is next claimed.
    pub wait_ms: i64,
    /// Whether a budget is spent. If so, the worker must check the budget before its next step.
    pub is_spent: bool,
}

/// The decision about a report.
#[derive(Debug)]
pub enum UsageVerdict {
    Counted {
        is_spent: bool,
    },
    /// The worker must try again after this many milliseconds.
    Wait(i64),
    /// This budget is spent, and the task must wait until the budget is raised.
    WaitForTreeBudget(Box<TreeBudget>),
    /// A rule's budget is spent. The task must ask the owner for more, and wait for the answer.
    AskOwner(RuleIncreaseRequest),
    Refused(Refusal),
}

/// A limit on one of a task's meters, with the state of its counter.
pub struct MeterCounter<'a> {
    pub limit: AppliedLimit<'a>,
    pub state: LimitCounterState,
}

impl MeterCounter<'_> {
    fn cap(&self) -> Option<UsageCap> {
        if let LimitBound::Use(cap) = self.limit.bound {
            Some(cap)
        } else {
            None
        }
    }
}

/// Checks whether this task must ask the owner to raise a rule's budget. If so, returns the
/// question to ask. If several rules' budgets are spent, the task asks about one at a time.
fn open_budget_question(
    task: &Task,
    counters: &mut [MeterCounter<'_>],
    now: Timestamp,
) -> Option<RuleIncreaseRequest> {
    let is_own = |question: &RuleIncreaseRequest| question.task == task.id;
    let open_question = counters
        .iter()
        .find_map(|counter| counter.state.open_question(now).filter(is_own));
    open_question.or_else(|| {
        counters
            .iter_mut()
            .find_map(|counter| counter.state.ask_owner(task.id, now).filter(is_own))
    })
}

/// The budget that covers a task and its descendants. `root` is the task that has the budget, and
/// `used` is how much that task and its descendants have used.
#[derive(Clone, Debug)]
pub struct TreeBudget {
    pub root: Task,
    pub used: MeterAmounts,
}

impl TreeBudget {
    fn is_spent(&self) -> bool {
        self.root
            .budget()
            .is_some_and(|(budget, waits)| budget.is_spent(&self.used, waits))
    }

    fn verdict(&self) -> Option<UsageVerdict> {
        if !self.is_spent() {
            return None;
        }

        let (budget, waits) = self.root.budget()?;
        if self.root.waits_if_spent() {
            return Some(UsageVerdict::WaitForTreeBudget(Box::new(self.clone())));
        }

        let mut message = format!("the budget ({}) is spent", budget.total(waits));
        if budget.if_spent != IfSpent::Fail {
            message.push_str(
                ", and cannot be raised, because the task that has the budget has ended. To let a \
                 background child wait or ask for more, give the child its own budget",
            );
        }
        Some(UsageVerdict::Refused(Refusal::with_message(
            ErrorCode::BudgetSpent,
            message,
        )))
    }
}

impl UsageReport {
    pub fn validated(mut self) -> Result<Self, Refusal> {
        self.amounts.check_reported_usage("amounts")?;
        self.step = self
            .step
            .map(|name| truncate_middle(&name, STEP_CHARS_MAX).replace('\0', "\u{fffd}"));
        Ok(self)
    }

    fn is_acquiring(&self) -> bool {
        self.acquire == Some(true)
    }

    /// Checks that the agent may send this report. A worker that has lost its claim may still
    /// report what it has already used, but may not acquire more.
    pub fn check_worker(&self, task: &Task, agent: AgentId) -> Result<(), Refusal> {
        if task.provider == agent && !task.status.is_final() {
            return Ok(());
        }

        let has_worked_on_task =
            task.provider == agent || task.queue.recent_workers.contains(&agent);
        if !has_worked_on_task {
            let code = if task.client == agent {
                ErrorCode::Forbidden
            } else {
                ErrorCode::NotFound
            };
            return Err(code.into());
        }

        if self.is_acquiring() {
            return Err(Refusal::wrong_status(
                ErrorCode::TaskNotActive,
                task.status.as_str(),
            ));
        }

        Ok(())
    }

    /// Returns the task whose budget this report counts against, if any.
    ///
    /// Two restrictions apply if the worker and the task's client have different owners.
    ///
    /// First, the report counts against no budget once the worker has lost or finished the task.
    ///
    /// Second, if the task has a price, the report never counts against an ancestor's budget. The
    /// client already pays the price, so whatever the worker uses is the worker's own cost.
    #[must_use]
    pub fn budget_root(&self, task: &Task, agent: AgentId) -> Option<TaskId> {
        let root = task.budget_task_id()?;
        let has_claim = task.provider == agent && !task.status.is_final();
        let may_spend = has_claim && (root == task.id || !task.payment.is_priced());
        (self.foreign_owner.is_none() || may_spend).then_some(root)
    }

    /// Decides whether the report is counted, has to wait or is refused, and updates the counters
    /// and the tree's budget accordingly. `is_duplicate` says that the store has already counted a
    /// report with this id.
    pub fn decide(
        &self,
        task: &Task,
        is_duplicate: bool,
        counters: &mut [MeterCounter<'_>],
        mut tree: Option<&mut TreeBudget>,
        now: Timestamp,
    ) -> UsageVerdict {
        if self.is_acquiring() && !is_duplicate {
            // A worker that has to wait repeats its request later. The ticket identifies the
            // request, so that the request keeps its position in a counter's queue. The queue
            // serves groups of requests, such as customers, in round-robin order. `party` is this
            // request's group.
            let ticket_name = self.ticket.as_ref().unwrap_or(&self.id);
            let ticket_hash = derive_id(&[task.id.as_bytes(), ticket_name.as_bytes()]);
            let party = counters.first().and_then(|counter| counter.limit.party);
            let ticket = AcquireTicket {
                number: u128::from_be_bytes(ticket_hash) as u32,
                task: task.id,
                party,
            };

            // Check the owner's rules before the budget of the task's tree. A spent tree budget can
            // lead to a request to raise that budget. That request would be pointless if a rule
            // blocks the task anyway.
            let blocking_verdict = match self.check_rules(ticket, counters, now) {
                Some(wait @ UsageVerdict::Wait(_)) => open_budget_question(task, counters, now)
                    .map(UsageVerdict::AskOwner)
                    .or(Some(wait)),
                other => other.or_else(|| tree.as_ref()?.verdict()),
            };
            if let Some(verdict) = blocking_verdict {
                return verdict;
            }
        }

        if !is_duplicate {
            self.count_amounts(counters, tree.as_deref_mut(), now);
        }

        let is_spent = counters.iter().any(|counter| counter.state.is_spent(now));
        UsageVerdict::Counted {
            is_spent: is_spent || tree.is_some_and(|tree| tree.is_spent()),
        }
    }

    /// Adds the report's amounts to the counters and to the tree.
    fn count_amounts(
        &self,
        counters: &mut [MeterCounter<'_>],
        mut tree: Option<&mut TreeBudget>,
        now: Timestamp,
    ) {
        for (meter, micros) in self.amounts.iter() {
            for counter in counters
                .iter_mut()
                .filter(|counter| counter.limit.meter == meter)
            {
                let Some(cap) = counter.cap() else { continue };
                // A worker acquires an amount shortly before it actually uses the amount. To allow
                // for that delay, record an acquired amount with a slightly later time.
                let margin_ms = if self.is_acquiring() {
                    cap.period.margin_ms()
                } else {
                    0
                };
                counter
                    .state
                    .window
                    .add(micros, now.plus_ms(margin_ms), cap.period, now);
            }

            if let Some(tree) = &mut tree
                && tree.used.get(meter).is_some()
            {
                tree.used.add(meter.to_owned(), micros);
            }
        }
    }

    /// Checks a request to reserve (`acquire`) amounts against the rules. Returns a verdict if a
    /// rule delays or rejects the request.
    ///
    /// Each limit counter has a queue of waiting requests. If several counters delay this request,
    /// the request joins only the queue of the counter with the longest wait. In the other queues,
    /// the request would hold up the requests behind it while it is unable to proceed itself.
    fn check_rules(
        &self,
        ticket: AcquireTicket,
        counters: &mut [MeterCounter<'_>],
        now: Timestamp,
    ) -> Option<UsageVerdict> {
        // The longest wait so far, as (milliseconds, index of the counter, requested amount).
        let mut longest_wait: Option<(i64, usize, i64)> = None;
        for (index, counter) in counters.iter().enumerate() {
            let (MeterCounter { limit, state }, Some(cap)) = (counter, counter.cap()) else {
                continue;
            };

            // If the rule is set to ask the owner for more, ignore the requested amount. The owner
            // is asked only once the budget is fully spent. So if we blocked a request that merely
            // exceeds what is left, the owner would never be asked, and the request would wait
            // forever.
            let requested = if cap.asks_owner {
                0
            } else {
                self.amounts.get(limit.meter).unwrap_or(0)
            };
            let available_at = state.can_acquire_at(ticket, requested, cap, now);
            if cap.fails_tasks && (available_at.is_some() || requested > cap.max) {
                let message = format!(
                    "the rule '{}' has reached its limit for {}",
                    limit.rule_name, limit.meter
                );
                return Some(UsageVerdict::Refused(
                    Refusal::with_message(ErrorCode::BudgetSpent, message)
                        .with_detail("rule", limit.rule_name),
                ));
            }

            if requested > cap.max && cap.max > 0 {
                let message = format!(
                    "the requested `{}` amount exceeds the total limit of the rule '{}'. Request less, or \
                     raise the rule's limit",
                    limit.meter, limit.rule_name
                );
                return Some(UsageVerdict::Refused(Refusal::field(
                    ErrorCode::InvalidPayload,
                    "amounts",
                    message,
                )));
            }

            longest_wait = longest_wait
                .max(available_at.map(|at| (at.ms_since(now).max(1), index, requested)));
        }

        let mut verdict = None;
        for (index, MeterCounter { state, .. }) in counters.iter_mut().enumerate() {
            match longest_wait.filter(|(_, blocking_index, _)| *blocking_index == index) {
                Some((wait_ms, _, requested)) => {
                    // A worker that is told to wait releases its task. If the rule's limit is used
                    // up, the server then keeps the task queued until there is capacity. In that
                    // case, the worker needs only a short wait.
                    //
                    // However, only the rules of the task's client keep a task queued. So a worker
                    // with a different owner, whose own rules apply here, needs the longer wait.
                    let will_stay_queued = state.is_spent(now) && self.foreign_owner.is_none();
                    let wait_ms = wait_ms.min(if will_stay_queued {
                        RELEASE_WAIT_MS
                    } else {
                        WAIT_MS_MAX
                    });
                    state.acquire_queue.enqueue(
                        &mut state.ticket_owners,
                        ticket,
                        requested,
                        now.plus_ms(wait_ms),
                        now,
                    );
                    verdict = Some(UsageVerdict::Wait(wait_ms));
                }
                None => state
                    .acquire_queue
                    .remove(&mut state.ticket_owners, ticket, now),
            }
        }

        verdict
    }
}

#[cfg(test)]
mod tests;
