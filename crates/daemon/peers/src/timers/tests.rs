use super::*;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, channel};

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn a_firing_during_a_step_causes_another() {
    let (trigger, (tell, steps)) = (Arc::<Trigger>::default(), channel());
    let mut left = 100;
    let started = Timer::new("test").woken_by(&trigger).start(&trigger, move |trigger| {
        trigger.fire();
        left -= 1;
        tell.send(left).unwrap();
        if left > 0 { Next::Idle } else { Next::Never }
    });
    started.unwrap();
    (0..100)
        .rev()
        .for_each(|it| assert_eq!(steps.recv_timeout(PATIENCE), Ok(it)));
    assert_eq!(steps.recv_timeout(PATIENCE), Err(RecvTimeoutError::Disconnected));
}

#[test]
fn a_condition_arms_its_timer_whenever_it_holds_and_only_then() {
    let (work, steps) = (Arc::new(Watched::new(1)), Arc::new(AtomicU32::new(0)));
    let (timer, counted) = (
        Timer::new("test").polls(Duration::ZERO, work.when(|it| *it > 0)),
        steps.clone(),
    );
    let started = timer.run(&work, move |work| {
        counted.fetch_add(1, Relaxed);
        *work.lock() -= 1;
    });
    started.unwrap();
    for _ in 0..200 {
        *work.lock() += 2;
        assert!(work.wait_until(PATIENCE, |it| *it == 0));
    }
    assert_eq!(steps.load(Relaxed), 401);
}

#[test]
fn polls_that_block_or_panic_hold_up_no_other() {
    const TIMERS: u32 = 20;
    let arrived = Arc::new(Watched::new(0));
    for _ in 0..TIMERS {
        Timer::new("test").run(&arrived, |_| panic!("on purpose")).unwrap();
        let mut is_first = true;
        let started = Timer::new("test").start(&arrived, move |arrived| {
            if std::mem::take(&mut is_first) {
                return Next::Within(Duration::from_millis(1));
            }
            *arrived.lock() += 1;
            arrived.wait_until(2 * PATIENCE, |it| *it == TIMERS);
            Next::Never
        });
        started.unwrap();
    }
    assert!(arrived.wait_until(PATIENCE, |it| *it == TIMERS));
}

#[test]
fn input_wakes_a_timer_until_all_is_read() {
    let ((mut reader, mut writer), read) = (io::pipe().unwrap(), Arc::new(Watched::new(0)));
    let timer = Timer::new("test").after(2 * PATIENCE);
    let started = timer
        .woken_by_input(reader.try_clone().unwrap().into())
        .run(&read, move |read| {
            let count = reader.read(&mut [0]).unwrap();
            *read.lock() += count;
        });
    started.unwrap();
    writer.write_all(b"abc").unwrap();
    assert!(read.wait_until(PATIENCE, |it| *it == 3));
}
