//! Each test has a process write in a way that one guard of the record exists for. `Trial::round` checks that no changed byte
//! is missed. Where a race cannot be forced, the call is held open instead, and the test checks that its file is compared.
//!
//! All pass on ext4 and XFS. Btrfs and overlayfs cannot hold some of the calls open.

use super::trial::{BLOCKS, Trial};
use crate::volumes::dirt::{BLOCK, Dirt};
use dunlin_sys::mutex::lock;

/// The writer's signature is in block 0.
fn exactly(blocks: impl IntoIterator<Item = u64>) -> Dirt {
    Dirt {
        blocks: blocks.into_iter().chain([0]).collect(),
        ..Dirt::default()
    }
}

fn from_block(block: u64) -> Dirt {
    Dirt {
        tail: Some(block * BLOCK),
        ..exactly([])
    }
}

/// `None` if the file is to be compared.
fn believed(dirt: Dirt) -> Option<Dirt> {
    (!dirt.is_unknown).then_some(dirt)
}

/// Runs a test that expects ranges. The counters of the record are hashed, so the call of any process on the machine may raise a
/// doubt. That is allowed, but not each time. A missed byte or a wrong range fails at once.
fn undisturbed(test: impl Fn() -> Option<()>) {
    assert!((0..8).any(|_| test().is_some()), "the file is always compared");
}

fn makes_all_doubtful(code: &str) -> bool {
    let mut trial = Trial::new();
    trial.writer.run(code);
    trial.take().1
}

#[test]
fn a_write_at_a_given_place_is_noted_exactly() {
    undisturbed(|| {
        let mut trial = Trial::new();
        assert_eq!(
            believed(trial.round("os.pwrite(a, data(), 5 * BLOCK + 1)"))?,
            exactly([5, 6])
        );
        assert_eq!(
            believed(trial.round("call(PWRITEV, a, placed(vector()), 1, 7 * BLOCK, 0)"))?,
            exactly([7])
        );
        assert_eq!(
            believed(trial.round("call(PWRITEV2, a, placed(vector()), 1, 9 * BLOCK, 0, 0)"))?,
            exactly([9])
        );
        assert_eq!(trial.take().0, [Dirt::default(), Dirt::default()]);
        Some(())
    });
}

#[test]
fn a_write_at_the_offset_is_noted_exactly() {
    undisturbed(|| {
        let mut trial = Trial::after("os.lseek(a, 5 * BLOCK, 0)");
        assert_eq!(believed(trial.round("os.write(a, data())"))?, exactly([5]));
        assert_eq!(
            believed(trial.round("os.writev(a, [data(), data()])"))?,
            exactly([6, 7])
        );
        assert_eq!(
            believed(trial.round("call(PWRITEV2, a, placed(vector()), 1, -1, 0, 0)"))?,
            exactly([8])
        );
        Some(())
    });
}

#[test]
fn an_append_is_noted_at_the_end_whatever_offset_it_names() {
    undisturbed(|| {
        let mut trial = Trial::after("log = os.open('a', os.O_WRONLY | os.O_APPEND)");
        let appends = [
            "os.write(log, data())",
            "os.pwrite(log, data(), BLOCK)",
            "call(PWRITEV2, a, placed(vector()), 1, BLOCK, 0, RWF_APPEND)",
            "call(PWRITEV2, a, placed(vector()), 1, -1, 0, RWF_APPEND)",
        ];
        for (block, code) in (BLOCKS..).zip(appends) {
            assert_eq!(believed(trial.round(code))?, exactly([block]), "{code}");
        }
        Some(())
    });
}

/// Linux before 6.9 refuses the flag, and writes nothing.
#[test]
fn rwf_noappend_overrides_o_append() {
    let mut trial = Trial::after("log = os.open('a', os.O_WRONLY | os.O_APPEND)");
    let [dirt, _] = trial.round_of_both("attempt(PWRITEV2, log, placed(vector()), 1, 5 * BLOCK, 0, RWF_NOAPPEND)");
    assert!(dirt.is_unknown || dirt == exactly([5]), "{dirt:?}");
}

#[test]
fn the_hole_before_a_write_beyond_the_end_is_noted() {
    undisturbed(|| {
        let dirt = Trial::new().round("os.pwrite(a, data(), 67 * BLOCK)");
        assert_eq!(believed(dirt)?, exactly(BLOCKS..68));
        Some(())
    });
}

