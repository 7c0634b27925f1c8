//! Carries out the daemon's requests.

use super::{Outcome, Server, done, failed, launch};
use crate::init::beats;
use crate::init::store::Kept;
use crate::wire::{self, Answer, Event, Request};
use dunlin_proto::ids::Pid;
use dunlin_sys::socket::tcp;
use dunlin_sys::{cookie, fdpass, pidfd};
use rustix::io::Errno;
use rustix::net::SocketFlags;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

impl Server {
    /// Carries out a request. `None` if its answer comes later: see [`Server::answer_launches`].
    pub(super) fn answer(&mut self, number: u64, request: Request, fds: Vec<OwnedFd>) -> Option<Outcome> {
        let outcome = match request {
            Request::Hello { version: _ } => self.welcome(),
            Request::Spawn(spec) => {
                match launch::program(&spec, &fds, &self.steering, self.cookie, &self.launch) {
                    Ok(launch) => self.launches.push((number, launch)),
                    Err(answer) => return Some(answer.into()),
                }
                return None;
            }
            Request::MakeSurrogate(spec) => {
                let answer = launch::surrogate(&spec, &self.program, &self.steering, self.cookie, &self.launch);
                if let Answer::Done = answer {
                    self.surrogates.register(spec.pid);
                }
                answer.into()
            }
            Request::RegisterSurrogate(pid) => {
                self.surrogates.register(pid);
                Answer::Done.into()
            }
            Request::UnregisterSurrogate(pid) => {
                // Its reports up to now still count.
                self.receive_reports();
                self.surrogates.unregister(pid);
                Answer::Done.into()
            }
            Request::UnregisterSurrogates(pids) => {
                self.receive_reports();
                for pid in pids {
                    self.surrogates.unregister(pid);
                }
                Answer::Done.into()
            }
            Request::Tell {
                surrogates,
                number,
                then_pauses,
            } => {
                // A daemon that has asked for a pause is about to end. So each later `Tell` ends in one too.
                if let Some(daemon) = self
                    .daemon
                    .as_mut()
                    .filter(|it| then_pauses || it.pauses_after.is_some())
                {
                    (daemon.pauses_after, daemon.is_paused) = (Some(number), false);
                }
                self.receive_reports();
                let events = self.surrogates.look_at(&surrogates);
                events.into_iter().for_each(|event| self.outbox.push(event));
                self.outbox.push(Event::Told(number));
                Answer::Done.into()
            }
            Request::Pidfd { pid, thread } => match cookie::pidfd_open(pid.0, thread, self.cookie) {
                Ok(fd) => Outcome {
                    fds: vec![fd],
                    ..Answer::Done.into()
                },
                Err(e) if e.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => Answer::Absent.into(),
                Err(e) => failed(format!("pidfd_open({pid})"), &e).into(),
            },
            Request::Signal { pid, signal, info } => self.signal(pid, signal, &info).into(),
            Request::HostPid(pid) => Outcome {
                claim: Some(pid.0),
                ..Answer::Done.into()
            },
            Request::SharedObjects(pid) => match self.users.used_by(pid) {
                Some(what) => Answer::Uses(what.into()).into(),
                None => Answer::Absent.into(),
            },
            Request::SteerBegin(pid) => self.taken(self.steering.begin(pid)),
            Request::SteerEnd => self.taken(self.steering.end()),
            Request::Reserve(pids) => {
                self.steering.reserve(pids);
                Answer::Done.into()
            }
            Request::Release(pids) => {
                self.steering.release(pids);
                Answer::Done.into()
            }
            Request::Occupy(pids) => {
                self.steering.occupy(pids);
                Answer::Done.into()
            }
            Request::Store { label, blob } => {
                let result = self.store.put(
                    label,
                    Kept {
                        fds,
                        blob,
                        callers: Vec::new(),
                    },
                );
                done("keeping descriptors", result.map_err(io::Error::from)).into()
            }
            Request::Fetch { label } => self.fetch(&label),
            Request::Drop { label } => match self.store.remove(&label) {
                true => Answer::Done.into(),
                false => Answer::Absent.into(),
            },
            Request::List => Answer::Labels(self.store.labels()).into(),
            Request::Accept { label, blob } => self.accept_callers(label, blob, fds),
            Request::BeginBeats { slot, secret } => {
                let begun = beats::outside(fds, secret).map(|outside| self.beats.begin(slot, outside));
                done("beginning the beats", begun).into()
            }
            Request::AdoptPlan(plan) => {
                self.beats.with(|leases, now| leases.adopt(now, plan));
                Answer::Done.into()
            }
            Request::AcceptedView => {
                self.beats.with(|leases, now| leases.accepted(now));
                Answer::Done.into()
            }
            Request::Refuse { view, nodes, is_known } => {
                Answer::Refused(self.beats.refuse(view, nodes, is_known)).into()
            }
            Request::ConfirmEnd(pid) => {
                self.outbox.confirm_end(pid);
                Answer::Done.into()
            }
            Request::Escorted(tid) => {
                let _ = self.escorted.send(tid);
                self.steering.wake();
                Answer::Done.into()
            }
            Request::Founder(session) => Answer::Founder(self.founders.of(session)).into(),
            Request::SetFounder { session, founder } => {
                self.founders.set(session, founder);
                Answer::Done.into()
            }
            Request::TagRun(first, tag) => {
                self.tags.name(first, tag);
                Answer::Done.into()
            }
            Request::ExportTag(session) => Answer::Tag(self.tags.export(session)).into(),
            Request::ImportTag(session, tag) => {
                self.tags.import(session, tag);
                Answer::Done.into()
            }
            Request::BarForks(tags) => {
                self.tags.bar_forks(&tags);
                Answer::Done.into()
            }
            Request::Tagged(tags, from) => match self.tags.list(&tags, from) {
                Ok(page) => Answer::Tagged(page).into(),
                Err(e) => failed("listing the processes of runs", &e).into(),
            },
            Request::Leaving(pids) => {
                pids.into_iter().for_each(|pid| self.surrogates.movers.add(pid));
                Answer::Done.into()
            }
            Request::Confined => Answer::Confined(self.users.confined()).into(),
            Request::DeathSignal(pid) => Answer::DeathSignal(self.death_signals.of(pid)).into(),
            Request::SetDeathSignals(all) => {
                for (tid, signal) in all {
                    self.death_signals.set(tid.0, signal as u64);
                }
                Answer::Done.into()
            }
            Request::ClearScope(tid) => {
                self.users.clear_scope(tid.0);
                Answer::Done.into()
            }
            Request::GuardPages => {
                let last = *dunlin_sys::mutex::lock(&self.guarded_at);
                Answer::GuardPages(last.map(|at| at.elapsed().as_millis() as u64)).into()
            }
            Request::Record(request) => match self.recorder.answer(request, fds) {
                Ok(answer) => Answer::Record(answer).into(),
                Err(e) => failed("recording what programs write", &e).into(),
            },
            Request::Offspring { makers, known } => Answer::Offspring(self.forks.offspring(&makers, &known)).into(),
            Request::ReportFork => {
                self.forks.await_next();
                Answer::Done.into()
            }
            Request::Reapers => Answer::Reapers(self.reapers.all()).into(),
            Request::SetReaper(pid, reaps) => {
                self.reapers.set(pid.0, reaps);
                // Each arriving process is announced by this request, and init has not seen its fork.
                self.founders.inherit(pid.0, pid);
                Answer::Done.into()
            }
            Request::Silence(nodes) => Answer::Silences(self.beats.silence(&nodes)).into(),
        };
        Some(outcome)
    }

