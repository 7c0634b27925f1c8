//! Compares a process with the machine that it is to move to, and adds to its plan what that machine needs.

use super::Source;
use dunlin_process::error::CaptureError;
use dunlin_process::labels;
use dunlin_process::machine::hiding::Hidden;
use dunlin_process::machine::origin::{Seen, code_of};
use dunlin_process::machine::vdso::{NoBridge, Vdso};
use dunlin_process::machine::{self, Machine, resolver, xsave};
use dunlin_process::obstacle::obstacle;
use dunlin_process::settings;
use dunlin_proto::control::Obstacle;
use dunlin_proto::ids::Pid;
use dunlin_sys::procfs::ProcDir;
use std::collections::BTreeSet;

const COUNTER_NOTE: &str = "the time stamp counter (RDTSC) jumps in a move between machines; a program that takes its time \
                            from it, and not from the kernel's clocks, may stall or hurry";
const CPUID_NOTE: &str = "this CPU has features that the destination lacks, and that the program did not see at its \
                          start; a program that has found them by CPUID gets SIGILL there";

impl Source {
    /// Aims the plan at a destination, and returns what prevents the move.
    /// `init` is the PID of the nest's init. Nothing in the process changes.
    pub fn aim(
        &mut self,
        there: &Machine,
        (hidden, init): (&Hidden, i32),
        notes: &mut BTreeSet<&'static str>,
    ) -> Result<Vec<Obstacle>, CaptureError> {
        let (seen, loaded) = self.seen(hidden, init);
        self.plan.cpu_features.clone_from(&seen.features);
        notes.extend((!there.is_this_one()).then_some(COUNTER_NOTE));
        notes.extend(lacks_features(there).then_some(CPUID_NOTE));
        let mut obstacles = Vec::from_iter(self.lacking(there, &seen, loaded));
        if obstacles.is_empty() {
            obstacles.extend(self.has_used_avx512(there));
        }
        let what = format_args!("process {}", self.pid);
        let labels = self.plan.labels.as_deref().unwrap_or_default();
        obstacles.extend(labels::changed(self.pid, what, labels, &there.labels));
        obstacles.extend(self.aim_vdso(there)?);
        obstacles.extend(crate::identities::unpatched(&self.plan.image, &self.plan.numbering));
        self.plan.origin.cpu = (there.hides || seen.features != there.features).then_some(seen);
        let is_unlike = self.plan.origin.vdso.is_some()
            || there.xsave != xsave::here()
            || lacks_features(there)
            || settings::PROCESS.permits_tiles(&self.plan.image.traits.settings);
        self.unlike = is_unlike.then(|| there.clone());
        Ok(obstacles)
    }

    /// Whether the freeze has to search the stacks. None of their pages may be on another node then.
    pub fn is_aimed_at_unlike(&self) -> bool {
        self.unlike.is_some()
    }

    /// Prepares the program for a destination with more registers. It can go on running here.
    pub fn adapt(&self) -> Result<(), CaptureError> {
        let here = xsave::mask(xsave::here());
        match &self.unlike {
            Some(there) if xsave::mask(&there.xsave) & !here != 0 => {
                Ok(resolver::narrow(self.host, &self.plan.image.space, here)?)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The features that the program may have found. Also a library that it has loaded since it left its first CPU.
    fn seen(&self, hidden: &Hidden, init: i32) -> (Seen, Option<String>) {
        let space = &self.plan.image.space;
        let earlier = self.plan.origin.cpu.as_ref();
        let loaded = earlier.map(|seen| code_of(space).find(|(hash, _)| !seen.code.contains(hash)));
        if let (Some(seen), Some(None)) = (earlier, loaded) {
            return (seen.clone(), None);
        }
        let hidden = hidden.of_process(self.host, init);
        let is_seen = |name: &&String| !hidden.contains(name) || earlier.is_some_and(|e| e.features.contains(name));
        let seen = Seen {
            features: machine::features().iter().filter(is_seen).cloned().collect(),
            code: code_of(space).map(|(hash, _)| hash).collect(),
        };
        let loaded = loaded.flatten().map(|(_, path)| String::from_utf8_lossy(path).into());
        (seen, loaded)
    }

    fn lacking(&self, there: &Machine, seen: &Seen, loaded: Option<String>) -> Option<Obstacle> {
        let lacking = seen.features.iter().filter(|name| !there.features.contains(name));
        let lacking: Vec<&str> = lacking.map(String::as_str).collect();
        let since = loaded.map_or(String::new(), |path| {
            format!(", because it has loaded {path} on this node")
        });
        (!lacking.is_empty()).then(|| {
            obstacle(
                self.pid,
                "cpu",
                lacking.join(" "),
                format!("the destination's CPU lacks features that the program may use{since}"),
                "move it to a node whose CPU has them, or hide them from new programs (`hide` under [cpu] in node.toml)",
            )
        })
    }

    /// The kernel knows whether a thread has ever had values in the registers of AVX-512.
    fn has_used_avx512(&self, there: &Machine) -> Option<Obstacle> {
        let has = |features: &[String]| features.iter().any(|name| name == "avx512f");
        let has_used = |tid: &i32| {
            let text = ProcDir::thread(self.host, *tid).text("arch_status").unwrap_or_default();
            let since = text.lines().find_map(|line| line.strip_prefix("AVX512_elapsed_ms:"));
            since.is_some_and(|since| since.trim() != "-1")
        };
        let is_lost = has(machine::features()) && !has(&there.features);
        let (_, tid) = self.tids.iter().find(|(host, _)| is_lost && has_used(host))?;
        Some(obstacle(
            self.pid,
            "cpu",
            format_args!("thread {tid}"),
            "it has used AVX-512, which the destination's CPU lacks",
            "turn AVX-512 off in the program itself, or boot this machine with clearcpuid=avx512f",
        ))
    }

    fn aim_vdso(&mut self, there: &Machine) -> Result<Option<Obstacle>, CaptureError> {
        if self.plan.origin.vdso.is_none() {
            if self.plan.image.space.vdso_hash == there.vdso_hash {
                return Ok(None);
            }
            self.plan.origin.vdso = Vdso::read(&self.memory, self.listing.iter().map(|(mapping, _)| mapping))?;
        }
        let offered = |name: &str| there.vdso_functions.iter().any(|f| f == name).then_some(0);
        let vdso = self.plan.origin.vdso.as_ref().ok_or(NoBridge::Form);
        let refused = vdso.and_then(|vdso| vdso.bridge(offered)).err();
        let hint = "move it to a node with the kernel on which it was started";
        Ok(refused.map(|why| obstacle(self.pid, "kernel", "the vDSO", why.to_string(), hint)))
    }
}

/// The obstacle for a process whose [`FirstMachine`](machine::origin::FirstMachine) cannot be read.
pub(super) fn origin_changed(pid: Pid) -> Obstacle {
    let why = "the program has changed the mappings that an earlier move gave it (/memfd:dunlin-…)";
    obstacle(
        pid,
        "mapping",
        format_args!("process {pid}"),
        why,
        "keep the process on this node",
    )
}

/// Whether this machine's CPU has a feature that another one lacks.
pub(super) fn lacks_features(there: &Machine) -> bool {
    machine::features().iter().any(|name| !there.features.contains(name))
}
