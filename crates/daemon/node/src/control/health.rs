//! `dunlin status`: whether all is well, and what to do if not.

mod programs;

pub(super) use programs::why_waiting;

use crate::node::Node;
use dunlin_cluster::views::voters;
use dunlin_network::datapath::paths;
use dunlin_proto::control::{Absence, AbsentRow, DrainState, HealthRow, NodeRow};
use dunlin_proto::peer::Caller;
use dunlin_proto::reboots::{RebootReport, RebootStep};

fn row(topic: &str, text: impl Into<String>, hint: Option<&str>) -> HealthRow {
    HealthRow {
        topic: topic.into(),
        text: text.into(),
        hint: hint.map(Into::into),
    }
}

/// The members that have no load to tell, ordered by name. `silent` names the nodes that did not answer for theirs.
pub fn absent(node: &Node, silent: &[String]) -> Vec<AbsentRow> {
    let table = node.tasks.peers.members.table();
    let answering = (!table.witnesses.is_empty()).then(|| node.tasks.consensus.answering());
    let rows = table
        .all()
        .filter(|member| member.slot != node.slot())
        .filter_map(|member| {
            let state = match (member.is_away, member.slot.is_witness()) {
                (true, _) if table.register.off.contains(&member.slot) => Absence::Off,
                (true, _) => Absence::Dead,
                (false, true) if answering.as_ref()?.contains(&member.slot) => Absence::Witness,
                (false, is_witness) => (is_witness || silent.contains(&member.name)).then_some(Absence::Silent)?,
            };
            Some(AbsentRow {
                name: member.name.clone(),
                state,
                is_drained: table.register.drained.contains(&member.slot),
            })
        });
    let mut rows = Vec::from_iter(rows);
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows
}

/// At least one row for each topic that applies.
pub fn check(node: &Node, caller: Caller) -> Vec<HealthRow> {
    let (statuses, silent) = node.statuses();
    if node.tasks.peers.members.is_removed() {
        let text = format!(
            "{} was removed from the cluster: the others refuse its key",
            node.tasks.config.name
        );
        let hint = "to make it a member again, give `dunlin leave` here, and then `dunlin join`";
        return vec![row("members", text, Some(hint))];
    }
    let absent = absent(node, &silent);
    let mut rows = members(node, &absent);
    rows.extend(disks(node, &absent));
    rows.push(deaths(node, &absent));
    rows.extend(gateway(node, &absent));
    for path in paths::all(&node.network.datapath, &node.tasks.peers) {
        rows.extend(
            path.failure
                .map(|it| row("paths", it.message, Some(&it.hint.unwrap_or_default()))),
        );
    }
    rows.extend(drains(node, caller));
    rows.extend(reboot_row(node, caller));
    rows.extend(programs::check(node, caller));
    rows.extend(volumes(node, caller));
    let waiting = statuses.iter().filter(|status| !status.awaits_reboot.is_empty());
    let mut settings = Vec::from_iter(waiting.map(|status| {
        let (name, keys) = (&status.name, status.awaits_reboot.join(", "));
        let hint = format!("`dunlin reboot {name}` moves its programs away, and reboots it");
        row(
            "settings",
            format!("on {name}, these wait for a reboot: {keys}"),
            Some(&hint),
        )
    }));
    if settings.is_empty() {
        settings.push(row("settings", "none waits for a reboot", None));
    }
    [rows, settings].concat()
}

fn members(node: &Node, absent: &[AbsentRow]) -> Vec<HealthRow> {
    let table = node.tasks.peers.members.table();
    let missing = Vec::from_iter(absent.iter().filter(|it| it.state != Absence::Witness));
    let all = table.all().count();
    let text = format!("{} of {all} answer", all - missing.len());
    let each = missing.iter().map(|it| {
        let hint = match it.state {
            Absence::Silent => "start its daemon, or mend the network".into(),
            _ => format!("start it; if it will not come back: dunlin cluster remove {}", it.name),
        };
        row("members", format!("{} is {}", it.name, it.state.word()), Some(&hint))
    });
    let own = node.tasks.consensus.is_away().then(|| {
        let text = format!("the others do not count on {}", node.tasks.config.name);
        row(
            "members",
            text,
            Some("it returns when a majority of the voters answers"),
        )
    });
    [row("members", text, None)]
        .into_iter()
        .chain(each)
        .chain(own)
        .collect()
}

fn deaths(node: &Node, absent: &[AbsentRow]) -> HealthRow {
    let table = node.tasks.peers.members.table();
    let voters = Vec::from_iter(voters(&table).into_iter().map(|slot| node.tasks.peers.name(slot)));
    let silent = absent
        .iter()
        .filter(|it| it.state == Absence::Silent && voters.contains(&it.name));
    let (answering, unwatched) = (voters.len() - silent.count(), node.tasks.consensus.unwatched());
    if table.all().count() == 1 {
        row("deaths", "there is no other node", None)
    } else if voters.len() == 1 {
        let hint = "three living members make a majority; any machine can be a witness (`dunlin witness --help`)";
        row("deaths", "nobody would notice the death of a node", Some(hint))
    } else if answering * 2 <= voters.len() {
        let text = "no majority of the voters answers, so nothing fails over, and programs may be frozen";
        row("deaths", text, Some("start the daemons of the silent nodes"))
    } else if (answering.saturating_sub(1)) * 2 <= voters.len() {
        let text = "too few daemons answer to notice the death of a voter";
        row("deaths", text, Some("start the daemons of the silent nodes"))
    } else if !unwatched.is_empty() {
        let hint = "let the UDP port after that of `listen` (7118) pass between the nodes";
        row(
            "deaths",
            format!("no beats have come from {}", unwatched.join(", ")),
            Some(hint),
        )
    } else {
        row(
            "deaths",
            format!("a death would be noticed by {}", voters.join(", ")),
            None,
        )
    }
}

