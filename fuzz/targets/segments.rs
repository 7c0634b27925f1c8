//! The manager and a member of a segment. The input is a list of messages with their senders.

use super::messages::encode;
use dunlin_cluster::segment::{
    Access, Body, Manager, ManagerAction, Member, MemberAction, Now, Origin, PageMsg, RunMap,
};
use dunlin_proto::form;
use dunlin_proto::ids::Slot;
use std::collections::VecDeque;

const HERE: Slot = Slot(1);
const PAGES: u64 = 8;

/// No message may make the two machines of a node talk to each other without end.
pub fn run(input: &[u8]) {
    let Ok((managed_by, messages)) = form::decode::<(Slot, Vec<(Slot, PageMsg)>)>(input) else {
        return;
    };
    let mut now = Now::ZERO;
    let mut manager = Manager::restore(now, Origin::Maker(HERE), RunMap::default());
    let mut member = Member::restore(
        now,
        PAGES,
        managed_by,
        true,
        RunMap::default(),
        RunMap::default(),
        |_| true,
    );
    // The engine refuses other pages.
    for first in messages.into_iter().filter(|(_, message)| message.fits(PAGES)) {
        now += Now::from_millis(7);
        manager.tick(now);
        member.tick(now, &mut |_| None);
        member.fault(now, first.1.page, Access::Write);
        let (mut inbox, mut steps) = (VecDeque::from([first]), 0);
        while let Some((from, message)) = inbox.pop_front() {
            steps += 1;
            assert!(steps < 10_000, "the messages do not end");
            manager.receive(now, from, message);
            member.receive(now, from, message, &mut |_| None);
            while let Some(action) = manager.poll_action() {
                if let ManagerAction::Send(HERE, message) = action {
                    inbox.push_back((HERE, message));
                }
            }
            while let Some(action) = member.poll_action() {
                if let MemberAction::Send(HERE, message) | MemberAction::SendPage(HERE, message) = action {
                    inbox.push_back((HERE, message));
                }
            }
        }
    }
}

pub fn examples() -> Vec<Vec<u8>> {
    let (other, access, has_copy, has_content) = (Slot(2), Access::Write, false, true);
    let bodies = [
        (0, Body::Want(access)),
        (
            1,
            Body::Pass {
                to: other,
                access,
                has_copy,
            },
        ),
        (1, Body::Received),
        (1, Body::Arrived),
        (2, Body::Page { access, has_content }),
        (2, Body::HasCome),
        (2, Body::Refused),
        (3, Body::Alone),
        (4, Body::Drop),
        (4, Body::Dropped),
        (5, Body::Settle),
        (5, Body::Settled(Some(Access::Read))),
        (5, Body::Lost),
    ];
    let messages = bodies.map(|(turn, body)| (other, PageMsg::new((3..6).into(), turn, body)));
    [HERE, other].map(|manager| encode(&(manager, &messages[..]))).into()
}
