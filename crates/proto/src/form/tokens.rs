//! Splits MessagePack into tokens. Nothing here depends on the decoded type, so it is compiled once.

use rmp::Marker;
use serde::de::{self, Expected, Unexpected};
use std::fmt;

/// How deep arrays and maps may be nested. Each level takes stack, and the sender chooses their number.
const DEEPEST: u8 = 128;

/// Why bytes are no value of the wanted type. It is one pointer wide, because every step of a decoder can return it.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct Error(Box<de::value::Error>);

impl de::Error for Error {
    #[cold]
    fn custom<T: fmt::Display>(message: T) -> Error {
        Error(Box::new(de::Error::custom(message)))
    }
}

#[cold]
fn malformed(why: &str) -> Error {
    de::Error::custom(why)
}

/// A scalar, or the header of an array or a map with its number of entries.
#[derive(Debug, Clone, Copy)]
pub enum Token<'de> {
    Nil,
    Bool(bool),
    Unsigned(u64),
    Signed(i64),
    Float(f64),
    Text(&'de str),
    Bytes(&'de [u8]),
    Array(usize),
    Map(usize),
}

impl Token<'_> {
    /// The error for this token in the place of another.
    #[cold]
    fn is_not(self, wanted: &dyn Expected) -> Error {
        let found = match self {
            Token::Nil => Unexpected::Unit,
            Token::Bool(value) => Unexpected::Bool(value),
            Token::Unsigned(value) => Unexpected::Unsigned(value),
            Token::Signed(value) => Unexpected::Signed(value),
            Token::Float(value) => Unexpected::Float(value),
            Token::Text(_) => Unexpected::Other("string"),
            Token::Bytes(bytes) => Unexpected::Bytes(bytes),
            Token::Array(_) => Unexpected::Seq,
            Token::Map(_) => Unexpected::Map,
        };
        de::Error::invalid_type(found, wanted)
    }
}

/// The position in an encoded value.
pub struct Tokens<'de> {
    rest: &'de [u8],
    /// How many of the next bytes are numbers without a marker. A list of `u8` is encoded as one run of bytes.
    bare: usize,
    depth: u8,
}

impl<'de> Tokens<'de> {
    pub fn new(rest: &'de [u8]) -> Self {
        Tokens {
            rest,
            bare: 0,
            depth: 0,
        }
    }

    /// Fails if bytes are left.
    pub fn end(&self) -> Result<(), Error> {
        match self.rest {
            [] => Ok(()),
            _ => Err(malformed("there is something after it")),
        }
    }

