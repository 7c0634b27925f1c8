//! What a stopped process's arena tells the next daemon, if this one dies.

use super::trap::Trap;
use dunlin_sys::foothold::Foothold;
use dunlin_sys::script::NOTE_WORDS;

/// The data about the whole process. The arena also has data about each thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Note {
    /// Whether the action for SIGTRAP must be restored when the process is released.
    pub trap: Trap,
    /// The action for SIGTRAP, as the words of rt_sigaction(2).
    pub action: [u64; 4],
    /// Whether the process is a copy that is being restored here and has never run.
    pub blank: bool,
}

impl Note {
    /// The note for a process that runs here. `actions` is its table of signal actions.
    pub fn source(trap: Trap, actions: &[[u64; 4]]) -> Note {
        Note {
            trap,
            action: actions.get(4).copied().unwrap_or_default(),
            blank: false,
        }
    }

    /// The note for a process that is being restored. `actions` is the table of signal actions that it will have.
    pub fn blank(actions: &[[u64; 4]]) -> Note {
        Note {
            blank: true,
            ..Note::source(Trap::of(actions), actions)
        }
    }

    /// Writes the note to the arena.
    pub fn leave(&self, foothold: &Foothold) {
        let [handler, flags, restorer, mask] = self.action;
        let (ignored, blank) = (u64::from(self.trap.is_ignored()), u64::from(self.blank));
        foothold
            .arena
            .note([ignored, handler, flags, restorer, mask, blank, 0, 0]);
    }

    /// Reads the note from the arena.
    pub fn of(foothold: &Foothold) -> Note {
        let [ignored, handler, flags, restorer, mask, blank, ..]: [u64; NOTE_WORDS] = foothold.arena.noted();
        Note {
            trap: Trap::known(ignored != 0),
            action: [handler, flags, restorer, mask],
            blank: blank != 0,
        }
    }

    /// A table of signal actions that is correct for SIGTRAP only.
    pub fn actions(&self) -> Vec<[u64; 4]> {
        vec![self.action; 5]
    }
}
