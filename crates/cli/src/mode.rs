//! The option `--mode` of `move` and `drain`.

use clap::ValueEnum;
use dunlin_proto::control::MoveMode;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Mode {
    /// As hybrid if the program would stall for its pages on this link, else as demand
    Auto,
    /// After the program runs on the new node; pages that it waits for come first
    Demand,
    /// Before the program stops, in several rounds
    Precopy,
    /// Before the program stops, once; pages that have changed since then come afterwards
    Hybrid,
}

impl Mode {
    /// The mode that the user demands. `None` if the source chooses.
    pub fn fixed(self) -> Option<MoveMode> {
        match self {
            Mode::Auto => None,
            Mode::Demand => Some(MoveMode::Demand),
            Mode::Precopy => Some(MoveMode::Precopy),
            Mode::Hybrid => Some(MoveMode::Hybrid),
        }
    }
}
