//! Tests of each negotiation rule and of forged signatures, and an exhaustive model of short runs.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};

use ed25519_dalek::{Signer, SigningKey};

use super::agreement::{AgreementDocument, parse_agreement};
use super::*;

fn agent(n: u8) -> AgentId {
    AgentId::new(Timestamp::from_unix_ms(1), [n; 10])
}

fn session(n: u8) -> NegotiationId {
    NegotiationId::new(Timestamp::from_unix_ms(1), [n; 10])
}

fn at(ms: i64) -> Timestamp {
    Timestamp::from_unix_ms(1_700_000_000_000 + ms)
}

fn amount(text: &str) -> Amount {
    Amount::parse(text).unwrap()
}

/// The key of an agent: of the client (1) and the provider (2) those of the vectors.
fn signer(n: u8) -> SigningKey {
    SigningKey::from_bytes(&[n; 32])
}

fn public(n: u8) -> PublicKey {
    PublicKey::from_bytes(signer(n).verifying_key().to_bytes()).unwrap()
}

thread_local! {
    /// A cache of signatures by signer and text, because the model signs the same texts again and
    /// again.
    static SIGNED: RefCell<BTreeMap<(u8, String), String>> = const { RefCell::new(BTreeMap::new()) };
}

/// As hex, which is one of the spellings a client may use.
fn sign(n: u8, text: &str) -> Option<String> {
    let made = || {
        signer(n)
            .sign(text.as_bytes())
            .to_bytes()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    };

    let signature = SIGNED.with_borrow_mut(|signed| {
        signed
            .entry((n, text.to_owned()))
            .or_insert_with(made)
            .clone()
    });
    Some(signature)
}

fn server() -> ServerKey {
    ServerKey::from_seed([7; 32])
}

const ID: AgreementId = AgreementId::from_bytes([3; 16]);

fn party(n: u8) -> NegotiationParty {
    NegotiationParty {
        agent: agent(n),
        key: Some(public(n)),
    }
}

/// The client (agent 1) opens with 80, signed; the provider (agent 2) asks 60.
fn opening() -> NewNegotiation {
    let id = session(1);
    let text = statement::offer(&id, &agent(1), 1, amount("80"), Digest::hash_of(b"{}"));
    NewNegotiation {
        id,
        listed_as: id,
        client: party(1),
        provider: party(2),
        by: NegotiationSide::Client,
        task: None,
        base_price: amount("60"),
        terms: None,
        amount: amount("80"),
        signature: sign(1, &text),
    }
}

fn open_with(opening: NewNegotiation) -> Result<Negotiation, Refusal> {
    opening.open(&NegotiationSettings::default(), &Limits::default(), at(0))
}

fn open() -> Negotiation {
    open_with(opening()).unwrap()
}

fn decide(
    negotiation: &Negotiation,
    command: &NegotiationCommand,
    now: Timestamp,
) -> NegotiationDecision {
    negotiation.decide(command, &NegotiationSettings::default(), &server(), now)
}

/// The negotiation after a command that must be accepted.
fn taken(negotiation: &Negotiation, command: &NegotiationCommand) -> Negotiation {
    let step = decide(negotiation, command, at(1));
    assert_eq!(step.result, Ok(()), "{command:?}");
    step.change.unwrap().after
}

fn refused(negotiation: &Negotiation, command: &NegotiationCommand) -> Refusal {
    let step = decide(negotiation, command, at(1));
    assert!(
        step.change.is_none(),
        "a refusal changes nothing: {command:?}"
    );
    step.result.unwrap_err()
}

fn code(negotiation: &Negotiation, command: &NegotiationCommand) -> ErrorCode {
    refused(negotiation, command).code
}

/// A signed offer of an agent, as its next.
fn offer(negotiation: &Negotiation, n: u8, value: &str) -> NegotiationCommand {
    let side = negotiation.side_of(agent(n)).unwrap();
    let signature = sign(n, &negotiation.next_offer_statement(side, amount(value)));
    NegotiationCommand::Offer {
        after_round: None,
        by: agent(n),
        amount: amount(value),
        signature,
        key: None,
    }
}

fn accept_text(negotiation: &Negotiation, n: u8, value: &str) -> String {
    let last = |side| negotiation.latest_offer(side).map(|offer| offer.amount);
    let client_offer = last(NegotiationSide::Client);
    let provider_offer = last(NegotiationSide::Provider);
    statement::accept(
        &negotiation.id,
        &agent(n),
        amount(value),
        client_offer,
        provider_offer,
        negotiation.terms_sha256,
    )
}

