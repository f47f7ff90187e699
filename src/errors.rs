//! The errors that the methods of this crate return.
//!
//! A refused request is not an error: [`check`](crate::Scope::check) returns a [`Decision`](crate::Decision) for it.
//! Most services meet only [`StartError`], [`SecretError`] and [`InvalidSetting`], and only while they start. The errors
//! of the middleware, of stores and of configuration files are in the modules of those features.
//!
//! Each type can also be imported from the crate's root, as in `use peerlimit::StartError`.

// The name is plural, because `use peerlimit::*` would make `error` ambiguous beside `use tokio::time::*`,
// `use actix_web::*` or `use std::*`.

pub use crate::{
    bucket::{ParseQuotaError, QuotaError},
    discovery::DiscoverError,
    gossip::SecretError,
    limiter::{OwnerTimeout, ScopeError, SlotError, StartError, WaitError},
    rate_limiter::DynError,
    reservation::SpendError,
    setting::InvalidSetting,
    snapshot::SnapshotError,
    table::{BanError, RulesError},
    time_zones::TimeZoneError,
};
