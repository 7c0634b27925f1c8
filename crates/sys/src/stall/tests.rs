use super::*;
use std::io::{PipeReader, Read};

const SHORT: Duration = Duration::from_millis(200);

/// Work that stalls until the writer of the pipe is dropped.
fn stalling(pipe: &PipeReader) -> impl Fn() + Send + Sync + use<> {
    let pipe = pipe.try_clone().unwrap();
    move || (&pipe).read_to_end(&mut Vec::new()).map(drop).unwrap()
}

#[test]
fn a_subject_is_refused_until_its_abandoned_worker_ends() {
    let (task, subject) = (Task::per_call("subject", SHORT), Subject::Object(1));
    let (pipe, writer) = io::pipe().unwrap();
    let stall = stalling(&pipe);
    let nested = move || crate::ptrace::as_tracer("inner", stall);
    assert!(matches!(task.run(subject, nested), Err(StallError::Late)));
    assert!(matches!(task.run(subject, || ()), Err(StallError::Refused)));
    assert_eq!(task.run(Subject::Object(2), || 2).unwrap(), 2);
    assert_eq!(Task::per_call("other", SHORT).run(subject, || 3).unwrap(), 3);
    drop(writer);
    while task.run(subject, || ()).is_err() {
        std::thread::yield_now();
    }
}

#[test]
fn an_intended_wait_is_no_stall() {
    let slept = Task::per_call("sleep", SHORT).run(Subject::Object(1), || std::thread::sleep(3 * SHORT));
    assert!(slept.is_ok());
}

#[test]
fn a_wait_for_a_cpu_is_no_stall() {
    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
    // The worker inherits the one CPU, on which it gets a small share beside the rival.
    let mut one_cpu = CpuSet::new();
    one_cpu.set(sched_getcpu());
    sched_setaffinity(None, &one_cpu).unwrap();
    let (_end, ended) = channel::<()>();
    std::thread::spawn(move || while ended.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {});
    let starved = || {
        rustix::process::nice(19).unwrap();
        let began = Instant::now();
        while began.elapsed() < 2 * SHORT {}
    };
    assert!(Task::within("starved", SHORT).run(Subject::Object(1), starved).is_ok());
}

#[test]
fn a_user_has_a_limited_number_of_abandoned_workers() {
    let (task, (pipe, _writer)) = (Task::within("limit", Duration::ZERO), io::pipe().unwrap());
    let run = |user, number| task.run(Subject::OfUser(user, number), stalling(&pipe));
    assert!((0..MAX_ABANDONED as u64).all(|number| matches!(run(1, number), Err(StallError::Late))));
    assert!(matches!(run(1, 99), Err(StallError::Refused)));
    assert!(matches!(run(2, 99), Err(StallError::Late)));
}

#[test]
fn a_batch_goes_on_after_a_stalled_item() {
    let (pipe, _writer) = io::pipe().unwrap();
    let stall = stalling(&pipe);
    let items = [1, 0, 2, 0, 3].map(|it| (Subject::Object(it), it));
    let results = Task::per_call("batch", SHORT).each(items, move |it| {
        if it == 0 {
            stall();
        }
        it
    });
    assert_eq!(format!("{results:?}"), "[Ok(1), Err(Late), Ok(2), Err(Refused), Ok(3)]");
}

#[test]
fn a_stalled_holder_keeps_only_its_own_key() {
    static TURNS: Turns<u8> = Turns::new();
    let ((pipe, writer), (tell, taken)) = (io::pipe().unwrap(), channel());
    let holder = std::thread::spawn(move || {
        let _turn = TURNS.take(1).unwrap();
        tell.send(()).unwrap();
        stalling(&pipe)();
    });
    taken.recv().unwrap();
    assert!(TURNS.try_take(2).is_none());
    assert!(TURNS.take(2).is_ok() && TURNS.take(1).is_err());
    drop(writer);
    holder.join().unwrap();
    assert!(TURNS.try_take(1).is_some());
}

#[test]
fn a_program_is_started_from_a_table_with_only_the_needed_descriptors() {
    use std::os::fd::AsFd;
    let (pipe, writer) = io::pipe().unwrap();
    let child = apart([writer.as_fd()], |[output]| {
        // The standard streams, the copy, and this directory.
        assert_eq!(std::fs::read_dir("/proc/thread-self/fd")?.count(), 5);
        std::process::Command::new("echo").arg("started").stdout(output).spawn()
    });
    assert!(child.unwrap().wait().unwrap().success());
    drop(writer);
    assert_eq!(io::read_to_string(pipe).unwrap(), "started\n");
}
