//! Tells whether two nodes have the same page, without sending it.
//!
//! A digest is the page's GMAC under a random key. Programs learn neither keys nor digests. So whatever they write, two
//! different pages have the same digest with a probability below 2^-119.

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use dunlin_proto::pages::{DigestKey, PageDigest};

/// Makes digests with one key.
pub struct Digester(LessSafeKey);

impl Digester {
    /// No program may learn the key.
    pub fn new(key: &DigestKey) -> Digester {
        let key = UnboundKey::new(&AES_128_GCM, key).expect("the key has 128 bits");
        Digester(LessSafeKey::new(key))
    }

    /// The digest of a page.
    pub fn of(&self, page: &[u8]) -> PageDigest {
        // Nothing is encrypted, and equal pages must have equal digests. So the nonce is always the same.
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let tag = self.0.seal_in_place_separate_tag(nonce, Aad::from(page), &mut []);
        let tag = tag.expect("a page is not too long");
        tag.as_ref().try_into().expect("a tag has 128 bits")
    }
}
