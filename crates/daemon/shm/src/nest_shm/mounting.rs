//! Gives the nest its shm service, or finds the one of an earlier daemon.

use dunlin_files::shm::service::{ShmMount, Site};
use dunlin_files::shm::store::Store;
use dunlin_nest::{Nest, Record, shm};
use dunlin_sys::procfs::ProcDir;
use rustix::fs::{self, AtFlags, Mode, OFlags, ResolveFlags, StatxFlags};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

/// The tmpfs of a nest that has the service. Its descriptor is the root directory.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoreRecord {
    /// The devices that lie below the present service: the store's, and those of services that were killed.
    covered: Vec<u64>,
}

impl Record for StoreRecord {
    const KIND: &'static str = "shm-store";
    const VERSION: u16 = 1;
}

const KEY: &str = "store";

/// A running service.
pub(super) struct Service {
    pub mount: ShmMount,
    /// The other devices by which mappings can show the files of the store.
    pub covered: Vec<u64>,
}

/// The tmpfs of the nest's /dev/shm, and its service unless the nest is a native one.
pub(super) fn open(nest: &Nest, exe: &Path, state_dir: &Path) -> io::Result<(Store, Option<Service>)> {
    let open = |how| {
        fs::openat2(
            nest.root(),
            shm::DIRECTORY,
            how | OFlags::CLOEXEC,
            Mode::empty(),
            ResolveFlags::IN_ROOT,
        )
    };
    let shelf = nest.shelf::<StoreRecord>();
    let (mut record, store) = match shelf.get(KEY)? {
        Some(mut kept) => (kept.record, Store(kept.fds.pop().ok_or(io::ErrorKind::InvalidData)?)),
        None => (StoreRecord::default(), Store(open(OFlags::DIRECTORY)?)),
    };
    if fs::fgetxattr(&store.0, shm::IS_STORE, &mut [0u8; 0][..]).is_err() {
        return Ok((store, None));
    }
    let top = open(OFlags::PATH)?;
    let mount = ShmMount::meet(top.try_clone()?).or_else(|error| {
        if error.kind() == io::ErrorKind::NotConnected {
            tracing::error!("the shm service was killed: programs have lost their descriptors in /dev/shm");
        }
        let stat = fs::statx(
            &top,
            "",
            AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
            StatxFlags::empty(),
        )?;
        record.covered.push(fs::makedev(stat.stx_dev_major, stat.stx_dev_minor));
        shelf.keep(KEY, &record, &[store.0.as_fd()])?;
        let mounts = File::open(ProcDir::process(nest.init_pid()).path("ns/mnt"))?;
        let site = Site {
            exe,
            state_dir,
            cgroup: nest.cgroup(),
            init: nest.init(),
            mounts: mounts.as_fd(),
        };
        ShmMount::make(&site, &store, &top)
    })?;
    Ok((
        store,
        Some(Service {
            mount,
            covered: record.covered,
        }),
    ))
}
