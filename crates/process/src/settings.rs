//! Captures and restores what threads and processes have set for themselves by prctl(2), membarrier(2) and similar
//! calls.
//!
//! Each setting has a call that reads it and a call that restores it. If the value differs after a move, that is an
//! obstacle with the setting's name.

use crate::machine::xsave::TILES;
use dunlin_sys::nr;
use dunlin_sys::script::{Answers, Buffer, Call, Script};

const PR_SET_MDWE: u64 = 65;
const ARCH_GET_XCOMP_PERM: u64 = 0x1022;
const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;
const PR_SPEC_PRCTL: i64 = 1;
const PR_SPEC_FORCE_DISABLE: i64 = 8;
/// The most NUMA nodes that a kernel can support.
const MAX_NODES: u64 = 1024;
const REGISTRATIONS: [i64; 4] = [4, 16, 64, 256];

/// How a setting is read.
#[derive(Clone, Copy)]
enum Ask {
    /// The call returns the value. These are its number and first two arguments.
    Returned(i64, [u64; 2]),
    /// The call writes an `int` to the address in its second argument. These are its number and first argument.
    Written(i64, u64),
    /// get_mempolicy(2). The value has the policy in its lower 32 bits, and the nodes above them.
    Policy,
    /// modify_ldt(2). The value is the length of the table.
    Segments,
    /// arch_prctl(2). The value is 1 if the process may use the tiles of AMX.
    Tiles,
}

/// A setting of a thread or of a process.
struct Setting {
    name: &'static str,
    ask: Ask,
    /// The value if it was never set.
    default: i64,
    give: Give,
}

enum Give {
    /// prctl(2) with this first argument, and the value as the second.
    Prctl(u64),
    ArchPrctl(u64),
    /// PR_SET_SPECULATION_CTRL for this kind of speculation.
    Speculation(u64),
    /// PR_MCE_KILL, for memory errors.
    MachineCheck,
    Policy,
    /// membarrier(2), once for each registration.
    Barriers,
    /// ARCH_REQ_XCOMP_PERM for the tiles of AMX.
    Tiles,
    /// [`crate::memory::ldt`] does it.
    Segments,
}

/// The settings that each thread has.
pub const THREAD: &Settings = &Settings(&[
    Setting {
        name: "the time stamp counter's use (PR_SET_TSC)",
        ask: Ask::Written(nr::PRCTL, 25),
        default: 1,
        give: Give::Prctl(26),
    },
    Setting {
        name: "CPUID's use (ARCH_SET_CPUID)",
        ask: Ask::Returned(nr::ARCH_PRCTL, [0x1011, 0]),
        default: 1,
        give: Give::ArchPrctl(0x1012),
    },
    Setting {
        name: "what a memory error does (PR_MCE_KILL)",
        ask: Ask::Returned(nr::PRCTL, [34, 0]),
        default: 2,
        give: Give::MachineCheck,
    },
    speculation("speculative store bypass (PR_SET_SPECULATION_CTRL)", 0, 3),
    speculation("indirect branch speculation (PR_SET_SPECULATION_CTRL)", 1, 3),
    speculation("flushing of the L1 cache (PR_SET_SPECULATION_CTRL)", 2, 5),
    Setting {
        name: "its part in input and output (PR_SET_IO_FLUSHER)",
        ask: Ask::Returned(nr::PRCTL, [58, 0]),
        default: 0,
        give: Give::Prctl(57),
    },
    Setting {
        name: "its memory policy (set_mempolicy)",
        ask: Ask::Policy,
        default: 0,
        give: Give::Policy,
    },
]);

/// The settings of a whole process. They are restored last, because PR_SET_MDWE forbids mappings that the process may
/// have.
pub const PROCESS: &Settings = &Settings(&[
    Setting {
        name: "its local descriptor table (modify_ldt)",
        ask: Ask::Segments,
        default: 0,
        give: Give::Segments,
    },
    Setting {
        name: "merging of equal pages (PR_SET_MEMORY_MERGE)",
        ask: Ask::Returned(nr::PRCTL, [68, 0]),
        default: 0,
        give: Give::Prctl(67),
    },
    Setting {
        name: "registration for memory barriers (membarrier)",
        ask: Ask::Returned(nr::MEMBARRIER, [512, 0]),
        default: 0,
        give: Give::Barriers,
    },
    Setting {
        name: "the refusal of writable code (PR_SET_MDWE)",
        ask: Ask::Returned(nr::PRCTL, [66, 0]),
        default: 0,
        give: Give::Prctl(PR_SET_MDWE),
    },
    Setting {
        name: "the permission to use AMX (ARCH_REQ_XCOMP_PERM)",
        ask: Ask::Tiles,
        default: 0,
        give: Give::Tiles,
    },
]);

const fn speculation(name: &'static str, kind: u64, default: i64) -> Setting {
    Setting {
        name,
        ask: Ask::Returned(nr::PRCTL, [52, kind]),
        default,
        give: Give::Speculation(kind),
    }
}

