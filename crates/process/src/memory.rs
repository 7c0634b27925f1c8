//! Reads the memory of a process: its mappings, and which of their pages have changed.

pub mod aio;
pub mod code;
pub mod contents;
pub mod dirty;
pub mod edits;
pub mod forked;
pub mod frames;
pub mod hugepages;
pub mod ldt;
pub mod lendable;
pub mod listing;
pub mod marks;
mod pinned;
pub mod protection;
pub mod runs;
pub mod shared;
pub mod space;
pub mod system_v;
pub mod working_set;
