//! Quotas, the bucket of one key, and the decision on one request.
//!
//! All functions in this module are integer arithmetic on their arguments. They never read a clock, take a lock, or
//! perform I/O.

// rustdoc lists the methods of `Quota` in the order of these modules. The blank lines keep rustfmt from sorting them.
mod rates;
mod sliding;

mod quota;

mod fixed;
mod start;

mod count_kind;
mod decision;
mod depletion;
mod gcra;
mod level;
mod parse;
mod quota_error;
mod rank;
mod schedule;
mod timestamp;
mod window;
mod window_id;

#[cfg(test)]
mod tests;

pub(crate) use count_kind::CountKind;
pub(crate) use decision::Basis;
pub use decision::{Decision, Reason};
pub use depletion::Depletion;
pub(crate) use fixed::Fixed;
pub use gcra::Gcra;
pub use level::{Missing, Tat};
pub use parse::ParseQuotaError;
#[cfg(feature = "config")]
pub(crate) use parse::duration;
pub use quota::Quota;
pub use quota_error::QuotaError;
pub(crate) use rank::Rank;
pub(crate) use schedule::{Schedule, WindowLength};
pub(crate) use sliding::Segment;
pub use start::Start;
pub use timestamp::{Now, Timestamp};
pub(crate) use window::Anchor;
pub use window::Window;
pub(crate) use window_id::WindowId;

/// A refund of this number of permits is a reset. Requests to owners have no other way to express a reset.
pub(crate) const RESET_PERMITS: u64 = u64::MAX;
