//! A secret under a passphrase. An export begins with one, which has the keys of the files that follow.
//!
//! ```text
//! magic (8) | version (4) | salt (32) | length (4) | secret, sealed by AES-256-GCM
//! ```

use crate::key::{Key, nonce_at, random};
use crate::{MAX_BLOCK_BYTES, ReadError, SALT_BYTES};
use aws_lc_rs::aead::{Aad, LessSafeKey};
use aws_lc_rs::pbkdf2;
use std::io::{self, Read};
use std::num::NonZero;

const MAGIC: [u8; 8] = *b"dunlinEX";
const VERSION: u32 = 1;
/// What OWASP recommends for PBKDF2 with HMAC-SHA-256.
const ITERATIONS: NonZero<u32> = NonZero::new(600_000).unwrap();

/// An envelope that was read, and not opened yet.
pub struct Envelope {
    salt: [u8; SALT_BYTES],
    sealed: Vec<u8>,
}

/// The bytes of a new envelope.
pub fn seal(secret: &[u8], passphrase: &str) -> io::Result<Vec<u8>> {
    let (salt, mut sealed) = (random()?, secret.to_vec());
    let done = cipher(passphrase, &salt).seal_in_place_append_tag(nonce_at(0), Aad::empty(), &mut sealed);
    done.map_err(|_| io::Error::other("a secret cannot be encrypted"))?;
    let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
    Ok([
        &MAGIC[..],
        &VERSION.to_le_bytes(),
        &salt,
        &length.to_le_bytes(),
        &sealed,
    ]
    .concat())
}

impl Envelope {
    /// Reads no byte beyond its end.
    pub fn read(from: &mut impl Read) -> Result<Envelope, ReadError> {
        if read_array(from, ReadError::Foreign)? != MAGIC {
            return Err(ReadError::Foreign);
        }
        match u32::from_le_bytes(read_array(from, ReadError::Unsealed)?) {
            0 => return Err(ReadError::Foreign),
            VERSION => {}
            later => return Err(ReadError::Newer(later)),
        }
        let salt = read_array(from, ReadError::Unsealed)?;
        let length = u32::from_le_bytes(read_array(from, ReadError::Unsealed)?) as usize;
        let mut sealed = Vec::new();
        if length > MAX_BLOCK_BYTES || from.take(length as u64).read_to_end(&mut sealed)? < length {
            return Err(ReadError::Unsealed);
        }
        Ok(Envelope { salt, sealed })
    }

    /// Its secret. `None` for a wrong passphrase, or if it was changed.
    pub fn open(mut self, passphrase: &str) -> Option<Vec<u8>> {
        let opened = cipher(passphrase, &self.salt).open_in_place(nonce_at(0), Aad::empty(), &mut self.sealed);
        opened.ok().map(|secret| secret.to_vec())
    }
}

fn cipher(passphrase: &str, salt: &[u8; SALT_BYTES]) -> LessSafeKey {
    let mut key = Key([0; _]);
    pbkdf2::derive(
        pbkdf2::PBKDF2_HMAC_SHA256,
        ITERATIONS,
        salt,
        passphrase.as_bytes(),
        &mut key.0,
    );
    key.of_file(salt)
}

fn read_array<const N: usize>(from: &mut impl Read, if_short: ReadError) -> Result<[u8; N], ReadError> {
    let mut bytes = [0; N];
    match from.read_exact(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(if_short),
        Err(error) => Err(error.into()),
    }
}