#[test]
fn a_write_is_noted_when_it_ends() {
    undisturbed(|| {
        let mut trial = Trial::new();
        trial.round_of_both("write = stalled(PWRITEV, a, 5 * BLOCK)");
        assert_eq!(believed(trial.round("write.end()"))?, exactly([5]));
        Some(())
    });
}

#[test]
fn a_failed_write_may_have_written_a_part() {
    let [dirt, _] = Trial::new().round_of_both("assert attempt(18, a, 1, BLOCK, 5 * BLOCK) == -1");
    assert!(dirt.is_unknown);
}

#[test]
fn a_file_that_is_cut_and_grows_again_is_noted_from_the_cut() {
    undisturbed(|| {
        let mut trial = Trial::new();
        let dirt = trial.round("os.ftruncate(a, 9 * BLOCK); os.ftruncate(a, 64 * BLOCK)");
        assert_eq!(believed(dirt)?, from_block(9));
        assert_eq!(
            believed(trial.round("os.ftruncate(a, 70 * BLOCK)"))?,
            from_block(BLOCKS)
        );
        Some(())
    });
}

#[test]
fn each_way_to_open_with_o_trunc_is_noted() {
    undisturbed(|| {
        let mut trial = Trial::after("name = placed(b'a')");
        for code in [
            "os.open('a', os.O_WRONLY | os.O_TRUNC)",
            "os.open('a', os.O_RDONLY | os.O_TRUNC)",
            "call(2, name, os.O_WRONLY | os.O_TRUNC)",
            "call(85, name, 0o600)",
            "call(437, -100, name, placed(struct.pack('3Q', os.O_WRONLY | os.O_TRUNC, 0, 0)), 24)",
        ] {
            trial.round("os.pwrite(a, data(), 5 * BLOCK)");
            assert_eq!(believed(trial.round(code))?, from_block(0), "{code}");
        }
        Some(())
    });
}

#[test]
fn truncation_by_name_makes_all_files_doubtful() {
    assert!(makes_all_doubtful("os.truncate('a', BLOCK)"));
    assert!(makes_all_doubtful("call32(92, low(b'a'), BLOCK)"));
    assert!(makes_all_doubtful("call32(193, low(b'a'), BLOCK, 0)"));
}

/// Not each file system has each mode. A call that fails is noted too.
#[test]
fn fallocate_is_noted_as_far_as_it_moves_bytes() {
    undisturbed(|| {
        let mut trial = Trial::new();
        let mut fallocate = |mode: u32, block: u64| {
            let [dirt, _] = trial.round_of_both(&format!("attempt(285, a, {mode}, {block} * BLOCK, 2 * BLOCK)"));
            dirt
        };
        let [punch, zero, collapse, insert] = [0x03, 0x10, 0x08, 0x20];
        assert_eq!(believed(fallocate(punch, 5))?, exactly([5, 6]));
        assert_eq!(believed(fallocate(zero, 9))?, exactly([9, 10]));
        assert_eq!(believed(fallocate(0, BLOCKS))?, exactly([BLOCKS, BLOCKS + 1]));
        assert_eq!(believed(fallocate(collapse, 20))?, from_block(20));
        assert_eq!(believed(fallocate(insert, 30))?, from_block(30));
        Some(())
    });
}

#[test]
fn a_copy_within_the_kernel_has_its_target_compared() {
    undisturbed(|| {
        let mut trial = Trial::after("source, sink = os.pipe()");
        for code in [
            "os.copy_file_range(b, a, BLOCK, BLOCK, 5 * BLOCK)",
            "os.lseek(a, 7 * BLOCK, 0); os.sendfile(a, b, BLOCK, BLOCK)",
            "os.write(sink, data()); os.splice(source, a, BLOCK, None, 9 * BLOCK)",
            "attempt(16, a, 0x4020940d, placed(struct.pack('4Q', b, BLOCK, BLOCK, 11 * BLOCK)))  # FICLONERANGE",
            "attempt(16, a, 0x40049409, b)  # FICLONE",
            "attempt(16, a, 0x40809440, placed(bytes(128)))  # BTRFS_IOC_ENCODED_WRITE",
        ] {
            let [target, source] = trial.round_of_both(code);
            assert!(target.is_unknown, "{code}");
            assert_eq!(believed(source)?, exactly([]), "{code}");
        }
        Some(())
    });
}

