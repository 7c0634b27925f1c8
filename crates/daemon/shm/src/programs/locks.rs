//! Finds and takes the locks that programs of this node have on a file.

use super::{Programs, file_at, open_files};
use dunlin_process::memory::shared::Memory;
use dunlin_sys::description_locks::requests::Request;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::procfs::fdinfo::{FdInfo, Lock};
use dunlin_sys::restart::ERESTARTSYS;
use dunlin_tasks::calls::Call;
use rustix::io::Errno;

impl Programs {
    /// The file whose lock a call asks for.
    pub fn file_to_lock(call: &Call, host: i32) -> Option<Memory> {
        file_at(host, call.number(0) as i32)
    }

    /// The locks of all programs on a file.
    pub fn locks_on(&self, memory: Memory) -> Vec<Lock> {
        let of_process = |(_, host)| {
            let info =
                move |(number, _)| FdInfo::parse(&ProcDir::process(host).text(&format!("fdinfo/{number}")).ok()?).ok();
            open_files(host).filter(move |it| it.1 == memory).filter_map(info)
        };
        self.all()
            .into_iter()
            .flat_map(of_process)
            .flat_map(|it| it.locks)
            .collect()
    }

    /// Has the caller ask this kernel for its lock without a wait. One that wants to wait repeats its call after a refusal.
    pub fn try_lock(&self, call: &Call, host: i32, request: Request) -> Result<(), Errno> {
        let made = self.make_call(call, host, |thread| {
            let result = thread.attempt(call.nr, &[call.number(0), request.at_once, call.number(2)])?;
            let is_refused = result == -i64::from(Errno::AGAIN.raw_os_error());
            Ok(if is_refused && request.waits {
                ERESTARTSYS
            } else {
                result
            })
        });
        made.map_err(|_| Errno::NOLCK)
    }
}
