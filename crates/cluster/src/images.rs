//! The last pull of each image's name, by which all nodes take the name for the same image.

use dunlin_proto::register::{Pull, Register};

/// How many names the register keeps. Each vote stores and sends all of them.
pub const MAX_NAMES: usize = 512;

/// The entry for a pull that ends now. It is later than the last one, whatever the clocks of the two nodes say.
pub fn next_pull(register: &Register, name: &str, id: String, now_ms: i64) -> Pull {
    let after_last = register.images.get(name).map(|last| last.at_ms.saturating_add(1));
    Pull {
        id,
        at_ms: now_ms.max(after_last.unwrap_or(0)),
    }
}

/// Keeps the later pull, so a repeated request undoes nothing. The name that was pulled longest ago makes room.
pub(crate) fn note_pull(register: &mut Register, name: &str, pull: &Pull) {
    let all = &mut register.images;
    if all.get(name).is_some_and(|last| last.at_ms >= pull.at_ms) {
        return;
    }
    if !all.contains_key(name) && all.len() >= MAX_NAMES {
        let oldest = all
            .iter()
            .min_by_key(|(_, last)| last.at_ms)
            .map(|(name, _)| name.clone());
        all.retain(|name, _| Some(name) != oldest.as_ref());
    }
    all.insert(name.into(), pull.clone());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pull(register: &mut Register, name: &str, id: &str, now_ms: i64) -> Pull {
        let pull = next_pull(register, name, id.into(), now_ms);
        note_pull(register, name, &pull);
        pull
    }

    #[test]
    fn neither_a_slow_clock_nor_a_repeated_request_brings_an_old_image_back() {
        let mut register = Register::default();
        let first = pull(&mut register, "app", "old", 1000);
        pull(&mut register, "app", "new", 5);
        note_pull(&mut register, "app", &first);
        assert_eq!(register.images["app"].id, "new");
    }

    #[test]
    fn the_oldest_name_makes_room() {
        let mut register = Register::default();
        for number in 0..=MAX_NAMES {
            pull(
                &mut register,
                &format!("app:{}", MAX_NAMES - number),
                "id",
                number as i64,
            );
        }
        assert_eq!(register.images.len(), MAX_NAMES);
        assert!(!register.images.contains_key(&format!("app:{MAX_NAMES}")));
    }
}
