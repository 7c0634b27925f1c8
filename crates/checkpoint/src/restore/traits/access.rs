//! Runs calls of a blank for which a file server checks the caller's rights.

use crate::restore::blank::Blank;
use dunlin_process::error::{During, RestoreError};
use dunlin_process::files::FileRef;
use dunlin_sys::nr;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::script::Script;

impl Blank {
    /// Runs calls that need access to `file`. A blank is root until it gets its credentials, and an NFS server may take
    /// root for nobody. So after a failure there, the calls run again with the file-system IDs of the process.
    pub(in crate::restore) fn run_with_access(
        &self,
        file: &FileRef,
        what: &'static str,
        add_calls: impl Fn(&mut Script<'_>),
    ) -> Result<(), RestoreError> {
        let (tracee, traits) = (&self.tracee, &self.image.traits);
        let mut script = Script::new(&tracee.foothold.arena);
        add_calls(&mut script);
        match tracee.run(tracee.host, script, what) {
            Err(_) if file.is_cached() && !tracee.has_own_users() => {}
            done => return done,
        }
        let own = ProcDir::process(tracee.host).status().during(tracee.pid, what)?;
        let add_ids = |script: &mut Script<'_>, user: u32, group: u32, groups: &[u32]| {
            let list: Vec<u8> = groups.iter().flat_map(|group| group.to_le_bytes()).collect();
            let list = script.bytes(&list);
            script.attempt("setgroups", nr::SETGROUPS, &[groups.len() as u64, list.address]);
            script.attempt("setfsgid", nr::SETFSGID, &[group.into()]);
            script.attempt("setfsuid", nr::SETFSUID, &[user.into()]);
        };
        let mut script = Script::new(&tracee.foothold.arena);
        add_ids(&mut script, traits.uids[3], traits.gids[3], &traits.groups);
        add_calls(&mut script);
        let done = tracee.run(tracee.host, script, what);
        let mut script = Script::new(&tracee.foothold.arena);
        add_ids(&mut script, own.uids[3], own.gids[3], &own.groups);
        done.and(tracee.run(tracee.host, script, what))
    }
}
