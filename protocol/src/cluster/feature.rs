//! The features that must stay off during a rolling upgrade, because a node of an older release
//! would mishandle their data.

/// To gate a new feature, add a variant. The compiler then asks for the store's first format that
/// has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Parts, waits, children, conversations and erasure. An older node would drop or misread them.
    Waits,
    /// Step records, states of turns, events, rules, usage and schedules. An older node would
    /// ignore them.
    StepRecords,
    /// Stored files. An older node would show references in place of inline files, and delete tasks
    /// without their files.
    Files,
    /// Events that are stored once for a task and all its retries. An older node would not find
    /// those of an earlier task.
    RetryChains,
    /// Streams that belong to the node which stored their task. An older node would choose another
    /// owner.
    CreatedStreams,
    /// The keys of transfers and votes, and closing a payment channel alone. An older node would
    /// drop them from their records.
    DealKeys,
    /// The meter `@paid`, tasks under agreements, and children that come with a handoff. An older
    /// node would ignore their terms.
    PaidWork,
    /// Declared handlers, `up_to`, the keys of escalations, and tasks that wait for a negotiation
    /// or a vote. An older node would pay all of `up_to`, and would wake nobody.
    Handlers,
    /// Deferred cleanups, a conversation's last worker, a rule's `open` and a schedule's
    /// `latest_ms`. An older node would ignore them.
    Cleanups,
}
