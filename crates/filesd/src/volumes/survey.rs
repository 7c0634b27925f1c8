//! Begins the record of a volume's changes before its copy has a connection.
//!
//! The image of a mirror's standby has all that a later sync writes. So its files need no comparison, and get only what the
//! record has noted since.

use super::census::Census;
use super::lead::Lead;
use super::rounds::READ_EVERY;
use super::steps::{Shape, Spot};
use super::tree::{Tree, reopen};
use crate::server::Server;
use dunlin_files::local::Inode;
use rustix::fs::OFlags;
use std::io;

/// A census whose record has each change from now on.
pub(super) fn survey(tree: Tree<'_>, server: &Server, lead: &Lead) -> io::Result<Census> {
    let mut census = Census::new(lead.blocker.clone())?;
    let all = census.take(tree, server, std::iter::empty())?.now;
    census.note_ranges(tree, lead.take_record());
    let regular = all
        .names
        .iter()
        .filter(|(_, file)| all.files[file].shape == Shape::Regular);
    for (count, (spot, file)) in regular.enumerate() {
        follow(&mut census, tree, spot, *file).map_err(|error| spot.blame(error))?;
        if count % READ_EVERY == 0 {
            lead.check_wanted()?;
            census.read_events();
        }
    }

    let is_of_volume = |file| all.files.contains_key(&file);
    census.record.find_mapped(&is_of_volume)?;
    // The sync will bring these writes to the copy.
    census.record.take(&is_of_volume)?;
    census.put(all);
    Ok(census)
}

/// A file that has lost this name stays without notes, so any event has it compared.
fn follow(census: &mut Census, tree: Tree<'_>, spot: &Spot, file: Inode) -> io::Result<()> {
    let Some((found, _, look)) = tree.find(spot)?.filter(|(_, present, _)| *present == file) else {
        return Ok(());
    };
    if look.shape == Shape::Regular && look.links != 1 {
        census.watch_file(&reopen(&found, OFlags::RDONLY)?)?;
    }
    census.record.follow(file, &found);
    Ok(())
}
