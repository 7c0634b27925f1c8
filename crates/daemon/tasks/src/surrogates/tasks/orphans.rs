//! The surrogate of a subreaper adopts the orphans of its node. The subreaper itself gets a surrogate of each.

use super::make::{ChildOptions, Group, can_clone};
use super::{KnownRelatives, Surrogates};
use crate::surrogates::registry::HiddenKind;
use dunlin_nest::tasks::{children_of, task};
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use dunlin_sys::surrogate;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io;

/// How many surrogates try to make that of an orphan. Each may end meanwhile.
const MAX_HELPERS: usize = 3;
const NAME: &[u8] = b"dunlin-relative";

/// A child of a subreaper's surrogate.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Orphan {
    /// Its PID.
    pub pid: Pid,
    /// Its process group and its session. `None` if it has ended.
    pub place: Option<(Pid, Pid)>,
    /// Whether it is a surrogate itself, whose process may have ended long ago.
    pub is_surrogate: bool,
    /// Its real and its saved user, who may signal it.
    #[serde(default)]
    pub users: Option<(u32, u32)>,
}

impl Surrogates {
    /// Makes a subreaper of the surrogate of one, or ends that.
    pub fn let_adopt(&self, reaper: Pid, reaps: bool) -> io::Result<()> {
        if self.hidden.is_surrogate(reaper)
            && self.nest.reapers()?.contains(&reaper) != reaps
            && let Some(host) = self.nest.host_pid(reaper)?
        {
            self.set_subreaper(host, reaps)?;
            self.nest.set_reaper(reaper, reaps)?;
        }
        self.may_adopt.fire();
        Ok(())
    }

    /// Makes the surrogate of an orphan below the process `reaper` of this machine. `has_ended` tells whether a leader will
    /// never need a surrogate here.
    ///
    /// A surrogate below the subreaper makes it if the subreaper has confined itself, or is not in its group. The orphan leads
    /// a group or session of its own in place of one whose leader lives elsewhere. That leader could not arrive here otherwise.
    pub fn adopt(&self, reaper: i32, orphan: Orphan, has_ended: impl Fn(Pid) -> bool) -> io::Result<()> {
        // A sweep would end a relative that is not yet the child of a program.
        self.hidden.insert(orphan.pid, HiddenKind::Blank);
        let made = self.make_adopted(reaper, orphan, has_ended);
        match made {
            // It has been ended meanwhile.
            Ok(()) if self.hidden.kind(orphan.pid) != Some(HiddenKind::Blank) => {}
            Ok(()) => self.hidden.insert(orphan.pid, HiddenKind::Relative),
            Err(_) => drop(self.hidden.remove(orphan.pid)),
        }
        made
    }

    fn make_adopted(&self, reaper: i32, orphan: Orphan, has_ended: impl Fn(Pid) -> bool) -> io::Result<()> {
        let own = task(reaper).ok_or(io::ErrorKind::NotFound)?;
        let (group, session) = orphan.place.unwrap_or((orphan.pid, orphan.pid));
        let is_plain = session == orphan.pid || session == own.session && [own.group, orphan.pid].contains(&group);
        if is_plain && self.make_orphan(reaper, false, orphan).is_ok() {
            return Ok(());
        }
        let tasks = self.tasks();
        let is_gone = |leader: Pid| {
            leader != orphan.pid
                && tasks.values().all(|it| ![it.group, it.session].contains(&leader))
                && has_ended(leader)
        };
        let leaders = [(session, Group::NewSession), (group, Group::Of(group))];
        let mut leaders = Vec::from_iter(leaders.into_iter().filter(|it| is_gone(it.0)));
        leaders.dedup_by_key(|it| it.0);
        let has_session = |maker: i32| {
            tasks.get(&maker).is_some_and(|it| it.session == session)
                || maker != reaper && leaders.first().is_some_and(|it| it.0 == session)
        };
        let mut makers = self.helpers_of(reaper, orphan)?;
        makers.sort_by_key(|maker| !has_session(*maker));
        makers.truncate(MAX_HELPERS);
        // The subreaper makes no leader, because it would see the end of that child.
        makers.insert(if leaders.is_empty() { 0 } else { makers.len() }, reaper);
        makers.sort_by_key(|maker| !has_session(*maker));
        let mut made = Err(io::ErrorKind::NotFound.into());
        for maker in makers {
            let leaders = if has_session(maker) { &leaders[..] } else { &[] };
            made = made.or_else(|_| match maker == reaper {
                true => self.make_orphan(reaper, false, orphan),
                false => self.make_by_helper((maker, reaper), leaders, orphan),
            });
        }
        made
    }