/// The second file is named in a structure, and changes too.
#[test]
fn an_exchange_of_extents_makes_all_files_doubtful() {
    let ext4 = "attempt(16, a, 0xc028660f, placed(struct.pack('2I4Q', 0, b, 0, 0, 4, 0)))";
    let xfs = "attempt(16, a, 0x40285881, placed(struct.pack('2I4Q', b, 0, 0, BLOCK, BLOCK, 0)))";
    assert!(makes_all_doubtful(ext4));
    assert!(makes_all_doubtful(xfs));
}

#[test]
fn a_write_that_waits_for_a_shared_offset_is_noted_where_it_lands() {
    undisturbed(|| {
        let dirt = Trial::after("os.lseek(a, 5 * BLOCK, 0)").round(
            "read = stalled(READV, a, length=3 * BLOCK)
        write = blocked(1, a, placed(data()), BLOCK)
        read.end(); write.join()",
        );
        assert_eq!(believed(dirt)?, exactly(5..9));
        Some(())
    });
}

#[test]
fn a_seek_of_another_process_during_a_write_is_noticed() {
    let dirt = Trial::after("os.lseek(a, 40 * BLOCK, 0)").round(
        "read = stalled(READV, a)
        seek = in_child(lambda: os.lseek(a, 5 * BLOCK, 0)); await_blocked(seek, 8)
        write = blocked(1, a, placed(data()), BLOCK)
        read.end(); finish(seek); write.join()",
    );
    assert!(dirt.is_unknown);
}

#[test]
fn a_write_beside_a_splice_that_will_store_the_offset_is_not_believed() {
    let dirt = Trial::after("source, sink = os.pipe(); os.lseek(a, 5 * BLOCK, 0)").round(
        "blocked(275, source, 0, a, 0, BLOCK, 0)
        os.write(a, data())",
    );
    assert!(dirt.is_unknown);
}

#[test]
fn a_write_beside_an_append_that_will_store_the_offset_is_not_believed() {
    let dirt = Trial::new().round(
        "append = stalled(PWRITEV2, a, -1, RWF_APPEND)
        write = blocked(1, a, placed(data()), BLOCK)
        append.end(); write.join()",
    );
    assert!(dirt.is_unknown);
}

#[test]
fn a_write_that_loses_o_append_on_its_way_is_noticed() {
    for call in ["WRITEV", "PWRITEV"] {
        let dirt =
            Trial::after("os.lseek(a, 5 * BLOCK, 0); fcntl.fcntl(a, fcntl.F_SETFL, os.O_APPEND)").round(&format!(
                "write = stalled({call}, a, 5 * BLOCK)
            fcntl.fcntl(a, fcntl.F_SETFL, 0)
            write.end()"
            ));
        assert!(dirt.is_unknown, "{call}");
    }
}

/// The descriptor has the same file at both ends of the call, and the kernel may have found another in between.
#[test]
fn a_write_whose_descriptor_is_replaced_and_restored_is_not_believed() {
    let mut trial = Trial::after("spare = os.dup(a)");
    for replacement in [
        "os.dup2(b, a); os.dup2(spare, a)",
        "call(292, b, a, 0); call(292, spare, a, 0)",
        "os.close(a); assert fcntl.fcntl(spare, fcntl.F_DUPFD, a) == a",
        "call(436, a, a, 0); assert fcntl.fcntl(spare, fcntl.F_DUPFD, a) == a",
    ] {
        let dirt = trial.round(&format!(
            "write = stalled(PWRITEV, a, 5 * BLOCK); {replacement}; write.end()"
        ));
        assert!(dirt.is_unknown, "{replacement}");
    }
}

#[test]
fn the_close_of_another_descriptor_raises_no_doubt() {
    undisturbed(|| {
        let dirt = Trial::new().round("write = stalled(PWRITEV, a, 5 * BLOCK); os.close(os.dup(a)); write.end()");
        assert_eq!(believed(dirt)?, exactly([5]));
        Some(())
    });
}

