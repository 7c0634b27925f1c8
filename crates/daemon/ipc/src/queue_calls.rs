//! Reads the arguments of a call on a stand-in, and writes its results. See mq_send(3), mq_receive(3) and mq_getattr(3).
//!
//! The origin has one description for all callers. So the access mode and O_NONBLOCK are applied here.

use crate::queues::Queues;
use crate::queues::messages::{FillLevel, LevelReading};
use crate::queues::stand_in::StandIn;
use dunlin_process::relaying::QueueRef;
use dunlin_sys::ipc::mqueue::{self, Attributes, Blocking, QueueOperation};
use dunlin_sys::ipc::operation::{MAX_TEXT_BYTES, Returned};
use dunlin_tasks::calls::Call;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::Errno;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

const ATTRIBUTES_BYTES: usize = size_of::<Attributes>();

/// The stand-in that a call names. It stays while this exists, as a queue stays during a native call.
pub struct QueueCall {
    stand_in: Arc<StandIn>,
    /// The flags of the description when the call began.
    flags: OFlags,
}

impl QueueCall {
    /// `None` if the descriptor is no stand-in. The descriptor is not kept, because a user may block any number of calls.
    pub fn of(queues: &Queues, call: &Call) -> io::Result<Option<QueueCall>> {
        let fd = call.descriptor(0)?;
        mqueue::attributes(fd.as_fd())?;
        let flags = fcntl_getfl(&fd)?;
        Ok(queues
            .stand_in_of(fd.as_fd())?
            .map(|stand_in| QueueCall { stand_in, flags }))
    }

    pub fn queue(&self) -> QueueRef {
        self.stand_in.queue
    }

    /// What the origin must do. `None` if the call concerns only the stand-in, and can go on.
    pub fn read(&self, queues: &Queues, call: &Call) -> io::Result<Option<QueueOperation>> {
        let (address, length) = (call.number(1), call.number(2));
        let (mode, longest) = (self.flags & OFlags::ACCMODE, self.queue().message_bytes);
        Ok(match call.nr {
            mqueue::SYS_mq_timedsend => {
                let blocking = self.blocking(call)?;
                require(mode == OFlags::WRONLY || mode == OFlags::RDWR, Errno::BADF)?;
                require(length <= longest.min(MAX_TEXT_BYTES as u64), Errno::MSGSIZE)?;
                let mut text = vec![0; length as usize];
                call.read(address, &mut text)?;
                Some(QueueOperation::Send(text, call.number(3) as u32, blocking))
            }
            mqueue::SYS_mq_timedreceive => {
                let blocking = self.blocking(call)?;
                require(mode == OFlags::RDONLY || mode == OFlags::RDWR, Errno::BADF)?;
                require(length >= longest, Errno::MSGSIZE)?;
                Some(QueueOperation::Receive(blocking))
            }
            mqueue::SYS_mq_getsetattr if call.number(2) != 0 => Some(QueueOperation::GetAttributes),
            mqueue::SYS_mq_notify if address != 0 => {
                require(queues.prepare_notification(&self.queue()), Errno::BUSY)?;
                None
            }
            _ => None,
        })
    }

    fn blocking(&self, call: &Call) -> io::Result<Blocking> {
        let mut blocking = Blocking::Forever;
        if let address @ 1.. = call.number(4) {
            let [seconds, nanoseconds] = read_words(call, address)?;
            require(seconds as i64 >= 0 && nanoseconds < 1_000_000_000, Errno::INVAL)?;
            let left =
                Duration::new(seconds, nanoseconds as u32).saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default());
            blocking = left.as_nanos().try_into().map_or(Blocking::Forever, Blocking::For);
        }
        Ok(if self.flags.contains(OFlags::NONBLOCK) {
            Blocking::Never
        } else {
            blocking
        })
    }

    /// Shows the level after the call. So poll(2) never reports a message that the caller has taken.
    pub fn show(&self, call: &Call, result: &Returned, reading: LevelReading) {
        let level = match call.nr {
            mqueue::SYS_mq_timedsend => FillLevel::Full,
            _ => FillLevel::Empty,
        };
        self.stand_in.show(
            (result.value == Returned::from(Errno::AGAIN).value).then_some(level),
            reading,
        );
    }

    /// Writes the output to the caller's memory, and returns the call's result. Nothing is written where the call
    /// could not write, whatever `result` says.
    pub fn deliver(&self, call: &Call, result: &Returned) -> io::Result<i64> {
        match call.nr {
            mqueue::SYS_mq_timedreceive if result.value >= 0 => {
                let (priority, text) = result.output.split_first_chunk::<4>().ok_or(Errno::BADMSG)?;
                require(text.len() as u64 <= call.number(2), Errno::BADMSG)?;
                if let address @ 1.. = call.number(3) {
                    call.write(address, priority)?;
                }
                call.write(call.number(1), text).map(|()| text.len() as i64)
            }
            mqueue::SYS_mq_getsetattr if result.value >= 0 => {
                if let address @ 1.. = call.number(1) {
                    set_flags(call, address)?;
                }
                let flags = u64::from((self.flags & OFlags::NONBLOCK).bits());
                let mut old = [&flags.to_le_bytes(), &result.output[..]].concat();
                old.resize(ATTRIBUTES_BYTES, 0);
                call.write(call.number(2), &old).map(|()| 0)
            }
            _ => Ok(result.value.min(0)),
        }
    }
}

/// Applies the `struct mq_attr` at an address.
fn set_flags(call: &Call, address: u64) -> io::Result<()> {
    let [wanted] = read_words(call, address)?;
    require(wanted & !u64::from(OFlags::NONBLOCK.bits()) == 0, Errno::INVAL)?;
    let fd = call.descriptor(0)?;
    mqueue::attributes(fd.as_fd())?;
    let mut flags = fcntl_getfl(&fd)?;
    flags.set(OFlags::NONBLOCK, wanted != 0);
    Ok(fcntl_setfl(&fd, flags)?)
}

fn read_words<const N: usize>(call: &Call, address: u64) -> io::Result<[u64; N]> {
    let mut words = [[0; 8]; N];
    call.read(address, words.as_flattened_mut())?;
    Ok(words.map(u64::from_le_bytes))
}

fn require(condition: bool, otherwise: Errno) -> Result<(), Errno> {
    condition.then_some(()).ok_or(otherwise)
}
