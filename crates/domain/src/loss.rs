//! The reasons for which a claim or lock is lost.

/// Why a token no longer holds its claim or lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossReason {
    /// No record matches the name and token.
    NotFound,
    /// Another token holds it or has held it since.
    TakenOver,
    /// It was released or abandoned with this token.
    Released,
    /// An operator revoked it.
    Forced,
    /// The claim is completed.
    Completed,
    /// The lock's lease expired.
    LeaseOver,
    /// The lock was transferred to another token.
    Adopted,
}

impl LossReason {
    /// All reasons, in discriminant order.
    pub const ALL: [Self; 7] = [
        Self::NotFound,
        Self::TakenOver,
        Self::Released,
        Self::Forced,
        Self::Completed,
        Self::LeaseOver,
        Self::Adopted,
    ];

    /// Parses a reason returned by a script.
    pub fn parse(word: &str) -> Option<Self> {
        let is_it = |reason: &Self| reason.name().eq_ignore_ascii_case(word);
        Self::ALL.into_iter().find(is_it)
    }

    /// The name used in metrics and logs. Scripts use it in upper case.
    pub fn name(self) -> &'static str {
        match self {
            Self::NotFound => "not_found",
            Self::TakenOver => "taken_over",
            Self::Released => "released",
            Self::Forced => "forced",
            Self::Completed => "completed",
            Self::LeaseOver => "lease_over",
            Self::Adopted => "adopted",
        }
    }
}