/// No event tells which file such a call has cut. The stalled write has the lock of the inode.
#[test]
fn a_truncation_whose_descriptor_is_replaced_makes_all_files_doubtful() {
    assert!(makes_all_doubtful(
        "write = Stall(data(PAGE)); write.begin(18, os.open('a', os.O_WRONLY), write.page, PAGE, 0)
        cut = blocked(77, a, BLOCK)
        os.dup2(b, a); write.end(); cut.join()"
    ));
}

#[test]
fn a_write_that_is_older_than_the_record_has_its_file_compared() {
    let dirt = Trial::after("write = stalled(PWRITEV, a, 5 * BLOCK)").round("write.end()");
    assert!(dirt.is_unknown);
}

/// A freeze ends such calls.
#[test]
fn an_older_call_that_has_only_waited_raises_no_doubt() {
    undisturbed(|| {
        let mut trial = Trial::after(
            "signal.signal(signal.SIGUSR1, lambda *_: None)
        source, sink = os.pipe(); os.write(sink, bytes(fcntl.fcntl(sink, fcntl.F_GETPIPE_SZ)))
        write = blocked(1, sink, placed(b'x'), 1)",
        );
        let [dirt, _] = trial.round_of_both("signal.pthread_kill(write.ident, signal.SIGUSR1); write.join()");
        assert_eq!(believed(dirt)?, exactly([]));
        Some(())
    });
}

#[test]
fn writers_in_other_processes_and_pid_namespaces_are_noted_exactly() {
    undisturbed(|| {
        let mut trial =
            Trial::after("write = lambda block: finish(in_child(lambda: os.pwrite(a, data(), block * BLOCK)))");
        assert_eq!(believed(trial.round("write(5)"))?, exactly([5]));
        let dirt = trial.round("finish(in_child(lambda: (call(272, 0x20000000), write(7))))  # CLONE_NEWPID");
        assert_eq!(believed(dirt)?, exactly([7]));
        Some(())
    });
}

#[test]
fn a_written_file_without_notes_is_compared() {
    let mut trial = Trial::without_notes();
    assert!(trial.round("os.pwrite(a, data(), 5 * BLOCK)").is_unknown);
    trial.note_ranges();
    assert!(trial.round("os.pwrite(a, data(), 5 * BLOCK)").is_unknown);
}

#[test]
fn an_event_whose_process_has_left_no_note_has_its_file_compared() {
    let mut trial = Trial::without_notes();
    trial.note_ranges();
    trial
        .writer
        .run("finish(in_child(lambda: os.pwrite(a, data(), 5 * BLOCK)))");
    let (file, opened) = &trial.files[0];
    assert!(trial.record.follow(*file, opened));
    assert!(trial.round("").is_unknown);
}

#[test]
fn a_mere_close_changes_nothing() {
    undisturbed(|| {
        let [dirt, _] = Trial::new().round_of_both("finish(in_child(lambda: os.close(os.open('a', os.O_WRONLY))))");
        assert_eq!(believed(dirt)?, exactly([]));
        Some(())
    });
}

#[test]
fn a_file_with_a_shared_mapping_is_compared_in_each_round() {
    let map = "memory = mmap.mmap(a, 0)";
    for (before, during) in [(map, ""), ("", map)] {
        let mut trial = Trial::after(before);
        trial.writer.run(during);
        for _ in 0..3 {
            assert!(trial.round("memory[5 * BLOCK:6 * BLOCK] = data()").is_unknown);
        }
    }
}

#[test]
fn a_mapping_that_becomes_writable_later_counts() {
    let map = "at = call(9, 0, 64 * BLOCK, mmap.PROT_READ, mmap.MAP_SHARED, a, 0)";
    for (before, during) in [(map, ""), ("", map)] {
        let mut trial = Trial::after(before);
        trial.round_of_both(during);
        let dirt = trial.round("call(10, at, 64 * BLOCK, 3); ctypes.memmove(at + 5 * BLOCK, data(), BLOCK)");
        assert!(dirt.is_unknown);
    }
}

#[test]
fn a_mapping_that_cannot_write_to_the_file_does_not_count() {
    undisturbed(|| {
        let maps =
            "kept += mmap.mmap(a, 0, mmap.MAP_PRIVATE), mmap.mmap(os.open('a', os.O_RDONLY), 0, prot=mmap.PROT_READ)";
        let [dirt, _] = Trial::after(maps).round_of_both(maps);
        assert_eq!(believed(dirt)?, exactly([]));
        Some(())
    });
}

