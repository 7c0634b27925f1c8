//! `dunlin compose ps`.

use super::inspect;
use crate::Target;
use crate::ended::json_exit;
use crate::exit::{self, Outcome};
use crate::listing::health_word;
use crate::table::{Column, aligned};
use crate::text::plain;
use dunlin_proto::control::{ExitStatus, Inspection};
use dunlin_proto::projects::Project;
use serde_json::{Value, json};

const COLUMNS: [Column; 6] = [
    Column::left("SERVICE"),
    Column::left("NAME"),
    Column::left("NODE"),
    Column::left("STATUS"),
    Column::left("PORTS"),
    Column::left("IMAGE"),
];

/// A service, and what the cluster knows of its program.
struct Row<'a> {
    service: &'a str,
    program: &'a str,
    found: Inspection,
    is_known: bool,
}

pub fn ps(project: &Project, as_json: bool, target: &Target) -> Outcome {
    let mut rows = Vec::new();
    for (service, entry) in &project.services {
        let (found, is_known) = match inspect(&entry.program, target) {
            // The other services matter most while a node is silent.
            Err(failed) if failed.code == exit::UNREACHABLE => {
                exit::say(&format!("warning: {}", failed.message));
                (None, false)
            }
            found => (found?, true),
        };
        rows.push(Row {
            service,
            program: &entry.program,
            found: found.unwrap_or_default(),
            is_known,
        });
    }
    match as_json {
        true => exit::print_json(&Vec::from_iter(rows.iter().map(Row::json))),
        false => exit::print(&aligned(&COLUMNS, rows.iter().map(Row::cells), None)),
    }
}

impl Row<'_> {
    fn state(&self) -> &'static str {
        match (&self.found.node, self.found.service, &self.found.run) {
            _ if !self.is_known => "unknown",
            (Some(_), ..) => "running",
            (None, Some(_), _) => "waiting",
            (None, None, Some(_)) => "ended",
            (None, None, None) => "missing",
        }
    }

    fn health(&self) -> Option<&'static str> {
        self.found.health.as_ref().map(|health| health_word(health.state))
    }

    fn ports(&self) -> Vec<String> {
        let published = self
            .found
            .container
            .iter()
            .flat_map(|container| container.published.iter().flatten());
        published.map(ToString::to_string).collect()
    }

    fn image(&self) -> Option<String> {
        let container = self.found.container.as_ref()?;
        Some(
            container
                .image_names
                .first()
                .cloned()
                .unwrap_or_else(|| format!("{:.12}", container.image)),
        )
    }

    fn cells(&self) -> [String; 6] {
        let end = self.found.run.as_ref().and_then(|run| run.end.as_ref());
        let status = match (self.health(), end.map(|end| end.status)) {
            (Some(health), _) => format!("{} ({health})", self.state()),
            (None, Some(ExitStatus::Code(code))) => format!("{} (exit {code})", self.state()),
            (None, _) => self.state().into(),
        };
        let node = self.found.node.as_deref().unwrap_or("-");
        let image = self.image().unwrap_or_default();
        [
            self.service,
            self.program,
            node,
            &status,
            &self.ports().join(", "),
            &image,
        ]
        .map(plain)
    }

    /// Scripts rely on the names.
    fn json(&self) -> Value {
        let run = self.found.run.as_ref();
        json!({
            "service": self.service,
            "name": self.program,
            "state": self.state(),
            "health": self.health(),
            "node": self.found.node,
            "pid": run.map(|run| run.pid),
            "restarts": self.found.service.map(|(_, restarts)| restarts),
            "exit": run.filter(|_| self.found.node.is_none()).map(json_exit),
            "published": self.ports(),
            "image": self.image(),
        })
    }
}
