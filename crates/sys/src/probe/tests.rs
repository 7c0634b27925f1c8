use super::*;

/// dunlin runs on this kernel, so every attempt must succeed (as root).
#[test]
fn every_attempt_succeeds_on_a_suitable_kernel() {
    use Namespace::*;
    for of in [Pid, Mount, Ipc, Uts, Time, Net] {
        assert_eq!(namespace(of), Ok(()), "{of:?}");
    }
    assert_eq!(pid_steering(), Ok(true));
    assert!(user_faults().unwrap().write_protect);
    assert_eq!(pagemap_scan(), Ok(true));
    assert_eq!(seccomp_listener(), Ok(()));
    assert_eq!(executable_memfd(), Ok(()));
    assert_eq!(set_mm_map(), Ok(()));
    assert_eq!(pseudo_terminal(), Ok(()));
    assert_eq!(tracer_overrides_protections(), Ok(true));
    let traced = trace().unwrap();
    let fine = Ok(());
    assert_eq!((traced.seize, traced.xstate, traced.rseq), (fine, fine, fine));
    assert_eq!((traced.vm_read, traced.get_fd, traced.compare_fds), (fine, fine, fine));
}

/// Without privileges the kernel makes no PID namespace, and the attempt must say so.
#[test]
fn a_refusal_is_the_kernels_own_error() {
    let child = in_child(0, || {
        // SAFETY: changes the identity of this child only.
        let dropped = unsafe { libc::syscall(libc::SYS_setresuid, 65534, 65534, 65534) };
        let refused = namespace(Namespace::Pid) == Err(Errno(libc::EPERM));
        i32::from(dropped != 0 || !refused)
    });
    assert_eq!(exit_code(child.unwrap()), Ok(()));
}
