//! Reads the clocks of a process in a time namespace. See time_namespaces(7).

use dunlin_sys::procfs::ProcDir;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

/// CLOCK_MONOTONIC and CLOCK_BOOTTIME of a process with these [offsets](clock_offsets), in nanoseconds.
pub fn clocks(offsets: [i64; 2]) -> [i64; 2] {
    let ours = now();
    [0, 1].map(|clock| ours[clock] + offsets[clock])
}

/// How far the clocks of a process are ahead of this daemon's, in nanoseconds. That is fixed for a time namespace.
pub fn clock_offsets(dir: &ProcDir) -> [i64; 2] {
    let [monotonic, boottime] = time_offsets(&dir.text("timens_offsets").unwrap_or_default());
    let own = ProcDir::own().text("timens_offsets").unwrap_or_default();
    let [own_monotonic, own_boottime] = time_offsets(&own);
    let lead = lead_of_children(dir).ok().flatten().unwrap_or_default();
    [monotonic - own_monotonic - lead[0], boottime - own_boottime - lead[1]]
}

/// How far the clocks of a process's next children are ahead of its own, if they get another namespace. /proc shows only theirs.
pub(crate) fn lead_of_children(dir: &ProcDir) -> io::Result<Option<[i64; 2]>> {
    if dir.link("ns/time")? == dir.link("ns/time_for_children")? {
        return Ok(None);
    }
    let own = time_offsets(&dunlin_sys::namespace::time_offsets(
        File::open(dir.path("ns/time"))?.as_fd(),
    )?);
    let theirs = time_offsets(&dir.text("timens_offsets")?);
    Ok(Some([0, 1].map(|clock| theirs[clock] - own[clock])))
}

/// Advances the clocks of the time namespace that a process has just unshared.
pub fn advance(dir: &ProcDir, by_ns: [i64; 2]) -> io::Result<()> {
    let now = time_offsets(&dir.text("timens_offsets")?);
    let lines = [(0, "monotonic"), (1, "boottime")].map(|(clock, name)| {
        let ns = now[clock].saturating_add(by_ns[clock]);
        format!(
            "{name} {} {}\n",
            ns.div_euclid(1_000_000_000),
            ns.rem_euclid(1_000_000_000)
        )
    });
    std::fs::write(dir.path("timens_offsets"), lines.concat())
}

/// Reads the text of `/proc/PID/timens_offsets`. Returns the offsets of CLOCK_MONOTONIC and CLOCK_BOOTTIME in
/// nanoseconds.
pub fn time_offsets(text: &str) -> [i64; 2] {
    let of = |clock: &str| {
        text.lines()
            .filter_map(|line| {
                let mut fields = line.split_ascii_whitespace();
                (fields.next()? == clock).then_some(())?;
                let seconds: i64 = fields.next()?.parse().ok()?;
                let nanos: i64 = fields.next()?.parse().ok()?;
                Some(seconds * 1_000_000_000 + nanos)
            })
            .next()
            .unwrap_or(0)
    };
    [of("monotonic"), of("boottime")]
}

/// CLOCK_MONOTONIC and CLOCK_BOOTTIME of this process, in nanoseconds.
pub fn now() -> [i64; 2] {
    use rustix::time::{ClockId, clock_gettime};
    [ClockId::Monotonic, ClockId::Boottime].map(|clock| {
        let now = clock_gettime(clock);
        now.tv_sec * 1_000_000_000 + now.tv_nsec
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_read() {
        let text = "monotonic          1000         5\nboottime          -7         0\n";
        assert_eq!(time_offsets(text), [1_000_000_000_005, -7_000_000_000]);
        assert_eq!(time_offsets(""), [0, 0]);
    }
}
