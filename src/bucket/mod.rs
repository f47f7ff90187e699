//! Quotas, the bucket of one key, and the decision on one request.
//!
//! All functions in this module are integer arithmetic on their arguments. They never read a clock, take a lock, or
//! perform I/O.

mod decision;
mod gcra;
mod level;
mod parse;
mod quota;
mod quota_error;
mod timestamp;
mod window;

#[cfg(test)]
mod tests;

pub use decision::{Decision, Reason};
pub use gcra::Gcra;
pub use level::{Missing, Tat};
pub use parse::ParseQuotaError;
pub use quota::Quota;
pub use quota_error::QuotaError;
pub use timestamp::{Now, Timestamp};
pub use window::Window;
pub(crate) use window::{Anchor, WindowId};
