//! The roles that a credential can grant.

/// A set of permissions on a tenant's claims and locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Claim keys, and renew, complete and abandon those claims.
    Claim,
    /// Acquire locks, and renew and release them.
    Lock,
    /// Read claims, locks and server information.
    Read,
    /// Resolve claims.
    Resolve,
    /// All other roles, plus force-releasing locks.
    Admin,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 5] = [
        Self::Claim,
        Self::Lock,
        Self::Read,
        Self::Resolve,
        Self::Admin,
    ];

    /// The role's name.
    pub fn word(self) -> &'static str {
        match self {
            Self::Claim => "claim",
            Self::Lock => "lock",
            Self::Read => "read",
            Self::Resolve => "resolve",
            Self::Admin => "admin",
        }
    }

    /// Parses a role name.
    pub fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.word() == word)
    }
}