    #[inline]
    fn bytes(&mut self, length: usize) -> Result<&'de [u8], Error> {
        self.rest.split_off(..length).ok_or_else(|| malformed("it is cut off"))
    }

    /// A big-endian number of `WIDTH` bytes.
    #[inline]
    fn number<const WIDTH: usize>(&mut self) -> Result<u64, Error> {
        let mut number = [0; 8];
        number[8 - WIDTH..].copy_from_slice(self.bytes(WIDTH)?);
        Ok(u64::from_be_bytes(number))
    }

    /// The bytes that follow a length of `WIDTH` bytes.
    fn counted<const WIDTH: usize>(&mut self) -> Result<&'de [u8], Error> {
        let length = self.number::<WIDTH>()?;
        self.bytes(length as usize)
    }

    // Each caller wants one kind of token, and is much faster if the compiler sees both matches together.
    #[inline(always)]
    fn token(&mut self) -> Result<Token<'de>, Error> {
        let first = self.number::<1>()?;
        if self.bare > 0 {
            self.bare -= 1;
            return Ok(Token::Unsigned(first));
        }
        let text = |bytes| str::from_utf8(bytes).map_or(Token::Bytes(bytes), Token::Text);
        Ok(match Marker::from_u8(first as u8) {
            Marker::Null => Token::Nil,
            Marker::False => Token::Bool(false),
            Marker::True => Token::Bool(true),
            Marker::FixPos(value) => Token::Unsigned(value.into()),
            Marker::U8 => Token::Unsigned(self.number::<1>()?),
            Marker::U16 => Token::Unsigned(self.number::<2>()?),
            Marker::U32 => Token::Unsigned(self.number::<4>()?),
            Marker::U64 => Token::Unsigned(self.number::<8>()?),
            Marker::FixNeg(value) => Token::Signed(value.into()),
            Marker::I8 => Token::Signed((self.number::<1>()? as i8).into()),
            Marker::I16 => Token::Signed((self.number::<2>()? as i16).into()),
            Marker::I32 => Token::Signed((self.number::<4>()? as i32).into()),
            Marker::I64 => Token::Signed(self.number::<8>()? as i64),
            Marker::F32 => Token::Float(f32::from_bits(self.number::<4>()? as u32).into()),
            Marker::F64 => Token::Float(f64::from_bits(self.number::<8>()?)),
            Marker::FixStr(length) => text(self.bytes(length.into())?),
            Marker::Str8 => text(self.counted::<1>()?),
            Marker::Str16 => text(self.counted::<2>()?),
            Marker::Str32 => text(self.counted::<4>()?),
            Marker::Bin8 => Token::Bytes(self.counted::<1>()?),
            Marker::Bin16 => Token::Bytes(self.counted::<2>()?),
            Marker::Bin32 => Token::Bytes(self.counted::<4>()?),
            Marker::FixArray(length) => Token::Array(length.into()),
            Marker::Array16 => Token::Array(self.number::<2>()? as usize),
            Marker::Array32 => Token::Array(self.number::<4>()? as usize),
            Marker::FixMap(length) => Token::Map(length.into()),
            Marker::Map16 => Token::Map(self.number::<2>()? as usize),
            Marker::Map32 => Token::Map(self.number::<4>()? as usize),
            _ => return Err(malformed("it has an extension or a reserved marker")),
        })
    }

    /// The next token, of any kind.
    pub fn any(&mut self) -> Result<Token<'de>, Error> {
        self.token()
    }

    /// A number that is not negative.
    pub fn unsigned(&mut self) -> Result<u64, Error> {
        match self.token()? {
            Token::Unsigned(value) => Ok(value),
            Token::Signed(value @ 0..) => Ok(value as u64),
            other => Err(other.is_not(&"an unsigned number")),
        }
    }

    /// Takes the next byte of a run of bytes, if the position is in one.
    #[inline]
    pub fn bare_byte(&mut self) -> Option<u8> {
        self.bare = self.bare.checked_sub(1)?;
        self.rest.split_off_first().copied()
    }

    /// Takes the next token if it is nil.
    pub fn takes_nil(&mut self) -> bool {
        let is_nil = self.bare == 0 && self.rest.first() == Some(&Marker::Null.to_u8());
        self.rest = &self.rest[usize::from(is_nil)..];
        is_nil
    }

    /// The name of a field or a variant.
    pub fn name(&mut self) -> Result<&'de str, Error> {
        match self.token()? {
            Token::Text(name) => Ok(name),
            other => Err(other.is_not(&"a name")),
        }
    }

    /// A struct without fields, which is written as an empty array.
    pub fn unit(&mut self) -> Result<(), Error> {
        match self.token()? {
            Token::Nil | Token::Array(0) => Ok(()),
            other => Err(other.is_not(&"nothing")),
        }
    }

    /// A number of 128 bits, which is written as its bytes.
    pub fn wide(&mut self) -> Result<i128, Error> {
        let token = self.token()?;
        let number = match token {
            Token::Unsigned(value) => Some(value.into()),
            Token::Signed(value) => Some(value.into()),
            Token::Bytes(bytes) => bytes.try_into().ok().map(i128::from_be_bytes),
            _ => None,
        };
        number.ok_or_else(|| token.is_not(&"a number"))
    }

    /// Enters an array or a map whose header was read, and returns its length. That is no more than the bytes that are
    /// left, so a sender cannot make the reader reserve memory by a lie.
    pub fn enter(&mut self, length: usize) -> Result<usize, Error> {
        if length > self.rest.len() {
            return Err(malformed("it is cut off"));
        }
        if self.depth == DEEPEST {
            return Err(malformed("it is nested too deeply"));
        }
        self.depth += 1;
        Ok(length)
    }

    /// Leaves what was entered last. Fails if entries are `unread`.
    pub fn leave(&mut self, unread: usize) -> Result<(), Error> {
        self.depth -= 1;
        match unread {
            0 => Ok(()),
            _ => Err(malformed("it has more entries than its type")),
        }
    }

    /// Enters an array or a run of bytes.
    pub fn enter_list(&mut self) -> Result<usize, Error> {
        let before = self.rest;
        match self.token()? {
            Token::Array(length) => self.enter(length),
            Token::Bytes(bytes) => {
                self.rest = &before[before.len() - self.rest.len() - bytes.len()..];
                self.bare = bytes.len();
                self.enter(bytes.len())
            }
            other => Err(other.is_not(&"a list")),
        }
    }

    /// Enters a map or a struct. The struct may have had no fields in the writer's version.
    pub fn enter_map(&mut self, wanted: &str) -> Result<usize, Error> {
        match self.token()? {
            Token::Map(length) | Token::Array(length @ 0) => self.enter(length),
            other => Err(other.is_not(&wanted)),
        }
    }

    /// Enters a variant, and returns its name and whether content follows.
    pub fn enter_variant(&mut self, wanted: &str) -> Result<(&'de str, bool), Error> {
        self.enter(0)?;
        match self.token()? {
            Token::Text(name) => Ok((name, false)),
            Token::Map(1) => Ok((self.name()?, true)),
            other => Err(other.is_not(&wanted)),
        }
    }
}
