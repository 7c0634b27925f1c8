//! [`Problem`], an error or a warning whose hint is a field of its own.

use serde::{Deserialize, Serialize};
use std::{fmt, io};

/// What is wrong, and what the user can do about it. It keeps both apart inside an [`io::Error`], too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// In lower case, with the name of the object.
    pub what: String,
    /// `None` leaves the advice to the caller.
    pub hint: Option<String>,
}

impl Problem {
    /// A problem with a hint.
    pub fn new(what: impl Into<String>, hint: impl Into<String>) -> Problem {
        Problem {
            what: what.into(),
            hint: Some(hint.into()),
        }
    }

    /// The problem inside an error. Any other error has no hint.
    pub fn of(error: &io::Error) -> Problem {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Problem>());
        inner.cloned().unwrap_or_else(|| error.to_string().into())
    }

    /// Puts the name of an object or a place in front.
    pub fn about(self, object: impl fmt::Display) -> Problem {
        Problem {
            what: format!("{object}: {}", self.what),
            ..self
        }
    }

    /// Adds a hint, unless it has one.
    pub fn or_hint(self, hint: &str) -> Problem {
        Problem::new(self.what, self.hint.unwrap_or_else(|| hint.into()))
    }
}

/// One line. With `{:#}`, the hint gets a line of its own.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.hint {
            Some(hint) if f.alternate() => write!(f, "{}\nhint: {hint}", self.what),
            Some(hint) => write!(f, "{}; hint: {hint}", self.what),
            None => f.write_str(&self.what),
        }
    }
}

impl std::error::Error for Problem {}

impl From<String> for Problem {
    fn from(what: String) -> Problem {
        Problem { what, hint: None }
    }
}

impl From<Problem> for io::Error {
    fn from(problem: Problem) -> io::Error {
        io::Error::other(problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_field_is_a_hint() {
        let problem = Problem::new("a file named `; hint: x`", "remove it");
        assert_eq!(Problem::of(&problem.clone().into()).or_hint("wait"), problem);
        assert_eq!(Problem::of(&io::Error::other(format!("{problem:#}"))).hint, None);
    }
}
