//! Exhaustive model check to a fixed depth, starting from an offered channel that may be accepted
//! or cancelled.
//!
//! Anything a party could have signed in any state it saw may arrive later, repeatedly or never. A
//! crash before the commit equals a lost message; one before the reply equals a repeat. Five
//! minutes may pass after any step.
//!
//! Signatures are real. The channel is compared with its ledger entries, and both with the history.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use super::*;
use crate::money::ledger::AccountKey;

/// Messages and pauses in a row.
const DEPTH: usize = 11;
const MICROS: [i64; 3] = [1, 2, 3];

/// What a party may send. Amounts are in micro-units.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Sent {
    Accept {
        by: ChannelSide,
    },
    Cancel {
        by: ChannelSide,
    },
    Propose {
        from: ChannelSide,
        micros: i64,
        nonce: u64,
        balance_a: i64,
    },
    Acknowledge {
        by: ChannelSide,
        micros: i64,
        nonce: u64,
        balance_a: i64,
    },
    Reject {
        by: ChannelSide,
        nonce: u64,
    },
    Dispute {
        by: ChannelSide,
    },
    Close {
        by: ChannelSide,
        nonce: u64,
        final_a: i64,
    },
    Resolve,
    FiveMinutes,
}

/// What the world has come to.
#[derive(Clone)]
struct World {
    channel: PaymentChannelRecord,
    now: Timestamp,
    /// What may still arrive.
    network: BTreeSet<Sent>,
    ledger: BTreeMap<AccountKey, i64>,
    operations: BTreeSet<String>,
    executed: BTreeMap<u64, (ChannelSide, i64)>,
    burnt: BTreeSet<u64>,
}

/// All that the future depends on.
type Key = (
    ChannelStatus,
    i64,
    i64,
    u64,
    Option<(u64, i64, AgentId)>,
    Option<u64>,
    BTreeSet<Sent>,
    BTreeSet<u64>,
);

fn micros(value: i64) -> Amount {
    Amount::from_micros(value).unwrap()
}

/// Signs, once for each statement.
#[derive(Default)]
struct Signers(HashMap<(ChannelSide, String), String>);

impl Signers {
    fn sign(&mut self, side: ChannelSide, statement: String) -> String {
        self.0
            .entry((side, statement))
            .or_insert_with_key(|(side, statement)| sign(*side, statement))
            .clone()
    }

    /// What arrives, as the server reads it. `total` is what both have together.
    fn command(&mut self, sent: Sent, world: &World) -> PaymentChannelCommand {
        let total = world.channel.total();
        let mut transfer =
            |signer: ChannelSide, from: ChannelSide, of: (i64, u64, i64), ack: bool| {
                let (amount_micros, nonce, balance_a) = of;
                let payer = agent(from);
                let payee = agent(from.other());
                let paid = if from == ChannelSide::A {
                    amount_micros
                } else {
                    -amount_micros
                };
                let after = (balance_a - paid, total - balance_a + paid);

                // A party that tries to overdraw still has to sign some balances.
                let balances = (micros(after.0.max(0)), micros(after.1.max(0)));
                let channel = &world.channel.id;
                let amount = micros(amount_micros);
                let text = TransferFields {
                    channel,
                    nonce,
                    from: &payer,
                    to: &payee,
                    amount,
                    balances,
                };

                let statement = if ack {
                    text.acknowledge()
                } else {
                    text.propose()
                };
                SignedTransfer {
                    amount,
                    nonce,
                    signature: self.sign(signer, statement),
                    key: None,
                }
            };

        match sent {
            Sent::Accept { by } => {
                PaymentChannelCommand::Party(agent(by), PaymentChannelAction::Accept(Some(key(by))))
            }
            Sent::Cancel { by } => {
                PaymentChannelCommand::Party(agent(by), PaymentChannelAction::Cancel)
            }
            Sent::Propose {
                from,
                micros,
                nonce,
                balance_a,
            } => {
                let signed = transfer(from, from, (micros, nonce, balance_a), false);
                PaymentChannelCommand::Party(agent(from), PaymentChannelAction::Propose(signed))
            }
            Sent::Acknowledge {
                by,
                micros,
                nonce,
                balance_a,
            } => {
                let signed = transfer(by, by.other(), (micros, nonce, balance_a), true);
                PaymentChannelCommand::Party(agent(by), PaymentChannelAction::Acknowledge(signed))
            }
            Sent::Reject { by, nonce } => {
                let rejection = RejectTransferRequest {
                    reason: None,
                    nonce: Some(nonce),
                };
                PaymentChannelCommand::Party(agent(by), PaymentChannelAction::Reject(rejection))
            }
            Sent::Dispute { by } => PaymentChannelCommand::Party(agent(by), dispute()),
            Sent::Close { by, nonce, final_a } => {
                let finals = (micros(final_a), micros(total - final_a));
                let text = statement::close(&world.channel.id, nonce, finals);
                let request = CloseRequest {
                    final_balance_a: finals.0,
                    final_balance_b: finals.1,
                    signature_a: Some(self.sign(ChannelSide::A, text.clone())),
                    signature_b: Some(self.sign(ChannelSide::B, text)),
                };
                PaymentChannelCommand::Party(agent(by), PaymentChannelAction::Close(request))
            }
            Sent::Resolve => PaymentChannelCommand::Resolve(DisputeResolution::default()),
            Sent::FiveMinutes => PaymentChannelCommand::ApplyTimeouts,
        }
    }
}

