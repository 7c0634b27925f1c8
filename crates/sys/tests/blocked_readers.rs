//! The reads of other threads end all together, and lose nothing.

use dunlin_sys::blocked_readers::{end_reads, prepare};
use std::io::{Read, Write};
use std::os::fd::AsRawFd;

#[test]
fn reads_end_together_or_not_at_all_and_no_byte_is_lost() {
    const READERS: usize = 3;
    const BYTES: usize = 20;
    prepare().unwrap();
    let (pipe, writer) = std::io::pipe().unwrap();
    let count_bytes = || {
        let mut count = 0;
        loop {
            match (&pipe).read(&mut [0]).map_err(|it| it.raw_os_error()) {
                Ok(1) => count += 1,
                Err(Some(libc::ENODEV)) => return count,
                other => panic!("{other:?}"),
            }
        }
    };
    std::thread::scope(|scope| {
        // A failed assertion closes it, which ends the readers.
        let mut writer = writer;
        let readers = [(); READERS].map(|()| scope.spawn(count_bytes));
        let mut sent = 0;
        while sent < BYTES {
            assert!(readers.iter().all(|it| !it.is_finished()));
            assert!(!end_reads(pipe.as_raw_fd(), READERS + 1, || true));
            assert!(!end_reads(pipe.as_raw_fd(), READERS, || {
                sent += writer.write(b"x").unwrap();
                false
            }));
        }
        while !end_reads(pipe.as_raw_fd(), READERS, || rustix::io::ioctl_fionread(&pipe) == Ok(0)) {}
        assert_eq!(readers.map(|it| it.join().unwrap()).iter().sum::<usize>(), BYTES);
    });
}
