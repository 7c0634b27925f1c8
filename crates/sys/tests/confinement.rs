//! What a confined thread can and cannot do.

use dunlin_sys::confinement::{Profile, confine};
use dunlin_sys::rights::Rights;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

/// Calls with their first arguments. Linux rejects each of them too, but not with ENOSYS.
const FORBIDDEN: &[(i64, [i32; 3])] = &[
    (libc::SYS_execve, [0, 0, 0]),
    (libc::SYS_execveat, [-1, 0, 0]),
    (libc::SYS_clone, [libc::CLONE_SIGHAND, 0, 0]),
    (libc::SYS_clone, [libc::CLONE_THREAD | libc::CLONE_NEWNET, 0, 0]),
    (libc::SYS_clone3, [0, 0, 0]),
    (libc::SYS_unshare, [-1, 0, 0]),
    (libc::SYS_setns, [-1, 0, 0]),
    (libc::SYS_mount, [0, 0, 0]),
    (libc::SYS_fsopen, [0, 0, 0]),
    (libc::SYS_socket, [libc::AF_INET, -1, 0]),
    (libc::SYS_mmap, [0, 0, libc::PROT_READ | libc::PROT_EXEC]),
    (libc::SYS_mprotect, [1, 0, libc::PROT_EXEC]),
    (libc::SYS_ptrace, [-1, i32::MAX, 0]),
    (libc::SYS_kill, [i32::MAX, 0, 0]),
    (libc::SYS_tgkill, [i32::MAX, i32::MAX, 0]),
    (libc::SYS_ioctl, [-1, libc::TIOCSTI as i32, 0]),
    // BPF_PROG_LOAD
    (libc::SYS_bpf, [5, 0, 0]),
];

fn is_filtered(&(call, arguments): &(i64, [i32; 3])) -> bool {
    let [first, second, third] = arguments.map(i64::from);
    // SAFETY: each call has an invalid argument, and no pointer but null.
    let result = unsafe { libc::syscall(call, first, second, third, 0i64, 0i64, 0i64) };
    assert_eq!(result, -1, "{call}");
    std::io::Error::last_os_error().raw_os_error() == Some(libc::ENOSYS)
}

#[test]
fn a_confined_thread_acts_for_users_and_starts_nothing_but_threads() {
    assert_eq!(FORBIDDEN.iter().find(|it| is_filtered(it)), None);
    for profile in [Profile::FileService, Profile::ShmService] {
        let check = move || {
            assert_eq!(FORBIDDEN.iter().find(|it| !is_filtered(it)), None);
            let connects = !is_filtered(&(libc::SYS_connect, [-1, 0, 0]));
            assert_eq!(connects, profile == Profile::ShmService);

            let mut sets = capabilities(None).unwrap();
            sets.permitted |= CapabilitySet::NET_ADMIN;
            assert_eq!(set_capabilities(None, sets), Err(rustix::io::Errno::PERM));

            let nobody = Rights {
                user: 65534,
                group: 65534,
                groups: vec![65534],
                capabilities: 0,
            };
            let opens = || std::fs::File::open("/proc/self/auxv").is_ok();
            assert_eq!((nobody.lend(opens), opens()), (Ok(false), true));
        };
        let confined = std::thread::spawn(move || {
            confine(profile).unwrap();
            std::thread::spawn(check).join().unwrap();
        });
        confined.join().unwrap();
    }
}
