use super::*;

/// Whether a node's request for a page begins a turn.
fn is_served(manager: &mut Manager, node: u16, page: u64) -> bool {
    let body = Body::Want(Access::Write);
    manager.receive(Now::ZERO, Slot(node), PageMsg::new(PageRun::one(page), 0, body));
    manager.owner(page) == Some(Slot(node))
}

#[test]
fn no_page_goes_to_a_node_that_drops_its_replica() {
    let mut manager = Manager::restore(Now::ZERO, Origin::Maker(Slot(1)), RunMap::default());
    assert!(manager.pause());
    assert!(!is_served(&mut manager, 2, 0));
    manager.resume([Slot(2)]);
    assert!(!is_served(&mut manager, 2, 0));
    assert!(is_served(&mut manager, 3, 1));
    manager.admit(Slot(2));
    assert!(is_served(&mut manager, 2, 0));
    assert!(!manager.pause(), "two pages are on their way");
}

/// A node asks for pages and confirms them. Returns the runs in which they have come.
fn fetch(manager: &mut Manager, node: u16, pages: std::ops::Range<u64>) -> Vec<(u64, u64)> {
    let mut runs = Vec::new();
    manager.receive(
        Now::ZERO,
        Slot(node),
        PageMsg::new(pages.into(), 0, Body::Want(Access::Write)),
    );
    while let Some(action) = manager.poll_action() {
        if let ManagerAction::Send(_, pass) = action {
            runs.push((pass.run().start, pass.run().end));
            manager.receive(
                Now::ZERO,
                Slot(node),
                PageMsg::new(pass.run(), pass.turn, Body::Arrived),
            );
        }
    }
    runs
}

#[test]
fn a_run_is_split_where_its_owners_differ_and_grows_together_again() {
    let mut manager = Manager::restore(Now::ZERO, Origin::Maker(Slot(1)), RunMap::default());
    assert_eq!(fetch(&mut manager, 2, 5..6), [(5, 6)]);
    assert_eq!(fetch(&mut manager, 3, 0..32), [(0, 5), (5, 6), (6, 32)]);
    assert_eq!(fetch(&mut manager, 2, 0..32), [(0, 32)]);
}
