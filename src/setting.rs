//! The error for an invalid setting.

use std::{fmt::Debug, ops::RangeInclusive};

/// A setting has an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}, must be {bounds}")]
#[non_exhaustive]
pub struct InvalidSetting {
    /// The name of the setting.
    pub field: String,
    /// The invalid value, or a description of the problem. A store's address is left out if it may contain a password.
    pub value: String,
    /// A description of the valid values, such as `from 10ms to 1s`.
    pub bounds: String,
}

impl InvalidSetting {
    pub(crate) fn new(field: impl Into<String>, value: impl Into<String>, bounds: impl Into<String>) -> Self {
        Self { field: field.into(), value: value.into(), bounds: bounds.into() }
    }

    pub(crate) fn check(field: &str, value: impl Debug, is_valid: bool, bounds: impl Into<String>) -> Result<(), Self> {
        if is_valid { Ok(()) } else { Err(Self::new(field, format!("{value:?}"), bounds)) }
    }

    pub(crate) fn check_range<T: Debug + PartialOrd>(
        field: &str,
        value: T,
        range: RangeInclusive<T>,
    ) -> Result<(), Self> {
        Self::check(field, &value, range.contains(&value), format!("from {:?} to {:?}", range.start(), range.end()))
    }
}
