//! The error of looking up or creating a scope, a plan or an in-flight limit.

use crate::{
    bucket::{Quota, QuotaError},
    table::{OmittedAnchor, Scopes},
};

use super::Scope;

/// The reason why a scope, a plan or an in-flight limit is not available.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScopeError {
    /// The limiter already has 8,192 scopes.
    #[error(
        "cannot create scope {name:?}: a limiter has at most {} scopes; use keys instead of more scopes",
        Scopes::MAX
    )]
    #[non_exhaustive]
    TooMany {
        /// The name of the new scope.
        name: String,
    },
    /// The limiter has no scope with this name.
    #[error("no scope is named {name:?}; the scopes are {}", listed(known))]
    #[non_exhaustive]
    Unknown {
        /// The requested name.
        name: String,
        /// The names of the limiter's scopes. The default scope has the empty name.
        known: Vec<&'static str>,
    },
    /// The scope's rules have no plan with this name.
    #[error("scope {scope:?} has no plan {name:?}; its plans are {}", listed(known))]
    #[non_exhaustive]
    UnknownPlan {
        /// The name of the scope.
        scope: &'static str,
        /// The requested name, cut to 100 characters.
        name: String,
        /// The names of the scope's plans.
        known: Vec<&'static str>,
    },
    /// A start day or a limit is invalid.
    #[error("scope {scope:?}: {source}")]
    #[non_exhaustive]
    Quota {
        /// The name of the scope.
        scope: &'static str,
        /// What is invalid.
        source: QuotaError,
    },
    /// A [quota](Scope::with_quota) has windows as long as the scope's, but lacks their time zone or start.
    #[error("scope {scope:?}: {}", OmittedAnchor { quota: **quota, anchor: **of_scope })]
    #[non_exhaustive]
    OtherWindows {
        /// The name of the scope.
        scope: &'static str,
        /// The requested quota.
        quota: Box<Quota>,
        /// The quota of the scope, or of one of its plans if it has none.
        of_scope: Box<Quota>,
    },
    /// The limiter has no room for a [limit](Scope::with_limit) of this size, or for another [quota](Scope::with_quota).
    #[error(
        "scope {scope:?}: a limiter has at most 4096 calendar scopes, sizes of limits, and quotas of peers, \
         and with_quota adds no token bucket beyond {}; round the quotas",
        Scope::MAX_QUOTAS
    )]
    #[non_exhaustive]
    TooManyQuotas {
        /// The name of the scope.
        scope: &'static str,
    },
    /// The limiter already has 8,192 in-flight limits.
    #[error(
        "cannot create in-flight limit {name:?}: a limiter has at most {}; use keys instead",
        super::InFlight::MAX_NAMES
    )]
    #[non_exhaustive]
    TooManyInFlight {
        /// The name of the new limit.
        name: String,
    },
    /// The limiter has no in-flight limit with this name.
    #[error("no in-flight limit is named {name:?}; the in-flight limits are {}", listed(known))]
    #[non_exhaustive]
    UnknownInFlight {
        /// The requested name.
        name: String,
        /// The names of the limiter's in-flight limits.
        known: Vec<&'static str>,
    },
}

/// Lists the first names for an error message.
fn listed(names: &[&str]) -> String {
    const MOST: usize = 20;
    match names.split_at_checked(MOST) {
        Some((first, rest)) if !rest.is_empty() => format!("{first:?} and {} more", rest.len()),
        _ => format!("{names:?}"),
    }
}
