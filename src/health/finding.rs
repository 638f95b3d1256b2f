//! What a check has found, and what helps.

use std::fmt;

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// `status` exits with 5.
    Critical,
    /// The cluster serves, but somebody should act.
    Warning,
    /// Nothing is wrong.
    Note,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        })
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    /// The check's name, which programs may rely on.
    pub(crate) check: &'static str,
    pub(crate) severity: Severity,
    pub(crate) title: &'static str,
    /// A sentence for each node, job or worker that is concerned.
    pub(crate) facts: Vec<String>,
    pub(crate) steps: Vec<Step>,
}

impl Finding {
    pub(super) fn fact(&mut self, fact: impl fmt::Display) {
        // Facts quote paths from journals, which must not control a terminal.
        self.facts
            .push(fact.to_string().replace(char::is_control, " "));
    }

    /// Adds a step that has no command.
    pub(super) fn advise(&mut self, advice: impl Into<String>) {
        self.add(Step {
            advice: advice.into(),
            command: None,
        });
    }

    pub(super) fn command(&mut self, advice: impl Into<String>, command: impl Into<String>) {
        self.add(Step {
            advice: advice.into(),
            command: Some(command.into()),
        });
    }

    /// Adds a step, unless another fact has led to it already.
    pub(super) fn add(&mut self, step: Step) {
        if !self.steps.contains(&step) {
            self.steps.push(step);
        }
    }
}

/// Something to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Step {
    pub(crate) advice: String,
    /// For a shell. Words in capitals are to be filled in.
    pub(crate) command: Option<String>,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.command {
            Some(command) if self.advice.is_empty() => f.write_str(command),
            Some(command) => write!(f, "{}: {command}", self.advice),
            None => f.write_str(&self.advice),
        }
    }
}
