//! Parsers for the values of settings: quotas, durations, numbers, addresses, choices and lists.
//!
//! They also serve deserializers of other crates, because users may embed a `Config` in their own settings.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use serde::{
    Deserialize, Deserializer,
    de::{self, DeserializeOwned, Error as _, IntoDeserializer as _, SeqAccess, Visitor},
};

use crate::{bucket::Quota, discovery::StaticDiscoverer};

use super::error::printable;

/// The default port of [`Builder::bind`](crate::Builder::bind).
const GOSSIP_PORT: u16 = 7946;
const DNS_PORT: u16 = 53;
/// The most entries in a list of addresses.
const MAX_ADDRESSES: usize = 10_000;

pub(crate) trait FromText: Sized {
    /// Parses text that is not empty. The error describes what is wrong with it.
    fn from_text(text: &str) -> Result<Self, String>;
}

/// Deserializes a value. An empty one counts as missing.
pub(super) fn optional<'de, D: Deserializer<'de>, T: FromText>(from: D) -> Result<Option<T>, D::Error> {
    parse_with(Option::deserialize(from)?, T::from_text)
}

pub(crate) fn required<'de, D: Deserializer<'de>, T: FromText>(from: D) -> Result<T, D::Error> {
    optional(from)?.ok_or_else(|| D::Error::custom("the value is empty"))
}

/// Deserializes a field that may be missing, but not empty.
pub(super) fn filled<'de, D: Deserializer<'de>, T: FromText>(from: D) -> Result<Option<T>, D::Error> {
    required(from).map(Some)
}

fn parse_with<T, E: de::Error>(text: Option<String>, parse: fn(&str) -> Result<T, String>) -> Result<Option<T>, E> {
    text.as_deref().map(str::trim).filter(|text| !text.is_empty()).map(parse).transpose().map_err(E::custom)
}

impl FromText for String {
    fn from_text(text: &str) -> Result<Self, String> {
        Ok(text.to_owned())
    }
}

impl FromText for PathBuf {
    fn from_text(text: &str) -> Result<Self, String> {
        Ok(text.into())
    }
}

impl FromText for Quota {
    fn from_text(text: &str) -> Result<Self, String> {
        // Include the error's source, which a deserializer would drop.
        text.parse().map_err(|error| match std::error::Error::source(&error) {
            Some(source) => format!("{error}: {source}"),
            None => format!("{error}"),
        })
    }
}

impl FromText for Duration {
    fn from_text(text: &str) -> Result<Self, String> {
        super::duration::parse(text)
    }
}

impl FromText for bool {
    fn from_text(text: &str) -> Result<Self, String> {
        match text.to_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => Ok(true),
            "false" | "no" | "off" | "0" => Ok(false),
            _ => Err(format!("expected `true` or `false`, got {text:?}")),
        }
    }
}

/// Deserializes a flag. An empty one is off.
pub(super) fn flag<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
    optional_flag(from).map(Option::unwrap_or_default)
}

/// Deserializes a flag. An empty one counts as missing.
pub(super) fn optional_flag<'de, D: Deserializer<'de>>(from: D) -> Result<Option<bool>, D::Error> {
    parse_with(from.deserialize_any(Scalar)?, bool::from_text)
}

/// A DNS name and a port.
impl FromText for (String, u16) {
    fn from_text(text: &str) -> Result<Self, String> {
        let parts = text.rsplit_once(':').and_then(|(name, port)| Some((name.to_owned(), port.parse().ok()?)));
        let parts = parts.filter(|(name, port)| !name.is_empty() && *port != 0);
        parts.ok_or_else(|| format!("{text:?} is not a name with a port, as in \"peers:7946\""))
    }
}

/// Deserializes a variant of an enum whose serialized names are in lower case. The text may have any case.
pub(super) fn choice<'de, D: Deserializer<'de>, T: DeserializeOwned>(from: D) -> Result<Option<T>, D::Error> {
    let text = optional::<_, String>(from)?;
    // The error repeats the text, so hide a secret while its case still gives it away.
    text.map(|text| T::deserialize(printable(&text).to_lowercase().into_deserializer())).transpose()
}

pub(super) fn number<'de, D: Deserializer<'de>, T: TryFrom<u64>>(from: D) -> Result<Option<T>, D::Error> {
    parse_with(from.deserialize_any(Scalar)?, |text| {
        if text.split_once('.').is_some_and(|(whole, decimals)| whole.len() <= 3 && decimals == "000") {
            return Err(format!("{text:?} is ambiguous: the point can separate decimals or thousands"));
        }
        narrow(whole_number(text).ok_or_else(|| format!("invalid number {text:?}; expected digits, as in 2000"))?)
    })
}

