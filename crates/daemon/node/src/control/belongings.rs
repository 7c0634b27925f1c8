//! Lists the IPC objects that would end with this node, although it has no programs.

use crate::node::Node;
use dunlin_process::memory::shared::Memory;
use dunlin_process::obstacle::obstacle;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_shm::handover;
use dunlin_sys::ipc::listing::ListedObject;
use dunlin_sys::ipc::{ObjectKind, mqueue};
use dunlin_sys::namespace::in_ipc;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

/// How many objects are named. The others are counted.
const MOST_NAMED: usize = 100;

struct Found<'a> {
    node: &'a Node,
    named: Vec<Obstacle>,
    others: usize,
}

impl Found<'_> {
    fn add(&mut self, object: String, memory: Option<Memory>, command: &str) {
        let manager = memory
            .and_then(|memory| self.node.segments.segment_of(memory))
            .map(|it| it.1);
        // The manager has taken the pages of this replica.
        if manager.is_some_and(|manager| manager != self.node.slot()) {
            return;
        }
        if self.named.len() >= MOST_NAMED {
            self.others += 1;
            return;
        }
        let name = &self.node.config.name;
        let hint = format!(
            "if no program needs it, switch {name} off; or undo the drain, and `dunlin run --on {name} {command}`"
        );
        self.named.push(Obstacle {
            // A segment goes to the last node that uses it.
            is_passing: manager.is_some(),
            ..obstacle(
                Pid(0),
                "ipc",
                object,
                format!("{name} has it, and may lose it when it is switched off"),
                hint,
            )
        });
    }

    fn add_objects(&mut self, namespace: BorrowedFd<'_>) -> io::Result<()> {
        for (kind, words, option) in [
            (ObjectKind::Semaphores, "semaphore set", 's'),
            (ObjectKind::Queue, "message queue", 'q'),
            (ObjectKind::Memory, "segment", 'm'),
        ] {
            for ListedObject { id, .. } in in_ipc(namespace, || ListedObject::all(kind, None))? {
                let memory = (kind == ObjectKind::Memory).then_some(Memory::SystemV(id));
                self.add(
                    format!("System V {words} {id}"),
                    memory,
                    &format!("ipcrm -{option} {id}"),
                );
            }
        }
        for name in in_ipc(namespace, mqueue::saved::names)? {
            self.add(format!("/dev/mqueue/{}", name.escape_ascii()), None, "rm PATH");
        }
        Ok(())
    }
}

/// An obstacle for each System V object, POSIX message queue and entry of /dev/shm that belongs to this node.
pub fn obstacles(node: &Node) -> io::Result<Vec<Obstacle>> {
    let mut found = Found {
        node,
        named: Vec::new(),
        others: 0,
    };
    for namespace in node.custody.namespaces() {
        found.add_objects(namespace.as_fd())?;
    }
    for (path, memory) in handover::belongings(&node.segments) {
        found.add(format!("/dev/shm/{}", path.escape_ascii()), memory, "rm -r PATH");
    }
    if found.others > 0 {
        let why = format!("{} has them, too", node.config.name);
        let hint = "`dunlin run ipcs` and `dunlin run ls /dev/shm /dev/mqueue` list them";
        found.named.push(obstacle(
            Pid(0),
            "ipc",
            format_args!("{} more objects", found.others),
            why,
            hint,
        ));
    }
    Ok(found.named)
}