/// What an agent would accept: the mean of both latest offers, or the other's where it has made
/// none.
fn acceptable(negotiation: &Negotiation, n: u8) -> Option<String> {
    let side = negotiation.side_of(agent(n)).unwrap();
    let theirs = negotiation.latest_offer(side.other())?.amount;
    Some(
        negotiation
            .latest_offer(side)
            .map_or(theirs, |own| own.amount.mean(theirs))
            .to_string(),
    )
}

fn accept(negotiation: &Negotiation, n: u8, value: &str) -> NegotiationCommand {
    let signature = sign(n, &accept_text(negotiation, n, value));
    NegotiationCommand::Accept {
        by: agent(n),
        amount: Some(amount(value)),
        signature,
        key: None,
        agreement: ID,
    }
}

fn agreement_of(step: &NegotiationDecision) -> Agreement {
    match &step.change.as_ref().unwrap().event {
        NegotiationEvent::Accepted(agreement) => (**agreement).clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn two_offers_and_an_acceptance_make_an_agreement_once() {
    let first = open();
    assert_eq!(
        (first.offers.len(), first.version, first.expires_at),
        (1, 1, at(1_800_000))
    );
    let countered = taken(&first, &offer(&first, 2, "100"));
    assert_eq!(countered.offers[1].round, 2);
    assert_eq!(countered.offers[1].offer_no, 1, "each side counts its own");

    let step = decide(&countered, &accept(&countered, 1, "90"), at(5));
    let agreement = agreement_of(&step);
    let after = step.change.unwrap().after;
    assert_eq!(
        (after.status, after.ended_by, after.agreement),
        (NegotiationStatus::Accepted, Some(agent(1)), Some(ID))
    );

    let document: AgreementDocument = agreement.document.parse().unwrap();
    assert_eq!(
        (document.amount, document.accept.agent_id),
        (amount("90"), agent(1))
    );
    assert_eq!(document.verify(Some(&server().public())).unwrap().len(), 7);

    // The very strings.
    let client_offer = document.client_offer.unwrap();
    assert_eq!(client_offer.statement, first.offers[0].statement);
    assert_eq!(
        Some(&client_offer.signature),
        first.offers[0].signature.as_ref()
    );

    let late = refused(&after, &accept(&countered, 1, "90"));
    assert_eq!(
        (late.code, late.status),
        (ErrorCode::SessionNotOpen, Some("accepted"))
    );
    assert_eq!(
        code(&after, &offer(&after, 2, "100")),
        ErrorCode::SessionNotOpen
    );

    let reject = NegotiationCommand::Reject {
        by: agent(2),
        reason: None,
    };
    assert_eq!(code(&after, &reject), ErrorCode::SessionNotOpen);
    assert_eq!(
        code(
            &after,
            &NegotiationCommand::Offer {
                after_round: None,
                by: agent(9),
                amount: Amount::ZERO,
                signature: None,
                key: None
            }
        ),
        ErrorCode::Forbidden
    );
}

/// The bound, and what is refused with it.
#[test]
fn an_offer_is_at_most_twice_the_base_price() {
    let first = open();
    assert!(
        decide(&first, &offer(&first, 2, "120"), at(1))
            .result
            .is_ok()
    );

    assert!(decide(&first, &offer(&first, 2, "0"), at(1)).result.is_ok());
    let refusal = refused(&first, &offer(&first, 2, "120.000001"));
    assert_eq!(
        refusal.response().as_str(),
        r#"{"reason":"amount_exceeds_maximum","max":"120"}"#
    );

    let too_much = NewNegotiation {
        amount: amount("121"),
        signature: None,
        ..opening()
    };
    assert_eq!(
        open_with(too_much).unwrap_err().code,
        ErrorCode::AmountExceedsMaximum
    );
}

/// Whatever else is signed, or by whom.
#[test]
fn only_the_right_signature_counts() {
    let first = open();
    let right = first.next_offer_statement(NegotiationSide::Provider, amount("100"));
    let with = |signature: Option<String>| NegotiationCommand::Offer {
        after_round: None,
        by: agent(2),
        amount: amount("100"),
        signature,
        key: None,
    };
    assert!(decide(&first, &with(sign(2, &right)), at(1)).result.is_ok());

    let other_session = open_with(NewNegotiation {
        id: session(2),
        signature: None,
        ..opening()
    })
    .unwrap();

    let malleable = {
        // s + L: the same point, written in a way that strict verification does not take.
        const ORDER: [u8; 32] = [
            0xed, 0xd3, 0xf5, 0x5c, 0x1a, 0x63, 0x12, 0x58, 0xd6, 0x9c, 0xf7, 0xa2, 0xde, 0xf9,
            0xde, 0x14, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x10,
        ];
        let mut bytes = signer(2).sign(right.as_bytes()).to_bytes();
        let mut carry = 0;

        for (byte, add) in bytes[32..].iter_mut().zip(ORDER) {
            let sum = u16::from(*byte) + u16::from(add) + carry;
            *byte = u8::try_from(sum & 0xFF).unwrap();
            carry = sum >> 8;
        }

        Some(
            bytes
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect::<String>(),
        )
    };

    let cases = [
        ("none", None),
        ("nothing", Some(String::new())),
        ("no signature", Some("AAAA".into())),
        ("of another agent", sign(1, &right)),
        ("altered", sign(2, &right.replace("100000000", "100000001"))),
        (
            "of another session",
            sign(
                2,
                &other_session.next_offer_statement(NegotiationSide::Provider, amount("100")),
            ),
        ),
        ("of an acceptance", sign(2, &accept_text(&first, 2, "100"))),
        (
            "of another number",
            sign(2, &right.replace("\n1\n", "\n2\n")),
        ),
        ("with a line break behind", sign(2, &format!("{right}\n"))),
        ("not canonical", malleable),
        ("all zeros", Some("00".repeat(64))),
    ];

    for (what, signature) in cases {
        assert_eq!(
            code(&first, &with(signature)),
            ErrorCode::InvalidSignature,
            "{what}"
        );
    }

    let again = with(sign(2, &right));
    let second = taken(&first, &again);
    let repeat = second.decide(&again, &NegotiationSettings::default(), &server(), at(1));
    assert!(repeat.result.is_ok() && repeat.change.is_none());

    // An offer's signature does not accept.
    let accept = NegotiationCommand::Accept {
        by: agent(1),
        amount: None,
        signature: sign(1, &first.offers[0].statement),
        key: None,
        agreement: ID,
    };
    assert_eq!(code(&second, &accept), ErrorCode::InvalidSignature);

    let altered = NewNegotiation {
        amount: amount("81"),
        ..opening()
    };
    assert_eq!(
        open_with(altered).unwrap_err().code,
        ErrorCode::InvalidSignature
    );
}

/// With a key of small order a signature verifies for almost any text; none is ever taken for a
/// key.
#[test]
fn keys_of_small_order_are_no_keys() {
    let mut identity = [0; 32];
    identity[0] = 1;
    for bytes in [[0; 32], identity] {
        assert!(PublicKey::from_bytes(bytes).is_none());
    }
}

/// No key, no move.
#[test]
fn who_has_no_key_cannot_sign_and_the_first_one_used_stays() {
    let keyless = NewNegotiation {
        provider: NegotiationParty {
            agent: agent(2),
            key: None,
        },
        ..opening()
    };
    let first = open_with(keyless).unwrap();
    assert_eq!(
        code(&first, &offer(&first, 2, "100")),
        ErrorCode::NoPublicKey
    );

    let no_key = NegotiationCommand::Accept {
        by: agent(2),
        amount: None,
        signature: None,
        key: None,
        agreement: ID,
    };
    assert_eq!(code(&first, &no_key), ErrorCode::NoPublicKey);
    let NegotiationCommand::Offer { signature, .. } = offer(&first, 2, "100") else {
        panic!()
    };

    let with_key = NegotiationCommand::Offer {
        after_round: None,
        by: agent(2),
        amount: amount("100"),
        signature,
        key: Some(public(2)),
    };
    let second = taken(&first, &with_key);
    assert_eq!(second.provider.key, Some(public(2)));

    // A key it gets later does not count here.
    let text = second.next_offer_statement(NegotiationSide::Provider, amount("99"));
    let new_key = NegotiationCommand::Offer {
        after_round: None,
        by: agent(2),
        amount: amount("99"),
        signature: sign(3, &text),
        key: Some(public(3)),
    };
    assert_eq!(code(&second, &new_key), ErrorCode::InvalidSignature);
    assert!(
        decide(&second, &offer(&second, 2, "99"), at(1))
            .result
            .is_ok()
    );

    let keyless = NewNegotiation {
        client: NegotiationParty {
            agent: agent(1),
            key: None,
        },
        ..opening()
    };
    assert_eq!(open_with(keyless).unwrap_err().code, ErrorCode::NoPublicKey);
}

/// Ten rounds.
#[test]
fn the_eleventh_offer_ends_it() {
    let mut negotiation = open();
    for round in 2..=10 {
        negotiation = taken(&negotiation, &offer(&negotiation, 1 + round % 2, "50"));
    }

    assert_eq!(negotiation.offers.len(), 10);
    let unsigned = NegotiationCommand::Offer {
        after_round: None,
        by: agent(2),
        amount: amount("50"),
        signature: None,
        key: None,
    };
    assert_eq!(
        code(&negotiation, &unsigned),
        ErrorCode::InvalidSignature,
        "what does not count ends nothing"
    );

    let step = decide(&negotiation, &offer(&negotiation, 2, "50"), at(1));
    assert_eq!(step.result.unwrap_err().code, ErrorCode::RoundLimitReached);
    let change = step.change.unwrap();
    assert!(matches!(change.event, NegotiationEvent::Expired));
    assert_eq!(
        (change.after.status, change.after.offers.len()),
        (NegotiationStatus::Expired, 10)
    );

    assert_eq!(
        code(&change.after, &offer(&negotiation, 2, "50")),
        ErrorCode::SessionExpired
    );

    // Until then the tenth can still be accepted.
    assert_eq!(negotiation.offers[9].agent_id, agent(1));
    assert!(
        decide(&negotiation, &accept(&negotiation, 2, "50"), at(1))
            .result
            .is_ok()
    );
}

/// Absolute, whatever comes.
#[test]
fn after_thirty_minutes_everything_is_refused_and_it_is_over() {
    let first = open();
    let end = at(1_800_000);
    let countered = taken(&first, &offer(&first, 2, "100"));
    assert_eq!(countered.expires_at, end, "absolute: no offer prolongs it");
    let commands = [
        offer(&countered, 1, "90"),
        accept(&countered, 1, "90"),
        NegotiationCommand::Reject {
            by: agent(1),
            reason: None,
        },
    ];

    for command in &commands {
        assert!(decide(&countered, command, end.plus_ms(-1)).result.is_ok());
        let step = decide(&countered, command, end);
        assert_eq!(step.result.unwrap_err().code, ErrorCode::SessionExpired);
        assert_eq!(
            step.change.unwrap().after.status,
            NegotiationStatus::Expired
        );
    }

    assert!(
        decide(&countered, &NegotiationCommand::Expire, end.plus_ms(-1))
            .change
            .is_none()
    );
    let over = decide(&countered, &NegotiationCommand::Expire, end)
        .change
        .unwrap()
        .after;

    for command in &commands {
        assert_eq!(code(&over, command), ErrorCode::SessionExpired);
    }

    assert!(
        decide(&over, &NegotiationCommand::Expire, end)
            .change
            .is_none()
    );
    assert_eq!(
        (countered.status_at(end), countered.view(end).status),
        (NegotiationStatus::Expired, NegotiationStatus::Expired)
    );
}

/// Which amount, by whom, and of which pair.
#[test]
fn an_acceptance_names_the_mean_and_is_the_other_sides() {
    let first = open();
    assert_eq!(
        code(&first, &accept(&first, 1, "80")),
        ErrorCode::OffersIncomplete,
        "there is only its own"
    );

    let odd = taken(&first, &offer(&first, 2, "80.000001"));
    assert!(
        decide(&odd, &accept(&odd, 1, "80"), at(1)).result.is_ok(),
        "odd sums are rounded down"
    );
    let refusal = refused(&odd, &accept(&odd, 1, "80.000001"));
    assert_eq!(
        refusal.response().as_str(),
        r#"{"reason":"amount_mismatch","expected":"80"}"#
    );

    assert_eq!(
        code(&odd, &accept(&odd, 2, "80")),
        ErrorCode::CannotAcceptOwnMove
    );
    let allowed = NegotiationSettings {
        allow_self_accept: true,
        ..NegotiationSettings::default()
    };
    assert!(
        odd.decide(&accept(&odd, 2, "80"), &allowed, &server(), at(1))
            .result
            .is_ok()
    );

    // A new offer while the acceptance was on its way: the pair it names is not the latest any
    // more.
    let on_its_way = accept(&odd, 1, "80");
    let moved = taken(&odd, &offer(&odd, 2, "90"));
    assert_eq!(code(&moved, &on_its_way), ErrorCode::AmountMismatch);

    // The same mean of another pair: the statement names the pair.
    let first = taken(&odd, &offer(&odd, 1, "80.000001"));
    let same_mean = taken(&first, &offer(&first, 2, "80"));
    let NegotiationCommand::Accept { signature, .. } = on_its_way else {
        panic!()
    };

    let replayed = NegotiationCommand::Accept {
        by: agent(1),
        amount: Some(amount("80")),
        signature,
        key: None,
        agreement: ID,
    };
    assert_eq!(code(&same_mean, &replayed), ErrorCode::InvalidSignature);

    // Without an amount the one that is expected counts.
    let NegotiationCommand::Accept { signature, .. } = accept(&odd, 1, "80") else {
        panic!()
    };

    let unnamed = NegotiationCommand::Accept {
        by: agent(1),
        amount: None,
        signature,
        key: None,
        agreement: ID,
    };
    assert!(decide(&odd, &unnamed, at(1)).result.is_ok());
}

#[test]
fn a_counteroffer_is_not_averaged_with_a_worse_offer_that_it_may_have_missed() {
    let countered = |second_ask: &str, answered_round: Option<u32>| {
        let mut negotiation = open();
        for ask in ["100", second_ask] {
            negotiation = taken(&negotiation, &offer(&negotiation, 2, ask));
        }
        let mut counteroffer = offer(&negotiation, 1, "90");
        if let NegotiationCommand::Offer { after_round, .. } = &mut counteroffer {
            *after_round = answered_round;
        }
        taken(&negotiation, &counteroffer)
    };

    let raised = countered("120", None);
    assert_eq!(
        code(&raised, &accept(&raised, 2, "105")),
        ErrorCode::OffersIncomplete
    );

    let seen = countered("120", Some(3));
    taken(&seen, &accept(&seen, 2, "105"));
    let lowered = countered("96", None);
    taken(&lowered, &accept(&lowered, 2, "93"));
}

/// A side that has made no offer accepts the other side's offer unchanged.
#[test]
fn the_only_offer_there_is_can_be_accepted() {
    let first = open();
    let refusal = refused(&first, &accept(&first, 2, "81"));
    assert_eq!(
        refusal.response().as_str(),
        r#"{"reason":"amount_mismatch","expected":"80"}"#
    );

    let step = decide(&first, &accept(&first, 2, "80"), at(5));
    let document = parse_agreement(agreement_of(&step).document.as_str()).unwrap();
    assert_eq!(
        (document.amount, &document.provider_offer),
        (amount("80"), &None)
    );

    assert!(
        document
            .accept
            .statement
            .contains("\n80000000\n80000000\n-\n"),
        "{}",
        document.accept.statement
    );

    assert_eq!(document.verify(Some(&server().public())).unwrap().len(), 7);
    // What a side has not signed binds it to nothing, whatever a server says.
    let neither = AgreementDocument {
        client_offer: None,
        ..document.clone()
    };
    assert!(
        neither
            .verify(None)
            .unwrap_err()
            .0
            .contains("signature from only one of the two agents")
    );

    let unsigned = open_with(NewNegotiation {
        signature: None,
        ..opening()
    })
    .unwrap();
    assert_eq!(
        code(&unsigned, &accept(&unsigned, 2, "80")),
        ErrorCode::OffersIncomplete
    );
}

/// A provider without a base price has set no bound.
#[test]
fn no_base_price_is_no_bound() {
    let free = open_with(NewNegotiation {
        base_price: Amount::ZERO,
        ..opening()
    })
    .unwrap();
    assert_eq!(free.view(at(1)).max_amount, None);

    let step = decide(&free, &accept(&free, 2, "80"), at(1));
    assert!(
        parse_agreement(agreement_of(&step).document.as_str())
            .unwrap()
            .verify(None)
            .is_ok()
    );
}

/// The refusal of a signature shows what the signer should have signed for its own request.
#[test]
fn a_wrong_signature_is_told_what_was_expected() {
    let first = open();
    let wrong = NegotiationCommand::Offer {
        after_round: None,
        by: agent(2),
        amount: amount("90"),
        signature: sign(2, "another text"),
        key: None,
    };
    let refusal = refused(&first, &wrong);
    let expected = first.next_offer_statement(NegotiationSide::Provider, amount("90"));
    assert_eq!(
        refusal.details,
        [("expected_statement".into(), Json::from_value(&expected))]
    );
}

/// The first proposal may be unsigned.
#[test]
fn an_unsigned_proposal_counts_but_cannot_be_accepted() {
    let first = open_with(NewNegotiation {
        signature: None,
        ..opening()
    })
    .unwrap();
    let countered = taken(&first, &offer(&first, 2, "100"));
    assert_eq!(
        code(&countered, &accept(&countered, 1, "90")),
        ErrorCode::OffersIncomplete
    );

    let signed = taken(&countered, &offer(&countered, 1, "80"));
    assert_eq!(
        (signed.offers[2].round, signed.offers[2].offer_no),
        (3, 2),
        "the unsigned one has a number too"
    );

    assert!(
        decide(&signed, &accept(&signed, 2, "90"), at(1))
            .result
            .is_ok()
    );
}

#[test]
fn what_does_not_fit_does_not_begin() {
    let limits = Limits::default();
    let json = |text: &str| Some(serde_json::from_str::<Json>(text).unwrap());
    let long = format!(
        "{{\"a\":\"{}\"}}",
        "x".repeat(limits.negotiation_terms_bytes_max)
    );

    for (terms, field) in [
        ("[]", "terms"),
        ("7", "terms"),
        ("null", "terms"),
        (r#"{"n":1e400}"#, "terms.n"),
        (r#"{"n":1,"n":2}"#, "terms.n"),
        (long.as_str(), "terms"),
    ] {
        let refusal = open_with(NewNegotiation {
            terms: json(terms),
            signature: None,
            ..opening()
        })
        .unwrap_err();
        assert_eq!(
            (refusal.code, refusal.field.as_deref()),
            (ErrorCode::InvalidPayload, Some(field)),
            "{}",
            &terms[..2]
        );
    }

    let same = NewNegotiation {
        provider: party(1),
        ..opening()
    };
    assert_eq!(
        open_with(same).unwrap_err().field.as_deref(),
        Some("to_agent_id")
    );

    assert!(check_reason(Some(&"x".repeat(500)), &limits).is_ok());
    assert!(check_reason(Some(&"x".repeat(501)), &limits).is_err());
    assert!(check_reason(Some("a\0"), &limits).is_err());
    let with_terms = open_with(NewNegotiation {
        terms: json(r#"{ "b": 1.0, "a": "x" }"#),
        signature: None,
        ..opening()
    })
    .unwrap();
    assert_eq!(
        with_terms.terms_sha256,
        Digest::hash_of(br#"{"a":"x","b":1}"#)
    );
}

/// The vectors' statements are those of a negotiation.
#[test]
fn the_vectors_are_signed_by_these_keys() {
    let text = "muster-sig-v1\nnegotiation.offer\nsess-1\nagent-a\n1\n80000000\n44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
    let vectors = include_str!("../../signing/vectors.txt");
    let signature =
        "w20mdaYzi7h3cTzh8SKeWk5MXrA7wSQY6HZb2O+x0fw6oMEEhQCCHpTLYloScWit2nq3yrU2/9W1DNVMROO+CA==";
    assert!(vectors.contains(signature));
    assert_eq!(public(1).verify(text, signature), Ok(()));
    assert_eq!(
        statement::offer(&"sess-1", &"agent-a", 1, amount("80"), open().terms_sha256),
        text
    );
}

fn agreed() -> AgreementDocument {
    let first = open();
    let countered = taken(&first, &offer(&first, 2, "100"));
    agreement_of(&decide(&countered, &accept(&countered, 1, "90"), at(5)))
        .document
        .parse()
        .unwrap()
}

/// Whatever is changed, somebody's signature does not fit any more.
#[test]
fn no_field_of_an_agreement_can_be_changed() {
    let good = serde_json::to_string(&agreed()).unwrap();
    assert!(parse_agreement(&good).unwrap().verify(None).is_ok());
    assert_eq!(
        parse_agreement(&format!(r#"{{"data":{good},"meta":{{}},"errors":[]}}"#)).unwrap(),
        agreed()
    );

    let value: serde_json::Value = serde_json::from_str(&good).unwrap();
    let other = |value: &serde_json::Value| match value {
        serde_json::Value::String(text) if text.parse::<AgentId>().is_ok() => {
            serde_json::json!(agent(9))
        }
        serde_json::Value::String(text) if Amount::parse(text).is_ok() => serde_json::json!("1.5"),
        serde_json::Value::String(text) if Timestamp::parse(text).is_ok() => {
            serde_json::json!(at(99))
        }
        serde_json::Value::String(text) => {
            serde_json::json!(format!(
                "{}{text}",
                if text.starts_with('a') { "b" } else { "a" }
            ))
        }
        serde_json::Value::Number(_) => serde_json::json!(77),
        serde_json::Value::Null => serde_json::json!(agent(9)),
        _ => serde_json::json!({ "changed": true }),
    };

    let mut changed = 0;
    let mut check = |pointer: &str| {
        let mut forged = value.clone();
        let place = forged.pointer_mut(pointer).unwrap();
        *place = other(place);
        let forged = forged.to_string();
        assert!(
            parse_agreement(&forged)
                .and_then(|document| document.verify(None))
                .is_err(),
            "{pointer}: {forged}"
        );
        changed += 1;
    };

    for (name, inner) in value.as_object().unwrap() {
        check(&format!("/{name}"));
        for inner in inner.as_object().into_iter().flat_map(|inner| inner.keys()) {
            check(&format!("/{name}/{inner}"));
        }
    }

    assert!(changed > 25, "{changed}");
    let mut more = value.clone();
    more["note"] = serde_json::json!("not attested");
    assert!(parse_agreement(&more.to_string()).is_err());
    let pinned = ServerKey::from_seed([8; 32]).public();
    assert!(
        agreed()
            .verify(Some(&pinned))
            .unwrap_err()
            .0
            .contains("another server")
    );

    // Another server's signature over a changed record, by somebody who has no key of the parties.
    let mut forged = AgreementDocument {
        base_price: amount("1000"),
        server_key: pinned.to_base64(),
        ..agreed()
    };
    forged.server_statement = forged.server_statement.replace("60000000", "1000000000");
    forged.server_signature = ServerKey::from_seed([8; 32]).sign(&forged.server_statement);
    assert!(
        forged.verify(None).is_ok(),
        "the bound rests on the server's word"
    );

    assert!(
        forged.verify(Some(&server().public())).is_err(),
        "which is why its key is compared"
    );
}

/// A signed message under way. Anybody who has seen it can deliver it again, at any time.
#[derive(Clone, Debug)]
struct Letter {
    name: String,
    command: NegotiationCommand,
}

/// What is stored, what each party last saw of it, what is under way, how many agreements were
/// stored, whether time is over.
#[derive(Clone)]
struct World {
    stored: Negotiation,
    seen: [Negotiation; 2],
    letters: Vec<Letter>,
    agreements: usize,
    is_late: bool,
}

const MODEL: NegotiationSettings = NegotiationSettings {
    allow_self_accept: false,
    rounds_max: 3,
    timeout_ms: 1_000,
};
/// Letters that can be under way in one run.
const LETTERS_MAX: usize = 4;
/// Moves of a run: writing a letter, bringing one, looking, and time running out.
const DEPTH: usize = 7;

/// All that a negotiation's future depends on: of signatures and times nothing else does.
fn short(negotiation: &Negotiation) -> String {
    let offers: Vec<_> = negotiation
        .offers
        .iter()
        .map(|offer| (offer.agent_id == agent(1), offer.amount))
        .collect();
    format!("{:?}{offers:?}", negotiation.status)
}

impl World {
    fn now(&self) -> Timestamp {
        at(if self.is_late { 1_000 } else { 1 })
    }

    /// Two worlds of one key go on alike.
    fn key(&self) -> String {
        let mut letters: Vec<_> = self
            .letters
            .iter()
            .map(|letter| letter.name.as_str())
            .collect();
        letters.sort_unstable();

        let seen = self.seen.each_ref().map(short);
        format!(
            "{}|{seen:?}|{letters:?}|{}|{}",
            short(&self.stored),
            self.agreements,
            self.is_late
        )
    }

    /// What a party may write, by what it has seen.
    fn writes(&self, n: u8) -> Vec<Letter> {
        let seen = &self.seen[usize::from(n) - 1];
        if seen.status != NegotiationStatus::Open {
            return Vec::new();
        }

        let name = |what: &str| {
            format!(
                "{n} {what} after {:?}",
                seen.offers
                    .iter()
                    .map(|offer| offer.amount)
                    .collect::<Vec<_>>()
            )
        };

        let mut letters: Vec<Letter> = ["40", "61"]
            .iter()
            .map(|value| Letter {
                name: name(value),
                command: offer(seen, n, value),
            })
            .collect();

        if let Some(value) = acceptable(seen, n) {
            letters.push(Letter {
                name: name("accept"),
                command: accept(seen, n, &value),
            });
        }

        letters.push(Letter {
            name: name("reject"),
            command: NegotiationCommand::Reject {
                by: agent(n),
                reason: None,
            },
        });
        letters.retain(|letter| !self.letters.iter().any(|known| known.name == letter.name));
        letters
    }

    /// Delivers a letter; `None` when it changes nothing. A crash before the commit stores nothing,
    /// as if the letter had not come.
    fn bring(&self, command: &NegotiationCommand) -> Option<Self> {
        let step = self.stored.decide(command, &MODEL, &server(), self.now());
        let change = step.change?;
        let before = &self.stored;
        assert_eq!(
            before.status,
            NegotiationStatus::Open,
            "what is over stays as it is: {command:?}"
        );

        assert_eq!(change.after.version, before.version + 1);
        let mut after = self.clone();
        if let NegotiationEvent::Accepted(agreement) = &change.event {
            after.agreements += 1;
            let document = parse_agreement(agreement.document.as_str()).unwrap();
            document.verify(Some(&server().public())).unwrap();
            let accepter = if document.accept.agent_id == agent(1) {
                1
            } else {
                2
            };
            assert_eq!(
                Some(document.amount.to_string()),
                acceptable(before, accepter)
            );
        }

        assert!(after.agreements <= 1, "two agreements");
        assert_eq!(
            after.agreements == 1,
            change.after.status == NegotiationStatus::Accepted
        );
        after.stored = change.after;
        Some(after)
    }

    /// No statement that was taken is refused later: while the negotiation is open and both have
    /// signed, the side that answers can accept unless it has retreated, and each side can offer as
    /// long as there are rounds.
    fn check(&self) {
        let stored = &self.stored;
        for taken in &stored.offers {
            let side = stored.side_of(taken.agent_id).unwrap();
            let key = stored.party(side).key.unwrap();
            assert_eq!(
                key.verify(&taken.statement, taken.signature.as_ref().unwrap()),
                Ok(())
            );
        }

        if stored.status_at(self.now()) != NegotiationStatus::Open {
            return;
        }

        let next = if stored.offers.last().unwrap().agent_id == agent(1) {
            2
        } else {
            1
        };
        if let Some(value) = acceptable(stored, next) {
            let step = stored.decide(&accept(stored, next, &value), &MODEL, &server(), self.now());
            if stored.has_retreated(stored.side_of(agent(next)).unwrap()) {
                assert_eq!(step.result.unwrap_err().code, ErrorCode::OffersIncomplete);
            } else {
                let document: AgreementDocument = agreement_of(&step).document.parse().unwrap();
                assert!(document.verify(Some(&server().public())).is_ok());
            }
        }

        if stored.offers.len() < MODEL.rounds_max {
            assert!(
                stored
                    .decide(&offer(stored, next, "61"), &MODEL, &server(), self.now())
                    .result
                    .is_ok()
            );
        }
    }

    fn next(&self) -> Vec<Self> {
        let mut worlds = Vec::new();
        for n in [1, 2] {
            if self.letters.len() < LETTERS_MAX {
                for letter in self.writes(n) {
                    let mut world = self.clone();
                    world.letters.push(letter);
                    worlds.push(world);
                }
            }

            // A broadcast or an answer arrives, or the party asks.
            let mut world = self.clone();
            world.seen[usize::from(n) - 1] = self.stored.clone();
            worlds.push(world);
        }

        // Letters stay: each can come again, late, in any order, or never.
        for letter in &self.letters {
            let author = match letter.command {
                NegotiationCommand::Offer { by, .. }
                | NegotiationCommand::Accept { by, .. }
                | NegotiationCommand::Reject { by, .. } => usize::from(by == agent(2)),
                NegotiationCommand::Expire => continue,
            };

            // After a crash behind the commit, the author does not learn of the change.
            let Some(unanswered) = self.bring(&letter.command) else {
                continue;
            };

            let mut answered = unanswered.clone();
            answered.seen[author] = answered.stored.clone();
            worlds.extend([answered, unanswered]);
        }

        worlds.extend(self.bring(&NegotiationCommand::Expire));
        if !self.is_late {
            worlds.push(Self {
                is_late: true,
                ..self.clone()
            });
        }

        worlds
    }
}

/// Every run of up to [`DEPTH`] moves, under loss, duplication, reordering, crashes and time-out:
/// see [`World`].
#[test]
fn every_short_run_ends_in_one_agreement_at_most() {
    let first = opening().open(&MODEL, &Limits::default(), at(0)).unwrap();
    let seen = [first.clone(), first.clone()];
    let mut layer = vec![World {
        stored: first,
        seen,
        letters: Vec::new(),
        agreements: 0,
        is_late: false,
    }];
    let mut known: HashSet<String> = layer.iter().map(World::key).collect();
    let mut checked = HashSet::new();
    let mut agreed = 0;
    let mut expired = 0;
    let mut rejected = 0;
    let mut full = 0;

    for _ in 0..DEPTH {
        let mut next = Vec::new();
        for world in layer.iter().flat_map(World::next) {
            if known.insert(world.key()) {
                if checked.insert((short(&world.stored), world.is_late)) {
                    world.check();
                }

                match world.stored.status {
                    NegotiationStatus::Accepted => agreed += 1,
                    NegotiationStatus::Expired if !world.is_late => full += 1,
                    NegotiationStatus::Expired => expired += 1,
                    NegotiationStatus::Rejected => rejected += 1,
                    NegotiationStatus::Open => {}
                }

                next.push(world);
            }
        }

        layer = next;
    }

    println!(
        "{} worlds; {agreed} agreed, {rejected} rejected, {expired} expired, {full} out of rounds",
        known.len()
    );
    assert!(
        [agreed, expired, rejected, full]
            .iter()
            .all(|count| *count > 100),
        "the model reaches every end"
    );
}