/// A list of settings.
pub struct Settings(&'static [Setting]);

/// The calls in a script that read a list of settings.
pub struct Asked(&'static [Setting], Vec<(Call, Option<Buffer>)>);

impl Settings {
    /// Adds the calls that read the settings to a script.
    pub fn ask(&self, script: &mut Script<'_>) -> Asked {
        let ask = |setting: &Setting| match setting.ask {
            Ask::Returned(call, [first, second]) => {
                (script.attempt("a setting", call, &[first, second, 0, 0, 0]), None)
            }
            Ask::Written(call, first) => {
                let answer = script.bytes(&[0; 8]);
                let call = script.attempt("a setting", call, &[first, answer.address, 0, 0, 0]);
                (call, Some(answer))
            }
            Ask::Tiles => {
                let answer = script.bytes(&[0; 8]);
                let call = script.attempt("arch_prctl", nr::ARCH_PRCTL, &[ARCH_GET_XCOMP_PERM, answer.address]);
                (call, Some(answer))
            }
            Ask::Segments => {
                let table = script.bytes(&[0; 8]);
                (
                    script.attempt("modify_ldt", nr::MODIFY_LDT, &[0, table.address, 8]),
                    None,
                )
            }
            Ask::Policy => {
                let answer = script.bytes(&[0; 8 + MAX_NODES as usize / 8]);
                let (policy, nodes) = (answer.address, answer.address + 8);
                let call = script.attempt("get_mempolicy", nr::GET_MEMPOLICY, &[policy, nodes, MAX_NODES, 0, 0]);
                (call, Some(answer))
            }
        };
        Asked(self.0, self.0.iter().map(ask).collect())
    }

    /// Adds the calls that restore these values to a script. Default values need no call.
    pub fn give(&self, script: &mut Script<'_>, values: &[i64]) {
        for (setting, value) in self.0.iter().zip(values.iter().copied()) {
            // A negative value is an error: the source's kernel does not know the setting, or the process may not use
            // it.
            if value == setting.default || value < 0 {
                continue;
            }
            let bits = value as u64;
            match setting.give {
                Give::Prctl(set) => drop(script.attempt("prctl", nr::PRCTL, &[set, bits, 0, 0, 0])),
                Give::ArchPrctl(set) => drop(script.attempt("arch_prctl", nr::ARCH_PRCTL, &[set, bits])),
                Give::Tiles => {
                    script.attempt("arch_prctl", nr::ARCH_PRCTL, &[ARCH_REQ_XCOMP_PERM, TILES.into()]);
                }
                Give::MachineCheck => drop(script.attempt("prctl", nr::PRCTL, &[33, 1, bits, 0, 0])),
                // Without this bit, the machine decides and not the thread.
                Give::Speculation(kind) if value & PR_SPEC_PRCTL != 0 => {
                    let control = (value & !PR_SPEC_PRCTL) as u64;
                    script.attempt("prctl", nr::PRCTL, &[53, kind, control, 0, 0]);
                }
                Give::Speculation(_) | Give::Segments => {}
                Give::Policy => {
                    let mut nodes = vec![0; MAX_NODES as usize / 8];
                    nodes[..4].copy_from_slice(&((bits >> 32) as u32).to_le_bytes());
                    let nodes = script.bytes(&nodes);
                    let policy = bits & 0xffff_ffff;
                    script.attempt("set_mempolicy", nr::SET_MEMPOLICY, &[policy, nodes.address, MAX_NODES]);
                }
                Give::Barriers => {
                    for command in REGISTRATIONS.iter().filter(|command| value & **command != 0) {
                        script.attempt("membarrier", nr::MEMBARRIER, &[*command as u64, 0, 0]);
                    }
                }
            }
        }
    }

    /// Like [`Settings::give`], only for membarrier(2). No program can undo such a registration, so it may be made early.
    /// In a process with several threads, it waits for a grace period of RCU.
    pub fn give_barriers(&self, script: &mut Script<'_>, values: &[i64]) {
        let each = |(setting, value): (&Setting, &i64)| match setting.give {
            Give::Barriers => *value,
            _ => setting.default,
        };
        self.give(script, &Vec::from_iter(self.0.iter().zip(values).map(each)));
    }

    /// Adds the calls that undo the speculation controls which a blank `has` from its maker. Linux keeps forced ones.
    pub fn reset_inherited(&self, script: &mut Script<'_>, wanted: &[i64], has: &[i64]) {
        for (setting, (&wanted, &has)) in self.0.iter().zip(wanted.iter().zip(has)) {
            if let Give::Speculation(kind) = setting.give
                && wanted == setting.default
                && has != wanted
                && has > 0
                && has & PR_SPEC_PRCTL != 0
            {
                script.attempt("prctl", nr::PRCTL, &[53, kind, (wanted & !PR_SPEC_PRCTL) as u64, 0, 0]);
            }
        }
    }

    /// The name of a speculation control that is forced on a blank, although the thread could change it.
    pub fn forced(&self, wanted: &[i64], has: &[i64]) -> Option<&'static str> {
        let control = |value: i64| value.max(0) & (PR_SPEC_PRCTL | PR_SPEC_FORCE_DISABLE);
        let mut all = self.0.iter().zip(wanted.iter().zip(has));
        let found = all.find(|(setting, (wanted, has))| {
            matches!(setting.give, Give::Speculation(_))
                && control(**wanted) == PR_SPEC_PRCTL
                && control(**has) == PR_SPEC_PRCTL | PR_SPEC_FORCE_DISABLE
        });
        found
            .filter(|_| !is_forced_by_machine())
            .map(|(setting, _)| setting.name)
    }

    /// Whether a process with these values has a local descriptor table.
    pub fn has_segments(&self, values: &[i64]) -> bool {
        // The call returns its errors as positive numbers.
        self.0
            .iter()
            .zip(values)
            .any(|(setting, value)| matches!(setting.give, Give::Segments) && *value as i32 > 0)
    }

    /// Whether a process with these values is forbidden to make writable and executable mappings.
    pub fn refuses_writable_code(&self, values: &[i64]) -> bool {
        let mut all = self.0.iter().zip(values);
        all.any(|(setting, value)| matches!(setting.give, Give::Prctl(PR_SET_MDWE)) && *value > 0)
    }

    /// Whether a process with these values may use the tiles of AMX.
    pub fn permits_tiles(&self, values: &[i64]) -> bool {
        let mut all = self.0.iter().zip(values);
        all.any(|(setting, value)| matches!(setting.give, Give::Tiles) && *value > 0)
    }

    /// The name of the first setting whose value is not as wanted.
    pub fn wrong(&self, wanted: &[i64], has: &[i64]) -> Option<&'static str> {
        let mut all = self.0.iter().zip(wanted.iter().zip(has));
        let lost = all.find(|(setting, (wanted, has))| !setting.is_kept(**wanted, **has));
        lost.map(|(setting, _)| setting.name)
    }
}