    /// Makes a sibling of the helper, or the child of temporary surrogates. The kernel gives that to the subreaper when they end.
    fn make_by_helper(&self, (helper, reaper): (i32, i32), leaders: &[(Pid, Group)], orphan: Orphan) -> io::Result<()> {
        if leaders.is_empty() && task(helper).is_some_and(|it| it.parent_host == reaper) {
            return self.make_orphan(helper, true, orphan);
        }
        let mut relatives = KnownRelatives::default();
        let parent = match leaders {
            [] => self.make_intermediate(helper, &mut relatives),
            _ => leaders.iter().try_fold(helper, |maker, &(pid, group)| {
                self.hidden.insert(pid, HiddenKind::Relative);
                let made = self.make_by(maker, pid, plain_child(group), NAME);
                relatives.temporary.extend(made.is_ok().then_some(pid));
                made.inspect_err(|_| _ = self.hidden.remove(pid))
            }),
        };
        let made = parent.and_then(|parent| self.make_orphan(parent, false, orphan));
        // Children first, or the subreaper would inherit one of them.
        for pid in std::mem::take(&mut relatives.temporary).into_iter().rev() {
            relatives.temporary.push(pid);
            self.end_temporary(&mut relatives);
        }
        made
    }

    fn make_orphan(&self, maker: i32, is_sibling: bool, orphan: Orphan) -> io::Result<()> {
        let own = task(maker).ok_or(io::ErrorKind::NotFound)?.session;
        let group = match orphan.place.filter(|(_, session)| *session == own) {
            Some((group, _)) => Group::OfOrOwn(group),
            None => Group::NewSession,
        };
        let options = ChildOptions {
            is_sibling,
            ..plain_child(group)
        };
        self.make_by(maker, orphan.pid, options, NAME).map(drop)
    }

    /// The surrogates whose orphans this subreaper would get, the nearest first. They must be of its user, of the orphan's
    /// or of root, because whoever may signal a surrogate may signal its process. An orphan that has ended takes any.
    fn helpers_of(&self, reaper: i32, orphan: Orphan) -> io::Result<Vec<i32>> {
        let owner = |host| {
            let status = ProcDir::process(host).status().ok()?;
            status.inner_ids().is_none().then_some(status.uids)
        };
        let (own, others) = (owner(reaper), self.nest.reapers()?);
        let may_signal = |user: &u32| {
            *user == 0 || orphan.place.is_none() || orphan.users.is_some_and(|it| [it.0, it.1].contains(user))
        };
        let is_fit = |users: [u32; 4]| Some(users) == own || [users[0], users[2]].iter().all(may_signal);
        let (mut queue, mut helpers) = (VecDeque::from([reaper]), Vec::new());
        while let Some(parent) = queue.pop_front() {
            for (pid, host) in children_of(parent).into_iter().filter(|it| !others.contains(&it.0)) {
                queue.push_back(host);
                if self.stands(pid)
                    && surrogate::is_one(host)
                    && can_clone(host)
                    && own.is_some()
                    && owner(host).is_some_and(is_fit)
                {
                    helpers.push(host);
                }
            }
        }
        Ok(helpers)
    }
}

pub(super) fn plain_child(group: Group) -> ChildOptions<'static> {
    ChildOptions {
        group,
        is_sibling: false,
        is_fork: false,
        owner: None,
        inner: None,
    }
}
