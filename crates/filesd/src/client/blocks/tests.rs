use super::*;
use std::hash::{DefaultHasher, Hasher};

const NODE: u64 = 7;

enum Call {
    Fetch(Fetch, Vec<u8>),
    Write(Option<u64>, Vec<u8>),
    Truncate(usize),
}

fn part(disk: &[u8], range: &Range<u64>) -> Vec<u8> {
    disk[disk.len().min(range.start as usize)..disk.len().min(range.end as usize)].to_vec()
}

fn carry_out(disk: &mut Vec<u8>, call: &mut Call) {
    match call {
        Call::Fetch(fetch, bytes) => *bytes = part(disk, &fetch.range),
        Call::Truncate(size) => disk.resize(*size, 0),
        Call::Write(offset, bytes) => {
            let start = offset.map_or(disk.len(), |it| it as usize);
            disk.resize(disk.len().max(start + bytes.len()), 0);
            disk[start..][..bytes.len()].copy_from_slice(bytes);
        }
    }
}

/// Calls and replies overtake each other, and another writer comes between two delegations.
#[test]
fn a_cached_read_gives_what_the_server_has() {
    let mut hits = 0;
    for seed in 0..200 {
        let mut hasher = DefaultHasher::new();
        let mut random = |below: u64| {
            hasher.write_u64(seed);
            hasher.finish() % below
        };
        let (mut blocks, mut disk, mut calls) = (Blocks::default(), Vec::new(), Vec::new());
        for step in 0..1500 {
            let (start, length) = (random(16) * 1024, 1 + random(6000));
            match random(40) {
                0 => {
                    disk.fill(step as u8);
                    blocks.delegate(NODE, 1);
                }
                kind @ 1..5 => {
                    blocks.begin_change(NODE);
                    let write = Call::Write((kind > 2).then_some(start), vec![step as u8; length as usize]);
                    calls.push((
                        if kind == 1 {
                            Call::Truncate(start as usize)
                        } else {
                            write
                        },
                        false,
                    ));
                }
                5..16 => match blocks.read(NODE, start..start + length) {
                    Some(Ok(bytes)) => {
                        assert!(
                            bytes == part(&disk, &(start..start + length)),
                            "seed {seed}, step {step}"
                        );
                        hits += 1;
                    }
                    Some(Err(fetch)) => calls.push((Call::Fetch(fetch, Vec::new()), false)),
                    None => {}
                },
                _ if calls.is_empty() => {}
                _ => match calls.swap_remove(random(calls.len() as u64) as usize) {
                    (mut call, false) => {
                        carry_out(&mut disk, &mut call);
                        calls.push((call, true));
                    }
                    (Call::Fetch(fetch, bytes), true) => blocks.fill(NODE, &fetch, &bytes),
                    (Call::Write(offset, bytes), true) => blocks.end_change(NODE, Some((offset, &bytes))),
                    (Call::Truncate(_), true) => blocks.end_change(NODE, None),
                },
            }
        }
    }
    assert!(hits > 5000, "{hits}");
}

#[test]
fn a_view_keeps_a_bounded_number_of_blocks() {
    let (mut blocks, bytes) = (Blocks::default(), [1; MAX_LENGTH]);
    blocks.delegate(NODE, 1);
    for start in (0..(MOST as u64 + 100) * BLOCK).step_by(MAX_LENGTH) {
        let fetch = blocks
            .read(NODE, start..start + MAX_LENGTH as u64)
            .unwrap()
            .unwrap_err();
        blocks.fill(NODE, &fetch, &bytes);
    }
    assert_eq!(blocks.delegated[&NODE].blocks.len(), MOST);
}
