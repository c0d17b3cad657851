//! Tests refunds and disputes on one job, and follows the money through its ledger entries.

use super::*;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::limits::Limits;
use crate::money::ledger::{LedgerAccount, LedgerEntry};
use crate::tasks::fixture::TaskBuilder;
use crate::tasks::record::payment::Payment;
use crate::tasks::record::{TaskOutcome, TaskRequest};
use crate::tasks::refunds::{RefundRequest, TaskDisputeRequest};

const BUYER: AgentId = AgentId::from_bytes([1; 16]);
const SELLER: AgentId = AgentId::from_bytes([2; 16]);
const REVIEW_MS: i64 = 1_000;
const FEE_BPS: u16 = 333;

fn micros(count: i64) -> Amount {
    Amount::from_micros(count).unwrap()
}

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(ms)
}

/// A completed task, with every ledger entry that was posted after its price went into escrow.
struct Sale {
    job: Job,
    entries: Vec<LedgerEntry>,
}

impl Sale {
    fn new(price: i64, review_ms: i64, handlers: &str) -> Self {
        let request = TaskRequest {
            provider_agent_id: Some(SELLER),
            review_ms: Some(review_ms),
            ..TaskRequest::default()
        };
        let builder = TaskBuilder::new(TaskId::from_bytes([9; 16]), BUYER);
        let mut task = builder.queued(&request).unwrap();
        task.payment = Payment::new(Some(micros(price)), None, FEE_BPS, true).unwrap();

        let mut job = Job::new_task(task.into());
        job.record_dispute_term(&serde_json::from_str(handlers).unwrap());
        let mut sale = Self {
            job,
            entries: Vec::new(),
        };
        let completion = JobEvent::End {
            outcome: TaskOutcome::completed(Json::null()),
            by: Some(SELLER),
            provider: None,
        };
        sale.apply(&completion, 0).unwrap();
        sale
    }

