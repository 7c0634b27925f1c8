//! Addresses and sizes, which are spelled alike in the configuration and on the command line.

use dunlin_nest::wire::Limits;
use dunlin_proto::problem::Problem;
use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};

/// The port on which daemons listen, unless the user chooses another.
pub const DEFAULT_PORT: u16 = 7117;

const GIVE_ADDRESS: &str = "give an IP address or a host name, with or without a port, as in 10.0.0.1:7117";

/// The hint for a wrong value of this key. An error of serde has no place for one.
pub(super) fn hint_for(key: &str) -> Option<String> {
    match key {
        "listen" => Some(GIVE_ADDRESS.into()),
        "drain_seconds" => Some(format!(
            "give a number from 0 to {MOST_DRAIN_SECONDS}, or run `dunlin drain` before the shutdown"
        )),
        _ => None,
    }
}

/// Parses an IP address or a host name, with or without a port. A host name is looked up.
pub fn parse_address(text: &str) -> Result<SocketAddr, Problem> {
    let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Ok(ip) = bare.unwrap_or(text).parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, DEFAULT_PORT));
    }
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let wrong = |why: &dyn fmt::Display| Problem::new(format!("{text:?} {why}"), GIVE_ADDRESS);
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse().map_err(|_| wrong(&"has no valid port"))?),
        None => (text, DEFAULT_PORT),
    };
    // getaddrinfo(3) would read 7117 as 0.0.27.205, and 10.0.1 as 10.0.0.1.
    if host.chars().all(|c| c.is_ascii_digit() || c == '.') {
        return Err(wrong(&"is no address"));
    }
    let found = (host, port).to_socket_addrs();
    let mut found = found.map_err(|error| wrong(&format_args!("is not known ({error})")))?;
    found.next().ok_or_else(|| wrong(&"has no address"))
}

/// Parses a size such as `4096`, `512M`, `1GB`, `1 GiB` or `1.5g`. Every unit is a power of 1024.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let wrong = || "a size is a number of bytes, or of K, M, G or T, such as 512M, 1GiB or 1.5G".to_owned();
    let lower = text.trim().to_ascii_lowercase();
    let number = lower.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let shift = match &lower[number.len()..] {
        "" | "b" => 0,
        "k" | "kb" | "ki" | "kib" => 10,
        "m" | "mb" | "mi" | "mib" => 20,
        "g" | "gb" | "gi" | "gib" => 30,
        "t" | "tb" | "ti" | "tib" => 40,
        _ => return Err(wrong()),
    };
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let bytes = || {
        let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
        let divisor = 10u128.checked_pow(fraction.len().try_into().ok()?)?;
        u64::try_from(digits.checked_mul(1 << shift)? / divisor).ok()
    };
    // There is no part of a byte. `1.000` may mean a thousand.
    bytes().filter(|_| shift > 0 || !number.contains('.')).ok_or_else(wrong)
}

pub(super) fn address<'de, D: Deserializer<'de>>(from: D) -> Result<SocketAddr, D::Error> {
    parse_address(&String::deserialize(from)?).map_err(|problem| D::Error::custom(problem.what))
}

/// The most that `drain_seconds` can be. The unit that stops the nest waits a little longer.
const MOST_DRAIN_SECONDS: u32 = 600;

pub(super) fn drain_seconds<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let seconds = i64::deserialize(from)?;
    let valid = u32::try_from(seconds)
        .ok()
        .filter(|seconds| *seconds <= MOST_DRAIN_SECONDS);
    valid
        .map(Some)
        .ok_or_else(|| D::Error::custom(format_args!("drain_seconds is {seconds}")))
}

/// Reads the section `[limits]`. As a message to init, [`Limits`] skips unknown fields and knows no units.
pub(super) fn limits<'de, D: Deserializer<'de>>(from: D) -> Result<Limits, D::Error> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields, expecting = "a section")]
    struct Section {
        cpu_percent: Option<u32>,
        memory_bytes: Option<Size>,
    }
    let section = Section::deserialize(from)?;
    Ok(Limits {
        cpu_percent: section.cpu_percent,
        memory_bytes: section.memory_bytes.map(|Size(bytes)| bytes),
        tasks: None,
        swap_bytes: None,
        borrow_bytes: None,
        needs_two_holders: false,
    })
}

pub(super) fn size<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Size::deserialize(from).map(|Size(bytes)| Some(bytes))
}

/// A number of bytes, or a text for [`parse_size`].
struct Size(u64);

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Size, D::Error> {
        from.deserialize_any(SizeVisitor).map(Size)
    }
}

struct SizeVisitor;

impl Visitor<'_> for SizeVisitor {
    type Value = u64;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a number of bytes, or a size such as \"1.5G\"")
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<u64, E> {
        Ok(bytes)
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
        u64::try_from(bytes).map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        parse_size(text).map_err(E::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_spell_them() {
        for text in ["1G", "1g", "1GB", "1GiB", "1Gi", "1 GB", "1024MB", "1.0G", "1073741824"] {
            assert_eq!(parse_size(text), Ok(1 << 30), "{text}");
        }
        assert_eq!(parse_size("1.5G"), Ok(3 << 29));
        assert_eq!(parse_size(".5k"), Ok(512));
        for text in [
            "",
            "G",
            ".G",
            "1X",
            "1,5G",
            "1.2.3G",
            "-1G",
            "1.000",
            "1e9",
            "1Gbit",
            "99999999T",
        ] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn an_address_needs_no_port() {
        let read = |text| parse_address(text).map(|address| address.to_string());
        assert_eq!(read("10.0.0.1").unwrap(), "10.0.0.1:7117");
        assert_eq!(read("10.0.0.1:9").unwrap(), "10.0.0.1:9");
        assert_eq!(read("fd00::1").unwrap(), "[fd00::1]:7117");
        assert_eq!(read("[fd00::1]").unwrap(), "[fd00::1]:7117");
        assert_eq!(read("[fd00::1]:9").unwrap(), "[fd00::1]:9");
        let named = parse_address("localhost:9").unwrap();
        assert!(named.ip().is_loopback() && named.port() == 9);
        for text in [
            "",
            "7117",
            ":7117",
            "10.0.1",
            "10.0.0.256",
            "10.0.0.1:",
            "10.0.0.1:70000",
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
