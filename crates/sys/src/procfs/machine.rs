//! Reads and parses the files of /proc about the whole machine.

use super::{ParseError, parse_error, sizes};
use std::fs::read_to_string;
use std::io;

/// The kernel's USER_HZ as a time: the unit of CPU times in /proc.
pub const TICK_NS: u64 = 10_000_000;

/// The memory of the machine, and how much of it programs can get without swapping, in bytes.
pub fn memory() -> io::Result<(u64, u64)> {
    let text = read_to_string("/proc/meminfo")?;
    Ok(parse_memory(&text).ok_or_else(|| parse_error("meminfo", &text))?)
}

/// See proc_meminfo(5).
fn parse_memory(text: &str) -> Option<(u64, u64)> {
    sizes(text, "MemTotal:").zip(sizes(text, "MemAvailable:")).next()
}

/// In how many nanoseconds the next timer of any CPU is due. It is negative while the kernel is late with one.
pub fn next_timer() -> Option<i64> {
    parse_next_timer(&read_to_string("/proc/timer_list").ok()?)
}

fn parse_next_timer(list: &str) -> Option<i64> {
    let latest = |line: &str| line.strip_suffix(" nsecs]")?.rsplit(' ').next()?.parse().ok();
    list.lines().filter_map(latest).min()
}

/// The time that all CPUs together were busy, in nanoseconds, by the text of `/proc/stat`. See proc_stat(5).
pub fn busy_time(stat: &str) -> Option<u64> {
    let cpus = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let ticks: Vec<u64> = cpus.split_ascii_whitespace().filter_map(|n| n.parse().ok()).collect();
    // user, nice, system, idle, iowait, irq, softirq, steal. The time of guests is part of the first two.
    let busy = [0, 1, 2, 5, 6].iter().map(|at| ticks.get(*at)).sum::<Option<u64>>()?;
    Some(busy * TICK_NS)
}

/// The lowest and the highest port that the calling thread's network namespace gives out by itself. See ip(7).
pub fn port_range() -> io::Result<(u16, u16)> {
    let text = read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    Ok(parse_port_range(&text)?)
}

fn parse_port_range(text: &str) -> Result<(u16, u16), ParseError> {
    super::two_numbers(text).ok_or_else(|| parse_error("ip_local_port_range", text))
}

/// Ascending ports in the form of `ip_local_reserved_ports`: numbers and ranges, with commas between them.
pub fn print_ports<'a>(ports: impl Iterator<Item = &'a u16>) -> String {
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some((_, last)) if port.checked_sub(1) == Some(*last) => *last = *port,
            _ => ranges.push((*port, *port)),
        }
    }
    let shown = ranges.iter().map(|(first, last)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    });
    // An empty write changes nothing; a line without numbers clears the setting.
    shown.collect::<Vec<_>>().join(",") + "\n"
}

/// Parses what [`print_ports`] prints.
pub fn parse_ports(text: &str) -> impl Iterator<Item = u16> {
    text.trim()
        .split(',')
        .filter_map(|range| {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(first.parse().ok()?..=last.parse().ok()?)
        })
        .flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn reserved_ports_are_written_and_read() {
        let ports = BTreeSet::from([20_711, 20_712, 20_713, 21_000]);
        assert_eq!(print_ports(ports.iter()), "20711-20713,21000\n");
        assert_eq!(parse_ports(&print_ports(ports.iter())).collect::<BTreeSet<_>>(), ports);
        assert_eq!(print_ports([].iter()), "\n");
        assert_eq!(parse_ports("\n").count(), 0);
    }

    #[test]
    fn idle_and_stolen_time_is_not_busy() {
        let stat = "cpu  1 2 3 1000 2000 4 5 3000 1 2\ncpu0 7 7 7 7 7 7 7 7 7 7\n";
        assert_eq!(busy_time(stat), Some(150_000_000));
        assert_eq!(busy_time("cpu  1 2 3\n"), None);
    }

    #[test]
    fn an_overdue_timer_of_any_cpu_is_the_next() {
        let list = "now at 100 nsecs\ncpu: 0\n # expires at 50-130 nsecs [in -50 to 30 nsecs]\n";
        assert_eq!(parse_next_timer(list), Some(30));
        let late = format!("{list}cpu: 1\n # expires at 93-93 nsecs [in -7 to -7 nsecs]\n");
        assert_eq!(parse_next_timer(&late), Some(-7));
        assert_eq!(parse_next_timer(""), None);
    }

    #[test]
    fn the_memory_is_read() {
        let text = "MemTotal:       2048 kB\nMemFree:     1 kB\nMemAvailable:    1024 kB\n";
        assert_eq!(parse_memory(text), Some((2 << 20, 1 << 20)));
        assert_eq!(parse_memory("MemTotal: 5 kB\n"), None);
    }

    #[test]
    fn pairs_of_numbers_are_read_and_cut_ones_are_not() {
        assert_eq!(parse_port_range("32768\t60999\n").unwrap(), (32768, 60999));
        assert!(parse_port_range("").is_err());
        assert_eq!(crate::procfs::parse_schedstat(b"12 34 5\n"), Some((12, 34)));
        assert_eq!(crate::procfs::parse_schedstat(b"12\n"), None);
    }
}
