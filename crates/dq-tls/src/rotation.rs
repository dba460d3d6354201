//! What a node has seen of a rotation. The order of a file's lines does not prove which of its secrets is the newer one.

/// Follows the ID of a secret that the last addition has brought.
const ADDED: &str = " added";

/// The history of the secrets that are in use. Each is known by the ID in its CA's name, which is public.
#[derive(Clone, Default)]
pub(crate) struct Rotation {
    /// The oldest first. Of those that have arrived together, the lower line counts as older.
    pub(crate) by_age: Vec<String>,
    /// Those that were the last to be added beside an earlier one.
    added: Vec<String>,
    /// The first line is among those.
    pub(crate) is_first_new: bool,
    /// The file has been unusable for long, so clients need the first secret. Members may still have another.
    pub(crate) is_closed: bool,
}

impl Rotation {
    /// Returns the history after a load that has found these secrets, in the order of their lines.
    pub(crate) fn with(&self, found: &[String]) -> Rotation {
        let kept = Vec::from_iter(self.by_age.iter().filter(|it| found.contains(it)).cloned());
        let new = found.iter().rev().filter(|it| !self.by_age.contains(it));
        let new = Vec::from_iter(new.cloned());
        let is_addition = !kept.is_empty() && !new.is_empty();
        let added = if is_addition { &new } else { &self.added }.clone();
        Rotation {
            by_age: [kept, new].concat(),
            is_first_new: added.contains(&found[0]),
            added,
            is_closed: false,
        }
    }

    pub(crate) fn encode(&self) -> String {
        let mark = |id| if self.added.contains(id) { ADDED } else { "" };
        String::from_iter(self.by_age.iter().map(|id| format!("{id}{}\n", mark(id))))
    }

    /// A damaged line matches no secret, and so does no harm.
    pub(crate) fn decode(text: &str) -> Rotation {
        let ids = text.lines().map(|it| it.trim_end_matches(ADDED));
        let added = text.lines().filter_map(|it| it.strip_suffix(ADDED));
        Rotation {
            by_age: ids.map(str::to_owned).collect(),
            added: added.map(str::to_owned).collect(),
            ..Rotation::default()
        }
    }
}
