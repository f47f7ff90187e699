//! Applying the settings of scopes to a running limiter.

use std::collections::BTreeMap;

use crate::{
    limiter::{FileSettings, InFlight, Limiter},
    table::ScopeSettings,
};

use super::{Config, ConfigError, scopes::Details};

impl Limiter {
    /// Puts the quotas, rules and modes of `config` in force on this node, for the default scope and for all scopes
    /// that it lists. Does the same for in-flight limits. Missing ones are created. The
    /// [guide](crate::guide::configuration) describes the settings.
    ///
    /// Consumed permits stay consumed, as with [`Scope::set_quota`](crate::Scope::set_quota).
    ///
    /// The call replaces only the rules of the previous settings. Those of [`Scope::set_rules`](crate::Scope::set_rules)
    /// stay, unless `config` names the same key, plan or setting.
    ///
    /// Applying the same settings again changes nothing. A scope that was removed from the settings keeps its quota,
    /// and loses their rules and modes. The settings of the node itself, such as `bind` or `secret`, are ignored: they
    /// apply only at the start.
    ///
    /// Decisions continue during the call. It may visit every key, so run it on a thread that can block.
    ///
    /// A removed in-flight limit keeps its `limit`, and its other fields return to their defaults. The node logs a
    /// warning.
    ///
    /// ```
    /// use peerlimit::{Limiter, config::Config};
    ///
    /// let limiter = Limiter::local("200/d".parse()?);
    /// assert!(limiter.check_n("acme", 200).allowed);
    /// limiter.apply(&Config::from_toml("quota = '200/d'\nquotas = { acme = '210/d' }")?)?;
    /// assert_eq!(limiter.check("acme").remaining, 9);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ConfigError::Rules`] if the limiter has no room for the scopes or their plans, or if the rules are
    /// invalid together with those of the program. Returns
    /// [`ConfigError::Field`] if there is no room for the in-flight limits. Nothing has changed then.
    pub fn apply(&self, config: &Config) -> Result<(), ConfigError> {
        let others = self.in_flight_limits().into_iter().filter(|limit| !config.in_flight.contains_key(limit.name()));
        let total = config.in_flight.len() + others.count();
        let most = InFlight::MAX_NAMES;
        if total > most {
            let reason = format!("{total} limits with those of the limiter, must be at most {most}");
            return Err(ConfigError::field("in_flight", &reason));
        }
        let settings = config.file_settings(config.details.clone());
        let has_new_leftovers = settings.leftovers != self.leftovers();
        self.configure(settings).map_err(ConfigError::Rules)?;
        if has_new_leftovers {
            config.leftovers.log();
        }
        Ok(())
    }
}

impl Config {
    /// Returns the settings of scopes and in-flight limits. `details` are those of this value, moved or cloned.
    pub(super) fn file_settings(&self, mut details: BTreeMap<String, Details>) -> FileSettings {
        if self.scopes.contains_key("") {
            tracing::warn!(
                "scopes has an entry with an empty name; using the top-level settings for the default scope"
            );
        }
        let named = self.scopes.iter().filter(|(name, _)| !name.is_empty());
        let scopes = [(&String::new(), &self.quota)]
            .into_iter()
            .chain(named)
            .map(|(name, quota)| {
                let Details { rules, shadow, exact } = details.remove(name).unwrap_or_default();
                (ScopeSettings { name: name.clone(), quota: *quota, shadow, rules }, exact)
            })
            .collect();
        FileSettings { scopes, in_flight: self.in_flight.clone(), leftovers: self.leftovers.fingerprint() }
    }
}