#[test]
fn requests_of_linux_aio_are_noted() {
    undisturbed(|| {
        let [first, second] =
            Trial::new().round_of_both("submit(request(a, 5 * BLOCK), request(b, 7 * BLOCK), request(a, 9 * BLOCK))");
        assert_eq!(believed(first)?, exactly([5, 9]));
        assert_eq!(believed(second)?, exactly([7]));
        let dirt = Trial::new().round("submit(request(a, 5 * BLOCK, placed(vector(3 * BLOCK))))");
        assert_eq!(believed(dirt)?, from_block(5));
        let dirt = Trial::new().round("submit(request(a, 5 * BLOCK, flags=RWF_APPEND))");
        assert!(believed(dirt)?.tail.is_some());
        Some(())
    });
}

#[test]
fn a_request_counts_when_it_is_submitted() {
    undisturbed(|| {
        let mut trial = Trial::new();
        trial.round_of_both("write = submit_stalled(a, 5 * BLOCK)");
        assert_eq!(believed(trial.round("write.end()"))?, from_block(5));
        Some(())
    });
}

#[test]
fn a_batch_of_requests_that_is_too_long_to_read_has_its_files_compared() {
    // Without a signature, no event tells of the file either.
    let dirt = Trial::after("signed.pop(0)").round("submit(*[request(b, BLOCK)] * 64, request(a, 5 * BLOCK))");
    assert!(dirt.is_unknown);
}

#[test]
fn a_request_that_is_not_in_memory_has_its_files_compared() {
    let dirt = Trial::new().round("stall = Stall(request(a, 5 * BLOCK)); stall.begin(*submission(stall.page)).end()");
    assert!(dirt.is_unknown);
}

/// The kernel looks the second descriptor up when the first request is done.
#[test]
fn a_request_whose_descriptor_is_replaced_has_its_files_compared() {
    let dirt = Trial::after("other = os.dup(b)").round(
        "stall = Stall(vector())
        stall.begin(*submission(placed(request(b, BLOCK, stall.page)), placed(request(other, 5 * BLOCK))))
        os.dup2(a, other); stall.end()",
    );
    assert!(dirt.is_unknown);
}

#[test]
fn a_request_that_is_older_than_the_record_has_its_file_compared() {
    let dirt = Trial::after("write = submit_stalled(a, 5 * BLOCK)").round("write.end()");
    assert!(dirt.is_unknown);
}

/// Linux AIO causes no event.
#[test]
fn a_request_is_noted_if_its_file_is_followed_during_its_call() {
    undisturbed(|| {
        let mut trial = Trial::without_notes();
        trial.note_ranges();
        trial.writer.run("write = submit_stalled(a, 5 * BLOCK)");
        trial.follow();
        assert!(believed(trial.round("write.end()"))?.tail.is_some());
        Some(())
    });
}

#[test]
fn a_batch_for_several_files_makes_all_doubtful_if_one_is_followed_during_its_call() {
    undisturbed(|| {
        let mut trial = Trial::without_notes();
        trial.note_ranges();
        trial.writer.run(
            "stall = Stall(vector())
            stall.begin(*submission(placed(request(b, BLOCK, stall.page)), placed(request(a, 5 * BLOCK))))",
        );
        trial.follow();
        trial.writer.run("stall.end()");
        let (dirt, is_incomplete) = trial.take();
        // After a doubt about the descriptors, each file that the writer has open is compared instead.
        assert!(is_incomplete || dirt.iter().all(|it| it.is_unknown), "{dirt:?}");
        is_incomplete.then_some(())
    });
}

/// A read that waits for its buffer stands in for a write that waits for the disk. ext4 and XFS have one count for both.
const DIRECT_REQUEST: &str =
    "direct = Stall(b''); direct.begin(17, os.open('a', os.O_RDONLY | os.O_DIRECT), direct.page, PAGE, 40 * BLOCK)";

#[test]
fn requested_ranges_are_read_until_no_direct_request_is_under_way() {
    let mut trial = Trial::new();
    trial.writer.run("submit(request(a, 5 * BLOCK))");
    trial.writer.run(DIRECT_REQUEST);
    let has_block = |trial: &mut Trial| trial.take().0[0].blocks.contains(&5);
    assert!(has_block(&mut trial) && has_block(&mut trial));
    trial.writer.run("direct.end()");
    assert!(has_block(&mut trial));
    assert!(!has_block(&mut trial));
}

