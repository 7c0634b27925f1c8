//! Makes a mapping again through the descriptor whose lock it keeps. The lock then outlasts a close(2), as before the move.
//!
//! A process that returns gets that description only in the freeze.

use super::add_mapping;
use crate::restore::Blank;
use dunlin_process::descriptors::{DescriptionKind, Kit};
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::FileRoot;
use dunlin_process::space::{Mapping, MappingKind};
use dunlin_sys::nr;
use dunlin_sys::script::Script;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

const PROT_EXEC: u32 = 4;

/// `all` has first addresses, each with a descriptor. The pages of the essence must be written afterwards.
pub fn keep_locks(blank: &Blank, all: &[(u64, i32)], kit: &Kit<'_>) -> Result<(), RestoreError> {
    let (tracee, mappings) = (&blank.tracee, &blank.image.space.mappings);
    for &(start, number) in all {
        let found = mappings.binary_search_by_key(&start, |it| it.start).ok();
        let Some(mapping) = found.map(|at| &mappings[at]).filter(|it| fits(blank, it, number, kit)) else {
            continue;
        };
        let mut script = Script::new(&tracee.foothold.arena);
        script.call("munmap", nr::MUNMAP, &[start, mapping.end - start]);
        add_mapping(&mut script, mapping, |_| number);
        tracee.run(tracee.host, script, "mapping a locked file")?;
        for (address, bytes) in blank
            .file_pages
            .range(start..mapping.end)
            .filter(|_| mapping.kind.is_copied())
        {
            let written = blank.memory.write_all_at(bytes, *address);
            written.during(tracee.pid, "writing pages of file mappings")?;
        }
    }
    Ok(())
}

/// Whether the descriptor can stand for the mapping's own. Code may have the patches of the stat shim by now.
fn fits(blank: &Blank, mapping: &Mapping, number: i32, kit: &Kit<'_>) -> bool {
    let (MappingKind::PrivateFile { file, .. } | MappingKind::SharedFile { file, .. }) = mapping.kind else {
        return false;
    };
    let file = &blank.image.space.files[file as usize];
    let is_same_file = match blank.files().at(number).map(|it| &it.kind) {
        // One that returns into a sandbox is of a mount outside.
        Some(DescriptionKind::Served(served)) => {
            let is_outside = |root: Arc<dyn FileRoot>| root.sandbox().is_some() && root.view().is_none();
            file.numbered().is_some() && served.root(&kit.files).is_ok_and(|it| !is_outside(it))
        }
        Some(DescriptionKind::Named(_)) => true,
        _ => false,
    };
    is_same_file && file.carried.is_none() && mapping.protection & PROT_EXEC == 0
}
