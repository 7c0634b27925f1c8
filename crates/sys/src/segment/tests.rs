use super::*;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

fn memory(pages: u64) -> SegmentMemory {
    let file = crate::shared::make(pages * PAGE).unwrap();
    SegmentMemory::over(file, pages * PAGE, SegmentMemory::pipe().unwrap()).unwrap()
}

fn take(memory: &SegmentMemory, pages: Range<u64>, kept: &File) -> Vec<u8> {
    let bytes = memory.grip(pages.clone(), kept).unwrap();
    memory.take(pages.clone(), bytes, kept).unwrap();
    read_pages(kept, pages).unwrap()
}

/// Pages that are filled with these bytes.
fn filled(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().flat_map(|byte| [*byte; PAGE_BYTES]).collect()
}

#[test]
fn pages_come_and_go() {
    let (memory, kept) = (memory(4), crate::shared::make(4 * PAGE).unwrap());
    assert_eq!(memory.install(2, &filled(&[7])).unwrap(), 1);
    assert_eq!(memory.install(2, &filled(&[8])).unwrap(), 0);
    assert_eq!(memory.install(1, &filled(&[6, 8, 8])).unwrap(), 1);
    assert_eq!([0, 1, 2, 3].map(|page| memory.has(page)), [false, true, true, false]);
    kept.write_all_at(&filled(&[9; 4]), 0).unwrap();
    assert!(take(&memory, 0..4, &kept) == filled(&[0, 6, 7, 0]));
    assert!(take(&memory, 0..4, &kept) == filled(&[0; 4]));
    assert!(memory.zero(1).unwrap() && memory.has(1));
}

#[test]
fn pages_are_taken_whole_wherever_an_earlier_process_has_stopped() {
    let all = || 0..MOST_GRIPPED;
    let mut content = filled(&all().map(|page| page as u8 + 1).collect::<Vec<_>>());
    // The file ends within its last page.
    let bytes = content.len() - 100;
    content[bytes..].fill(0);
    for passed in [0, 3 * PAGE_BYTES, bytes] {
        let (memory, kept) = (memory(MOST_GRIPPED), crate::shared::make(MOST_GRIPPED * PAGE).unwrap());
        memory.file().set_len(bytes as u64).unwrap();
        memory.install(0, &content).unwrap();
        memory.grip(5..7, &kept).unwrap();
        let gripped = memory.grip(all(), &kept).unwrap();
        let passed = passed.min(gripped as usize);
        assert_eq!(
            splice(&memory.reader, None, &kept, Some(&mut 0), passed, SpliceFlags::empty()),
            Ok(passed)
        );
        let pipe = memory.ends().map(|end| end.try_clone_to_owned().unwrap()).into();
        let memory = SegmentMemory::over(memory.file().try_clone().unwrap(), bytes as u64, pipe).unwrap();
        memory.take(all(), gripped, &kept).unwrap();
        assert!(!memory.has_any(all()) && read_pages(&kept, all()).unwrap() == content);
    }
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
            assert_eq!(memory.install(0, &take(&memory, 0..1, &kept)).unwrap(), 1);
            uffd.wake(at, PAGE).unwrap();
        }
        is_over.store(true, Ordering::Relaxed);
        writers
            .into_iter()
            .map(|writer| writer.join().unwrap())
            .collect::<Vec<_>>()
    });
    let content = memory.read(0..1).unwrap();
    let word = |index: usize| u64::from_ne_bytes(content[8 * index..][..8].try_into().unwrap());
    assert_eq!([word(0), word(1)], written[..]);
    // SAFETY: mapped above.
    unsafe { munmap(at as *mut _, PAGE_BYTES).unwrap() };
}

#[test]
fn the_pins_of_this_kernel_are_seen() {
    assert!(sees_pins());
}