/// Whether this machine forces a speculation control on all tasks of the nest, or on those with seccomp filters.
fn is_forced_by_machine() -> bool {
    let has = |file, words| std::fs::read_to_string(file).is_ok_and(|text| text.contains(words));
    has("/proc/self/status", "force disabled") || has("/proc/cmdline", "=seccomp")
}

impl Setting {
    fn is_kept(&self, wanted: i64, has: i64) -> bool {
        // A negative value is an error. If the source's kernel did not know the setting, there is nothing to compare.
        // If this one does not know it, it always behaves as with the default.
        wanted == has || wanted < 0 || (wanted == self.default && has < 0) || self.is_machines(wanted, has)
    }

    /// Whether a difference does not matter. Either the CPU is not affected, or the machine protects all threads as the
    /// thread has protected itself.
    fn is_machines(&self, wanted: i64, has: i64) -> bool {
        const DISABLED: i64 = 4;
        match self.give {
            Give::Speculation(kind) => {
                let is_free = wanted & PR_SPEC_PRCTL == 0 || wanted == self.default;
                is_free || has == 0 || (has == DISABLED && kind != 2)
            }
            _ => false,
        }
    }
}

impl Asked {
    /// Reads the values after the script has run. A negative value is an errno.
    pub fn read(&self, answers: &Answers<'_>) -> Vec<i64> {
        let read = |(setting, (call, buffer)): (&Setting, &(Call, Option<Buffer>))| {
            let returned = answers.of(*call);
            let Some(buffer) = buffer.filter(|_| returned >= 0) else {
                return returned;
            };
            let bytes = answers.bytes(buffer);
            let word = |at: usize| {
                bytes
                    .get(at..at + 4)
                    .map_or(0, |b| i64::from(u32::from_le_bytes([b[0], b[1], b[2], b[3]])))
            };
            match setting.ask {
                Ask::Tiles => word(0) >> TILES & 1,
                Ask::Returned(..) | Ask::Written(..) | Ask::Policy | Ask::Segments => word(0) | word(8) << 32,
            }
        };
        self.0.iter().zip(&self.1).map(read).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_that_differs_is_named() {
        let kinds = |store_bypass| [1, 1, 2, store_bypass, 3, 5, 0, 0];
        let wrong = |wanted, has| THREAD.wrong(&kinds(wanted), &kinds(has));
        assert_eq!(wrong(3, 3), None);
        assert_eq!(wrong(0, 3), None, "that machine was not affected");
        assert!(wrong(9, 3).is_some_and(|name| name.contains("store bypass")));
        assert_eq!(wrong(9, 0), None, "this machine is not affected");
        assert!(wrong(9, 5).is_some(), "it could be allowed again");
    }
}