    fn signal(&self, pid: Pid, signal: i32, info: &[u8]) -> Answer {
        let Ok(info) = <&[u8; 128]>::try_from(info) else {
            return failed("a signal with half a siginfo", &Errno::INVAL.into());
        };
        let sent = cookie::pidfd_open(pid.0, false, self.cookie).and_then(|fd| pidfd::send(fd, signal, Some(info)));
        match sent {
            Ok(()) => Answer::Done,
            Err(e) if e.raw_os_error() == Some(Errno::SRCH.raw_os_error()) => Answer::Absent,
            Err(e) => failed(format!("sending signal {signal} to {pid}"), &e),
        }
    }

    /// The daemon may be of another version. It decides whether it can work with this init.
    fn welcome(&self) -> Outcome {
        let fds = [self.listener.as_fd(), self.program.as_fd()]
            .map(|fd| fd.try_clone_to_owned())
            .into_iter()
            .collect::<io::Result<Vec<_>>>();
        match fds {
            Ok(fds) => Outcome {
                fds,
                ..Answer::Welcome {
                    version: wire::VERSION,
                    modulus: self.residue.0,
                    slot: self.residue.1,
                }
                .into()
            },
            Err(e) => failed("copying descriptors", &e).into(),
        }
    }

    fn taken(&self, result: io::Result<bool>) -> Outcome {
        match result {
            Ok(taken) => Answer::Taken(taken).into(),
            Err(e) => failed("steering", &e).into(),
        }
    }

    fn accept_callers(&mut self, label: String, blob: Vec<u8>, fds: Vec<OwnedFd>) -> Outcome {
        let what = "accepting who waits";
        let accepted = fds
            .first()
            .ok_or(io::ErrorKind::InvalidInput.into())
            .and_then(accept_all);
        let (fds, callers): (Vec<OwnedFd>, Vec<SocketAddr>) = match accepted {
            Ok(accepted) if accepted.is_empty() => return Answer::Absent.into(),
            Ok(accepted) => accepted.into_iter().unzip(),
            Err(e) => return failed(what, &e).into(),
        };
        match self.store.put(label.clone(), Kept { fds, blob, callers }) {
            Ok(()) => self.fetch(&label),
            Err(e) => failed(what, &e.into()).into(),
        }
    }

    fn fetch(&self, label: &str) -> Outcome {
        let Some(kept) = self.store.get(label) else {
            return Answer::Absent.into();
        };
        let fds = kept.fds.iter().map(OwnedFd::try_clone).collect::<io::Result<Vec<_>>>();
        match fds {
            Ok(fds) => Outcome {
                fds,
                ..Answer::Kept {
                    bytes: kept.blob.clone(),
                    callers: kept.callers.clone(),
                }
                .into()
            },
            Err(e) => failed("copying descriptors", &e).into(),
        }
    }
}

/// Accepts the connections that wait at a listening socket, as many as fit into one message. The socket may be a
/// blocking one. That is safe, because the threads that could accept a connection before us are stopped.
fn accept_all(listening: &OwnedFd) -> io::Result<Vec<(OwnedFd, SocketAddr)>> {
    let mut all = Vec::new();
    while all.len() < fdpass::MAX_FDS && tcp::info(listening.as_fd())?.waiting > 0 {
        let (fd, from) = rustix::net::acceptfrom_with(listening, SocketFlags::CLOEXEC)?;
        let from = from.and_then(|any| SocketAddr::try_from(any).ok());
        all.push((fd, from.ok_or(io::ErrorKind::NotConnected)?));
    }
    Ok(all)
}
