//! What a process has seen of a rotation. The order of a file's lines does not prove which of its secrets is the newer one.

use rustls::pki_types::CertificateDer;

/// The history of the secrets that are in use. Each is known by its CA.
#[derive(Clone, Default)]
pub(crate) struct Rotation {
    /// The oldest first. Of those that have arrived together, the lower line counts as older.
    pub(crate) by_age: Vec<CertificateDer<'static>>,
    /// Those that were the last to be added by a reload.
    pub(crate) added: Vec<CertificateDer<'static>>,
    /// The file has been unusable for long, so clients need the first secret. Members may still have another.
    pub(crate) is_closed: bool,
}

impl Rotation {
    /// Returns the history after a load that has found these secrets, in the order of their lines.
    pub(crate) fn with(&self, found: &[CertificateDer<'static>]) -> Rotation {
        let kept = self.by_age.iter().filter(|it| found.contains(it));
        let new = found.iter().rev().filter(|it| !self.by_age.contains(it));
        let new = Vec::from_iter(new.cloned());
        let is_addition = !self.by_age.is_empty() && !new.is_empty();
        Rotation {
            by_age: kept.chain(&new).cloned().collect(),
            added: if is_addition { new } else { self.added.clone() },
            is_closed: false,
        }
    }
}
