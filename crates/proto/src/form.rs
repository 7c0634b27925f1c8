//! The encoding of everything that is sent between daemons or kept for a later one: MessagePack with the names of
//! fields and variants.
//!
//! Two neighbouring versions of dunlin read each other's values, because a reader skips fields that it does not know.
//! So a new field needs `#[serde(default)]`, and an existing field or variant keeps its name and type. See
//! docs/design/versions.md.

mod reader;
mod tokens;

use rmp_serde::config::BytesMode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;

/// How far this build's version numbers are ahead: 1 with the feature `next`, which tests use as the next version, else
/// 0.
pub const AHEAD: u32 = cfg!(feature = "next") as u32;

/// Appends the encoded value to `buffer`.
pub fn append<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) -> io::Result<()> {
    #[cfg(feature = "next")]
    return next::append(write, value, buffer);
    #[cfg(not(feature = "next"))]
    write(value, buffer)
}

fn write<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) -> io::Result<()> {
    let mut serializer = rmp_serde::Serializer::new(buffer)
        .with_struct_map()
        .with_bytes(BytesMode::ForceAll);
    value.serialize(&mut serializer).map_err(invalid)
}

/// Encodes a value.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    append(value, &mut bytes)?;
    Ok(bytes)
}

/// Decodes exactly one value. Fails with [`io::ErrorKind::InvalidData`] if the bytes are of another type or more bytes
/// follow.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    let mut tokens = tokens::Tokens::new(bytes);
    let value = T::deserialize(&mut tokens).map_err(invalid)?;
    tokens.end().map_err(invalid)?;
    Ok(value)
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

/// Encodes as the next version would: every struct has one more field.
#[cfg(feature = "next")]
mod next {
    use super::{Serialize, invalid, io};
    use rmpv::Value;

    type Write<T> = fn(&T, &mut Vec<u8>) -> io::Result<()>;

    pub fn append<T: Serialize + ?Sized>(write: Write<T>, value: &T, buffer: &mut Vec<u8>) -> io::Result<()> {
        let mut bytes = Vec::new();
        write(value, &mut bytes)?;
        let parse = |bytes: &[u8]| rmpv::decode::read_value(&mut &*bytes).map_err(invalid);
        let mut named = parse(&bytes)?;
        // Encoded without names, a struct is an array and a map is still a map. This tells them apart.
        let plain = parse(&rmp_serde::to_vec(value).map_err(invalid)?)?;
        grow(&mut named, &plain);
        rmpv::encode::write_value(buffer, &named).map_err(invalid)
    }