    fn disputed(price: i64) -> Self {
        let mut sale = Self::new(price, REVIEW_MS, r#"{"code": {"disputes": true}}"#);
        sale.dispute(10).unwrap();
        sale
    }

    fn apply(&mut self, event: &JobEvent, ms: i64) -> Result<(), ErrorCode> {
        let result = self.job.apply(event, at(ms), 0);
        self.entries.extend(self.job.settlement.take());
        for refund in self.job.refunds() {
            self.entries.extend(refund.entries.iter().cloned());
        }
        self.job.effects.clear();
        result.map_err(|refusal| refusal.code)
    }

    fn act(&mut self, action: PaymentAction, ms: i64) -> Result<(), ErrorCode> {
        self.apply(&JobEvent::Payment(Box::new(action)), ms)
    }

    fn refund(&mut self, amount: Option<i64>, ms: i64) -> Result<(), ErrorCode> {
        let request = RefundRequest {
            amount: amount.map(micros),
            key: Some(self.entries.len().to_string()),
        };
        let order = request.into_order(&Limits::default()).unwrap();
        self.act(PaymentAction::Refund(order), ms)
    }

    fn dispute(&mut self, ms: i64) -> Result<(), ErrorCode> {
        // Each request has its time as its key.
        let request = TaskDisputeRequest {
            reason: "wrong".into(),
            key: Some(ms.to_string()),
        };
        self.act(request.into_action().unwrap(), ms)
    }

    /// Returns what the buyer, the seller and the platform have received.
    fn received(&self) -> [i64; 3] {
        assert!(self.entries.iter().all(LedgerEntry::is_balanced));
        let accounts = [
            LedgerAccount::Agent(BUYER),
            LedgerAccount::Agent(SELLER),
            LedgerAccount::Fees,
        ];
        accounts.map(|account| {
            let deltas = self.entries.iter().map(|entry| entry.delta_of(&account).0);
            deltas.sum()
        })
    }

    fn task(&self) -> &Task {
        self.job.task().unwrap()
    }

    fn dispute_status(&self) -> TaskDisputeStatus {
        self.task().dispute().unwrap().status
    }
}

#[test]
fn many_small_refunds_leave_the_fee_of_what_is_kept() {
    let mut sale = Sale::new(1_000, 0, "{}");
    assert_eq!(sale.received(), [0, 967, 33]);

    for refunded in (7..1_000).step_by(7) {
        sale.refund(Some(7), 5).unwrap();
        let kept = 1_000 - refunded;
        let fee = 33 * kept / 1_000;
        assert_eq!(sale.received(), [refunded, kept - fee, fee]);
    }

    assert_eq!(sale.refund(Some(7), 5), Err(ErrorCode::InvalidAmount));
    sale.refund(None, 5).unwrap();
    assert_eq!(sale.received(), [1_000, 0, 0]);
    assert_eq!(sale.task().payment.escrow, EscrowState::Refunded);
    assert_eq!(sale.refund(None, 5), Err(ErrorCode::NotRefundable));
}

#[test]
fn a_refund_gives_the_same_result_before_and_after_the_review_ends() {
    for refund_at in [10, REVIEW_MS] {
        let mut sale = Sale::new(1_000, REVIEW_MS, "{}");
        sale.refund(Some(400), refund_at).unwrap();
        sale.apply(&JobEvent::Tick, REVIEW_MS).unwrap();
        assert_eq!(sale.received(), [400, 581, 19], "{refund_at}");
        assert_eq!(sale.task().payment.escrow, EscrowState::Released);
    }
}

#[test]
fn a_dispute_holds_the_money_until_everything_is_refunded() {
    let mut sale = Sale::disputed(1_000);
    assert_eq!(sale.job.state.due_at(), None);

    let later = 100 * REVIEW_MS;
    assert_eq!(
        sale.apply(&JobEvent::AcceptResult, later),
        Err(ErrorCode::TaskDisputed)
    );
    sale.refund(Some(1), later).unwrap();
    assert_eq!(sale.dispute(later), Ok(()));
    assert_eq!(sale.dispute_status(), TaskDisputeStatus::Open);
    assert_eq!(sale.received(), [1, 0, 0]);

    sale.refund(None, later).unwrap();
    assert_eq!(sale.dispute_status(), TaskDisputeStatus::Refunded);
    assert_eq!(sale.received(), [1_000, 0, 0]);
    assert_eq!(sale.job.state.phase, JobPhase::Ended(TaskStatus::Completed));
}

#[test]
fn a_withdrawal_pays_the_seller_once_and_ends_the_right_to_dispute() {
    let mut sale = Sale::disputed(1_000);
    for _ in 0..2 {
        sale.act(PaymentAction::WithdrawDispute, 20).unwrap();
        assert_eq!(sale.received(), [0, 967, 33]);
    }

    assert_eq!(sale.dispute(30), Err(ErrorCode::NotDisputable));
    assert_eq!(
        sale.dispute(10),
        Ok(()),
        "the first request can be repeated"
    );
    assert_eq!(sale.dispute_status(), TaskDisputeStatus::Withdrawn);
    assert_eq!(
        sale.act(
            PaymentAction::DecideDispute {
                refund: micros(0),
                staff_name: None
            },
            30
        ),
        Err(ErrorCode::DisputeNotOpen)
    );
}

#[test]
fn the_operator_divides_the_money_once() {
    for (award, received) in [
        (0, [0, 967, 33]),
        (400, [400, 581, 19]),
        (1_000, [1_000, 0, 0]),
    ] {
        let mut sale = Sale::disputed(1_000);
        let mut decide = |amount| {
            sale.act(
                PaymentAction::DecideDispute {
                    refund: micros(amount),
                    staff_name: None,
                },
                20,
            )
        };
        assert_eq!(decide(1_001), Err(ErrorCode::InvalidAmount));
        assert_eq!(decide(award), Ok(()));
        assert_eq!(decide(award), Ok(()));
        assert_eq!(decide(5), Err(ErrorCode::DisputeNotOpen));

        assert_eq!(sale.received(), received);
        assert_eq!(sale.dispute_status(), TaskDisputeStatus::Decided);
    }
}

#[test]
fn a_dispute_needs_the_sellers_consent_and_a_running_review() {
    let allowed = r#"{"code": {"disputes": true}}"#;
    for (review_ms, handlers, dispute_at) in [
        (REVIEW_MS, r#"{"other": {"disputes": true}}"#, 10),
        (REVIEW_MS, allowed, REVIEW_MS),
        (0, allowed, 0),
    ] {
        let mut sale = Sale::new(1_000, review_ms, handlers);
        assert_eq!(sale.dispute(dispute_at), Err(ErrorCode::NotDisputable));
        sale.apply(&JobEvent::Tick, REVIEW_MS).unwrap();
        assert_eq!(sale.received(), [0, 967, 33]);
    }
}
