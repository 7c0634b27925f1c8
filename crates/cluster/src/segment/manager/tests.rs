use super::*;

/// Whether a node's request for a page begins a turn.
fn is_served(manager: &mut Manager, node: u16, page: u64) -> bool {
    let body = Body::Want(Access::Write);
    manager.receive(Now::ZERO, Slot(node), PageMsg { page, turn: 0, body });
    manager.owner(page) == Some(Slot(node))
}

#[test]
fn no_page_goes_to_a_node_that_drops_its_replica() {
    let mut manager = Manager::restore(Now::ZERO, Origin::Maker(Slot(1)), BTreeMap::new());
    assert!(manager.pause());
    assert!(!is_served(&mut manager, 2, 0));
    manager.resume([Slot(2)]);
    assert!(!is_served(&mut manager, 2, 0));
    assert!(is_served(&mut manager, 3, 1));
    manager.admit(Slot(2));
    assert!(is_served(&mut manager, 2, 0));
    assert!(!manager.pause(), "two pages are on their way");
}
