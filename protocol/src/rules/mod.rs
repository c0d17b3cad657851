//! Rules: an owner's limits on how many of their tasks run at once, and on what they use in a time.
//!
//! A rule gives an *allowance* to each value of its `per` tag. A job may be claimed if all of its
//! allowances have room. Otherwise it is *limited*: it leaves its lane for a *wait lane*, which it
//! shares with the jobs that need the same allowances. So no scan meets it, and the first job of a
//! wait lane shows what all of them wait for. The wait lane names one allowance that is full. A
//! batch that finds room in that *admits* jobs back to their lane, and they are checked once more
//! when a worker takes them. Nothing is reserved beyond a batch.
//!
//! # Layout
//! * [`rule`]: one rule, as an owner writes it; [`rulebook`]: the rules of all owners, and what a
//!   job needs of them
//! * [`allowance`]: what is used of one limit; [`window`]: for how long that counts
//! * [`line`]: the requests that wait in `acquire`; [`wait_lane`]: how wait lanes take turns
//! * [`admission`]: the allowances and wait lanes within a batch; [`wanted`]: those that it has yet
//!   to read
//! * [`open`]: limits on open tasks, which reject submissions

pub mod admission;
pub mod allowance;
pub mod line;
pub mod open;
pub mod rule;
pub mod rulebook;
pub mod wait_lane;
pub mod wanted;
pub mod window;
