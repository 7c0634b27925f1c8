//! The encoding of everything that is sent between daemons or kept for a later one: MessagePack with the names of
//! fields and variants.
//!
//! Two neighbouring versions of dunlin read each other's values, because a reader skips fields that it does not know.
//! So a new field needs `#[serde(default)]`, and an existing field or variant keeps its name and type. See
//! docs/design/versions.md.

use rmp_serde::config::BytesMode;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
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
    let mut rest = rmp_serde::Deserializer::from_read_ref(bytes);
    let value = T::deserialize(&mut rest).map_err(invalid)?;
    // The decoder does not tell its position. Only the end of the bytes fails in this way.
    match bool::deserialize(&mut rest) {
        Err(rmp_serde::decode::Error::InvalidMarkerRead(_)) => Ok(value),
        _ => Err(invalid("there is something after it")),
    }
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

    #[test]
    fn malformed_values_are_refused() {
        let bytes = encode(&Kind::Plain).unwrap();
        assert!(decode::<Old>(&bytes).is_err());
        for extra in 0..=u8::MAX {
            let longer = [&bytes[..], &[extra]].concat();
            assert_eq!(decode::<Kind>(&longer).unwrap_err().kind(), io::ErrorKind::InvalidData);
        }
        // An array that claims to have 2^32 - 1 elements.
        assert!(decode::<Vec<u64>>(&[0xdd, 0xff, 0xff, 0xff, 0xff]).is_err());
        assert!(decode::<Vec<Vec<u64>>>(&[0x91; 100_000]).is_err());
    }
}