/// Deserializes an amount of memory: a number of bytes, or text such as `64 MiB`.
pub(super) fn bytes<'de, D: Deserializer<'de>>(from: D) -> Result<Option<usize>, D::Error> {
    parse_with(from.deserialize_any(Scalar)?, |text| {
        let bytes = whole_number(text).or_else(|| Some(text.parse::<bytesize::ByteSize>().ok()?.as_u64()));
        narrow(bytes.ok_or_else(|| format!("invalid size {text:?}; expected bytes, or a unit as in \"64 MiB\""))?)
    })
}

/// Parses a whole number in any notation of TOML or YAML.
fn whole_number(text: &str) -> Option<u64> {
    let text = text.replace('_', "");
    let radix = [("0x", 16), ("0o", 8), ("0b", 2)]
        .into_iter()
        .find_map(|(start, radix)| Some((text.strip_prefix(start)?, radix)));
    if let Some((digits, radix)) = radix {
        return u64::from_str_radix(digits, radix).ok();
    }
    let is_whole = |number: &f64| number.fract() == 0.0 && (0.0..1e15).contains(number);
    text.parse().ok().or_else(|| text.parse().ok().filter(is_whole).map(|number| number as u64))
}

fn narrow<T: TryFrom<u64>>(number: u64) -> Result<T, String> {
    T::try_from(number).map_err(|_| format!("{number} is too large, must be below 2^{}", 8 * size_of::<T>()))
}

/// Deserializes the address to bind. Either the host or the port may be left out.
pub(super) fn bind<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    parse_with(Option::deserialize(from)?, |text| {
        match text.strip_prefix("*:").or(text.strip_prefix(':')).unwrap_or(text).parse() {
            Ok(port) => Ok(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))),
            Err(_) => address(text, GOSSIP_PORT),
        }
    })
}

/// Deserializes the address to advertise. Without a port, it has port 0, which stands for the bound port.
pub(super) fn advertise<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SocketAddr>, D::Error> {
    parse_with(Option::deserialize(from)?, |text| match text.split_once('/') {
        Some((ip, _)) if ip.parse::<IpAddr>().is_ok() => Err(format!("{text:?} is a network; use advertise_network")),
        _ => address(text, 0),
    })
}

fn address(text: &str, default_port: u16) -> Result<SocketAddr, String> {
    // `fd00::1:7946` is a valid address, but its last group is more likely meant as a port.
    if let Some((host, port)) = text.rsplit_once(':')
        && host.parse::<Ipv6Addr>().is_ok()
        && port.parse::<u16>().is_ok_and(|port| port >= 10)
    {
        return Err(format!("{text:?} is ambiguous; put the IPv6 address in brackets, as in \"[2001:db8::1]:7946\""));
    }
    let numeric = match text.split_at_checked("localhost".len()) {
        Some((host, rest)) if host.eq_ignore_ascii_case("localhost") && (rest.is_empty() || rest.starts_with(':')) => {
            format!("127.0.0.1{rest}")
        }
        _ => text.to_owned(),
    };
    let with_port = numeric.parse().or_else(|_| format!("{numeric}:{default_port}").parse());
    with_port.or_else(|_| numeric.parse().map(|ip: IpAddr| SocketAddr::new(ip, default_port))).map_err(|_| {
        format!(
            "{text:?} is not an IP address with an optional port, as in \"10.0.0.7:7946\" or \"[2001:db8::1]:7946\""
        )
    })
}

pub(super) fn name_servers<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SocketAddr>, D::Error> {
    addresses(from)?.iter().map(|text| address(text, DNS_PORT).map_err(D::Error::custom)).collect()
}

/// Deserializes a list of addresses, or text in which commas or white space separate them.
pub(super) fn addresses<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    let texts = from.deserialize_any(List)?;
    let entries = texts.iter().flat_map(|text| StaticDiscoverer::split(text));
    let entries: Vec<_> = entries.take(MAX_ADDRESSES + 1).map(str::to_owned).collect();
    if entries.len() > MAX_ADDRESSES {
        return Err(D::Error::custom(format!("too many entries, must be at most {MAX_ADDRESSES}")));
    }
    Ok(entries)
}

/// Visitor for a number or a flag, which other deserializers do not pass as text.
struct Scalar;

impl<'de> Visitor<'de> for Scalar {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a single value")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_none<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_any(self)
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Some(text.to_owned()))
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Self::Value, E> {
        Ok(Some(flag.to_string()))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Self::Value, E> {
        Ok(Some(number.to_string()))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Self::Value, E> {
        Ok(Some(number.to_string()))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Self::Value, E> {
        Ok(Some(number.to_string()))
    }
}

/// Visitor for a list of strings. A single string is a list with one entry.
struct List;

impl<'de> Visitor<'de> for List {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of strings")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(Vec::new())
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(vec![text.to_owned()])
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
        Vec::deserialize(de::value::SeqAccessDeserializer::new(list))
    }
}
