//! Tests of each payment channel rule and of invalid signatures.

mod model;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ed25519_dalek::{Signer, SigningKey};

use super::machine::*;
use super::request::*;
use super::*;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::money::ledger::{LedgerAccount, LedgerEntry};
use crate::signing::statement;
use crate::wire::topic::event;

const PERIODS: PaymentChannelTimeouts = PaymentChannelTimeouts {
    proposal_ms: 300_000,
    notice_ms: HOUR_MS,
};
const HOUR_MS: i64 = 3_600_000;

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(1_700_000_000_000 + ms)
}

fn agent(side: ChannelSide) -> AgentId {
    AgentId::new(at(0), [if side == ChannelSide::A { 1 } else { 2 }; 10])
}

fn stranger() -> AgentId {
    AgentId::new(at(0), [3; 10])
}

/// The keys of the vectors.
fn signer(side: ChannelSide) -> SigningKey {
    SigningKey::from_bytes(&[if side == ChannelSide::A { 1 } else { 2 }; 32])
}

fn key(side: ChannelSide) -> PublicKey {
    PublicKey::from_bytes(signer(side).verifying_key().to_bytes()).unwrap()
}

fn sign(side: ChannelSide, statement: &str) -> String {
    BASE64.encode(signer(side).sign(statement.as_bytes()).to_bytes())
}

fn amount(text: &str) -> Amount {
    Amount::parse(text).unwrap()
}

fn id() -> PaymentChannelId {
    PaymentChannelId::new(at(0), [7; 10])
}

fn request(deposit: &str, counter: &str) -> OpenPaymentChannelRequest {
    OpenPaymentChannelRequest {
        counterparty_agent_id: agent(ChannelSide::B),
        deposit: amount(deposit),
        counterparty_deposit: Some(amount(counter)),
        channel_id: None,
    }
}

fn pending_channel(deposit: &str, counter: &str) -> PaymentChannelRecord {
    let id = id();
    let key = Some(key(ChannelSide::A));
    request(deposit, counter)
        .open(id, agent(ChannelSide::A), key, at(0), at(HOUR_MS))
        .unwrap()
        .0
}

/// A channel that changes as a store would change it.
struct Subject {
    channel: PaymentChannelRecord,
    entries: Vec<LedgerEntry>,
    told: Vec<(NotifiedSides, &'static str)>,
    now: Timestamp,
}

impl Subject {
    fn pending() -> Self {
        Self {
            channel: pending_channel("10", "10"),
            entries: Vec::new(),
            told: Vec::new(),
            now: at(1),
        }
    }

    fn open() -> Self {
        let mut subject = Self::pending();
        subject
            .party(
                ChannelSide::B,
                PaymentChannelAction::Accept(Some(key(ChannelSide::B))),
            )
            .unwrap();
        subject.told.clear();
        subject
    }

    fn ask(&mut self, command: &PaymentChannelCommand) -> Result<Json, Refusal> {
        let (step, answer) = self.channel.decide(command, self.now, PERIODS);
        if let Some(step) = step {
            assert_eq!(
                step.after.version,
                self.channel.version + 1,
                "a store notices the change"
            );
            self.channel = step.after;
            self.entries.extend(step.entry);
            self.told
                .extend(step.notifications.iter().map(|told| (told.to, told.event)));
        }

        answer
    }

    fn party(&mut self, side: ChannelSide, action: PaymentChannelAction) -> Result<Json, Refusal> {
        self.ask(&PaymentChannelCommand::Party(agent(side), action))
    }

    fn transfer(
        &self,
        from: ChannelSide,
        text: &str,
        nonce: u64,
    ) -> (SignedTransfer, SignedTransfer) {
        let (propose, ack) = self
            .channel
            .transfer_statements(from, amount(text), nonce)
            .unwrap();
        let signed = |side, statement: &str| SignedTransfer {
            amount: amount(text),
            nonce,
            signature: sign(side, statement),
            key: None,
        };
        (signed(from, &propose), signed(from.other(), &ack))
    }

    fn pay(&mut self, from: ChannelSide, text: &str) {
        let (propose, ack) = self.transfer(from, text, self.channel.nonce + 1);
        self.party(from, PaymentChannelAction::Propose(propose))
            .unwrap();
        self.party(from.other(), PaymentChannelAction::Acknowledge(ack))
            .unwrap();
    }

    fn code(&mut self, side: ChannelSide, action: PaymentChannelAction) -> ErrorCode {
        let before = self.channel.clone();
        let refusal = self.party(side, action).unwrap_err();
        assert_eq!(self.channel, before, "what is refused changes nothing");
        refusal.code
    }

