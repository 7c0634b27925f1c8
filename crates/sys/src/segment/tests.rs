use super::*;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

fn memory(pages: u64) -> SegmentMemory {
    let file = crate::shared::make(pages * PAGE).unwrap();
    SegmentMemory::over(file, pages * PAGE, SegmentMemory::pipe().unwrap()).unwrap()
}

#[test]
fn pages_come_and_go() {
    let memory = memory(4);
    assert!(!memory.has(1));
    assert!(memory.install(1, &[7; PAGE_BYTES]).unwrap());
    assert!(!memory.install(1, &[8; PAGE_BYTES]).unwrap());
    assert!(memory.has(1) && !memory.has(0) && !memory.has(2));
    let kept = crate::shared::make(4 * PAGE).unwrap();
    memory.take(1, &kept).unwrap();
    assert!(!memory.has(1));
    assert_eq!(page_of(&kept, 1), [7; PAGE_BYTES]);
    assert!(memory.zero(1).unwrap() && memory.has(1));
    kept.write_all_at(&[7; PAGE_BYTES], 3 * PAGE).unwrap();
    memory.take(3, &kept).unwrap();
    assert_eq!(page_of(&kept, 3), [0; PAGE_BYTES]);
}

#[test]
fn a_page_that_was_being_taken_is_somewhere() {
    let (memory, kept) = (memory(2), crate::shared::make(2 * PAGE).unwrap());
    memory.install(1, &[7; PAGE_BYTES]).unwrap();
    assert!(!memory.finish_taking(1, &kept).unwrap());
    let mut at = PAGE;
    let spliced = splice(
        memory.file(),
        Some(&mut at),
        &memory.writer,
        None,
        PAGE_BYTES,
        SpliceFlags::empty(),
    );
    assert_eq!(spliced, Ok(PAGE_BYTES));
    assert!(memory.finish_taking(1, &kept).unwrap());
    assert!(memory.finish_taking(1, &kept).unwrap());
    assert_eq!(page_of(&kept, 1), [7; PAGE_BYTES]);
}

fn page_of(file: &File, page: u64) -> Page {
    let mut content = [0; PAGE_BYTES];
    file.read_exact_at(&mut content, page * PAGE).unwrap();
    content
}

/// Two threads write to a page that is taken out and put back all the time. Each write is counted.
#[test]
fn no_write_is_lost_when_a_page_is_taken() {
    const ROUNDS: usize = 20_000;
    let (memory, kept) = (memory(1), crate::shared::make(PAGE).unwrap());
    memory.zero(0).unwrap();
    let flags = MapFlags::SHARED;
    // SAFETY: a new mapping of one page, which stays until the test ends.
    let at = unsafe {
        mmap(
            std::ptr::null_mut(),
            PAGE_BYTES,
            ProtFlags::READ | ProtFlags::WRITE,
            flags,
            memory.file(),
            0,
        )
    };
    let at = at.unwrap() as u64;
    let uffd = Uffd::create().unwrap();
    uffd.negotiate(Features::MISSING_SHMEM).unwrap();
    uffd.register(at, PAGE, Watch::MISSING).unwrap();
    let is_over = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..2u64)
            .map(|word| {
                let is_over = &is_over;
                scope.spawn(move || {
                    // SAFETY: the page is mapped, and each thread has a word of its own.
                    let word = unsafe { AtomicU64::from_ptr((at + 8 * word) as *mut u64) };
                    let mut count = 0u64;
                    while !is_over.load(Ordering::Relaxed) {
                        word.fetch_add(1, Ordering::Relaxed);
                        count += 1;
                    }
                    count
                })
            })
            .collect();
        for _ in 0..ROUNDS {
            memory.take(0, &kept).unwrap();
            assert!(memory.install(0, &page_of(&kept, 0)).unwrap());
            uffd.wake(at, PAGE).unwrap();
        }
        is_over.store(true, Ordering::Relaxed);
        writers
            .into_iter()
            .map(|writer| writer.join().unwrap())
            .collect::<Vec<_>>()
    });
    let content = memory.read(0).unwrap();
    let word = |index: usize| u64::from_ne_bytes(content[8 * index..][..8].try_into().unwrap());
    assert_eq!([word(0), word(1)], written[..]);
    // SAFETY: mapped above.
    unsafe { munmap(at as *mut _, PAGE_BYTES).unwrap() };
}
