//! What a task's claim means for its chunks.
//!
//! A named provider may begin a task by writing to it. Its first write gives it a claim that never
//! expires, so its later chunks have nothing to renew.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimKind {
    /// The task names a provider, which has not begun it.
    NotBegun,
    /// The provider runs the attempt with this number, and its claim never expires.
    Unlimited(u32),
    /// Each chunk must renew a claim.
    Renewable,
}