    fn balances(&self) -> (String, String) {
        (
            self.channel.balance_a.to_string(),
            self.channel.balance_b.to_string(),
        )
    }

    fn close_request(&self, a: &str, b: &str) -> CloseRequest {
        let text = statement::close(&id(), self.channel.nonce, (amount(a), amount(b)));
        CloseRequest {
            final_balance_a: amount(a),
            final_balance_b: amount(b),
            signature_a: Some(sign(ChannelSide::A, &text)),
            signature_b: Some(sign(ChannelSide::B, &text)),
        }
    }
}

fn reject() -> PaymentChannelAction {
    PaymentChannelAction::Reject(RejectTransferRequest {
        reason: Some("no".into()),
        nonce: None,
    })
}

fn dispute() -> PaymentChannelAction {
    PaymentChannelAction::Dispute(DisputeRequest {
        reason: "why".into(),
        evidence: Json::null(),
        key: None,
    })
}

/// Opened by one, accepted by the other within an hour; both need a key.
#[test]
fn opening_and_accepting() {
    let mut subject = Subject::pending();
    assert_eq!(
        subject.code(
            ChannelSide::A,
            PaymentChannelAction::Accept(Some(key(ChannelSide::A)))
        ),
        ErrorCode::Forbidden
    );
    assert_eq!(
        subject.code(ChannelSide::B, PaymentChannelAction::Accept(None)),
        ErrorCode::NoPublicKey
    );
    let (propose, _) = subject.transfer(ChannelSide::A, "1", 1);
    assert_eq!(
        subject.code(ChannelSide::A, PaymentChannelAction::Propose(propose)),
        ErrorCode::ChannelNotOpen
    );
    assert_eq!(
        subject.code(ChannelSide::A, dispute()),
        ErrorCode::ChannelNotOpen
    );
    subject
        .party(
            ChannelSide::B,
            PaymentChannelAction::Accept(Some(key(ChannelSide::B))),
        )
        .unwrap();
    assert_eq!(subject.told, [(NotifiedSides::Both, event::CHANNEL_OPENED)]);
    assert_eq!(subject.balances(), ("10".into(), "10".into()));
    assert_eq!(
        subject.code(
            ChannelSide::B,
            PaymentChannelAction::Accept(Some(key(ChannelSide::B)))
        ),
        ErrorCode::ChannelNotOpen
    );
    let outsider = PaymentChannelCommand::Party(stranger(), reject());
    assert_eq!(
        subject.ask(&outsider).unwrap_err().code,
        ErrorCode::Unauthorized
    );

    let refused = |request: &OpenPaymentChannelRequest, key| {
        request
            .open(id(), agent(ChannelSide::A), key, at(0), at(1))
            .unwrap_err()
            .code
    };
    assert_eq!(refused(&request("1", "0"), None), ErrorCode::NoPublicKey);
    assert_eq!(
        refused(&request("0", "0"), Some(key(ChannelSide::A))),
        ErrorCode::InvalidAmount
    );
    let most = "9223372036854.775807";
    assert_eq!(
        refused(&request(most, "0.000001"), Some(key(ChannelSide::A))),
        ErrorCode::InvalidAmount
    );
    let oneself = OpenPaymentChannelRequest {
        counterparty_agent_id: agent(ChannelSide::A),
        ..request("1", "0")
    };
    assert_eq!(
        refused(&oneself, Some(key(ChannelSide::A))),
        ErrorCode::InvalidPayload
    );
}

/// What nobody accepts within an hour is given back.
#[test]
fn what_is_not_accepted_expires() {
    let mut subject = Subject::pending();
    subject.now = at(HOUR_MS - 1);
    subject.ask(&PaymentChannelCommand::ApplyTimeouts).unwrap();
    assert_eq!(subject.channel.status, ChannelStatus::Pending);
    subject.now = at(HOUR_MS);
    let late = subject
        .party(
            ChannelSide::B,
            PaymentChannelAction::Accept(Some(key(ChannelSide::B))),
        )
        .unwrap_err();
    assert_eq!(
        (late.code, late.status),
        (ErrorCode::ChannelNotOpen, Some("expired"))
    );

    assert_eq!(subject.channel.status, ChannelStatus::Expired);
    let [refund] = subject.entries.as_slice() else {
        panic!("{:?}", subject.entries)
    };

    assert_eq!(
        refund
            .delta_of(&LedgerAccount::Agent(agent(ChannelSide::A)))
            .to_string(),
        "10"
    );
    subject.ask(&PaymentChannelCommand::ApplyTimeouts).unwrap();
    assert_eq!(subject.entries.len(), 1, "once");
}

/// Until a channel is accepted, its opener can cancel it and the other side can decline it;
/// afterwards nobody can.
#[test]
fn what_is_not_accepted_can_be_cancelled() {
    for side in [ChannelSide::A, ChannelSide::B] {
        let mut subject = Subject::pending();
        subject.party(side, PaymentChannelAction::Cancel).unwrap();
        assert_eq!(subject.channel.status, ChannelStatus::Cancelled);
        assert_eq!(subject.told, [(NotifiedSides::Both, event::CHANNEL_CLOSED)]);
        let [refund] = subject.entries.as_slice() else {
            panic!("{:?}", subject.entries)
        };

        assert_eq!(
            refund
                .delta_of(&LedgerAccount::Agent(agent(ChannelSide::A)))
                .to_string(),
            "10"
        );

        // A second cancel succeeds too: the first answer may have been lost, or both sides may have
        // cancelled at once.
        subject
            .party(side.other(), PaymentChannelAction::Cancel)
            .unwrap();
        let late = subject
            .party(
                ChannelSide::B,
                PaymentChannelAction::Accept(Some(key(ChannelSide::B))),
            )
            .unwrap_err();
        assert_eq!(
            (late.code, late.status),
            (ErrorCode::ChannelNotOpen, Some("cancelled"))
        );

        subject.now = at(HOUR_MS);
        subject.ask(&PaymentChannelCommand::ApplyTimeouts).unwrap();
        assert_eq!(subject.entries.len(), 1, "once");
    }

    let mut subject = Subject::pending();
    let outsider = PaymentChannelCommand::Party(stranger(), PaymentChannelAction::Cancel);
    assert_eq!(
        subject.ask(&outsider).unwrap_err().code,
        ErrorCode::Unauthorized
    );

    subject.now = at(HOUR_MS);
    let late = subject
        .party(ChannelSide::A, PaymentChannelAction::Cancel)
        .unwrap_err();
    assert_eq!(
        (late.code, late.status),
        (ErrorCode::ChannelNotOpen, Some("expired"))
    );

    let mut subject = Subject::open();
    assert_eq!(
        subject.code(ChannelSide::A, PaymentChannelAction::Cancel),
        ErrorCode::ChannelNotOpen
    );
    subject.party(ChannelSide::B, dispute()).unwrap();
    assert_eq!(
        subject.code(ChannelSide::B, PaymentChannelAction::Cancel),
        ErrorCode::ChannelNotOpen
    );
}

/// More than nothing, not more than one has, and the next nonce, whatever the content.
#[test]
fn proposals_are_bounded_and_numbered() {
    let mut subject = Subject::open();
    let (good, ack) = subject.transfer(ChannelSide::A, "2.5", 1);
    for (text, nonce) in [("2.5", 0), ("2.5", 2), ("2.5", u64::MAX)] {
        let (wrong, _) = subject.transfer(ChannelSide::A, text, nonce);
        let refusal = subject
            .party(ChannelSide::A, PaymentChannelAction::Propose(wrong))
            .unwrap_err();
        assert_eq!(
            refusal.response().as_str(),
            r#"{"reason":"invalid_nonce","expected":1}"#
        );
    }

    let zero = SignedTransfer {
        amount: Amount::ZERO,
        ..good.clone()
    };
    assert_eq!(
        subject.code(ChannelSide::A, PaymentChannelAction::Propose(zero)),
        ErrorCode::InvalidAmount
    );

    let much = SignedTransfer {
        amount: amount("10.000001"),
        ..good.clone()
    };
    let refusal = subject
        .party(ChannelSide::A, PaymentChannelAction::Propose(much))
        .unwrap_err();
    assert_eq!(
        refusal.response().as_str(),
        r#"{"reason":"insufficient_balance","available":"10"}"#
    );

    subject
        .party(ChannelSide::A, PaymentChannelAction::Propose(good.clone()))
        .unwrap();
    let to_other = NotifiedSides::Only(ChannelSide::B);
    assert_eq!(
        subject.told,
        [
            (to_other, event::TRANSFER_PROPOSED),
            (to_other, event::PROPOSE_TRANSFER)
        ]
    );

    // One at a time, from either side.
    let (another, _) = subject.transfer(ChannelSide::A, "2.6", 1);
    assert_eq!(
        subject.code(
            ChannelSide::A,
            PaymentChannelAction::Propose(another.clone())
        ),
        ErrorCode::TransferPending
    );

    let (other, _) = subject.transfer(ChannelSide::B, "1", 2);
    assert_eq!(
        subject.code(ChannelSide::B, PaymentChannelAction::Propose(other)),
        ErrorCode::TransferPending
    );
    subject
        .party(ChannelSide::B, PaymentChannelAction::Acknowledge(ack))
        .unwrap();
    assert_eq!(subject.balances(), ("7.5".into(), "12.5".into()));

    let again = subject
        .party(ChannelSide::A, PaymentChannelAction::Propose(another))
        .unwrap_err();
    assert_eq!(
        again.response().as_str(),
        r#"{"reason":"invalid_nonce","expected":2}"#
    );
}

/// A payer that repeats a transfer after a lost answer learns that the transfer was taken, and does
/// not pay again under the next nonce.
#[test]
fn a_proposal_that_is_sent_again_moves_nothing_and_is_not_refused() {
    let mut subject = Subject::open();
    let (propose, ack) = subject.transfer(ChannelSide::A, "2.5", 1);
    let first = subject
        .party(
            ChannelSide::A,
            PaymentChannelAction::Propose(propose.clone()),
        )
        .unwrap();
    let again = |subject: &mut Subject| {
        let before = (
            subject.channel.clone(),
            subject.told.len(),
            subject.entries.len(),
        );
        let answer = subject
            .party(
                ChannelSide::A,
                PaymentChannelAction::Propose(propose.clone()),
            )
            .unwrap();
        assert_eq!(
            (
                subject.channel.clone(),
                subject.told.len(),
                subject.entries.len()
            ),
            before
        );
        serde_json::from_str::<serde_json::Value>(answer.as_str()).unwrap()
    };

    let pending = again(&mut subject);
    let first: serde_json::Value = serde_json::from_str(first.as_str()).unwrap();
    assert_eq!(
        (&pending["duplicate"], &pending["lapses_at"]),
        (&true.into(), &first["lapses_at"])
    );

    subject
        .party(ChannelSide::B, PaymentChannelAction::Acknowledge(ack))
        .unwrap();
    let executed = again(&mut subject);
    assert_eq!(
        (&executed["nonce"], &executed["duplicate"]),
        (&1.into(), &true.into())
    );

    assert_eq!(
        (&executed["balance_a"], &executed["balance_b"]),
        (&"7.5".into(), &"12.5".into())
    );

    // The other side's update does not hide it.
    let (theirs, _) = subject.transfer(ChannelSide::B, "1", 2);
    subject
        .party(ChannelSide::B, PaymentChannelAction::Propose(theirs))
        .unwrap();
    assert_eq!(again(&mut subject)["duplicate"], true);

    // Another signature is another transfer, and so is the other side's.
    let forged = SignedTransfer {
        signature: sign(ChannelSide::A, "x"),
        ..propose.clone()
    };
    assert_eq!(
        subject.code(ChannelSide::A, PaymentChannelAction::Propose(forged)),
        ErrorCode::TransferPending
    );

    assert_eq!(
        subject.code(
            ChannelSide::B,
            PaymentChannelAction::Propose(propose.clone())
        ),
        ErrorCode::TransferPending
    );
}

/// Only the counterparty, the same amount and nonce, once.
#[test]
fn acknowledgements_are_the_counterpartys() {
    let mut subject = Subject::open();
    let (propose, ack) = subject.transfer(ChannelSide::A, "2.5", 1);
    let none = subject
        .party(
            ChannelSide::B,
            PaymentChannelAction::Acknowledge(ack.clone()),
        )
        .unwrap_err();
    assert_eq!(none.code, ErrorCode::NoTransferPending);
    subject
        .party(
            ChannelSide::A,
            PaymentChannelAction::Propose(propose.clone()),
        )
        .unwrap();
    assert_eq!(
        subject.code(
            ChannelSide::A,
            PaymentChannelAction::Acknowledge(ack.clone())
        ),
        ErrorCode::Unauthorized
    );
    let wrong = SignedTransfer {
        nonce: 2,
        ..ack.clone()
    };
    assert_eq!(
        subject.code(ChannelSide::B, PaymentChannelAction::Acknowledge(wrong)),
        ErrorCode::InvalidNonce
    );
    let wrong = SignedTransfer {
        amount: amount("2.6"),
        ..ack.clone()
    };
    let refusal = subject
        .party(ChannelSide::B, PaymentChannelAction::Acknowledge(wrong))
        .unwrap_err();
    assert_eq!(
        refusal.response().as_str(),
        r#"{"reason":"amount_mismatch","expected":"2.5"}"#
    );
    // The payer's own signature, in the payee's place: another domain.
    let wrong = SignedTransfer {
        signature: propose.signature.clone(),
        ..ack.clone()
    };
    assert_eq!(
        subject.code(ChannelSide::B, PaymentChannelAction::Acknowledge(wrong)),
        ErrorCode::InvalidSignature
    );
    subject.told.clear();
    subject
        .party(
            ChannelSide::B,
            PaymentChannelAction::Acknowledge(ack.clone()),
        )
        .unwrap();
    assert_eq!(
        subject.told,
        [(NotifiedSides::Both, event::TRANSFER_COMPLETE)]
    );
    let last = subject.channel.last_transfer.clone().unwrap();
    assert_eq!(
        key(ChannelSide::A).verify(&last.propose_statement, &last.propose_signature),
        Ok(())
    );
    assert_eq!(
        key(ChannelSide::B).verify(&last.ack_statement, &last.ack_signature),
        Ok(())
    );
    assert!(
        last.ack_statement.ends_with("\n2500000\n7500000\n12500000"),
        "the resulting balances"
    );

    let before = subject.channel.clone();
    let repeated = subject
        .party(
            ChannelSide::B,
            PaymentChannelAction::Acknowledge(ack.clone()),
        )
        .unwrap();
    assert!(
        repeated.as_str().contains(r#""duplicate":true"#),
        "{repeated:?}"
    );
    let other = SignedTransfer {
        amount: amount("2.6"),
        ..ack.clone()
    };
    assert_eq!(
        subject.code(ChannelSide::B, PaymentChannelAction::Acknowledge(other)),
        ErrorCode::InvalidNonce
    );
    let forged = SignedTransfer {
        signature: propose.signature,
        ..ack
    };
    assert_eq!(
        subject.code(ChannelSide::B, PaymentChannelAction::Acknowledge(forged)),
        ErrorCode::InvalidSignature
    );
    assert_eq!(subject.channel, before);
    assert_eq!(subject.entries.len(), 2, "B's deposit and one transfer");
}

/// A transfer that is rejected, withdrawn or has lapsed burns its nonce.
#[test]
fn what_is_not_taken_is_burnt() {
    for how in [
        "rejected",
        "withdrawn",
        "lapsed",
        "lapsed while acknowledged",
    ] {
        let mut subject = Subject::open();
        let (propose, ack) = subject.transfer(ChannelSide::A, "2.5", 1);
        subject
            .party(
                ChannelSide::A,
                PaymentChannelAction::Propose(propose.clone()),
            )
            .unwrap();
        subject.told.clear();
        match how {
            "rejected" => drop(subject.party(ChannelSide::B, reject()).unwrap()),
            "withdrawn" => drop(subject.party(ChannelSide::A, reject()).unwrap()),
            "lapsed" => {
                subject.now = at(1 + PERIODS.proposal_ms - 1);
                subject.ask(&PaymentChannelCommand::ApplyTimeouts).unwrap();
                assert!(subject.channel.pending.is_some(), "not yet");
                subject.now = at(1 + PERIODS.proposal_ms);
                subject.ask(&PaymentChannelCommand::ApplyTimeouts).unwrap();
            }
            _ => subject.now = at(1 + PERIODS.proposal_ms),
        }

        let refusal = subject
            .party(
                ChannelSide::B,
                PaymentChannelAction::Acknowledge(ack.clone()),
            )
            .unwrap_err();
        assert_eq!(
            refusal.response().as_str(),
            r#"{"reason":"invalid_nonce","expected":2}"#,
            "{how}"
        );

        assert_eq!(
            subject.told[0],
            (NotifiedSides::Both, event::TRANSFER_REJECTED),
            "{how}"
        );
        let passed_on = match how {
            "rejected" => vec![(NotifiedSides::Only(ChannelSide::A), event::REJECT_TRANSFER)],
            "withdrawn" => vec![(NotifiedSides::Only(ChannelSide::B), event::REJECT_TRANSFER)],
            _ => Vec::new(),
        };

        assert_eq!(subject.told[1..], passed_on, "{how}");
        assert_eq!(
            (subject.channel.nonce, subject.balances()),
            (1, ("10".into(), "10".into())),
            "{how}"
        );

        assert_eq!(
            subject.code(ChannelSide::A, PaymentChannelAction::Propose(propose)),
            ErrorCode::InvalidNonce,
            "{how}"
        );
        subject.pay(ChannelSide::A, "2.5");
        assert_eq!(
            (subject.channel.nonce, subject.balances()),
            (2, ("7.5".into(), "12.5".into()))
        );

        assert_eq!(
            subject.code(ChannelSide::B, PaymentChannelAction::Acknowledge(ack)),
            ErrorCode::InvalidNonce,
            "{how}"
        );
    }

    let mut subject = Subject::open();
    assert_eq!(
        subject.code(ChannelSide::A, reject()),
        ErrorCode::NoTransferPending
    );
    let (propose, _) = subject.transfer(ChannelSide::A, "1", 1);
    subject
        .party(ChannelSide::A, PaymentChannelAction::Propose(propose))
        .unwrap();

    let another = PaymentChannelAction::Reject(RejectTransferRequest {
        reason: None,
        nonce: Some(2),
    });
    assert_eq!(
        subject.code(ChannelSide::B, another),
        ErrorCode::InvalidNonce
    );
}

/// A dispute cancels what is pending and stops everything until the operator decides.
#[test]
fn disputes_stop_everything_until_they_are_resolved() {
    let mut subject = Subject::open();
    subject.pay(ChannelSide::A, "2.5");
    let (propose, ack) = subject.transfer(ChannelSide::A, "1", 2);
    subject
        .party(
            ChannelSide::A,
            PaymentChannelAction::Propose(propose.clone()),
        )
        .unwrap();
    subject.told.clear();
    subject.party(ChannelSide::B, dispute()).unwrap();

    let told = [
        (NotifiedSides::Both, event::TRANSFER_REJECTED),
        (NotifiedSides::Both, event::DISPUTE_OPENED),
        (NotifiedSides::Only(ChannelSide::A), event::DISPUTE),
    ];
    assert_eq!(subject.told, told);
    assert_eq!(subject.channel.nonce, 2, "the pending one is burnt");

    let close = subject.close_request("7.5", "12.5");
    let actions = [
        PaymentChannelAction::Propose(propose),
        PaymentChannelAction::Acknowledge(ack),
        reject(),
        dispute(),
        PaymentChannelAction::Close(close),
    ];

    for action in actions {
        for side in [ChannelSide::A, ChannelSide::B] {
            assert_eq!(
                subject.code(side, action.clone()),
                ErrorCode::ChannelDisputed,
                "{action:?}"
            );
        }
    }

    let wrong = DisputeResolution {
        balance_a: Some(amount("1")),
        balance_b: Some(amount("1")),
        ..DisputeResolution::default()
    };
    let refusal = subject
        .ask(&PaymentChannelCommand::Resolve(wrong))
        .unwrap_err();
    assert_eq!(
        refusal.response().as_str(),
        r#"{"reason":"amount_mismatch","expected":"20"}"#
    );

    let over = DisputeResolution {
        balance_a: Some(amount("20.000001")),
        balance_b: None,
        ..DisputeResolution::default()
    };
    assert_eq!(
        subject
            .ask(&PaymentChannelCommand::Resolve(over))
            .unwrap_err()
            .code,
        ErrorCode::AmountMismatch
    );

    for (given, expected) in [
        (DisputeResolution::default(), ("7.5", "12.5")),
        (
            DisputeResolution {
                balance_a: Some(amount("20")),
                balance_b: None,
                ..DisputeResolution::default()
            },
            ("20", "0"),
        ),
        (
            DisputeResolution {
                balance_a: None,
                balance_b: Some(amount("5")),
                ..DisputeResolution::default()
            },
            ("15", "5"),
        ),
    ] {
        let (step, answer) =
            subject
                .channel
                .decide(&PaymentChannelCommand::Resolve(given), subject.now, PERIODS);
        let step = step.unwrap();
        assert!(answer.is_ok());
        assert_eq!(step.after.status, ChannelStatus::Closed);

        let paid = (
            step.after.balance_a.to_string(),
            step.after.balance_b.to_string(),
        );
        assert_eq!(paid, (expected.0.into(), expected.1.into()));
        assert!(step.entry.unwrap().is_balanced());
    }

    let mut open = Subject::open();
    let early = open
        .ask(&PaymentChannelCommand::Resolve(DisputeResolution::default()))
        .unwrap_err();
    assert_eq!(
        (early.code, early.status),
        (ErrorCode::ChannelNotOpen, Some("open"))
    );
}

/// Both signatures over the same bytes, the whole total, nothing pending, open.
#[test]
fn closing_takes_both() {
    let mut subject = Subject::open();
    subject.pay(ChannelSide::A, "2.5");
    let good = subject.close_request("7.5", "12.5");
    let both = |a: ChannelSide, b: ChannelSide| {
        let text = statement::close(&id(), 1, (amount("7.5"), amount("12.5")));
        CloseRequest {
            signature_a: Some(sign(a, &text)),
            signature_b: Some(sign(b, &text)),
            ..good.clone()
        }
    };

    for (a, b) in [
        (ChannelSide::A, ChannelSide::A),
        (ChannelSide::B, ChannelSide::B),
        (ChannelSide::B, ChannelSide::A),
    ] {
        assert_eq!(
            subject.code(ChannelSide::A, PaymentChannelAction::Close(both(a, b))),
            ErrorCode::InvalidSignature
        );
    }

    let old = {
        let text = statement::close(&id(), 0, (amount("10"), amount("10")));
        CloseRequest {
            final_balance_a: amount("10"),
            final_balance_b: amount("10"),
            signature_a: Some(sign(ChannelSide::A, &text)),
            signature_b: Some(sign(ChannelSide::B, &text)),
        }
    };
    assert_eq!(
        subject.code(ChannelSide::A, PaymentChannelAction::Close(old)),
        ErrorCode::InvalidSignature,
        "of before"
    );

    let sum = subject.close_request("7.5", "12.500001");
    assert_eq!(
        subject.code(ChannelSide::A, PaymentChannelAction::Close(sum)),
        ErrorCode::AmountMismatch
    );
    let (propose, _) = subject.transfer(ChannelSide::B, "1", 2);
    let mut busy = Subject {
        channel: subject.channel.clone(),
        ..Subject::open()
    };
    busy.party(ChannelSide::B, PaymentChannelAction::Propose(propose))
        .unwrap();
    assert_eq!(
        busy.code(ChannelSide::A, PaymentChannelAction::Close(good.clone())),
        ErrorCode::TransferPending
    );

    // Either may show it, and the two may agree on other balances than the last.
    for side in [ChannelSide::A, ChannelSide::B] {
        let mut one = Subject {
            channel: subject.channel.clone(),
            ..Subject::open()
        };
        let request = one.close_request("20", "0");
        one.told.clear();
        one.party(side, PaymentChannelAction::Close(request.clone()))
            .unwrap();
        assert_eq!(one.told, [(NotifiedSides::Both, event::CHANNEL_CLOSED)]);

        let payout = one.entries.last().unwrap();
        assert_eq!(
            payout
                .delta_of(&LedgerAccount::Agent(agent(ChannelSide::A)))
                .to_string(),
            "20"
        );
        one.party(side, PaymentChannelAction::Close(request))
            .unwrap();
        assert_eq!(one.told.len(), 1, "a repeat changes nothing");

        let again = one
            .party(side, PaymentChannelAction::Close(good.clone()))
            .unwrap_err();
        assert_eq!(
            (again.code, again.status),
            (ErrorCode::ChannelNotOpen, Some("closed"))
        );
    }

    subject
        .party(ChannelSide::B, PaymentChannelAction::Close(good))
        .unwrap();
    assert_eq!(subject.channel.status, ChannelStatus::Closed);
}

#[test]
fn one_side_closes_at_the_current_balances_after_the_notice_unless_the_other_signs_or_disputes() {
    for other_side in ["is silent", "signs", "disputes"] {
        let mut subject = Subject::open();
        subject.pay(ChannelSide::A, "2.5");
        let only_a = |request| {
            PaymentChannelAction::Close(CloseRequest {
                signature_b: None,
                ..request
            })
        };
        let fair = subject.close_request("7.5", "12.5");
        let greedy = subject.close_request("10", "10");
        assert_eq!(
            subject.code(ChannelSide::A, only_a(greedy)),
            ErrorCode::AmountMismatch
        );
        assert_eq!(
            subject.code(ChannelSide::B, only_a(fair.clone())),
            ErrorCode::InvalidPayload
        );
        let first = subject.party(ChannelSide::A, only_a(fair.clone())).unwrap();
        subject.now = at(PERIODS.notice_ms);
        assert_eq!(
            subject.party(ChannelSide::A, only_a(fair.clone())),
            Ok(first),
            "a repeat keeps the time"
        );
        let (late, _) = subject.transfer(ChannelSide::B, "1", 2);
        assert_eq!(
            subject.code(ChannelSide::B, PaymentChannelAction::Propose(late)),
            ErrorCode::ChannelNotOpen
        );

        match other_side {
            "signs" => {
                _ = subject
                    .party(
                        ChannelSide::B,
                        PaymentChannelAction::Close(CloseRequest {
                            signature_a: None,
                            ..fair
                        }),
                    )
                    .unwrap()
            }
            "disputes" => _ = subject.party(ChannelSide::B, dispute()).unwrap(),
            _ => {}
        }
        assert_eq!(
            subject.channel.status == ChannelStatus::Closed,
            other_side == "signs"
        );
        subject.now = at(1 + PERIODS.notice_ms);
        subject.ask(&PaymentChannelCommand::ApplyTimeouts).unwrap();
        let paid = subject
            .entries
            .last()
            .unwrap()
            .delta_of(&LedgerAccount::Agent(agent(ChannelSide::A)))
            .to_string();
        assert_eq!(
            paid,
            if other_side == "disputes" { "0" } else { "7.5" },
            "{other_side}"
        );
        assert_eq!(subject.channel.due_at(), None);
    }
}

#[test]
fn a_pending_proposal_is_known_by_its_key_and_a_rejection_frees_that() {
    let mut subject = Subject::open();
    let keyed = |key: &str, text, nonce| {
        PaymentChannelAction::Propose(SignedTransfer {
            key: Some(key.into()),
            ..Subject::open().transfer(ChannelSide::A, text, nonce).0
        })
    };
    subject.party(ChannelSide::A, keyed("one", "1", 1)).unwrap();

    let repeat: serde_json::Value = subject
        .party(ChannelSide::A, keyed("one", "1", 2))
        .unwrap()
        .parse()
        .unwrap();
    assert_eq!(
        (&repeat["nonce"], &repeat["duplicate"]),
        (&1.into(), &true.into())
    );

    assert_eq!(
        subject.code(ChannelSide::A, keyed("one", "2", 1)),
        ErrorCode::IdempotencyMismatch
    );
    assert_eq!(
        subject.code(ChannelSide::A, keyed("two", "1", 1)),
        ErrorCode::TransferPending
    );
    subject.party(ChannelSide::B, reject()).unwrap();
    subject.party(ChannelSide::A, keyed("one", "2", 2)).unwrap();
}

/// A signature is refused if it is altered, of another channel or purpose, by another key, or not
/// in its canonical spelling.
#[test]
fn signatures_that_are_none() {
    let mut subject = Subject::open();
    let (good, _) = subject.transfer(ChannelSide::A, "2.5", 1);
    let text = subject
        .channel
        .transfer_statements(ChannelSide::A, amount("2.5"), 1)
        .unwrap();

    let elsewhere = PaymentChannelRecord {
        id: PaymentChannelId::new(at(0), [8; 10]),
        ..subject.channel.clone()
    };
    let of_elsewhere = elsewhere
        .transfer_statements(ChannelSide::A, amount("2.5"), 1)
        .unwrap()
        .0;
    let mut raw = BASE64.decode(&good.signature).unwrap();
    raw[10] ^= 1;

    let altered = BASE64.encode(&raw);
    raw[10] ^= 1;

    // S plus the order of the group: the same point, another spelling.
    let order: [u8; 32] = [
        0xed, 0xd3, 0xf5, 0x5c, 0x1a, 0x63, 0x12, 0x58, 0xd6, 0x9c, 0xf7, 0xa2, 0xde, 0xf9, 0xde,
        0x14, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10,
    ];
    let mut carry = 0_u16;
    for (byte, of_order) in raw[32..].iter_mut().zip(order) {
        let sum = u16::from(*byte) + u16::from(of_order) + carry;
        *byte = u8::try_from(sum & 0xFF).unwrap();
        carry = sum >> 8;
    }

    let malleable = BASE64.encode(&raw);
    for (what, signature) in [
        ("altered", altered),
        ("not canonical", malleable),
        ("the other side's", sign(ChannelSide::B, &text.0)),
        ("of another purpose", sign(ChannelSide::A, &text.1)),
        ("of another channel", sign(ChannelSide::A, &of_elsewhere)),
        (
            "of a closing",
            sign(
                ChannelSide::A,
                &statement::close(&id(), 0, (amount("10"), amount("10"))),
            ),
        ),
        ("none", String::new()),
        ("zeros", BASE64.encode([0; 64])),
    ] {
        let wrong = SignedTransfer {
            signature,
            ..good.clone()
        };
        assert_eq!(
            subject.code(ChannelSide::A, PaymentChannelAction::Propose(wrong)),
            ErrorCode::InvalidSignature,
            "{what}"
        );
    }

    // A key of small order would verify almost anything: it is none.
    assert!(PublicKey::parse(&BASE64.encode([0; 32])).is_err());
    let mut one = [0; 32];
    one[0] = 1;
    assert!(PublicKey::from_bytes(one).is_none());
    subject
        .party(ChannelSide::A, PaymentChannelAction::Propose(good))
        .unwrap();
}

#[test]
fn a_record_comes_back_as_it_was_written() {
    let mut subject = Subject::open();
    subject.pay(ChannelSide::A, "2.5");
    let (propose, _) = subject.transfer(ChannelSide::B, "1", 2);
    subject
        .party(ChannelSide::B, PaymentChannelAction::Propose(propose))
        .unwrap();
    let open = subject.channel.clone();
    subject.party(ChannelSide::B, dispute()).unwrap();

    let disputed = subject.channel.clone();
    subject
        .ask(&PaymentChannelCommand::Resolve(DisputeResolution::default()))
        .unwrap();

    for channel in [pending_channel("1", "0"), open, disputed, subject.channel] {
        let text = serde_json::to_string(&channel).unwrap();
        assert_eq!(
            serde_json::from_str::<PaymentChannelRecord>(&text).unwrap(),
            channel
        );
    }
}