impl World {
    fn new() -> Self {
        let channel = pending_channel("0.000002", "0.000001");
        // The agents owe what they put in, for that is not the question here.
        let ledger = BTreeMap::from([
            (LedgerAccount::Agent(agent(ChannelSide::A)).key(), -2),
            (channel.accounts().account(ChannelSide::A).key(), 2),
            (channel.accounts().account(ChannelSide::B).key(), 0),
        ]);

        let mut world = Self {
            channel,
            now: at(1),
            network: BTreeSet::new(),
            ledger,
            operations: BTreeSet::new(),
            executed: BTreeMap::new(),
            burnt: BTreeSet::new(),
        };
        world.sign_all();
        world
    }

    fn key(&self) -> Key {
        let pending = self.channel.pending.as_ref();
        (
            self.channel.status,
            self.channel.balance_a.micros(),
            self.channel.balance_b.micros(),
            self.channel.nonce,
            pending.map(|pending| (pending.nonce, pending.amount.micros(), pending.from)),
            self.channel.last_transfer.as_ref().map(|last| last.nonce),
            self.network.clone(),
            self.burnt.clone(),
        )
    }

    /// All that the parties could sign, seeing what the channel is now.
    fn sign_all(&mut self) {
        if self.channel.status == ChannelStatus::Pending {
            for by in [ChannelSide::A, ChannelSide::B] {
                self.network
                    .extend([Sent::Accept { by }, Sent::Cancel { by }]);
            }
            return;
        }

        let nonce = self.channel.nonce;
        let balance_a = self.channel.balance_a.micros();
        for side in [ChannelSide::A, ChannelSide::B] {
            for micros in MICROS {
                self.network.insert(Sent::Propose {
                    from: side,
                    micros,
                    nonce: nonce + 1,
                    balance_a,
                });
            }

            if let Some(pending) = &self.channel.pending {
                let micros = pending.amount.micros();
                let nonce = pending.nonce;
                // The payer tries it too.
                self.network.insert(Sent::Acknowledge {
                    by: side,
                    micros,
                    nonce,
                    balance_a,
                });
                self.network.insert(Sent::Reject { by: side, nonce });
            } else if self.channel.status == ChannelStatus::Open {
                self.network.insert(Sent::Close {
                    by: side,
                    nonce,
                    final_a: balance_a,
                });
            }
        }

        self.network.insert(Sent::Dispute { by: ChannelSide::A });
        self.network.insert(Sent::Resolve);
        self.network.insert(Sent::FiveMinutes);
    }

    /// The world after a message; `None` if the message changes nothing.
    fn after(&self, sent: Sent, signers: &mut Signers) -> Option<Self> {
        let now = if sent == Sent::FiveMinutes {
            self.now.plus_ms(PERIODS.proposal_ms)
        } else {
            self.now
        };
        let command = signers.command(sent, self);
        let (step, answer) = self.channel.decide(&command, now, PERIODS);
        self.nothing_signed_is_refused(sent, &answer);

        let step = step?;
        let mut world = Self {
            now,
            ..self.clone()
        };
        let before = std::mem::replace(&mut world.channel, step.after);
        let after = world.channel.clone();

        // The version grows with each change, so that the store notices a decision on an older
        // record.
        assert_eq!(after.version, before.version + 1);
        assert!(after.nonce >= before.nonce, "{sent:?}");
        let is_accepted =
            before.status == ChannelStatus::Pending && after.status == ChannelStatus::Open;
        let put_in = if is_accepted {
            before.deposit_b.micros()
        } else {
            0
        };

        assert_eq!(
            after.total(),
            before.total() + put_in,
            "total changed: {sent:?}"
        );
        let is_final = matches!(
            before.status,
            ChannelStatus::Closed | ChannelStatus::Expired | ChannelStatus::Cancelled
        );
        assert!(!is_final, "{sent:?} changes what is final");
        if before.status == ChannelStatus::Pending {
            assert!(
                matches!(
                    sent,
                    Sent::Accept { by: ChannelSide::B } | Sent::Cancel { .. }
                ),
                "{sent:?}"
            );
        }

        if before.status == ChannelStatus::Disputed {
            assert_eq!(
                sent,
                Sent::Resolve,
                "only a resolution changes a disputed channel"
            );
        }

        let executed = after.last_transfer != before.last_transfer;
        if executed {
            let last = after.last_transfer.as_ref().unwrap();
            let from = after.side_of(last.from).unwrap();
            assert_eq!(
                world
                    .executed
                    .insert(last.nonce, (from, last.amount.micros())),
                None,
                "twice"
            );

            assert!(
                !world.burnt.contains(&last.nonce),
                "{sent:?} executes what was burnt"
            );
            assert_eq!(
                (last.nonce, Some(last.nonce)),
                (after.nonce, before.pending.map(|pending| pending.nonce))
            );

            assert_eq!(
                key(from).verify(&last.propose_statement, &last.propose_signature),
                Ok(())
            );
            assert_eq!(
                key(from.other()).verify(&last.ack_statement, &last.ack_signature),
                Ok(())
            );
        } else if after.nonce > before.nonce {
            assert_eq!(
                Some(after.nonce),
                before.pending.map(|pending| pending.nonce)
            );
            world.burnt.insert(after.nonce);
        }

        world.post(step.entry.as_ref(), executed);
        world.sign_all();
        Some(world)
    }