fn gateway(node: &Node, absent: &[AbsentRow]) -> Option<HealthRow> {
    let addresses = Vec::from_iter(
        node.network
            .datapath
            .outside_addresses()
            .iter()
            .map(ToString::to_string),
    );
    let Some(name) = node.network.datapath.gateway().map(|slot| node.tasks.peers.name(slot)) else {
        return Some(row("gateway", "the cluster has no outside address", None));
    };
    if let Some(fault) = node.network.datapath.hook_fault(&node.tasks.peers) {
        return Some(row("gateway", fault.message, fault.hint.as_deref()));
    }
    Some(match absent.iter().find(|it| it.name == name) {
        None => row("gateway", format!("{name} has {}", addresses.join(", ")), None),
        Some(it) => {
            let hint = "start it; `dunlin gateway set ADDRESS` lets any node take the outside address";
            row("gateway", format!("{name} is {}", it.state.word()), Some(hint))
        }
    })
}

fn disks(node: &Node, absent: &[AbsentRow]) -> Vec<HealthRow> {
    let table = node.tasks.peers.members.table();
    let is_missing = |name: &str| absent.iter().any(|it| it.name == name && it.state != Absence::Witness);
    let asked = Vec::from_iter(table.all().filter(|it| !is_missing(&it.name)).map(|it| it.slot));
    let faults = node.tasks.consensus.disk_faults(&asked);
    let hint = "make room there, or mend that disk; `dunlin drain` takes programs and volumes off a node";
    faults
        .into_iter()
        .map(|text| row("members", text, Some(hint)))
        .collect()
}

fn volumes(node: &Node, caller: Caller) -> impl Iterator<Item = HealthRow> {
    let (all, _) = node.storage.volumes.assess(caller.uid);
    all.into_iter().map(|(volume, works)| {
        let (path, owner, hint) = (&volume.path, &volume.node, Some("`dunlin volumes` tells more"));
        if let Some(mirror) = volume.mirror.as_ref().filter(|_| works) {
            return match &mirror.standby {
                Some(standby) => row(
                    "volumes",
                    format!("{path} is on {owner}, with a copy on {standby}"),
                    None,
                ),
                None => row("volumes", format!("{path} has only one current copy, on {owner}"), hint),
            };
        }
        match volume.faults.first() {
            Some((at, why)) if works => row(
                "volumes",
                format!("{path} is on {owner}, and cannot go to {at}: {why}"),
                None,
            ),
            Some((at, why)) => row("volumes", format!("{path} on {at}: {why}"), hint),
            None if volume.is_served => row("volumes", format!("{path} is on {owner}"), None),
            None => row(
                "volumes",
                format!("{path} is on {owner}, which does not serve it"),
                Some("start that node"),
            ),
        }
    })
}

/// A row for each drained node that answers.
fn drains(node: &Node, caller: Caller) -> Vec<HealthRow> {
    let mut nodes =
        match node.tasks.peers.members.table().register.drained.is_empty() && !node.tasks.intake.is_drained() {
            true => Vec::new(),
            false => node.policy.balance.rows().map(|(rows, _)| rows).unwrap_or_default(),
        };
    node.drain.fill_in_states(&mut nodes, caller.privileged);
    let describe = |NodeRow { name, drain, .. }| {
        Some(match drain? {
            DrainState::Draining(left) => row(
                "drains",
                format!("{name} is being drained; processes left: {left}"),
                None,
            ),
            DrainState::Safe => row("drains", format!("{name} is drained, and can be switched off"), None),
            DrainState::Refused(obstacles) => {
                let first = obstacles.first().map(|first| format!(": {first}")).unwrap_or_default();
                let hint = format!("`dunlin drain {name}` tries again, and `dunlin drain {name} --undo` gives up");
                row(
                    "drains",
                    format!("the drain of {name} is refused, so it must stay on{first}"),
                    Some(&hint),
                )
            }
        })
    };
    nodes.into_iter().filter_map(describe).collect()
}

/// What the register has of the last `dunlin reboot`.
pub fn reboots(node: &Node) -> Option<RebootReport> {
    let record = node.tasks.peers.members.table().register.reboots.clone()?;
    Some(RebootReport {
        id: record.id,
        waiting: record.waiting.iter().map(|slot| node.tasks.peers.name(*slot)).collect(),
        step: record.step,
        story: record.story,
    })
}

fn reboot_row(node: &Node, caller: Caller) -> Option<HealthRow> {
    let mut report = reboots(node)?;
    let mut hint = None;
    if let RebootStep::Stopped(why) = &mut report.step {
        hint = Some(
            "mend that, and give `dunlin reboot` again for the nodes that are left; `dunlin reboot --cancel` forgets it",
        );
        if !caller.privileged {
            *why = "root can see why".into();
        }
    }
    Some(row("reboots", report.present()?, hint))
}

/// The faults beside which no node may be rebooted. A reboot cures waiting settings, and nothing but a further member gives a
/// small cluster a majority.
pub fn faults_for_reboot(node: &Node) -> Vec<HealthRow> {
    let has_one_voter = voters(&node.tasks.peers.members.table()).len() == 1;
    let is_harmless = |topic: &str| matches!(topic, "settings" | "reboots") || topic == "deaths" && has_one_voter;
    let mut rows = check(node, Caller::user(0));
    // The operator may try the same node again after mending what has kept it from being emptied.
    rows.retain(|row| row.hint.is_some() && !is_harmless(&row.topic) && row.topic != "drains");
    rows
}
