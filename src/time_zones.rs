//! Named time zones. A zone is loaded once, and lives as long as the process, so that a quota can stay `Copy`.

use std::num::NonZeroU32;

/// The id of a time zone: a hash of its name, so it is the same in every process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ZoneId(pub(crate) NonZeroU32);

/// The reason why a quota cannot have a time zone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TimeZoneError {
    /// The IANA time zone database has no zone with this name.
    #[error("unknown time zone {name:?}; expected a name such as \"Europe/Berlin\"")]
    #[non_exhaustive]
    Unknown {
        /// The name, cut to 100 characters.
        name: String,
    },
    /// The library was built without the feature `time-zones`.
    #[error("time zones other than UTC need the feature `time-zones` of peerlimit")]
    Disabled,
    /// The quota is a token bucket.
    #[error("only a quota for a calendar window can have a time zone")]
    NoWindow,
    /// The quota has windows, but not those of the calendar.
    #[error("only a calendar window can have a time zone, as in \"1000 per calendar day\"; other windows are in UTC")]
    OnlyUtc,
}

impl ZoneId {
    /// Looks up a zone by its name, in any case. Returns `None` for UTC.
    pub(crate) fn of(name: &str) -> Result<Option<Self>, TimeZoneError> {
        if name.eq_ignore_ascii_case("UTC") { Ok(None) } else { Self::load(name).map(Some) }
    }
}

#[cfg(feature = "time-zones")]
mod database {
    use std::{collections::BTreeMap, num::NonZeroU32};

    use jiff::{
        Timestamp,
        tz::{TimeZone, TimeZoneDatabase},
    };
    use parking_lot::RwLock;

    use crate::time_zones::{TimeZoneError, ZoneId};

    /// The zones in use. The database bounds their number, at about 600.
    static ZONES: RwLock<BTreeMap<ZoneId, &'static TimeZone>> = RwLock::new(BTreeMap::new());

    /// Looks up a zone in the system's database, and then in the bundled one. Some systems lack the older names.
    fn find(system: &TimeZoneDatabase, name: &str) -> Option<TimeZone> {
        let zone = system.get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok();
        // Some systems list their own zone as `localtime`, which may differ between nodes.
        zone.filter(|_| !name.eq_ignore_ascii_case("localtime"))
    }

    impl ZoneId {
        pub(super) fn load(name: &str) -> Result<Self, TimeZoneError> {
            let unknown = || TimeZoneError::Unknown { name: name.chars().take(100).collect() };
            let zone = find(jiff::tz::db(), name).ok_or_else(unknown)?;
            let hash = xxhash_rust::xxh3::xxh3_64(zone.iana_name().ok_or_else(unknown)?.as_bytes());
            let id = Self(NonZeroU32::new(hash as u32).unwrap_or(NonZeroU32::MIN));
            ZONES.write().entry(id).or_insert_with(|| Box::leak(Box::new(zone)));
            Ok(id)
        }

        fn zone(self) -> Option<&'static TimeZone> {
            ZONES.read().get(&self).copied()
        }

        /// Returns the name of the zone, or `None` if this process has not loaded it.
        pub(crate) fn name(self) -> Option<&'static str> {
            self.zone()?.iana_name()
        }

        /// Returns how many seconds the zone is ahead of UTC at a Unix time.
        pub(crate) fn offset_at(self, second: i64) -> Option<i64> {
            Some(self.zone()?.to_offset(Timestamp::from_second(second).ok()?).seconds().into())
        }

        /// Returns the Unix time at which the zone's clocks first show `local`, in seconds since 1970 on these clocks.
        pub(crate) fn instant_of(self, local: i64) -> Option<i64> {
            let shown = TimeZone::UTC.to_datetime(Timestamp::from_second(local).ok()?);
            Some(self.zone()?.to_timestamp(shown).ok()?.as_second())
        }
    }

    #[test]
    fn name_that_the_system_lacks_is_found_in_the_bundle() {
        let name_of = |name| Some(find(&TimeZoneDatabase::none(), name)?.iana_name()?.to_owned());
        assert_eq!(name_of("us/pacific").as_deref(), Some("US/Pacific"));
        assert_eq!(name_of("Mars/Olympus"), None);
    }

    #[test]
    fn zones_have_different_ids() {
        let names: Vec<_> = jiff::tz::db().available().filter_map(|name| TimeZone::get(name.as_str()).ok()).collect();
        assert!(names.len() > 300);
        for name in names.iter().filter_map(TimeZone::iana_name).filter(|name| *name != "localtime") {
            assert_eq!(ZoneId::load(name).unwrap().name(), Some(name));
        }
    }
}

#[cfg(not(feature = "time-zones"))]
impl ZoneId {
    fn load(_name: &str) -> Result<Self, TimeZoneError> {
        Err(TimeZoneError::Disabled)
    }

    pub(crate) fn name(self) -> Option<&'static str> {
        None
    }

    pub(crate) fn offset_at(self, _second: i64) -> Option<i64> {
        None
    }

    pub(crate) fn instant_of(self, _local: i64) -> Option<i64> {
        None
    }
}
