//! Lists the features whose data a node of an older release would mishandle. During a rolling
//! upgrade, these features must stay off.

/// A group of features that were released together.
///
/// To keep a new feature off until all nodes are upgraded, add a variant here. The compiler then
/// points to a `match` that lacks the variant. Add an arm to that `match` with the first version of
/// the store's format that supports the feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Structured output parts, waiting tasks, child tasks, conversations and erasure. An older
    /// node would drop or misread their data.
    Waits,
    /// Step records, the saved state of conversation turns, external events, rules, usage and
    /// schedules. An older node would ignore them.
    StepRecords,
    /// Stored files. An older node would return file references where clients expect inline files,
    /// and would delete tasks without deleting their files.
    Files,
    /// Sharing events between a task and its retries. The events are stored only once, so an older
    /// node that runs a retry would not find them.
    RetryChains,
    /// Making the node that stored a task the owner of the task's stream. An older node would
    /// choose a different owner.
    CreatedStreams,
    /// Idempotency keys for transfers and votes, and the ability of one agent to close a payment
    /// channel alone. An older node would drop this data when it rewrites a stored channel or vote.
    DealKeys,
    /// This group has three features: the `@paid` meter (which sums the prices of tasks), payment
    /// under a negotiated agreement, and child tasks that are handed off to another agent. An older
    /// node would ignore the task options for these features.
    PaidWork,
    /// This group has four features:
    ///
    /// * handlers for incoming messages, offers and votes
    /// * spending caps (`up_to`)
    /// * idempotency keys for escalations
    /// * tasks that wait for a negotiation or a vote
    ///
    /// An older node would pay out the full cap, and would not wake the waiting tasks.
    Handlers,
    /// Cleanup tasks, which run after another task has ended. This group also covers a rule's
    /// `open` limit, a schedule's `latest_ms`, and remembering a conversation's last worker. An
    /// older node would ignore all of these.
    Cleanups,
    /// Steps that name their undo. An older node would give an undo no idempotency key, and would
    /// let a retry skip a step that was undone.
    Undos,
    /// Questions with `to: "provider"`. An older node could not read a task that has asked one.
    ProviderQuestions,
    /// Agreements that expire. An older node would accept an expired agreement.
    AgreementLifetimes,
    /// Counting a cleanup's purchases against the `@paid` budget of the task that registered the
    /// cleanup. An older node would not subtract a refunded purchase from that budget.
    CleanupPurchases,
    /// Refunds and disputes of paid tasks. An older node would pay out a task that is disputed, and
    /// could not read the ledger entry of a refund.
    Refunds,
    /// Returning messages to the mailbox when their handler is removed. An older node could not
    /// give such a message to a handler again, because the id of its first task is taken.
    ReturnedMessages,
    /// The task option `hard_deadline`. An older node would pause such a deadline.
    HardDeadlines,
    /// The handler option `peers`. An older node would not store a peer's direct message for the
    /// handler, and would drop the option when it rewrites the agent.
    PeerMessages,
    /// Staff tokens. An older node would reject them, and count each use as a wrong guess.
    StaffTokens,
    /// Keeping the webhook events of a suspended account until it is active again. An older node
    /// would send them during the suspension.
    PausedWebhooks,
    /// Relying on holds to know which files are needed. An older node would store a reference to a
    /// file without a hold.
    FileHolds,
}
