//! Formats tables for the terminal. On a narrow screen, less important columns are left out.

/// The width that the last column should have. Other columns are left out for it.
const LAST_WIDTH: usize = 24;

/// The heading, alignment and importance of a column.
#[derive(Debug, Clone, Copy)]
pub struct Column {
    heading: &'static str,
    /// Whether cells are aligned on the right, as numbers are.
    right: bool,
    /// Columns with a high rank are left out first. Those with rank 0 are always shown.
    rank: u8,
    /// Whether it is left out if all its cells are empty.
    is_optional: bool,
}

impl Column {
    /// A column of text.
    pub const fn left(heading: &'static str) -> Column {
        Column {
            heading,
            right: false,
            rank: 0,
            is_optional: false,
        }
    }

    /// A column of numbers.
    pub const fn right(heading: &'static str) -> Column {
        Column {
            right: true,
            ..Column::left(heading)
        }
    }

    /// Lets the column be left out on a narrow screen, before those with a lower rank.
    pub const fn rank(self, rank: u8) -> Column {
        Column { rank, ..self }
    }

    /// Lets the column be left out if no row has anything in it. Otherwise an empty cell shows `-`.
    pub const fn optional(self) -> Column {
        Column {
            is_optional: true,
            ..self
        }
    }
}

/// Formats rows of cells under their headings. Each line is cut at `width`, if there is one.
pub fn aligned<const N: usize>(
    columns: &[Column; N],
    rows: impl Iterator<Item = [String; N]>,
    width: Option<usize>,
) -> String {
    let mut lines = vec![columns.map(|column| column.heading.to_owned())];
    lines.extend(rows);
    let used = std::array::from_fn(|at| !columns[at].is_optional || lines[1..].iter().any(|it| !it[at].is_empty()));
    for (column, cell) in lines.iter_mut().flat_map(|line| columns.iter().zip(line)) {
        if column.is_optional && cell.is_empty() {
            cell.push('-');
        }
    }
    let mut widths = [0; N];
    for line in &lines {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let shown = shown(columns, used, &widths, width.unwrap_or(usize::MAX));
    let mut text = String::new();
    for line in &lines {
        let mut out = String::new();
        for at in (0..N).filter(|at| shown[*at]) {
            let padding = " ".repeat(widths[at] - line[at].chars().count());
            let (before, after) = if columns[at].right {
                (&*padding, "")
            } else {
                ("", &*padding)
            };
            out.extend([before, &line[at], after, " "]);
        }
        let out = out.trim_end();
        text.extend(out.chars().take(width.unwrap_or(usize::MAX)));
        text.push('\n');
    }
    text
}

/// Chooses the columns to show. Leaves out columns until the last one has enough space.
fn shown<const N: usize>(columns: &[Column; N], mut shown: [bool; N], widths: &[usize; N], width: usize) -> [bool; N] {
    loop {
        let before_last: usize = (0..N - 1).filter(|at| shown[*at]).map(|at| widths[at] + 1).sum();
        let last = widths[N - 1].min(LAST_WIDTH);
        let next = (0..N)
            .filter(|at| shown[*at] && columns[*at].rank > 0)
            .max_by_key(|at| columns[*at].rank);
        match next {
            Some(at) if before_last + last > width => shown[at] = false,
            _ => return shown,
        }
    }
}