#[test]
fn a_file_is_compared_until_the_direct_requests_from_before_the_record_have_ended() {
    let mut trial = Trial::after(DIRECT_REQUEST);
    assert!(trial.take().0[0].is_unknown);
    trial.writer.run("direct.end()");
    assert!(trial.take().0[0].is_unknown);
    assert_eq!(trial.take().0[0], Dirt::default());
}

#[test]
fn the_files_of_a_process_with_an_io_uring_are_compared() {
    assert!(Trial::new().round("Ring().write(a, 5 * BLOCK)").is_unknown);
    assert!(Trial::new().round_of_both("Ring(polls=True)")[0].is_unknown);
}

#[test]
fn an_io_uring_from_before_the_record_needs_no_call_to_be_noticed() {
    let mut trial = Trial::after("ring = Ring(polls=True); ring.write(a, BLOCK)");
    assert!(trial.round("ring.write(a, 5 * BLOCK, enters=False)").is_unknown);
}

/// The writer keeps no descriptor by which a round could find `a`.
const WITHOUT_DESCRIPTORS: &str = "for file in a, signed.pop(0): os.close(file)";

/// The child has no ring when the record begins.
#[test]
fn a_file_that_was_written_by_io_uring_is_compared_after_it_is_closed() {
    let mut trial = Trial::after(&format!(
        "{WITHOUT_DESCRIPTORS}
        ring = Ring()
        def write(): a = os.open('a', os.O_WRONLY); os.pwrite(a, b'x', 0); ring.write(a, 5 * BLOCK); os.close(a)"
    ));
    assert!(trial.round("write()").is_unknown);
    assert!(trial.round("finish(in_child(write))").is_unknown);
}

/// The doubt of a call comes after its event. So an earlier round may have taken that event for explained.
#[test]
fn all_that_a_process_has_written_is_compared_when_it_turns_out_to_be_blind() {
    let mut trial = Trial::after(WITHOUT_DESCRIPTORS);
    trial.round("a = os.open('a', os.O_WRONLY); os.pwrite(a, data(), 5 * BLOCK); os.close(a)");
    assert!(trial.round_of_both("Ring()")[0].is_unknown);
}

#[test]
fn the_files_of_a_process_that_makes_32_bit_calls_are_compared() {
    let dirt = Trial::new().round("call32(181, a, low(data()), BLOCK, 5 * BLOCK, 0)");
    assert!(dirt.is_unknown);
}

#[test]
fn a_32_bit_mapping_makes_all_files_doubtful_although_its_process_has_ended() {
    assert!(makes_all_doubtful(
        "finish(in_child(lambda: call32(192, low(b''), BLOCK, 3, mmap.MAP_SHARED | 0x10, a, 0)))  # MAP_FIXED"
    ));
}

#[test]
fn the_files_of_an_older_aio_context_are_compared_where_requests_are_not_counted() {
    let mut trial = Trial::without_notes();
    trial.writer.run("submit(request(a, 5 * BLOCK))");
    trial.note_ranges_like(&std::fs::File::open("/proc").unwrap().into());
    trial.follow();
    assert!(trial.take().0[0].is_unknown);
}

#[test]
fn a_full_queue_of_notes_makes_all_files_doubtful() {
    let mut trial = Trial::new();
    let notes = trial.record.notes.clone().unwrap();
    let reader = lock(&notes);
    trial.writer.run("for _ in range(160 << 10): os.pwrite(a, b'x', 0)");
    drop(reader);
    assert!(trial.take().1);
}

#[test]
fn a_full_queue_of_events_makes_all_files_doubtful() {
    assert!(makes_all_doubtful(
        "most = int(open('/proc/sys/fs/fanotify/max_queued_events').read())
        for name in range(most + 1): os.close(os.open(str(name), os.O_WRONLY | os.O_CREAT))"
    ));
}

#[test]
fn too_many_blocks_are_not_listed() {
    let [dirt, _] = Trial::new().round_of_both("call(285, a, 3, 0, 1 << 40)  # FALLOC_FL_PUNCH_HOLE");
    assert!(dirt.is_unknown && dirt.blocks.is_empty());
}