    /// What both have signed, and neither has taken back, is not refused: an acknowledgement of
    /// what is pending, and the closing of the state as it is.
    fn nothing_signed_is_refused(&self, sent: Sent, answer: &Result<Json, Refusal>) {
        let is_due = self
            .channel
            .due_at()
            .is_some_and(|due_at| self.now >= due_at);
        if self.channel.status != ChannelStatus::Open || is_due {
            return;
        }

        match (sent, &self.channel.pending) {
            (
                Sent::Acknowledge {
                    by,
                    micros,
                    nonce,
                    balance_a,
                },
                Some(pending),
            ) if pending.from != agent(by)
                && (pending.amount.micros(), pending.nonce) == (micros, nonce)
                && balance_a == self.channel.balance_a.micros() =>
            {
                assert!(answer.is_ok(), "{sent:?}: {answer:?}");
            }
            (Sent::Close { nonce, .. }, None) if nonce == self.channel.nonce => {
                assert!(answer.is_ok(), "{sent:?}: {answer:?}");
            }
            _ => {}
        }
    }

    fn post(&mut self, entry: Option<&LedgerEntry>, executed: bool) {
        assert!(entry.is_some() || !executed, "a transfer is in the ledger");
        if let Some(entry) = entry {
            assert!(entry.is_balanced());
            assert!(
                self.operations.insert(entry.operation.clone()),
                "{} happens twice",
                entry.operation
            );

            for posting in &entry.postings {
                let balance = self.ledger.entry(posting.account.key()).or_default();
                *balance += posting.delta.0;
                let is_side = matches!(posting.account, LedgerAccount::Channel { .. });
                assert!(*balance >= 0 || !is_side, "a side below zero");
            }
        }

        assert_eq!(self.ledger.values().sum::<i64>(), 0);
        let side = |side| self.ledger[&self.channel.accounts().account(side).key()];
        let held = (side(ChannelSide::A), side(ChannelSide::B));
        let expected = match self.channel.status {
            ChannelStatus::Pending | ChannelStatus::Open | ChannelStatus::Disputed => (
                self.channel.balance_a.micros(),
                self.channel.balance_b.micros(),
            ),
            _ => (0, 0),
        };
        assert_eq!(held, expected, "the ledger holds what the channel says");
    }
}

/// Whatever is lost, repeated and reordered, each nonce is executed once at most, what was
/// burnt never is, the total stays, and the ledger holds what the channel says.
#[test]
fn no_order_of_messages_breaks_a_channel() {
    let mut signers = Signers::default();
    let mut seen: BTreeMap<String, usize> = BTreeMap::new();
    let mut states = VecDeque::from([(World::new(), 0)]);
    let mut decided = 0_u64;
    let mut closed = 0_u64;
    let mut deepest_nonce = 0;
    while let Some((world, depth)) = states.pop_front() {
        deepest_nonce = deepest_nonce.max(world.channel.nonce);
        closed += u64::from(world.channel.status == ChannelStatus::Closed);
        if depth == DEPTH {
            continue;
        }

        for sent in world.network.clone() {
            decided += 1;
            let Some(next) = world.after(sent, &mut signers) else {
                continue;
            };
            // Breadth first: what was seen before was seen at no greater depth.
            let key = format!("{:?}", next.key());
            if seen.insert(key, depth + 1).is_none() {
                states.push_back((next, depth + 1));
            }
        }
    }

    println!(
        "{} states, {decided} decisions, nonces to {deepest_nonce}, {closed} closed",
        seen.len()
    );
    assert!(
        seen.len() > 1_000 && closed > 10 && deepest_nonce >= 3,
        "it has not looked at much"
    );
}
