//! A node seizes a plain volume, whose files it has in a checkpoint.

use super::{FIRST, ID, PATH, first_table};
use dunlin_cluster::register::Amendment;
use dunlin_proto::ids::{RunId, Slot};
use dunlin_proto::members::Members;
use dunlin_proto::register::{Bearer, SleepingRun};

const HEIR: Slot = Slot(2);

/// The owner and the epoch after the vote, under a table in which the owner is dead unless `change` says otherwise.
fn after_seizure(change: impl FnOnce(&mut Members)) -> (Slot, u64) {
    let mut table = first_table(3);
    table.register.volumes.get_mut(PATH).unwrap().mirror = None;
    table.nodes[0].is_away = true;
    change(&mut table);
    let (mut nodes, mut register) = (table.nodes.clone(), table.register.clone());
    let seizure = Amendment::SeizeVolume(ID, 1);
    seizure.apply((HEIR, &table), &mut nodes, &mut register).unwrap();
    (register.volumes[PATH].owner, register.volumes[PATH].epoch)
}

#[test]
fn only_the_volume_of_a_dead_owner_without_a_sleeper_is_seized() {
    assert_eq!(after_seizure(|_| {}), (HEIR, 3));
    assert_eq!(after_seizure(|table| table.nodes[0].is_away = false), (FIRST, 1));
    assert_eq!(after_seizure(|table| table.nodes[1].is_away = true), (FIRST, 1));
    let next_epoch = |table: &mut Members| table.register.volumes.get_mut(PATH).unwrap().epoch = 2;
    assert_eq!(after_seizure(next_epoch), (FIRST, 2));
    let sleeper = SleepingRun {
        bearer: Bearer::new(
            RunId {
                origin: FIRST,
                nonce: 1,
            },
            0,
        ),
        word: "db".into(),
        instance: None,
        volumes: [ID].into(),
        endpoints: Default::default(),
        foreign_ids: Default::default(),
    };
    assert_eq!(after_seizure(|table| table.register.sleeping.push(sleeper)), (FIRST, 1));
}
