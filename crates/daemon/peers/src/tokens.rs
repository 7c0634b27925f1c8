//! The tokens with which new nodes may join through this one.
//!
//! They are kept in memory only: a daemon that is restarted forgets them.

use dunlin_proto::members::Secret;
use dunlin_sys::mutex::lock;
use std::io;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// How long a token can be used.
pub const TOKEN_LASTS: Duration = Duration::from_secs(15 * 60);
/// How many tokens there may be at a time. Beyond that, the oldest one ends.
const MAX_TOKENS: usize = 1024;

/// The tokens that can be used.
#[derive(Debug, Default)]
pub struct Tokens(Mutex<Vec<(Secret, Instant)>>);

impl Tokens {
    /// Makes a token that can be used once, within [`TOKEN_LASTS`].
    pub fn issue(&self) -> io::Result<Secret> {
        let secret = crate::members::secret()?;
        let mut tokens = lock(&self.0);
        if tokens.len() >= MAX_TOKENS {
            tokens.remove(0);
        }
        tokens.push((secret, Instant::now() + TOKEN_LASTS));
        Ok(secret)
    }

    /// Whether anybody may join now.
    pub fn are_there(&self) -> bool {
        let mut tokens = lock(&self.0);
        tokens.retain(|(_, ends)| *ends > Instant::now());
        !tokens.is_empty()
    }

    /// Uses a token up. Returns when it would have ended, or `None` if it cannot be used.
    pub fn take(&self, secret: Secret) -> Option<Instant> {
        let mut tokens = lock(&self.0);
        // The comparison takes the same time for every wrong secret, so that its duration tells nothing about a right one.
        let is_same = |known: &Secret| known.0.iter().zip(secret.0).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0;
        let at = tokens.iter().position(|(known, _)| is_same(known))?;
        let (_, ends) = tokens.remove(at);
        (ends > Instant::now()).then_some(ends)
    }

    /// Lets a token be used again, because its node could not join.
    pub fn give_back(&self, secret: Secret, ends: Instant) {
        lock(&self.0).push((secret, ends));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_used_once_and_ends() {
        let tokens = Tokens::default();
        assert!(!tokens.are_there());
        let (one, two) = (tokens.issue().unwrap(), tokens.issue().unwrap());
        assert_ne!(one, two);
        let ends = tokens.take(one).unwrap();
        assert_eq!(tokens.take(one), None);
        tokens.give_back(one, ends);
        assert!(tokens.take(one).is_some());
        tokens.take(two).unwrap();
        tokens.give_back(two, Instant::now());
        assert!(!tokens.are_there());
        assert_eq!(tokens.take(two), None);
    }
}
