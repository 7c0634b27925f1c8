//! Reads `--publish`.

use dunlin_proto::endpoint::Proto;
use dunlin_proto::networks::PublishedPort;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

/// The ports of one `--publish`. Under this name, clap does not take them for a list of values.
pub type Range = Vec<PublishedPort>;

/// Reads `[ADDRESS:]PORT:PORT[/tcp|/udp]`. Both ports may be ranges of one length, such as `7000-7009`.
pub fn published(word: &str) -> Result<Range, String> {
    let (rest, proto) = match word.rsplit_once('/') {
        None => (word, Proto::Tcp),
        Some((rest, "tcp")) => (rest, Proto::Tcp),
        Some((rest, "udp")) => (rest, Proto::Udp),
        Some((_, other)) => return Err(format!("the protocol is tcp or udp, not {other:?}")),
    };
    let (address, outer, inner) = match Vec::from_iter(rest.split(':'))[..] {
        [outer, inner] => ("", outer, inner),
        [address, outer, inner] => (address, outer, inner),
        [_] => {
            return Err(format!(
                "name both the cluster's port and the container's, such as {rest}:{word}"
            ));
        }
        _ => return Err("a private network has only IPv4".into()),
    };
    let address = (!address.is_empty()).then(|| {
        address
            .parse::<Ipv4Addr>()
            .map_err(|_| format!("{address:?} is no IPv4 address"))
    });
    let address = address.transpose()?.filter(|it| !it.is_unspecified());
    let (outer, inner) = (numbers(outer)?, numbers(inner)?);
    if outer.len() != inner.len() {
        return Err("the two ranges differ in length".into());
    }
    Ok(outer
        .zip(inner)
        .map(|(port, target)| PublishedPort {
            address,
            port,
            target,
            proto,
        })
        .collect())
}

fn numbers(word: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = word.split_once('-').unwrap_or((word, word));
    let range = first
        .parse()
        .ok()
        .zip(last.parse().ok())
        .filter(|(first, last)| 0 < *first && first <= last);
    range
        .map(|(first, last)| first..=last)
        .ok_or_else(|| format!("{word:?} is no port from 1 to 65535"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn podmans_forms_are_read_and_others_are_explained() {
        for (word, expected) in [
            ("8080:80", "8080:80/tcp"),
            ("0.0.0.0:53:53/udp", "53:53/udp"),
            ("127.0.0.1:1:65535/tcp", "127.0.0.1:1:65535/tcp"),
            ("7000-7001:80-81", "7000:80/tcp 7001:81/tcp"),
            (
                "80/udp",
                "name both the cluster's port and the container's, such as 80:80/udp",
            ),
            ("0:80", "\"0\" is no port from 1 to 65535"),
            ("127.0.0.1::80", "\"\" is no port from 1 to 65535"),
            ("80:65536", "\"65536\" is no port from 1 to 65535"),
            ("1-3:1-2", "the two ranges differ in length"),
            ("[::1]:80:80", "a private network has only IPv4"),
            ("here:80:80", "\"here\" is no IPv4 address"),
            ("80:80/sctp", "the protocol is tcp or udp, not \"sctp\""),
        ] {
            let shown = published(word).map(|all| Vec::from_iter(all.iter().map(ToString::to_string)).join(" "));
            assert_eq!(shown.unwrap_or_else(|why| why), expected, "{word}");
        }
    }
}
