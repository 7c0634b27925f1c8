//! Frames on a stream: a little-endian `u32` length, then that many bytes, encoded by [`form`].
//!
//! A frame that is too long or cannot be decoded is an [`io::Error`] of kind `InvalidData`. After an error the position
//! in the stream is unknown, so the caller must close the connection.

use crate::form;
use serde::{Serialize, de::DeserializeOwned};
use std::io::{self, Read, Write};

/// The length limit of a frame, in bytes. The state of a process has a limit of its own, and page data travels outside
/// frames.
pub const MAX_FRAME_BYTES: usize = 64 << 20;

/// Encodes a message as one whole frame, ready to be written.
pub fn encode<T: Serialize>(message: &T) -> io::Result<Vec<u8>> {
    encode_within(message, MAX_FRAME_BYTES)
}

/// Like [`encode`], with another length limit in bytes, which must be below 4 GiB.
pub fn encode_within<T: Serialize>(message: &T, bound: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    append_within(message, bound, &mut bytes).map(|()| bytes)
}

/// Appends one frame to `buffer`. After an error, the buffer is as it was.
pub fn append<T: Serialize>(message: &T, buffer: &mut Vec<u8>) -> io::Result<()> {
    let before = buffer.len();
    append_within(message, MAX_FRAME_BYTES, buffer).inspect_err(|_| buffer.truncate(before))
}

fn append_within<T: Serialize>(message: &T, bound: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
    buffer.extend([0; 4]);
    let start = buffer.len();
    form::append(message, buffer)?;
    let length = buffer.len() - start;
    if length > bound {
        return Err(invalid(format!(
            "a message of {length} bytes is over the bound of {bound}"
        )));
    }
    buffer[start - 4..start].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(())
}

/// Takes the first frame off `bytes`. Returns `None` and takes nothing if the frame is not complete.
pub fn take<T: DeserializeOwned>(bytes: &mut &[u8], bound: usize) -> io::Result<Option<T>> {
    let Some((mut header, rest)) = bytes.split_at_checked(4) else {
        return Ok(None);
    };
    let Some((body, rest)) = rest.split_at_checked(read_length(&mut header, bound)?) else {
        return Ok(None);
    };
    *bytes = rest;
    form::decode(body).map(Some)
}

/// Writes one frame with a single `write_all`.
pub fn write<T: Serialize>(to: &mut impl Write, message: &T) -> io::Result<()> {
    to.write_all(&encode(message)?)
}

/// Reads one frame. If the stream ends before or inside the frame, the error is `UnexpectedEof`.
pub fn read<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<T> {
    read_within(from, MAX_FRAME_BYTES)
}

/// Like [`read`], with another length limit in bytes.
pub fn read_within<T: DeserializeOwned>(from: &mut impl Read, bound: usize) -> io::Result<T> {
    let length = read_length(from, bound)?;
    read_rest(from, length)
}

/// Reads the length of a frame, which may be at most `limit` bytes. [`read_rest`] then reads the frame itself.
pub fn read_length(from: &mut impl Read, limit: usize) -> io::Result<usize> {
    let mut length = [0u8; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > limit {
        return Err(invalid(format!(
            "a frame of {length} bytes is over the bound of {limit}"
        )));
    }
    Ok(length)
}

/// Reads and decodes the `length` bytes that follow the length of a frame.
pub fn read_rest<T: DeserializeOwned>(from: &mut impl Read, length: usize) -> io::Result<T> {
    let mut bytes = Vec::new();
    // `take` lets the buffer grow with what arrives. A peer that lies about the length cannot make us allocate memory
    // for it.
    from.take(length as u64).read_to_end(&mut bytes)?;
    if bytes.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    form::decode(&bytes)
}

fn invalid(why: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_read_as_they_were_written() {
        let mut bytes = Vec::new();
        write(&mut bytes, &("page", 7u64)).unwrap();
        write(&mut bytes, &("next", 8u64)).unwrap();
        let mut from = bytes.as_slice();
        assert_eq!(read::<(String, u64)>(&mut from).unwrap(), ("page".into(), 7));
        assert_eq!(read::<(String, u64)>(&mut from).unwrap(), ("next".into(), 8));
        assert_eq!(read::<u8>(&mut from).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn only_a_complete_frame_is_taken() {
        let mut bytes = encode(&"page").unwrap();
        let first = bytes.len();
        append(&"next", &mut bytes).unwrap();
        for end in first..bytes.len() {
            let mut rest = &bytes[..end];
            assert_eq!(take::<String>(&mut rest, 9).unwrap().unwrap(), "page");
            assert_eq!((take::<String>(&mut rest, 9).unwrap(), rest.len()), (None, end - first));
        }
        assert!(take::<String>(&mut &bytes[..4], 2).is_err());
    }

    #[test]
    fn a_wrong_length_is_refused() {
        let mut from: &[u8] = &[0xff, 0xff, 0xff, 0xff, 1];
        assert_eq!(read::<u8>(&mut from).unwrap_err().kind(), io::ErrorKind::InvalidData);
        let mut from: &[u8] = &[9, 0, 0, 0, 1];
        assert_eq!(read::<u8>(&mut from).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