    fn grow(named: &mut Value, plain: &Value) {
        match (named, plain) {
            (Value::Array(all), Value::Array(plain)) => {
                all.iter_mut().zip(plain).for_each(|(named, plain)| grow(named, plain));
            }
            (Value::Map(all), Value::Map(plain)) => {
                all.iter_mut()
                    .zip(plain)
                    .for_each(|(named, plain)| grow(&mut named.1, &plain.1));
            }
            (Value::Map(fields), Value::Array(plain)) => {
                fields
                    .iter_mut()
                    .zip(plain)
                    .for_each(|(named, plain)| grow(&mut named.1, plain));
                let added = Value::Array(vec![1.into(), "x".into()]);
                fields.insert(0, ("of the next version".into(), added));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use std::collections::BTreeMap;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Kind {
        Plain,
        Of { bytes: Vec<u8> },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old {
        name: Vec<u8>,
        kinds: BTreeMap<i32, Kind>,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        #[serde(default)]
        added: Option<[u64; 2]>,
        kinds: BTreeMap<i32, Kind>,
        name: Vec<u8>,
    }

    #[test]
    fn each_version_reads_the_other() {
        let kinds = || BTreeMap::from([(-7, Kind::Plain), (9, Kind::Of { bytes: vec![255; 300] })]);
        let name = vec![0, 127, 128, 255];
        let old = Old {
            name: name.clone(),
            kinds: kinds(),
        };
        let new = New {
            added: Some([1, u64::MAX]),
            kinds: kinds(),
            name: name.clone(),
        };
        assert_eq!(decode::<Old>(&encode(&new).unwrap()).unwrap(), old);
        let read: New = decode(&encode(&old).unwrap()).unwrap();
        assert_eq!(read, New { added: None, ..new });
    }

    /// Also checks that no part of the encoding is taken for the whole.
    #[track_caller]
    fn returns<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(value: T) {
        let bytes = encode(&value).unwrap();
        assert_eq!(decode::<T>(&bytes).unwrap(), value);
        decode::<serde::de::IgnoredAny>(&bytes).unwrap();
        for cut in (0..bytes.len().min(40)).chain([bytes.len() - 1]) {
            assert!(decode::<T>(&bytes[..cut]).is_err(), "{cut} bytes of {value:?}");
        }
    }

    #[test]
    fn numbers_and_lengths_of_every_width_return() {
        for bit in 0..64 {
            returns((1u64 << bit, u64::MAX >> bit, i64::MIN >> bit, i64::MAX >> bit));
        }
        returns((u128::MAX, i128::MIN, 0.1f32, -0.1f64, 'ß', true, false));
        for length in [0, 1, 15, 16, 31, 32, 255, 256, 65_535, 65_536] {
            returns("x".repeat(length));
            // The marker of nil, as a byte and as a number.
            returns((vec![0xc0u8; length], vec![0xc0u16; length]));
            returns((0..length).map(|key| (key, ())).collect::<BTreeMap<_, _>>());
        }
    }

    #[test]
    fn every_shape_of_type_returns() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Unit;
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Pair(u8, Option<Unit>);
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        enum Wider {
            Two(u8, u8),
            #[serde(untagged)]
            Inner(Option<i32>),
        }
        returns([Pair(1, None), Pair(200, Some(Unit))]);
        returns([Wider::Two(1, 200), Wider::Inner(Some(-5))]);
        returns(((1u8, 200u8), (200u8, 300u16), [Some(0xc0u8), None]));
        returns([Ok(()), Err(std::time::Duration::new(7, 9))]);
        returns((3u64..9, std::time::UNIX_EPOCH, std::ffi::OsString::from("name")));
        returns(["10.0.0.200:80", "[fd00::1]:7117"].map(|text| text.parse::<std::net::SocketAddr>().unwrap()));
    }

    #[test]
    fn deep_nesting_is_refused_before_the_stack_ends() {
        #[derive(Debug, Deserialize)]
        enum Chain {
            A(#[expect(dead_code, reason = "it is only decoded")] Box<Chain>),
        }
        let maps = b"\x81\xa1A".repeat(100_000);
        // `Old` skips the field, which it does not know.
        for error in [decode::<Chain>(&maps).unwrap_err(), decode::<Old>(&maps).unwrap_err()] {
            assert_eq!(error.to_string(), "it is nested too deeply");
        }
    }

    #[test]
    fn malformed_values_are_refused() {
        let bytes = encode(&Kind::Plain).unwrap();
        assert!(decode::<Old>(&bytes).is_err());
        for extra in 0..=u8::MAX {
            let longer = [&bytes[..], &[extra]].concat();
            assert_eq!(decode::<Kind>(&longer).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        assert!(decode::<[u8; 2]>(&encode(&[1u8, 2, 3]).unwrap()).is_err());
        assert!(decode::<u8>(&encode(&256).unwrap()).is_err());
        assert!(decode::<Kind>(&encode("Of").unwrap()).is_err());
        // An array that claims to have 2^32 - 1 elements.
        assert!(decode::<Vec<u64>>(&[0xdd, 0xff, 0xff, 0xff, 0xff]).is_err());
        assert!(decode::<Vec<Vec<u64>>>(&[0x91; 100_000]).is_err());
    }
}
