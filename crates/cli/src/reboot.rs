//! `dunlin reboot`. The daemons do the work, so this command only begins and follows it.

use crate::Target;
use crate::exit::{self, FAILED, Failed, Outcome, UNREACHABLE};
use crate::moving::refused;
use crate::text::plain;
use clap::Args;
use dunlin_lab::Layout;
use dunlin_proto::control::{Reply, Request};
use dunlin_proto::reboots::{RebootReport, RebootRequest, RebootStep, RebootTerms};
use std::time::{Duration, Instant};

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How long the daemon may be away, as in an upgrade of dunlin.
const SILENT_FOR: Duration = Duration::from_secs(120);
/// How long a machine may take for its reboot.
const BACK_WITHIN: Duration = Duration::from_secs(1800);

/// The arguments of `dunlin reboot`.
#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("which").args(["nodes", "all"]))]
pub struct RebootArgs {
    /// The nodes; without any and without --all, the command follows the present reboots
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// All nodes; this machine's own comes last
    #[arg(long)]
    all: bool,
    /// Reboot a node only if it has /run/reboot-required; with --before, that is checked after the command
    #[arg(long, requires = "which")]
    if_needed: bool,
    /// Run this shell command as root on each node, between its drain and its reboot
    #[arg(long, value_name = "COMMAND", requires = "which")]
    before: Option<String>,
    /// Stop the present reboots after their present step, or forget those that have stopped
    #[arg(long, conflicts_with = "which")]
    cancel: bool,
}

pub fn main(args: RebootArgs, target: &Target) -> Outcome {
    if args.cancel {
        let present = ask(RebootRequest::Cancel, target)?.and_then(|report| report.present());
        return exit::print(&format!(
            "{}\n",
            plain(present.as_deref().unwrap_or("no reboot is under way"))
        ));
    }
    let terms = RebootTerms {
        before: args.before,
        if_needed: args.if_needed,
    };
    let request = match args.all || !args.nodes.is_empty() {
        true => RebootRequest::Begin(args.nodes, terms),
        false => RebootRequest::Show,
    };
    match ask(request, target)? {
        Some(report) => follow(report, target),
        None => exit::print("no reboot is under way\n"),
    }
}

fn ask(request: RebootRequest, target: &Target) -> Result<Option<RebootReport>, Failed> {
    match target.ask(&Request::Reboots(request))? {
        Reply::Reboots(report) => Ok(report),
        Reply::Refused(obstacles) => Err(refused("no node is rebooted", &obstacles)),
        other => Err(exit::unexpected(other)),
    }
}

/// The lab whose daemon the command talks to, if it is one's.
fn lab_of(target: &Target) -> Result<Option<Layout>, Failed> {
    let layout = target.layout()?;
    let connection = target.connect()?;
    let mut nodes = layout.nodes_on_disk().into_iter();
    Ok(nodes
        .any(|node| layout.control_socket(&node) == connection.socket())
        .then_some(layout))
}

/// Tells of each step until the reboots are over.
fn follow(mut report: RebootReport, target: &Target) -> Outcome {
    let lab = lab_of(target)?;
    let mut told = 0;
    loop {
        for sentence in report.story.iter().skip(told) {
            exit::print(&format!("{}\n", plain(sentence)))?;
        }
        told = report.story.len();
        let Some(present) = report.present() else {
            return exit::print("all nodes have had their turn\n");
        };
        if let RebootStep::Stopped(_) = report.step {
            let hint = "mend that, and give the command again for the nodes that are left";
            return Err(Failed::new(FAILED, format!("{}\nhint: {hint}", plain(&present))));
        }
        exit::print(&format!("{}\n", plain(&present)))?;
        if let (Some(lab), RebootStep::Rebooting) = (&lab, &report.step) {
            dunlin_lab::faults::reboot(lab, &crate::lab::own_program()?, &report.waiting[0])?;
        }
        report = next(&report, target)?;
    }
}

/// Waits for a change.
fn next(seen: &RebootReport, target: &Target) -> Result<RebootReport, Failed> {
    let began = Instant::now();
    let mut answered_at = began;
    loop {
        match ask(RebootRequest::Show, target) {
            Ok(Some(report)) if report == *seen => answered_at = Instant::now(),
            Ok(Some(report)) if report.id == seen.id => return Ok(report),
            Ok(_) => {
                return Err(Failed::new(
                    FAILED,
                    "the reboots are over, and their record is replaced\nhint: `dunlin status` tells of the new one",
                ));
            }
            Err(failed) if failed.code == UNREACHABLE && answered_at.elapsed() < SILENT_FOR => {}
            Err(failed) => return Err(failed),
        }
        if seen.step == RebootStep::Rebooting && began.elapsed() > BACK_WITHIN {
            let hint = "start it, and the reboots go on; `dunlin reboot --cancel` ends them";
            let message = format!(
                "{} has not come back, and no other node is touched\nhint: {hint}",
                plain(&seen.waiting[0])
            );
            return Err(Failed::new(FAILED, message));
        }
        std::thread::sleep(LOOK_EVERY);
    }
}
