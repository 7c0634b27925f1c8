//! Runs the targets of the fuzzer (`fuzz/targets`) with their examples, and with damaged ones.

#[path = "../../../../fuzz/targets/mod.rs"]
mod targets;

/// Every so many damaged inputs one is tried, where an example is long.
const MOST: usize = 300;

#[test]
fn damaged_inputs_do_no_harm() {
    for target in targets::TARGETS {
        let examples = (target.examples)();
        assert!(!examples.is_empty(), "{} has no examples", target.name);
        for example in examples {
            (target.run)(&example);
            for at in (0..example.len()).step_by(example.len().div_ceil(MOST)) {
                (target.run)(&example[..at]);
                for bits in [0x01, 0x80, 0xff] {
                    let mut damaged = example.clone();
                    damaged[at] ^= bits;
                    (target.run)(&damaged);
                }
            }
        }
    }
}
