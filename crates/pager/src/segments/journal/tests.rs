use super::*;
use dunlin_cluster::segment::Access;
use dunlin_sys::PAGE_BYTES;

const SENT: Sent = Sent {
    turn: 3,
    to: Slot(2),
    has_content: true,
};

fn held(turn: u64) -> Held {
    Held {
        turn,
        access: Some(Access::Read),
        arriving: None,
        settled_from: None,
    }
}

/// Eight pages of nines, and their journal.
fn segment() -> (SegmentMemory, Journal) {
    let file = dunlin_sys::shared::make(8 * PAGE).unwrap();
    let memory = SegmentMemory::over(file, 8 * PAGE, SegmentMemory::pipe().unwrap()).unwrap();
    memory.install(0, &vec![9; 8 * PAGE_BYTES]).unwrap();
    (memory, Journal::begin(8, Slot(1), true).unwrap())
}

fn again(journal: &Journal, memory: &SegmentMemory) -> Journal {
    let [tape, pages] = journal.parts().map(|fd| fd.try_clone_to_owned().unwrap());
    let mut next = Journal::take_up(tape, pages).unwrap();
    next.finish_keeping(memory).unwrap();
    next
}

#[test]
fn pages_are_known_to_the_next_daemon() {
    let ((memory, mut journal), run) = (segment(), PageRun::from(1..3));
    let bytes = memory.grip(run.pages(), journal.pages()).unwrap();
    assert!(again(&journal, &memory).kept(run).is_err() && memory.has(2));
    journal.note(Record::Gripped(run, SENT, bytes)).unwrap();
    let mut journal = again(&journal, &memory);
    assert!(!memory.has(2));
    for turn in 0..100_000 {
        journal.held(PageRun::one(turn % 8), held(turn)).unwrap();
    }
    assert!(journal.tape.len() <= SHORT_BYTES + 100);
    let next = again(&journal, &memory);
    assert_eq!(next.known(), journal.known());
    assert!(next.kept(run).unwrap() == [9; 2 * PAGE_BYTES]);
    assert_eq!(next.known().held.get(7), Some(&held(99_999)));
    journal.forget(PageRun::one(2)).unwrap();
    assert!(again(&journal, &memory).kept(run).is_err());
}
