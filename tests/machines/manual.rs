//! The commands that a page of the manual shows, for the tests that execute them.

use std::path::Path;

/// An indented line with a prompt, such as `n1# dunlin ps` or `client$ psql`.
#[derive(Debug)]
pub struct Step {
    /// The name in the prompt.
    pub host: String,
    /// The command, without its comment.
    pub command: String,
}

/// The steps below a heading of the second level. `page` is a path from the repository's root.
#[track_caller]
pub fn steps(page: &str, heading: &str) -> Vec<Step> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(page);
    let text = std::fs::read_to_string(path).expect("the page");
    let Some((_, section)) = text.split_once(&format!("\n## {heading}\n")) else {
        panic!("{page} has no section {heading:?}");
    };
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    let mut steps: Vec<Step> = Vec::new();
    for line in lines.filter_map(|line| line.strip_prefix("    ")) {
        let (prompt, rest) = line.split_once(' ').unwrap_or_default();
        if let Some(host) = prompt.strip_suffix(['#', '$']) {
            let command = rest.split_once(" # ").map_or(rest, |(command, _comment)| command);
            steps.push(Step {
                host: host.into(),
                command: command.trim_end().into(),
            });
        }
    }
    steps
}
